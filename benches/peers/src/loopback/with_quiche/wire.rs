//! How the datagrams of one connection travel.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use nix::poll::PollFlags;

use crate::{
    loopback::workloads::{DATAGRAM_BYTES, KEEP_ALIVE, Work},
    sockets::{BatchSocket, Wait},
};

/// With one request at a time, how long a thread waits for a datagram before it runs QUIC's timers.
/// The timers send lost data again.
const TIMER_INTERVAL: Duration = Duration::from_millis(50);

pub(super) enum Wire {
    /// For workloads with many datagrams at once.
    Batches(BatchSocket),
    /// The socket normally blocks, so it takes no extra system call to wait for a datagram.
    Single {
        socket: UdpSocket,
        is_connected: bool,
        wait: Wait,
        buffer: Vec<u8>,
    },
}

impl Wire {
    pub(super) fn new(socket: UdpSocket, is_connected: bool, work: Work) -> io::Result<Self> {
        let timeout = match work {
            Work::Bulk | Work::Pipelined { .. } => {
                return Ok(Self::Batches(BatchSocket::new(socket)?));
            }
            Work::Idle { .. } => KEEP_ALIVE,
            _ => TIMER_INTERVAL,
        };

        let spin = work.spin();
        socket.set_nonblocking(spin.is_some())?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self::Single {
            socket,
            is_connected,
            wait: Wait { spin, timeout },
            buffer: vec![0; 2_048],
        })
    }

    /// Returns how many bytes one call of [`Self::send`] can take.
    pub(super) fn batch_bytes(&self) -> usize {
        match self {
            Self::Batches(socket) => socket.batch_size(DATAGRAM_BYTES) * DATAGRAM_BYTES,
            Self::Single { .. } => DATAGRAM_BYTES,
        }
    }

    pub(super) fn send(
        &self,
        to: SocketAddr,
        batch: &[u8],
        datagram_bytes: usize,
    ) -> io::Result<()> {
        match self {
            Self::Batches(socket) => socket.send(to, batch, datagram_bytes),
            Self::Single {
                socket,
                is_connected: true,
                ..
            } => socket.send(batch).map(drop),
            Self::Single { socket, .. } => socket.send_to(batch, to).map(drop),
        }
    }

    /// Waits for datagrams and calls `each` with every one of them.
    pub(super) fn receive(
        &mut self,
        mut each: impl FnMut(&mut [u8], SocketAddr),
    ) -> io::Result<()> {
        match self {
            Self::Batches(socket) => socket.receive(|datagram, from| {
                each(datagram, from);
                Ok(())
            }),
            Self::Single {
                socket,
                wait,
                buffer,
                ..
            } => {
                let (bytes, from) =
                    wait.retry(socket, PollFlags::POLLIN, || socket.recv_from(buffer))?;
                each(&mut buffer[..bytes], from);
                Ok(())
            }
        }
    }
}
