//! The UDP sockets of the transport. Only this file contains `unsafe` code, because some socket
//! options and control messages have no safe wrapper.
//!
//! **Batches.** Linux can split one large send into datagrams of equal size (GSO, `UDP_SEGMENT`). Linux can also join
//! several datagrams from one sender into one receive (GRO, `UDP_GRO`). Both features save most of the CPU time that a
//! datagram needs. This module sets the GSO segment size as a socket option. With the size in a control message
//! instead, the kernel would have to look up the route for each send.
//!
//! When a node starts, this module tests both features on a separate socket. If a feature is not
//! supported or [`Offload`] switches it off, this module handles datagrams one by one.
//!
//! **Accepted connections.** The *listener* is the socket that receives the first datagram of a new
//! peer. The accepted connection then gets a new socket on the same port. The new socket is
//! connected to the peer, so the kernel delivers the peer's datagrams to the new socket. But
//! between the calls of `bind` and `connect`, the new socket could also receive datagrams from
//! other senders. To prevent this, a BPF program makes the kernel deliver these datagrams to the
//! listener. The program is attached to the *reuseport group* (`SO_REUSEPORT`), which contains all
//! sockets on this port.
//!
//! The program has one instruction, "return 0", which selects the first socket of the group. The
//! first socket is always the listener, because the node closes the listener last. If a datagram
//! arrives at the wrong socket anyway, the connection passes the datagram to the reactor.
//!
//! **Several addresses.** A listener on `0.0.0.0` or `[::]` receives on all addresses of the host. A peer accepts
//! answers only from the address to which it has sent. So the kernel tells the listener at which address each datagram
//! arrived (`IP_PKTINFO`), and the node answers from that address. The code calls this address `asked`.

use std::{
    io,
    mem::MaybeUninit,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, MsgHdr, Protocol, SockAddr, SockAddrStorage, SockRef, Socket, Type};

use super::{address::any_like, is_without};
use crate::names::canonical;

/// The size that this module requests for the buffers of a socket. The system may provide
/// smaller buffers (`net.core.rmem_max`).
const BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of bytes in one send or receive. IPv4 does not allow more.
pub(crate) const MAX_BATCH_BYTES: usize = 65_507;

/// The size of the buffer for one receive. Even if the kernel joins several datagrams, they never
/// have more bytes than this.
pub(crate) const RECEIVE_BYTES: usize = 65_536;

/// The read time-out of a connection's own socket. Most replies arrive within this time. Keep it
/// short: a worker that is blocked in a receive handles no commands from the reactor.
pub(crate) const RECEIVE_PATIENCE: Duration = Duration::from_millis(20);

/// The maximum number of datagrams in one send. Kernels before 6.10 do not accept more.
pub(crate) const MAX_SEGMENTS: usize = 64;

/// Turns off IP fragmentation for this socket (Don't Fragment). The kernel refuses a datagram that exceeds the MTU of
/// the local interface. The network drops a datagram that exceeds the MTU of a later hop.
///
/// Each connection finds the path MTU by itself (RFC 9000 §14). So this function chooses the mode `PMTUDISC_PROBE`, in
/// which the kernel does not enforce a path MTU that it learns from ICMP. Each ICMP "too big" message still causes one
/// error on the socket.
pub fn forbid_fragments(socket: &UdpSocket) -> io::Result<()> {
    if socket.local_addr()?.is_ipv6() {
        let (option, value) = (libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE);
        set_int(socket, libc::IPPROTO_IPV6, option, value)?;
    }
    // An IPv6 socket also needs this option, because the socket may send IPv4 datagrams.
    let (option, value) = (libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE);
    set_int(socket, libc::IPPROTO_IP, option, value)
}

/// The optional features of the operating system that the transport can use. When a node starts,
/// the node tries each feature. The node does not use a feature that the system refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Offload {
    /// One send can contain many datagrams (Linux 5.4 or later).
    pub gso: bool,
    /// One receive can return many datagrams (Linux 5.0 or later).
    pub gro: bool,
    /// Each accepted connection has its own connected socket on the listener's port (needs BPF).
    /// Without this feature, accepted connections use the listener's socket.
    pub connected_accept: bool,
}

