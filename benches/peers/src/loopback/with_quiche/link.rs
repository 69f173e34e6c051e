//! A QUIC connection with one stream and blocking calls.

use std::{io, net::SocketAddr, time::Duration};

use bytes::Bytes;
use quiche::RecvInfo;

use super::wire::Wire;
use crate::{
    loopback::workloads::{DATAGRAM_BYTES, TIMEOUT},
    sockets::is_timeout,
};

/// The id of the only stream of a connection. The client opens it.
const STREAM: u64 = 0;

/// Lets quiche keep references to the bytes that it sends, instead of copies. nodosum does the
/// same.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SharedBuffers;

impl quiche::BufFactory for SharedBuffers {
    type Buf = Bytes;
    type DgramBuf = Vec<u8>;

    fn buf_from_slice(buf: &[u8]) -> Bytes {
        Bytes::copy_from_slice(buf)
    }

    fn dgram_buf_from_slice(buf: &[u8]) -> Vec<u8> {
        buf.to_vec()
    }
}

/// How a wait for datagrams has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wakeup {
    Datagrams,
    Timeout,
}

pub(super) struct Link {
    pub(super) quic: quiche::Connection<SharedBuffers>,
    wire: Wire,
    local: SocketAddr,
    peer: SocketAddr,
    /// The datagrams of the next batch.
    batch: Vec<u8>,
    /// Whether `flush` has run since the last call to `receive`. If not, QUIC may still have
    /// acknowledgements to send.
    is_flushed: bool,
    /// Whether the peer has finished its stream.
    is_finished: bool,
}

impl Link {
    pub(super) fn new(
        quic: quiche::Connection<SharedBuffers>,
        wire: Wire,
        local: SocketAddr,
        peer: SocketAddr,
    ) -> Self {
        Self {
            quic,
            batch: vec![0; wire.batch_bytes()],
            wire,
            local,
            peer,
            is_flushed: false,
            is_finished: false,
        }
    }

    /// Sends all packets that QUIC has ready.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.is_flushed = true;
        let mut has_more = true;
        while has_more {
            // QUIC may allow only smaller datagrams.
            let size = self.quic.max_send_udp_payload_size().min(DATAGRAM_BYTES);
            let mut filled = 0;

            while filled + size <= self.batch.len() {
                let bytes = match self.quic.send(&mut self.batch[filled..filled + size]) {
                    Ok((bytes, _)) => bytes,
                    Err(quiche::Error::Done) => {
                        has_more = false;
                        break;
                    }
                    Err(error) => return Err(io::Error::other(error)),
                };
                filled += bytes;
                // Only the last datagram of a batch may be shorter.
                if bytes < size {
                    break;
                }
            }

            if filled > 0 {
                self.wire.send(self.peer, &self.batch[..filled], size)?;
            }
        }
        Ok(())
    }

    /// Waits for datagrams and gives them to QUIC. If none arrives in time, runs QUIC's timers.
    /// Fails with `UnexpectedEof` if the connection is closed.
    pub(super) fn receive(&mut self) -> io::Result<Wakeup> {
        if let Wire::Batches(socket) = &mut self.wire {
            let timeout = self.quic.timeout().unwrap_or(TIMEOUT);
            socket.receive_timeout = timeout.max(Duration::from_millis(1));
        }

        let to = self.local;
        let received = self.wire.receive(|datagram, from| {
            // Ignores errors, because a datagram may belong to another connection.
            let _ = self.quic.recv(datagram, RecvInfo { from, to });
        });
        let wakeup = match received {
            Ok(()) => Wakeup::Datagrams,
            Err(error) if is_timeout(&error) => {
                self.quic.on_timeout();
                Wakeup::Timeout
            }
            Err(error) => return Err(error),
        };

        self.is_flushed = false;
        if self.quic.is_closed() || self.quic.is_draining() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(wakeup)
    }

    /// Waits for bytes of the stream and returns their number, or 0 at the end. Before it waits, it
    /// acknowledges what has arrived.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_finished {
            match self.quic.stream_recv(STREAM, buffer) {
                // Before its first bytes arrive, the stream does not exist.
                Ok((0, false))
                | Err(quiche::Error::Done | quiche::Error::InvalidStreamState(_)) => {}
                Ok((bytes, is_last)) => {
                    self.is_finished = is_last;
                    return Ok(bytes);
                }
                Err(error) => return Err(io::Error::other(error)),
            }

            if !self.is_flushed {
                self.flush()?;
            }
            self.receive()?;
        }
        Ok(0)
    }

    /// Gives all bytes to QUIC, and sends packets only while its buffer is full.
    pub(super) fn queue(&mut self, bytes: Bytes) -> io::Result<()> {
        self.stream_send(bytes, false)
    }

    /// Gives all bytes to QUIC, and sends what QUIC allows.
    pub(super) fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        self.stream_send(bytes, false)?;
        self.flush()
    }

    /// Writes the last bytes of the stream.
    pub(super) fn finish(&mut self, bytes: Bytes) -> io::Result<()> {
        self.stream_send(bytes, true)?;
        self.flush()
    }

    pub(super) fn close(&mut self) -> io::Result<()> {
        // Ignores the error: `Done` means that the connection is already closing.
        let _ = self.quic.close(true, 0, b"");
        self.flush()
    }

    fn stream_send(&mut self, mut bytes: Bytes, is_last: bool) -> io::Result<()> {
        // `bytes` can be empty: a server has nothing to send back until a whole request has
        // arrived.
        while is_last || !bytes.is_empty() {
            match self.quic.stream_send_zc(STREAM, bytes.clone(), is_last) {
                Ok((_, None)) => break,
                Ok((_, Some(rest))) => bytes = rest,
                Err(quiche::Error::Done) => {}
                Err(error) => return Err(io::Error::other(error)),
            }

            // The buffer is full until the peer acknowledges some packets.
            self.flush()?;
            self.receive()?;
        }
        Ok(())
    }
}
