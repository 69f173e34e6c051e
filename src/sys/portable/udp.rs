//! UDP with what every system has.
//!
//! Each send and each receive moves one datagram. Accepted connections use the listener's socket. A
//! listener on `0.0.0.0` or `[::]` answers from the address that the system chooses. All sockets
//! are non-blocking, because Windows has no `MSG_DONTWAIT`.

use std::{
    io,
    mem::MaybeUninit,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use socket2::{MaybeUninitSlice, SockRef, Socket};

use crate::{
    names::canonical,
    sys::udp::{BUFFER_BYTES, BoundSocket, Offload, RECEIVE_BYTES, RECEIVE_TIMEOUT, Received},
};

pub(crate) const CAN_SHARE_PORTS: bool = false;

pub(crate) fn has_gso() -> bool {
    false
}

pub(crate) fn has_gro() -> bool {
    false
}

pub(crate) fn set_gso_segment(_socket: &UdpSocket, _bytes: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn gather(_socket: &UdpSocket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns false. Without GSO, such an error costs only one datagram.
pub(crate) fn is_too_large(_error: &io::Error) -> bool {
    false
}

pub(crate) fn is_gso_error(_error: &io::Error) -> bool {
    false
}

/// Returns false, because accepted connections cannot have their own sockets.
#[expect(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
pub(crate) fn prepare_listener(_socket: &BoundSocket, _offload: Offload) -> io::Result<bool> {
    Ok(false)
}

pub(crate) fn accept(
    _listener: SocketAddr,
    _peer: SocketAddr,
    _asked: Option<IpAddr>,
) -> io::Result<UdpSocket> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Sends `bytes` to `peer`. The system chooses the source address.
pub(crate) fn send_from(
    socket: &BoundSocket,
    bytes: &[u8],
    peer: SocketAddr,
    _source: IpAddr,
) -> io::Result<usize> {
    socket.send_to(bytes, peer)
}

pub(crate) fn enlarge_buffers(socket: &Socket) -> io::Result<()> {
    set_largest(|bytes| socket.set_recv_buffer_size(bytes))?;
    set_largest(|bytes| socket.set_send_buffer_size(bytes))
}

/// Halves the size of a buffer until the system accepts it, because macOS refuses a size above its
/// limit. The buffer must hold at least the largest datagram.
fn set_largest(mut set: impl FnMut(usize) -> io::Result<()>) -> io::Result<()> {
    let mut bytes = BUFFER_BYTES;
    loop {
        match set(bytes) {
            Err(_) if bytes > RECEIVE_BYTES => bytes /= 2,
            result => return result,
        }
    }
}

pub(crate) fn connect(socket: Socket, peer: SocketAddr) -> io::Result<UdpSocket> {
    socket.connect(&peer.into())?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Sends on a connection's own socket. If the send buffer is full, returns `WouldBlock` without
/// waiting.
///
/// macOS reports a full queue of the interface as `ENOBUFS`. That must not become `WouldBlock`,
/// because the socket stays writable, and the worker would spin. The datagram counts as lost, and
/// congestion control slows down.
pub(crate) fn send(socket: &UdpSocket, bytes: &[u8]) -> io::Result<usize> {
    socket.send(bytes).map_err(as_on_linux)
}

/// Does nothing. A thread that waits in [`receive`] returns after [`RECEIVE_TIMEOUT`] anyway.
pub(crate) fn wake_readers(_socket: &UdpSocket) {}

/// Receives one datagram, and truncates it if it exceeds `buffer`. If there is none and `may_block`
/// is true, waits up to [`RECEIVE_TIMEOUT`].
#[expect(unsafe_code, reason = "socket2 reads only into `MaybeUninit`")]
pub(crate) fn receive(
    socket: &UdpSocket,
    buffer: &mut [u8],
    may_block: bool,
) -> io::Result<Received> {
    if may_block {
        let timeout = Timespec::try_from(RECEIVE_TIMEOUT).map_err(io::Error::other)?;
        poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout))?;
    }

    // SAFETY: Both types have the same layout, and socket2 promises to write no uninitialised
    // bytes.
    let buffer = unsafe { &mut *(std::ptr::from_mut(buffer) as *mut [MaybeUninit<u8>]) };
    // Unlike `recv_from`, this function truncates on Windows too, instead of failing.
    let (bytes, _flags, from) = SockRef::from(socket)
        .recv_from_vectored(&mut [MaybeUninitSlice::new(buffer)])
        .map_err(as_on_linux)?;

    let from = from
        .as_socket()
        .ok_or_else(|| io::Error::other("not an IP socket"))?;
    Ok(Received {
        bytes,
        segment: bytes.max(1),
        from: canonical(from),
        asked: None,
    })
}

/// Translates the errors by which Windows reports ICMP messages about earlier datagrams. It does so
/// on unconnected sockets too.
fn as_on_linux(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        // The port is closed.
        Some(Errno::CONNRESET) => io::ErrorKind::ConnectionRefused.into(),
        // The time to live has expired. That says nothing about the socket, so the caller should
        // try again.
        Some(Errno::NETRESET) => io::ErrorKind::Interrupted.into(),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_buffer_size_is_halved() {
        let mut accepted = 0;
        let limited = set_largest(|bytes| {
            if bytes > 700_000 {
                return Err(Errno::NOBUFS.into());
            }
            accepted = bytes;
            Ok(())
        });
        assert!(limited.is_ok());
        assert_eq!(accepted, 512 * 1_024);
        assert!(set_largest(|_| Err(Errno::NOBUFS.into())).is_err());
    }

    #[test]
    fn a_reset_means_a_closed_port() {
        let error = as_on_linux(Errno::CONNRESET.into());
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