impl Offload {
    /// Turns all features on. A node still uses only those that the system supports.
    pub const ALL: Self = Self {
        gso: true,
        gro: true,
        connected_accept: true,
    };

    /// Returns a copy in which `gso` and `gro` are false if the system does not support them.
    #[doc(hidden)]
    pub fn granted(self) -> Self {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP));
        let takes = |option, value| {
            let socket = socket.as_ref();
            socket.is_ok_and(|socket| set_int(socket, libc::SOL_UDP, option, value).is_ok())
        };
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Self {
            gso: self.gso && is_sound(&release) && takes(libc::UDP_SEGMENT, 1_200),
            gro: self.gro && takes(libc::UDP_GRO, 1),
            ..self
        }
    }
}

impl Default for Offload {
    /// Turns all features on, except those that the environment variable `NODOSUM_WITHOUT` lists. The
    /// variable can contain `gso`, `gro` and `connected`.
    fn default() -> Self {
        Self {
            gso: !is_without("gso"),
            gro: !is_without("gro"),
            connected_accept: !is_without("connected"),
        }
    }
}

/// Returns true if a kernel with this version can use GSO. Before Linux 5.4, a socket with GSO loses all datagrams that
/// are shorter than the segment size, if a real network device sends them.
fn is_sound(release: &str) -> bool {
    let mut numbers = release.split('.').map(|part| part.parse::<u32>().ok());
    [numbers.next(), numbers.next()] >= [Some(Some(5)), Some(Some(4))]
}

/// An unconnected UDP socket, which receives from any sender. A socket on `[::]` is dual-stack. The system reports its
/// IPv4 peers with IPv4-mapped IPv6 addresses, and this type converts those to plain IPv4.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    socket: UdpSocket,
    pub(crate) addr: SocketAddr,
}

impl BoundSocket {
    pub(crate) fn recv(&self, buffer: &mut [u8]) -> io::Result<Received> {
        receive(&self.socket, buffer, false)
    }

    pub(crate) fn send_to(&self, bytes: &[u8], peer: SocketAddr) -> io::Result<usize> {
        self.socket.send_to(bytes, as_seen_from(self.addr, peer))
    }

    /// Sends `bytes` to `peer`. `asked` is the local address at which the peer's datagram arrived. It becomes the
    /// source address of the answer.
    pub(crate) fn answer(
        &self,
        bytes: &[u8],
        peer: SocketAddr,
        asked: Option<IpAddr>,
    ) -> io::Result<usize> {
        let Some(asked) = asked.filter(|_| self.addr.ip().is_unspecified()) else {
            return self.send_to(bytes, peer);
        };
        // `source` is an `in_pktinfo` or `in6_pktinfo`. Its interface index is 0, so the kernel chooses the interface.
        let (level, option, source) = match as_seen_from(self.addr, (asked, 0).into()).ip() {
            IpAddr::V4(ip) => {
                let source = [&[0; 4][..], &ip.octets(), &[0; 4]].concat();
                (libc::IPPROTO_IP, libc::IP_PKTINFO, source)
            }
            IpAddr::V6(ip) => {
                let source = [&ip.octets()[..], &[0; 4]].concat();
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, source)
            }
        };
        // Builds the control message by hand: a `cmsghdr` (total length, level and type), followed by `source`.
        let length = size_of::<libc::cmsghdr>() + source.len();
        let (level, option) = (level.to_ne_bytes(), option.to_ne_bytes());
        let control = [&length.to_ne_bytes()[..], &level, &option, &source].concat();
        let message = MsgHdr::new();
        let (peer, piece) = (
            as_seen_from(self.addr, peer).into(),
            [io::IoSlice::new(bytes)],
        );
        let message = message.with_addr(&peer).with_buffers(&piece);
        SockRef::from(&self.socket).sendmsg(&message.with_control(&control), 0)
    }
}

impl AsFd for BoundSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the address of `peer` in the form that a socket bound to `local` needs. An IPv6 socket needs an IPv4 address
/// as an IPv4-mapped IPv6 address.
fn as_seen_from(local: SocketAddr, peer: SocketAddr) -> SocketAddr {
    match (local, peer) {
        (SocketAddr::V6(_), SocketAddr::V4(peer)) => {
            (peer.ip().to_ipv6_mapped(), peer.port()).into()
        }
        _ => peer,
    }
}

