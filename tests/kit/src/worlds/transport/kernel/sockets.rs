//! UDP sockets as Linux has them, with GSO, GRO, shared ports and the errors that ICMP causes.
//!
//! The descriptor of a socket is a real eventfd, which is readable while the socket is. So real
//! epoll sets can hold it. Sockets never fragment, and their buffers are never full.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddrV4,
    os::fd::{IntoRawFd as _, OwnedFd, RawFd},
    time::Duration,
};

use rustix::{
    event::{EventfdFlags, eventfd},
    io::{self, Errno},
};

use super::{
    Kernel, lock,
    network::{Content, HEADER_BYTES, address_of},
    threads,
};

const FIRST_EPHEMERAL_PORT: u16 = 32_768;

#[derive(Default)]
pub(super) struct Sockets {
    open: BTreeMap<RawFd, Socket>,
    /// The sockets of each address, the oldest first.
    bound: BTreeMap<SocketAddrV4, Vec<RawFd>>,
    ephemeral_ports: u16,
}

pub struct Socket {
    pub local: SocketAddrV4,
    pub peer: Option<SocketAddrV4>,
    pub gso_segment: Option<usize>,
    pub has_gro: bool,
    pub read_timeout: Option<Duration>,
    pub is_shut_down: bool,
    queue: VecDeque<Datagram>,
    /// The next send or receive fails with this error.
    error: Option<Errno>,
    /// A duplicate of the socket's descriptor.
    signal: OwnedFd,
    is_signalled: bool,
}

struct Datagram {
    from: SocketAddrV4,
    bytes: Vec<u8>,
}

pub struct Received {
    pub from: SocketAddrV4,
    pub bytes: usize,
    pub segment: usize,
}

pub fn open() -> io::Result<RawFd> {
    let signal = eventfd(0, EventfdFlags::CLOEXEC)?;
    let fd = io::fcntl_dupfd_cloexec(&signal, 0)?.into_raw_fd();
    let socket = Socket {
        local: SocketAddrV4::new(address_of(threads::host()), 0),
        peer: None,
        gso_segment: None,
        has_gro: false,
        read_timeout: None,
        is_shut_down: false,
        queue: VecDeque::new(),
        error: None,
        signal,
        is_signalled: false,
    };
    lock().sockets.open.insert(fd, socket);
    Ok(fd)
}

/// Forgets the socket of a descriptor that is being closed, if it has one.
pub fn forget(fd: RawFd) {
    let mut kernel = lock();
    let Some(socket) = kernel.sockets.open.remove(&fd) else {
        return;
    };
    if let Some(sharers) = kernel.sockets.bound.get_mut(&socket.local) {
        sharers.retain(|it| *it != fd);
    }

    // Dropping the socket closes a descriptor, which leads here again.
    drop(kernel);
}

pub(crate) fn count() -> usize {
    lock().sockets.open.len()
}

/// Reads or changes the settings of a socket.
pub fn with<T>(fd: RawFd, act: impl FnOnce(&mut Socket) -> T) -> io::Result<T> {
    let mut kernel = lock();
    let socket = kernel.sockets.open.get_mut(&fd).ok_or(Errno::NOTSOCK)?;
    let value = act(socket);
    socket.update_signal();
    Ok(value)
}

pub fn bind(fd: RawFd, address: SocketAddrV4) -> io::Result<()> {
    let sockets = &mut lock().sockets;
    let socket = sockets.open.get_mut(&fd).ok_or(Errno::NOTSOCK)?;
    if !address.ip().is_unspecified() && address.ip() != socket.local.ip() {
        return Err(Errno::ADDRNOTAVAIL);
    }

    socket.local.set_port(address.port());
    if address.port() == 0 {
        socket
            .local
            .set_port(FIRST_EPHEMERAL_PORT + sockets.ephemeral_ports);
        sockets.ephemeral_ports += 1;
    }
    sockets.bound.entry(socket.local).or_default().push(fd);
    Ok(())
}

