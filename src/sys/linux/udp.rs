//! The parts of UDP that only Linux has.
//!
//! **Batches.** Linux can split one large send into datagrams of equal size (GSO, `UDP_SEGMENT`).
//! Linux can also join several datagrams from one sender into one receive (GRO, `UDP_GRO`). Both
//! features save most of the CPU time that a datagram needs. This module sets the GSO segment size
//! as a socket option. With the size in a control message instead, the kernel would have to look up
//! the route for each send.
//!
//! When a node starts, this module tests both features on a separate socket. If a feature is not
//! supported or [`Offload`] switches it off, this module handles datagrams one by one.
//!
//! **Accepted connections.** An accepted connection gets a new socket on the listener's port. The
//! new socket is connected to the peer, so the kernel delivers the peer's datagrams to the new
//! socket. But between the calls of `bind` and `connect`, the new socket could also receive
//! datagrams from other senders. To prevent this, a BPF program makes the kernel deliver these
//! datagrams to the listener. The program is attached to the *reuseport group* (`SO_REUSEPORT`),
//! which contains all sockets on this port.
//!
//! The program has one instruction, "return 0", which selects the first socket of the group. The
//! first socket is always the listener, because the node closes the listener last. If a datagram
//! arrives at the wrong socket anyway, the connection passes the datagram to the reactor.
//!
//! **Several addresses.** A listener on `0.0.0.0` or `[::]` receives on all addresses of the host.
//! A peer accepts answers only from the address to which it has sent. So the kernel tells the
//! listener at which address each datagram arrived (`IP_PKTINFO`), and the node answers from that
//! address. The code calls this address `asked`.

use std::{
    io,
    mem::MaybeUninit,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, UdpSocket},
    os::fd::AsRawFd as _,
};

use socket2::{Domain, MsgHdr, Protocol, SockAddr, SockAddrStorage, SockRef, Socket, Type};

use super::kernel;
use crate::{
    names::canonical,
    sys::{
        socket_options::{set_int, set_option},
        udp::{
            BUFFER_BYTES, BoundSocket, Offload, RECEIVE_TIMEOUT, Received, as_seen_from, unbound,
        },
    },
};

/// Accepted connections can have their own sockets, unless a sandbox forbids BPF.
pub(crate) const CAN_SHARE_PORTS: bool = true;

pub(crate) fn has_gso() -> bool {
    kernel::release().is_some_and(|it| is_sound(&it)) && accepts_option(libc::UDP_SEGMENT, 1_200)
}

pub(crate) fn has_gro() -> bool {
    accepts_option(libc::UDP_GRO, 1)
}

fn accepts_option(option: i32, value: i32) -> bool {
    Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))
        .and_then(|socket| set_int(&socket, libc::SOL_UDP, option, value))
        .is_ok()
}

/// Returns true if a kernel with this version can use GSO. Before Linux 5.4, a socket with GSO
/// loses all datagrams that are shorter than the segment size, if a real network device sends them.
fn is_sound(release: &str) -> bool {
    let mut numbers = release.split('.').map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= (5, 4),
        _ => false,
    }
}

/// Requests large buffers. The kernel silently limits them to `net.core.rmem_max` and `wmem_max`.
pub(crate) fn enlarge_buffers(socket: &Socket) -> io::Result<()> {
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)
}

/// Turns a socket into the listener. Returns true if accepted connections can have their own
/// sockets on its port.
pub(crate) fn prepare_listener(socket: &BoundSocket, offload: Offload) -> io::Result<bool> {
    if socket.addr.ip().is_unspecified() {
        match socket.addr {
            SocketAddr::V4(_) => set_int(socket, libc::IPPROTO_IP, libc::IP_PKTINFO, 1)?,
            SocketAddr::V6(_) => set_int(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1)?,
        }
    }

    if !offload.connected_accept {
        return Ok(false);
    }
    if let Err(error) = guard(socket) {
        log::debug!(target: "nodosum::transport", error:%; "no sockets for accepted connections");
        return Ok(false);
    }
    Ok(true)
}