#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) socket: BoundSocket,
    /// True if accepted connections can have their own sockets on this port.
    pub(crate) guarded: bool,
}

/// Opens the QUIC listener. Fails if another listener already uses the port. In the result,
/// [`Listener::guarded`] tells whether accepted connections can have their own sockets on this port.
pub(crate) fn listen(addr: SocketAddr, offload: Offload) -> io::Result<Listener> {
    let socket = gossip(addr)?;
    if addr.ip().is_unspecified() {
        let (level, option) = match addr {
            SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
            SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
        };
        set_int(&socket, level, option, 1)?;
    }
    let guarded = offload.connected_accept
        && guard(&socket)
            .inspect_err(|error| {
                log::debug!(target: "transport", error:%; "no sockets for accepted connections");
            })
            .is_ok();
    Ok(Listener { socket, guarded })
}

/// Opens an unconnected, non-blocking UDP socket at `addr`, for gossip or for the QUIC listener.
pub(crate) fn gossip(addr: SocketAddr) -> io::Result<BoundSocket> {
    let socket = open(addr, false)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from(socket);
    let addr = socket.local_addr()?;
    Ok(BoundSocket { socket, addr })
}

/// Opens the socket for a dialled connection. The system chooses a free port. Do not set `SO_REUSEPORT` on this socket:
/// with that option, the system could choose a port that a listener already uses.
pub(crate) fn dial(peer: SocketAddr) -> io::Result<UdpSocket> {
    connected(open(any_like(peer), false)?, peer)
}

/// Opens the socket for an accepted connection on the listener's port. `asked` is the local address at which the peer's
/// datagram arrived.
pub(crate) fn accept(
    listener: SocketAddr,
    peer: SocketAddr,
    asked: Option<IpAddr>,
) -> io::Result<UdpSocket> {
    let at = |addr: SocketAddr| {
        let socket = open(addr, true)?;
        connected(socket, as_seen_from(listener, peer))
    };
    let socket = at(listener)?;
    // The peer has sent its datagram to the local address `asked`, and accepts answers only from there.
    // If `connect` has chosen another source address, this code opens a socket that is bound to
    // `asked`.
    //
    // A new socket shares the listener's port. So between `bind` and `connect`, it can receive
    // datagrams that are meant for the listener. The connection passes those to the reactor.
    let chosen = canonical(socket.local_addr()?).ip();
    match asked.filter(|asked| *asked != chosen) {
        Some(asked) => at(as_seen_from(listener, (asked, listener.port()).into())),
        None => Ok(socket),
    }
}

/// Connects a socket to a peer. The socket stays in blocking mode, so that a thread can sleep until a reply arrives.
/// Calls that must not block pass `MSG_DONTWAIT`.
fn connected(socket: Socket, peer: SocketAddr) -> io::Result<UdpSocket> {
    socket.connect(&peer.into())?;
    socket.set_read_timeout(Some(RECEIVE_PATIENCE))?;
    Ok(socket.into())
}

