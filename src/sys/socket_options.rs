//! Socket options that `socket2` lacks.

use std::{io, net::UdpSocket};

#[cfg(unix)]
use libc::setsockopt;
use rustix::fd::AsRawFd as _;

use super::AsFd;

/// An option with the value that this module gives it.
struct Setting {
    level: i32,
    option: i32,
    value: i32,
}

const IPPROTO_IP: i32 = 0;
const IPPROTO_IPV6: i32 = 41;

/// The options that set Don't Fragment, for IPv4 and for IPv6.
///
/// Each connection finds the path MTU by itself (RFC 9000 §14). So this is the mode
/// `PMTUDISC_PROBE`, in which the kernel does not enforce a path MTU that it learns from ICMP. Each
/// ICMP "too big" message still causes one error on the socket.
#[cfg(any(target_os = "linux", target_os = "android"))]
mod dont_fragment {
    use super::{IPPROTO_IP, IPPROTO_IPV6, Setting};

    pub(super) const V4: Setting = Setting {
        level: IPPROTO_IP,
        option: libc::IP_MTU_DISCOVER,
        value: libc::IP_PMTUDISC_PROBE,
    };
    pub(super) const V6: Setting = Setting {
        level: IPPROTO_IPV6,
        option: libc::IPV6_MTU_DISCOVER,
        value: libc::IPV6_PMTUDISC_PROBE,
    };
}

/// The options that set Don't Fragment, for IPv4 and for IPv6.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod dont_fragment {
    #[cfg(unix)]
    use libc::{IP_DONTFRAG, IPV6_DONTFRAG};

    use super::{IPPROTO_IP, IPPROTO_IPV6, Setting};

    /// `IP_DONTFRAGMENT` in ws2ipdef.h.
    #[cfg(windows)]
    const IP_DONTFRAG: i32 = 14;
    #[cfg(windows)]
    const IPV6_DONTFRAG: i32 = 14;

    pub(super) const V4: Setting = Setting {
        level: IPPROTO_IP,
        option: IP_DONTFRAG,
        value: 1,
    };
    pub(super) const V6: Setting = Setting {
        level: IPPROTO_IPV6,
        option: IPV6_DONTFRAG,
        value: 1,
    };
}

/// Turns off IP fragmentation for this socket (Don't Fragment). The kernel refuses a datagram that
/// exceeds the MTU of the local interface. The network drops a datagram that exceeds the MTU of a
/// later hop.
pub fn forbid_fragments(socket: &UdpSocket) -> io::Result<()> {
    if socket.local_addr()?.is_ipv6() {
        dont_fragment::V6.apply(socket)?;
    }
    // An IPv6 socket also needs this option, because the socket may send IPv4 datagrams.
    dont_fragment::V4.apply(socket)
}

/// Returns the largest UDP payload that the route of this connected socket carries, if the system
/// tells it. A later hop can carry less.
#[cfg(target_os = "linux")]
pub(crate) fn route_payload_bytes(socket: &UdpSocket) -> Option<usize> {
    const UDP_HEADER_BYTES: usize = 8;

    let peer = socket.peer_addr().ok()?.ip();
    let mtu = if peer.is_ipv6() {
        get_int(socket, IPPROTO_IPV6, libc::IPV6_MTU)
    } else {
        get_int(socket, IPPROTO_IP, libc::IP_MTU)
    };
    let ip_header_bytes = if peer.to_canonical().is_ipv6() {
        40
    } else {
        20
    };
    (mtu? as usize).checked_sub(ip_header_bytes + UDP_HEADER_BYTES)
}

#[cfg(target_os = "linux")]
#[expect(
    unsafe_code,
    reason = "rustix bypasses the C library, where the simulator answers"
)]
fn get_int(socket: &UdpSocket, level: i32, option: i32) -> Option<i32> {
    let mut value = 0_i32;
    let mut length = size_of::<i32>() as libc::socklen_t;
    // SAFETY: The descriptor is open, and the kernel writes at most `length` bytes to `value`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw mut value).cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(value)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn route_payload_bytes(_: &UdpSocket) -> Option<usize> {
    None
}

impl Setting {
    fn apply(&self, socket: &UdpSocket) -> io::Result<()> {
        set_int(socket, self.level, self.option, self.value)
    }
}

#[expect(unsafe_code, reason = "these options have no safe wrapper")]
pub(super) fn set_int(socket: &impl AsFd, level: i32, option: i32, value: i32) -> io::Result<()> {
    // SAFETY: All callers name options that expect an `int`.
    unsafe { set_option(socket, level, option, value) }
}

/// Sets a socket option.
///
/// # Safety
///
/// The option must expect a value of exactly this type.
#[expect(unsafe_code, reason = "these options have no safe wrapper")]
pub(super) unsafe fn set_option<T>(
    socket: &impl AsFd,
    level: i32,
    option: i32,
    value: T,
) -> io::Result<()> {
    // SAFETY: The descriptor is open, and the kernel copies the value before the call returns.
    let result = unsafe {
        setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of::<T>() as _,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

// SAFETY: This is the declaration in winsock2.h.
#[cfg(windows)]
#[expect(unsafe_code, reason = "the crate libc has no sockets on Windows")]
#[link(name = "ws2_32")]
unsafe extern "system" {
    /// As winsock2.h declares it.
    fn setsockopt(
        socket: rustix::fd::RawFd,
        level: i32,
        option: i32,
        value: *const u8,
        length: i32,
    ) -> i32;
}