/// Sends `bytes` to `peer`, from the local address `source`.
pub(crate) fn send_from(
    socket: &BoundSocket,
    bytes: &[u8],
    peer: SocketAddr,
    source: IpAddr,
) -> io::Result<usize> {
    // The value is an `in_pktinfo` or `in6_pktinfo`. Its interface index is 0, so the kernel
    // chooses the interface.
    let control = match as_seen_from(socket.addr, (source, 0).into()).ip() {
        IpAddr::V4(ip) => {
            let info = [&[0; 4][..], &ip.octets(), &[0; 4]].concat();
            control_message(libc::IPPROTO_IP, libc::IP_PKTINFO, &info)
        }
        IpAddr::V6(ip) => {
            let info = [&ip.octets()[..], &[0; 4]].concat();
            control_message(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &info)
        }
    };

    let peer = as_seen_from(socket.addr, peer).into();
    let buffers = [io::IoSlice::new(bytes)];
    let message = MsgHdr::new()
        .with_addr(&peer)
        .with_buffers(&buffers)
        .with_control(&control);
    SockRef::from(socket).sendmsg(&message, 0)
}

/// Returns a `cmsghdr` (total length, level and type), followed by `value`.
fn control_message(level: i32, kind: i32, value: &[u8]) -> Vec<u8> {
    let length = size_of::<libc::cmsghdr>() + value.len();
    [
        &length.to_ne_bytes()[..],
        &level.to_ne_bytes(),
        &kind.to_ne_bytes(),
        value,
    ]
    .concat()
}

/// Opens the socket for an accepted connection on the listener's port. `asked` is the local address
/// at which the peer's datagram arrived.
pub(crate) fn accept(
    listener: SocketAddr,
    peer: SocketAddr,
    asked: Option<IpAddr>,
) -> io::Result<UdpSocket> {
    let peer = as_seen_from(listener, peer);
    let socket = connect(bind_shared(listener)?, peer)?;

    // The peer has sent its datagram to the local address `asked`, and accepts answers only from
    // there. If `connect` has chosen another source address, this code opens a socket that is bound
    // to `asked`.
    //
    // A new socket shares the listener's port. So between `bind` and `connect`, it can receive
    // datagrams that are meant for the listener. The connection passes those to the reactor.
    let chosen = canonical(socket.local_addr()?).ip();
    match asked {
        Some(asked) if asked != chosen => {
            let addr = as_seen_from(listener, (asked, listener.port()).into());
            connect(bind_shared(addr)?, peer)
        }
        _ => Ok(socket),
    }
}

/// Connects a socket to a peer. The socket stays in blocking mode, so that a thread can sleep until
/// a reply arrives. Calls that must not block pass `MSG_DONTWAIT`.
pub(crate) fn connect(socket: Socket, peer: SocketAddr) -> io::Result<UdpSocket> {
    socket.connect(&peer.into())?;
    socket.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
    Ok(socket.into())
}

