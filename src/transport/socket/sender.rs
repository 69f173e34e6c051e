//! Sends the datagrams of one connection. On Linux, one system call can send several datagrams: the
//! kernel splits the data into datagrams. This feature is called GSO (`UDP_SEGMENT`).

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::sys::udp::{self, BoundSocket};

/// If a path shrinks, each datagram of a batch causes an ICMP message, and each of those can fail
/// one send.
const MAX_ICMP_ERRORS: usize = udp::MAX_SEGMENTS;

/// The socket that a connection uses.
#[derive(Debug)]
pub(in crate::transport) enum Path {
    /// The connection's own socket. This socket is connected to the peer.
    Own(UdpSocket),
    /// The listener's socket, the peer's address, and the local address to which the peer sends.
    /// The reactor reads this socket and passes the datagrams to the connection with
    /// `Command::Inject`.
    Shared(Arc<BoundSocket>, Mutex<SocketAddr>, Option<IpAddr>),
    /// One of the other paths in a test cluster, and the peer's address.
    #[cfg(feature = "testing")]
    Gated(Box<Self>, super::gate::Gate, SocketAddr),
}

impl Path {
    pub(in crate::transport) fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Own(socket) => udp::send(socket, bytes),
            Self::Shared(socket, peer, asked) => {
                let peer = *peer.lock();
                socket.answer(bytes, peer, *asked)
            }
            #[cfg(feature = "testing")]
            Self::Gated(path, gate, peer) if gate.lets_pass(*peer) => path.send(bytes),
            #[cfg(feature = "testing")]
            Self::Gated(..) => Ok(bytes.len()),
        }
    }

    /// Sends to another port of the same host from now on.
    #[cold]
    pub(in crate::transport) fn redirect(&self, port: u16) -> io::Result<()> {
        match self {
            Self::Own(socket) => {
                let mut peer = socket.peer_addr()?;
                peer.set_port(port);
                socket.connect(peer)
            }
            Self::Shared(_, peer, _) => {
                peer.lock().set_port(port);
                Ok(())
            }
            #[cfg(feature = "testing")]
            Self::Gated(path, ..) => path.redirect(port),
        }
    }

    /// Returns true if this path sends to `addr` now.
    pub(in crate::transport) fn leads_to(&self, addr: SocketAddr) -> bool {
        match self {
            Self::Own(socket) => socket.peer_addr().is_ok_and(|peer| peer == addr),
            Self::Shared(_, peer, _) => *peer.lock() == addr,
            #[cfg(feature = "testing")]
            Self::Gated(path, ..) => path.leads_to(addr),
        }
    }

    /// Sends again after "too large", because that may be a router's ICMP message about an earlier
    /// datagram. The kernel reports such a message once, in place of the next send. An error that
    /// stays is about these bytes.
    fn send_despite_icmp(&self, bytes: &[u8]) -> io::Result<usize> {
        for _ in 0..MAX_ICMP_ERRORS {
            match self.send(bytes) {
                Err(error) if udp::is_too_large(&error) => {}
                outcome => return outcome,
            }
        }
        self.send(bytes)
    }

    pub(in crate::transport) fn own(&self) -> Option<&UdpSocket> {
        match self {
            Self::Own(socket) => Some(socket),
            Self::Shared(..) => None,
            #[cfg(feature = "testing")]
            Self::Gated(path, ..) => path.own(),
        }
    }

    /// Sets the GSO segment size, so that the kernel splits each send into datagrams of `segment`
    /// bytes. Returns `false` if the kernel refuses, or if the connection uses the listener's
    /// socket.
    pub(in crate::transport) fn cut_to(&self, segment: usize) -> bool {
        let socket = self.own();
        socket.is_some_and(|socket| udp::set_gso_segment(socket, segment).is_ok())
    }
}

#[derive(Debug, Default)]
pub(in crate::transport) struct Sender {
    /// Datagrams that the socket has not accepted yet. Each of them has `unsent_segment` bytes, but
    /// the last may be shorter.
    pub(in crate::transport) unsent: Vec<u8>,
    unsent_segment: usize,
    /// The GSO segment size that is currently set on the socket, in bytes. `None` if GSO is turned
    /// off there.
    segment: Option<usize>,
    /// True if one send can contain several datagrams.
    pub(in crate::transport) gso: bool,
}

