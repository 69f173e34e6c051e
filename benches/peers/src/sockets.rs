//! Sockets for the candidates that have a thread for each connection.

use std::{
    io::{self, IoSliceMut},
    net::{SocketAddr, UdpSocket},
    os::fd::AsFd,
    time::{Duration, Instant},
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use socket2::SockRef;

/// The size of the socket buffers that all candidates over UDP request on loopback.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The most bytes that one system call can send. It is the maximum size of a UDP datagram.
pub(crate) const MAX_BATCH_BYTES: usize = 65_507;

/// If a reply takes longer than this, it counts as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of buffers that one system call can fill.
const RECEIVE_BUFFERS: usize = 4;

/// How a thread waits for a socket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wait {
    /// How long the thread tries again before it sleeps in `poll`. `None` means that the socket
    /// itself blocks.
    pub(crate) spin: Option<Duration>,
    pub(crate) timeout: Duration,
}

impl Wait {
    /// For a non-blocking socket.
    fn without_spinning(timeout: Duration) -> Self {
        Self {
            spin: Some(Duration::ZERO),
            timeout,
        }
    }

    /// Calls `attempt` until it no longer fails with `WouldBlock`.
    pub(crate) fn retry<T>(
        self,
        socket: &impl AsFd,
        flags: PollFlags,
        mut attempt: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let Some(spin) = self.spin else {
            return attempt();
        };

        let mut spin_until = Instant::now() + spin;
        loop {
            match attempt() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            if Instant::now() < spin_until {
                std::hint::spin_loop();
                continue;
            }

            let mut sockets = [PollFd::new(socket.as_fd(), flags)];
            let timeout = PollTimeout::try_from(self.timeout).unwrap_or(PollTimeout::MAX);
            if poll(&mut sockets, timeout)? == 0 {
                return Err(io::ErrorKind::TimedOut.into());
            }
            spin_until = Instant::now();
        }
    }
}

/// A blocking socket reports its timeout as `WouldBlock`.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

pub(crate) fn udp_socket() -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    let options = SockRef::from(&socket);
    options.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    options.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    Ok(socket)
}

/// Describes how many datagrams one system call can send and receive on this machine.
pub(crate) fn offloads() -> io::Result<String> {
    let state = BatchSocket::new(udp_socket()?)?.state;
    Ok(format!(
        "UDP GSO {} and GRO {} datagrams a call",
        state.max_gso_segments(),
        state.gro_segments()
    ))
}

/// A socket that sends (GSO) and receives (GRO) many datagrams with one system call.
pub(crate) struct BatchSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    buffers: Vec<Vec<u8>>,
    pub(crate) receive_timeout: Duration,
}

impl BatchSocket {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        Ok(Self {
            socket,
            state,
            buffers: vec![vec![0; 64 << 10]; RECEIVE_BUFFERS],
            receive_timeout: LOSS_TIMEOUT,
        })
    }

    /// Returns how many datagrams of this size one system call can send.
    pub(crate) fn batch_size(&self, datagram_bytes: usize) -> usize {
        self.state
            .max_gso_segments()
            .min(MAX_BATCH_BYTES / datagram_bytes)
            .max(1)
    }

    /// Sends one batch. All its datagrams but the last have `datagram_bytes`.
    pub(crate) fn send(
        &self,
        to: SocketAddr,
        batch: &[u8],
        datagram_bytes: usize,
    ) -> io::Result<()> {
        let mut transmit = Transmit {
            destination: to,
            ecn: None,
            contents: batch,
            segment_size: None,
            src_ip: None,
        };
        if batch.len() > datagram_bytes {
            transmit.segment_size = Some(datagram_bytes);
        }

        Wait::without_spinning(LOSS_TIMEOUT).retry(&self.socket, PollFlags::POLLOUT, || {
            self.state
                .try_send(UdpSockRef::from(&self.socket), &transmit)
        })
    }

    /// Waits for datagrams and calls `each` with every one of them.
    pub(crate) fn receive(
        &mut self,
        mut each: impl FnMut(&mut [u8], SocketAddr) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut metas = [RecvMeta::default(); RECEIVE_BUFFERS];
        let wait = Wait::without_spinning(self.receive_timeout);
        let filled = wait.retry(&self.socket, PollFlags::POLLIN, || {
            let mut slices: Vec<IoSliceMut<'_>> = self
                .buffers
                .iter_mut()
                .map(|buffer| IoSliceMut::new(buffer))
                .collect();
            self.state
                .recv(UdpSockRef::from(&self.socket), &mut slices, &mut metas)
        })?;

        for (buffer, meta) in self.buffers.iter_mut().zip(&metas[..filled]) {
            for datagram in buffer[..meta.len].chunks_mut(meta.stride.max(1)) {
                each(datagram, meta.addr)?;
            }
        }
        Ok(())
    }
}