/// Opens a socket at `addr`, whose port other sockets can have too.
fn bind_shared(addr: SocketAddr) -> io::Result<Socket> {
    let socket = unbound(addr)?;
    socket.set_reuse_port(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Lets other sockets share the port of `listener`. Makes the kernel give `listener` all datagrams
/// from senders that have no connected socket. `listener` must be the first socket on the port.
fn guard(listener: &BoundSocket) -> io::Result<()> {
    SockRef::from(listener).set_reuse_port(true)?;
    // The kernel accepts the BPF program only if at least two sockets share the port. So a helper
    // socket shares the port until this function returns.
    let _helper = bind_shared(listener.addr)?;
    steer_to_first(listener)
}

#[expect(unsafe_code, reason = "SO_ATTACH_REUSEPORT_CBPF has no safe wrapper")]
fn steer_to_first(listener: &BoundSocket) -> io::Result<()> {
    // This BPF program is "return 0" (`BPF_RET | BPF_K`). If a datagram matches no connected
    // socket, the kernel then delivers it to socket 0 on the port, which is the listener.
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

/// Sets the GSO segment size: the kernel then splits each send into datagrams of `bytes` bytes. The
/// last datagram may be shorter. If a send is not larger than `bytes`, the kernel does not split
/// it.
pub(crate) fn set_gso_segment(socket: &UdpSocket, bytes: usize) -> io::Result<()> {
    let bytes = libc::c_int::try_from(bytes).map_err(io::Error::other)?;
    set_int(socket, libc::SOL_UDP, libc::UDP_SEGMENT, bytes)
}

/// Turns on GRO, so that one receive can return several datagrams. After this call, threads must
/// read the socket with [`receive`], which finds out where each datagram ends.
pub(crate) fn gather(socket: &UdpSocket) -> io::Result<()> {
    set_int(socket, libc::SOL_UDP, libc::UDP_GRO, 1)
}

/// Sends on a connection's own socket. If the send buffer is full, returns `WouldBlock` without
/// waiting.
pub(crate) fn send(socket: &UdpSocket, bytes: &[u8]) -> io::Result<usize> {
    SockRef::from(socket).send_with_flags(bytes, libc::MSG_DONTWAIT)
}

/// Wakes a thread that waits in [`receive`]. Later calls of `receive` return immediately. The
/// socket can send datagrams as before.
pub(crate) fn wake_readers(socket: &UdpSocket) {
    // It is safe to ignore the error: `shutdown` fails only on an unconnected socket, where no
    // thread waits in `receive`.
    let _ = SockRef::from(socket).shutdown(Shutdown::Read);
}

/// Returns true if this datagram was too large for the network device, or an earlier one for a
/// router.
pub(crate) fn is_too_large(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EMSGSIZE)
}

/// Returns true if GSO may be the reason why a send has failed: either the network device has no
/// checksum offload, or the segments exceed the path MTU.
pub(crate) fn is_gso_error(error: &io::Error) -> bool {
    let batch_errors = [libc::EIO, libc::EINVAL, libc::EMSGSIZE, libc::EOPNOTSUPP];
    error
        .raw_os_error()
        .is_some_and(|code| batch_errors.contains(&code))
}

/// A buffer for the control messages of one receive: the GRO segment size (`UDP_GRO`), or the
/// address to which a datagram was sent (`IP_PKTINFO`). The buffer also has room for the header and
/// for alignment.
#[repr(C, align(8))]
struct ControlRoom([u8; 64]);

/// Receives one datagram, or several if the kernel has joined datagrams from the same sender (GRO).
/// `buffer` must have `RECEIVE_BYTES` bytes, so that no data is cut off. If there is no data and
/// `may_block` is true, waits up to [`RECEIVE_TIMEOUT`].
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

    let mut segment = bytes;
    let mut asked = None;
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
    let from = unsafe { SockAddr::new(from, message.msg_namelen) }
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
    use std::time::Duration;

    use super::*;
    use crate::sys::udp::{Listener, RECEIVE_BYTES, dial, listen};

    #[test]
    fn strangers_reach_the_listener_and_a_peer_its_own_socket() {
        for addr in ["127.0.0.1:0", "[::]:0"] {
            match listen(addr.parse().unwrap(), Offload::ALL) {
                Ok(listener) if listener.guarded => strangers_and_a_peer(&listener),
                Ok(_) => kit::skip("this system has no reuseport steering"),
                Err(error) => kit::skip(format!("no socket at {addr}: {error}")),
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
            // Where IPv6 is only switched off, a socket can have the address `[::]`, but not
            // `[::1]`.
            if UdpSocket::bind(addr).is_err() || UdpSocket::bind((asked, 0)).is_err() {
                kit::skip("this system has no IPv6");
                continue;
            }
            let listener = listen(addr.parse().unwrap(), Offload::ALL).unwrap();
            let port = listener.socket.addr.port();
            let asked = SocketAddr::new(asked.parse().unwrap(), port);
            // `peer` is a connected socket, so it receives the answers below only if they come from
            // `asked`.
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
    fn a_batch_is_cut_into_datagrams_and_put_together_again() {
        let granted = Offload::ALL.granted();
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let sender = dial(receiver.local_addr().unwrap()).unwrap();
        if !granted.gso || !granted.gro {
            kit::skip(format!("this system has no GSO or no GRO: {granted:?}"));
            return;
        }
        set_gso_segment(&sender, 1_000).unwrap();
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