impl Sender {
    /// Creates a sender. If `gso` is true, the kernel splits each send into datagrams of `segment`
    /// bytes.
    pub(in crate::transport) fn new(gso: bool, segment: usize) -> Self {
        Self {
            segment: Some(segment),
            gso,
            ..Self::default()
        }
    }

    /// Returns true if some datagrams are waiting because the socket's send buffer was full.
    pub(in crate::transport) fn is_full(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Tries again to send the datagrams that did not fit into the socket's send buffer. Like
    /// [`send`](Self::send), returns true if the peer's host has reported a closed port.
    #[cold]
    pub(in crate::transport) fn retry(&mut self, path: &Path) -> bool {
        let unsent = std::mem::take(&mut self.unsent);
        self.send(path, &unsent, self.unsent_segment)
    }

    /// Sends `batch`, which consists of datagrams of `segment` bytes. Only the last datagram may be
    /// shorter. If the socket's send buffer is full, keeps the unsent datagrams for later. Returns
    /// true if the peer's host has reported a closed port.
    pub(in crate::transport) fn send(&mut self, path: &Path, batch: &[u8], segment: usize) -> bool {
        // With GSO, the kernel cuts each send into pieces of `self.segment` bytes. `fits` is true
        // if those pieces would be exactly the datagrams of `batch`.
        let fits = if batch.len() > segment {
            self.segment == Some(segment)
        } else {
            self.segment.is_none_or(|size| batch.len() <= size)
        };

        if self.gso && !fits {
            // Sets the socket's GSO segment size to `segment`. If that fails, the loop below sends
            // the datagrams one by one.
            self.gso = path.cut_to(segment);
            self.segment = Some(segment);
        }

        let had_gso = self.gso;
        let mut rest = batch;
        let mut was_refused = false;
        while !rest.is_empty() {
            // If the kernel splits sends (GSO), one send contains the whole batch.
            let length = if self.gso {
                rest.len()
            } else {
                segment.min(rest.len())
            };

            let piece = &rest[..length];
            let error = path.send_despite_icmp(piece).err();
            let is_refused_here = error.as_ref().is_some_and(udp::is_gso_error);
            match error.as_ref().map(io::Error::kind) {
                Some(io::ErrorKind::Interrupted) => continue,
                Some(io::ErrorKind::WouldBlock) => {
                    self.unsent = rest.to_vec();
                    self.unsent_segment = segment;
                    return was_refused;
                }
                // An ICMP message about an earlier datagram has caused this error. The kernel has
                // not sent the current datagram, so this code sends it again.
                Some(io::ErrorKind::ConnectionRefused) => {
                    was_refused = true;
                    let _ = path.send(piece);
                }
                _ if is_refused_here && self.avoid_batches(path, length <= segment) => continue,
                // A single datagram fails too, so the MTU of the interface has shrunk. Batches of
                // smaller ones will work.
                _ if is_refused_here && had_gso && !self.gso => {
                    self.gso = true;
                    return was_refused;
                }
                // After any other error, the datagram counts as lost, and QUIC sends the data
                // again. If the datagram was too large for the network device, QUIC then uses
                // smaller datagrams.
                _ => {}
            }

            rest = &rest[length..];
        }
        was_refused
    }

    /// Turns GSO off on the socket after a failed send. Returns `true` if the caller must send
    /// again.
    ///
    /// If the send had several datagrams, GSO stays off, because the network device may lack
    /// checksum offload.
    ///
    /// If it had one datagram (`is_single`), the next batch of several datagrams turns GSO on
    /// again. Some systems refuse a single datagram while GSO is on.
    #[cold]
    fn avoid_batches(&mut self, path: &Path, is_single: bool) -> bool {
        if !is_single {
            self.gso = false;
        }
        let was_cutting = self.segment.take().is_some();
        let has_changed = was_cutting && path.cut_to(0);
        has_changed || !is_single
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gso_is_given_up_only_if_the_same_datagrams_pass_without_it() {
        let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (segment, keeps_gso) in [(40_000, false), (udp::MAX_BATCH_BYTES + 1, true)] {
            let path = Path::Own(udp::dial(peer.local_addr().unwrap()).unwrap());
            if !path.cut_to(1_200) {
                return kit::skip("this system has no GSO");
            }

            // The kernel refuses a batch of this size as a whole.
            let mut sender = Sender::new(true, 1_200);
            sender.send(&path, &vec![0; 2 * segment], segment);
            assert_eq!(sender.gso, keeps_gso);
        }
    }
}
