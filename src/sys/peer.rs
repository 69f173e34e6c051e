//! Tells who is at the other end of a Unix socket.

use std::io;

use super::AsFd;

/// The process that has connected, with the ids that it has in this process's namespaces.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    /// Its effective user id.
    pub uid: u32,
    /// `None` if the system does not say, as for a process in another container.
    pub pid: Option<i32>,
}

/// Returns the process at the other end of `socket`.
///
/// # Errors
///
/// Fails if the system does not know it.
#[cfg(any(target_os = "linux", target_os = "android"))]
#[expect(
    unsafe_code,
    reason = "the safe wrapper cannot represent the process id 0"
)]
pub fn peer_of(socket: impl AsFd) -> io::Result<Peer> {
    use std::os::fd::AsRawFd as _;

    let mut found = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut length = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: The descriptor is open, and the kernel writes at most `length` bytes to `found`,
    // which has that size.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut found).cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Peer {
        uid: found.uid,
        pid: (found.pid != 0).then_some(found.pid),
    })
}

/// Returns the process at the other end of `socket`.
///
/// # Errors
///
/// Fails if the system does not know it.
#[cfg(target_vendor = "apple")]
#[expect(unsafe_code, reason = "getpeereid has no safe wrapper")]
pub fn peer_of(socket: impl AsFd) -> io::Result<Peer> {
    use std::os::fd::AsRawFd as _;

    let mut uid = 0;
    let mut gid = 0;
    // SAFETY: The descriptor is open, and both pointers lead to integers of the right type.
    let result =
        unsafe { libc::getpeereid(socket.as_fd().as_raw_fd(), &raw mut uid, &raw mut gid) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Peer { uid, pid: None })
}

/// Fails, because this system does not say.
#[cfg(windows)]
pub fn peer_of(_socket: impl AsFd) -> io::Result<Peer> {
    Err(io::ErrorKind::Unsupported.into())
}