pub fn route_mtu(fd: RawFd) -> io::Result<usize> {
    let Kernel {
        sockets, network, ..
    } = &mut *lock();
    let socket = sockets.open.get(&fd).ok_or(Errno::NOTSOCK)?;
    let peer = socket.peer.ok_or(Errno::NOTCONN)?;
    Ok(network.line(*socket.local.ip(), *peer.ip()).link.host_mtu)
}

pub fn send(fd: RawFd, bytes: &[u8], to: Option<SocketAddrV4>) -> io::Result<()> {
    threads::preempt_sometimes();
    lock().deliver_packets();
    if let Some(error) = with(fd, |socket| socket.error.take())? {
        return Err(error);
    }

    let Kernel {
        sockets, network, ..
    } = &mut *lock();
    let socket = &sockets.open[&fd];
    let to = to.or(socket.peer).ok_or(Errno::DESTADDRREQ)?;
    let segment = socket.gso_segment.unwrap_or(usize::MAX);
    let line = network.line(*socket.local.ip(), *to.ip());
    if segment.min(bytes.len()) + HEADER_BYTES > line.link.host_mtu {
        return Err(Errno::MSGSIZE);
    }

    line.traffic.system_calls += 1;
    for datagram in bytes.chunks(segment) {
        network.send(socket.local, to, datagram);
    }
    Ok(())
}

impl Socket {
    pub fn is_readable(&self) -> bool {
        !self.queue.is_empty() || self.error.is_some() || self.is_shut_down
    }

    /// Receives without waiting.
    pub fn receive(&mut self, buffer: &mut [u8]) -> io::Result<Received> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }

        let first = self.queue.pop_front().ok_or(Errno::AGAIN)?;
        let segment = first.bytes.len().min(buffer.len());
        buffer[..segment].copy_from_slice(&first.bytes[..segment]);

        let mut bytes = segment;
        while self.has_gro
            && bytes.is_multiple_of(segment)
            && let Some(next) = self.queue.front()
            && next.from == first.from
            && next.bytes.len() <= segment.min(buffer.len() - bytes)
        {
            buffer[bytes..][..next.bytes.len()].copy_from_slice(&next.bytes);
            bytes += next.bytes.len();
            self.queue.pop_front();
        }
        Ok(Received {
            from: first.from,
            bytes,
            segment,
        })
    }

    fn update_signal(&mut self) {
        if self.is_signalled == self.is_readable() {
            return;
        }

        self.is_signalled = self.is_readable();
        if self.is_signalled {
            io::write(&self.signal, &1_u64.to_ne_bytes()).unwrap();
        } else {
            io::read(&self.signal, &mut [0; 8]).unwrap();
        }
    }
}

impl Sockets {
    /// Returns the socket at `to` that is connected to `from`, or else the oldest one that is not
    /// connected.
    fn receiver(&mut self, from: SocketAddrV4, to: SocketAddrV4) -> Option<&mut Socket> {
        let sharers = self.bound.get(&to)?;
        let fd = [Some(from), None]
            .into_iter()
            .find_map(|peer| sharers.iter().find(|fd| self.open[fd].peer == peer))?;
        self.open.get_mut(fd)
    }
}

impl Kernel {
    /// Gives the sockets what has arrived by now. Returns false if nothing has.
    pub(super) fn deliver_packets(&mut self) -> bool {
        let mut has_arrived = false;
        while let Some(packets) = self.network.take_arrived() {
            has_arrived = true;
            for packet in packets {
                let from = packet.from;
                match (packet.content, self.sockets.receiver(from, packet.to)) {
                    (Content::Datagram(bytes), Some(socket)) => {
                        socket.queue.push_back(Datagram { from, bytes });
                        socket.update_signal();
                    }
                    (Content::Datagram(_), None) => {
                        let delay = self.network.line(*packet.to.ip(), *from.ip()).link.delay;
                        self.network
                            .reject(from, packet.to, Errno::CONNREFUSED, delay);
                    }
                    (Content::Icmp(error), Some(socket)) if socket.peer.is_some() => {
                        socket.error = Some(error);
                        socket.update_signal();
                    }
                    (Content::Icmp(_), _) => {}
                }
            }
        }
        has_arrived
    }
}
