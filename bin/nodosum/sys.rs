//! What the program does differently on Linux and on macOS.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::SocketAddr},
};

use rustix::{
    event::PollFlags,
    net::{self, AddressFamily, SendFlags, SocketType},
    process::{Resource, getrlimit, setrlimit},
};

#[cfg(target_os = "linux")]
pub(crate) use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::other::*;

/// True if `/proc` describes processes and their threads.
pub(crate) const HAS_PROC: bool = cfg!(target_os = "linux");

/// Raises the soft limit of file descriptors as far as the system allows.
pub(crate) fn raise_open_files_limit() -> io::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    // `None` means no limit. Only macOS reports that, and it refuses a soft limit above `OPEN_MAX`.
    limit.current = match limit.maximum {
        Some(maximum) => Some(maximum),
        None => limit.current.map(|current| current.max(10_240)),
    };
    Ok(setrlimit(Resource::Nofile, limit)?)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::{fs, os::linux::net::SocketAddrExt as _};

    use rustix::{
        net::SocketFlags,
        process::{DumpableBehavior, set_dumpable_behavior},
    };

    use super::*;

    /// The flags of a send that neither waits nor raises SIGPIPE.
    pub(crate) const SEND_NOW: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

    /// The event by which `poll` reports that the other end of a socket sends no more.
    pub(crate) const PEER_CLOSED: PollFlags = PollFlags::RDHUP;

    /// Returns a non-blocking Unix stream socket that is not bound yet.
    pub(crate) fn unix_socket() -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        Ok(socket)
    }

    /// Returns the address of a Unix socket in the abstract namespace.
    pub(crate) fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }

    /// `RLIMIT_CORE` is not enough, because the kernel ignores that limit if it pipes core dumps to a program.
    pub(crate) fn forbid_core_dumps() -> io::Result<()> {
        Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
    }

    /// Returns true if this process ignores SIGHUP, as it does under `nohup`. The line `SigIgn` of `/proc/self/status`
    /// is the mask of ignored signals, and its lowest bit stands for SIGHUP; see `proc(5)`.
    pub(crate) fn is_hangup_ignored() -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        status
            .lines()
            .find_map(|line| line.strip_prefix("SigIgn:"))
            .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .is_some_and(|mask| mask & 1 == 1)
    }
}

#[cfg(not(target_os = "linux"))]
mod other {
    use std::io::IsTerminal as _;

    use rustix::{
        io::{FdFlags, fcntl_setfd, ioctl_fionbio},
        process::Rlimit,
    };

    use super::*;

    /// The flags of a send that does not wait. Rust programs ignore SIGPIPE.
    pub(crate) const SEND_NOW: SendFlags = SendFlags::DONTWAIT;

    pub(crate) const PEER_CLOSED: PollFlags = PollFlags::HUP;

    pub(crate) fn unix_socket() -> io::Result<OwnedFd> {
        let socket = net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
        fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
        ioctl_fionbio(&socket, true)?;
        Ok(socket)
    }

    pub(crate) fn abstract_address(_name: &[u8]) -> io::Result<SocketAddr> {
        let why = "abstract socket names need Linux";
        Err(io::Error::new(io::ErrorKind::Unsupported, why))
    }

    pub(crate) fn forbid_core_dumps() -> io::Result<()> {
        let nothing = Rlimit {
            current: Some(0),
            maximum: Some(0),
        };
        Ok(setrlimit(Resource::Core, nothing)?)
    }

    /// Recognises `nohup` by its other effect: it leads stdout and stderr away from the terminal.
    pub(crate) fn is_hangup_ignored() -> bool {
        !io::stdout().is_terminal() && !io::stderr().is_terminal()
    }
}