/// Opens a socket at `addr`. If `is_shared` is true, other sockets can have the same port.
fn open(addr: SocketAddr, is_shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if is_shared {
        socket.set_reuse_port(true)?;
    }
    if addr.is_ipv6() {
        // Turns `IPV6_V6ONLY` off in two cases, whatever the system setting `net.ipv6.bindv6only` says: for `[::]`,
        // which must also accept IPv4, and for an IPv4-mapped address.
        let is_v6 = addr.ip().to_canonical().is_ipv6();
        socket.set_only_v6(is_v6 && !addr.ip().is_unspecified())?;
    }
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Lets other sockets share the port of `listener`. Makes the kernel give `listener` all datagrams
/// from senders that have no connected socket. `listener` must be the first socket on the port.
fn guard(listener: &BoundSocket) -> io::Result<()> {
    SockRef::from(listener).set_reuse_port(true)?;
    // The kernel accepts the BPF program only if at least two sockets share the port. So a helper socket shares the
    // port until this function returns.
    let _helper = open(listener.addr, true)?;
    steer_to_first(listener)
}

#[expect(unsafe_code, reason = "SO_ATTACH_REUSEPORT_CBPF has no safe wrapper")]
fn steer_to_first(listener: &BoundSocket) -> io::Result<()> {
    // This BPF program is "return 0" (`BPF_RET | BPF_K`). If a datagram matches no connected socket,
    // the kernel then delivers it to socket 0 on the port, which is the listener.
    let mut program = [libc::sock_filter {
        code: 0x06,
        jt: 0,
        jf: 0,
        k: 0,
    }];
    let filter = libc::sock_fprog {
        len: 1,
        filter: program.as_mut_ptr(),
    };
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    // SAFETY: The option expects a `sock_fprog`, whose program lives until the call returns.
    unsafe { set_option(listener, libc::SOL_SOCKET, option, filter) }
}

/// Sets the GSO segment size: the kernel then splits each send into datagrams of `bytes` bytes. The last datagram may
/// be shorter. If a send is not larger than `bytes`, the kernel does not split it.
pub(crate) fn segment_to(socket: &UdpSocket, bytes: usize) -> io::Result<()> {
    let bytes = libc::c_int::try_from(bytes).map_err(io::Error::other)?;
    set_int(socket, libc::SOL_UDP, libc::UDP_SEGMENT, bytes)
}

/// Turns on GRO, so that one receive can return several datagrams. After this call, threads must read the socket with
/// [`receive`], which finds out where each datagram ends.
pub(crate) fn gather(socket: &UdpSocket) -> io::Result<()> {
    set_int(socket, libc::SOL_UDP, libc::UDP_GRO, 1)
}

#[expect(unsafe_code, reason = "these options have no safe wrapper")]
fn set_int(socket: &impl AsFd, level: i32, option: i32, value: i32) -> io::Result<()> {
    // SAFETY: All callers name options that expect an `int`.
    unsafe { set_option(socket, level, option, value) }
}

/// Sets a socket option.
///
/// # Safety
///
/// The option must expect a value of exactly this type.
#[expect(unsafe_code, reason = "these options have no safe wrapper")]
unsafe fn set_option<T>(socket: &impl AsFd, level: i32, option: i32, value: T) -> io::Result<()> {
    // SAFETY: The descriptor is open, and the kernel copies the value before the call returns.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Sends on a connection's own socket. If the send buffer is full, returns `WouldBlock` without waiting.
pub(crate) fn send(socket: &UdpSocket, bytes: &[u8]) -> io::Result<usize> {
    SockRef::from(socket).send_with_flags(bytes, libc::MSG_DONTWAIT)
}

/// Returns true if a receive would return immediately.
pub(crate) fn is_readable(socket: &UdpSocket) -> bool {
    let mut polled = [PollFd::new(socket, PollFlags::IN)];
    matches!(poll(&mut polled, Some(&Timespec::default())), Ok(1))
}

/// Wakes a thread that waits in [`receive`]. Later calls of `receive` return immediately. The
/// socket can send datagrams as before.
pub(crate) fn wake_readers(socket: &UdpSocket) {
    // It is safe to ignore the error: `shutdown` fails only on an unconnected socket, where no thread waits in
    // `receive`.
    let _ = SockRef::from(socket).shutdown(std::net::Shutdown::Read);
}

/// Returns true if GSO may be the reason why a send has failed: either the network device has no checksum offload, or
/// the segments exceed the path MTU.
pub(crate) fn is_about_batches(error: &io::Error) -> bool {
    let batch_errors = [libc::EIO, libc::EINVAL, libc::EMSGSIZE, libc::EOPNOTSUPP];
    error
        .raw_os_error()
        .is_some_and(|code| batch_errors.contains(&code))
}

/// The result of one receive.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received {
    pub(crate) bytes: usize,
    /// The size of each datagram, if the kernel has joined several (GRO). The last datagram may be shorter. For a
    /// single datagram, this equals `bytes`.
    pub(crate) segment: usize,
    pub(crate) from: SocketAddr,
    /// The address of this host to which the datagram was sent. `None` if the socket has only one address.
    pub(crate) asked: Option<IpAddr>,
}

/// A buffer for the control messages of one receive: the GRO segment size (`UDP_GRO`), or the address to which a
/// datagram was sent (`IP_PKTINFO`). The buffer also has room for the header and for alignment.
#[repr(C, align(8))]
struct ControlRoom([u8; 64]);

/// Receives one datagram, or several if the kernel has joined datagrams from the same sender (GRO). `buffer` must have
/// [`RECEIVE_BYTES`] bytes, so that no data is cut off. If there is no data and `may_block` is true, waits up to
/// [`RECEIVE_PATIENCE`].
#[expect(
    unsafe_code,
    reason = "the size of the segments comes in a control message"
)]
pub(crate) fn receive(
    socket: &UdpSocket,
    buffer: &mut [u8],
    may_block: bool,
) -> io::Result<Received> {
    let flags = if may_block { 0 } else { libc::MSG_DONTWAIT };
    let mut from = SockAddrStorage::zeroed();
    let mut room = ControlRoom([0; 64]);
    let mut piece = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    // SAFETY: All zeros are a valid `msghdr`. This code does not list the fields, because they
    // differ between systems.
    let mut message: libc::msghdr = unsafe { MaybeUninit::zeroed().assume_init() };
    message.msg_name = (&raw mut from).cast();
    message.msg_namelen = from.size_of();
    message.msg_iov = &raw mut piece;
    message.msg_iovlen = 1;
    message.msg_control = room.0.as_mut_ptr().cast();
    message.msg_controllen = room.0.len() as _;
    // SAFETY: Each pointer in `message` points to a local variable or to `buffer`, and has the
    // correct length.
    let bytes = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, flags) };
    let bytes = usize::try_from(bytes).map_err(|_| io::Error::last_os_error())?;
    let (mut segment, mut asked) = (bytes, None);
    // SAFETY: The kernel has filled `msg_control` and `msg_controllen`, and the macros read only
    // this memory. The kind of each message determines the type to which `CMSG_DATA` points.
    // `read_unaligned` does not need an aligned pointer.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(&raw const message);
        while let Some(control) = header.as_ref() {
            let value = libc::CMSG_DATA(header);
            match (control.cmsg_level, control.cmsg_type) {
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    let size = value.cast::<libc::c_int>().read_unaligned();
                    segment = usize::try_from(size).unwrap_or(bytes);
                }
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info = value.cast::<libc::in_pktinfo>().read_unaligned();
                    let ip = u32::from_be(info.ipi_spec_dst.s_addr);
                    asked = Some(Ipv4Addr::from(ip).into());
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info = value.cast::<libc::in6_pktinfo>().read_unaligned();
                    let ip = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                    asked = Some(ip.to_canonical());
                }
                _ => {}
            }
            header = libc::CMSG_NXTHDR(&raw const message, header);
        }
    }
    // SAFETY: The kernel has written an address of `msg_namelen` bytes into `from`.
    let from = unsafe { SockAddr::new(from, message.msg_namelen) };
    let from = from
        .as_socket()
        .ok_or_else(|| io::Error::other("not an IP socket"))?;
    Ok(Received {
        bytes,
        segment: segment.clamp(1, bytes.max(1)),
        from: canonical(from),
        asked,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_reach_the_listener_and_a_peer_its_own_socket() {
        for addr in ["127.0.0.1:0", "[::]:0"] {
            match listen(addr.parse().unwrap(), Offload::ALL) {
                Ok(listener) if listener.guarded => strangers_and_a_peer(&listener),
                Ok(_) => eprintln!("SKIPPED: this system has no reuseport steering"),
                Err(error) => eprintln!("SKIPPED: no socket at {addr}: {error}"),
            }
        }
    }

    fn strangers_and_a_peer(listener: &Listener) {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, listener.socket.addr.port()));
        let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
        let own = accept(listener.socket.addr, peer.local_addr().unwrap(), None).unwrap();
        peer.send_to(b"mine", addr).unwrap();
        for _ in 0..64 {
            let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
            stranger.send_to(b"hello", addr).unwrap();
        }
        let socket = &listener.socket.socket;
        socket.set_nonblocking(false).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let mut buffer = [0; 16];
        for _ in 0..64 {
            let received = listener.socket.recv(&mut buffer).unwrap();
            assert_eq!((received.bytes, received.from.is_ipv4()), (5, true));
        }
        assert_eq!(own.recv(&mut buffer).unwrap(), 4);
        assert_eq!(
            own.recv(&mut buffer).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
    }

    #[test]
    fn a_peer_gets_its_answer_from_the_address_that_it_has_asked() {
        for (addr, asked) in [
            ("0.0.0.0:0", "127.0.0.2"),
            ("[::]:0", "127.0.0.2"),
            ("[::]:0", "::1"),
        ] {
            let Ok(listener) = listen(addr.parse().unwrap(), Offload::ALL) else {
                eprintln!("SKIPPED: no socket at {addr}");
                continue;
            };
            let port = listener.socket.addr.port();
            let asked = SocketAddr::new(asked.parse().unwrap(), port);
            // `peer` is a connected socket, so it receives the answers below only if they come from `asked`.
            let peer = dial(asked).unwrap();
            peer.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            peer.send(b"hello").unwrap();
            let mut buffer = [0; 16];
            listener.socket.socket.set_nonblocking(false).unwrap();
            listener.socket.socket.peek(&mut buffer).unwrap();
            let received = listener.socket.recv(&mut buffer).unwrap();
            assert_eq!(received.asked, Some(asked.ip()));
            let answer = |bytes| listener.socket.answer(bytes, received.from, received.asked);
            answer(b"listener").unwrap();
            assert_eq!(peer.recv(&mut buffer).unwrap(), 8);
            if listener.guarded {
                let own = accept(listener.socket.addr, received.from, received.asked).unwrap();
                own.send(b"own").unwrap();
                assert_eq!(peer.recv(&mut buffer).unwrap(), 3);
                peer.send(b"mine").unwrap();
                assert_eq!(own.recv(&mut buffer).unwrap(), 4);
            }
        }
    }

    #[test]
    fn gso_is_used_from_linux_5_4_on() {
        let sound = ["5.4.0-42-generic", "5.10", "6.18.44-fc\n"].map(is_sound);
        assert_eq!(sound, [true; 3]);
        let unsound = ["4.18.0-553.el8", "5.3.18", "4.19", ""].map(is_sound);
        assert_eq!(unsound, [false; 4]);
    }

    #[test]
    fn a_port_in_use_is_refused_to_a_second_listener() {
        let listener = listen("127.0.0.1:0".parse().unwrap(), Offload::ALL).unwrap();
        let error = listen(listener.socket.addr, Offload::ALL).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn a_batch_is_cut_into_datagrams_and_put_together_again() {
        let granted = Offload::ALL.granted();
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let sender = dial(receiver.local_addr().unwrap()).unwrap();
        if !granted.gso || !granted.gro {
            eprintln!("SKIPPED: this system has no GSO or no GRO: {granted:?}");
            return;
        }
        segment_to(&sender, 1_000).unwrap();
        let batch: Vec<u8> = (0..3_400_u32).map(|at| (at / 1_000) as u8).collect();
        assert_eq!(sender.send(&batch).unwrap(), batch.len());
        let mut buffer = vec![0; RECEIVE_BYTES];
        let lengths: Vec<usize> = (0..4)
            .map(|_| receiver.recv(&mut buffer).unwrap())
            .collect();
        assert_eq!(lengths, [1_000, 1_000, 1_000, 400]);

        gather(&receiver).unwrap();
        assert_eq!(sender.send(&batch).unwrap(), batch.len());
        let mut got = Vec::new();
        while got.len() < batch.len() {
            receiver.peek(&mut [0; 1]).expect("the rest comes");
            let received = receive(&receiver, &mut buffer, false).unwrap();
            assert_eq!(received.from, sender.local_addr().unwrap());
            assert!(received.segment == 1_000 || received.segment == received.bytes);
            got.extend_from_slice(&buffer[..received.bytes]);
        }
        assert_eq!(got, batch);
        // The kernel does not split a send that is shorter than the GSO segment size (1,000 bytes).
        sender.send(&batch[..300]).unwrap();
        receiver.peek(&mut [0; 1]).expect("it comes");
        let received = receive(&receiver, &mut buffer, false).unwrap();
        assert_eq!((received.bytes, received.segment), (300, 300));
    }
}
