//! What the program does differently on Linux and on macOS.

use std::{
    env,
    ffi::CStr,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::SocketAddr,
    },
    path::PathBuf,
};

use rustix::{
    event::PollFlags,
    net::{self, AddressFamily, SendFlags, SocketType},
};
use signal_hook::consts::signal::{
    SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
};

#[cfg(target_os = "linux")]
pub(crate) use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::other::*;

/// True if `/proc` describes processes and their threads.
pub(crate) const HAS_PROC: bool = cfg!(target_os = "linux");

/// True if the system can tell which process is at the other end of a Unix socket.
pub(crate) const NAMES_PEER_PROCESS: bool = cfg!(target_os = "linux");

/// Returns the signals that people and service managers send to a job, except for those that this
/// process ignores. A child inherits an ignored signal but not a handler, so a handler for SIGHUP
/// would undo `nohup`.
pub(crate) fn forwarded_signals() -> io::Result<Vec<i32>> {
    let mut forwarded = Vec::new();
    for signal in [
        SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH,
    ] {
        if !is_ignored(signal)? {
            forwarded.push(signal);
        }
    }
    Ok(forwarded)
}

/// Returns a path by which this program can start itself. The one in `/proc` is right even after an
/// upgrade has replaced the file.
pub(crate) fn own_program() -> PathBuf {
    let running = PathBuf::from("/proc/self/exe");
    if running.exists() {
        return running;
    }
    env::args_os().next().unwrap_or_default().into()
}

/// Returns true if this process ignores SIGHUP, as it does under `nohup`.
pub(crate) fn is_hangup_ignored() -> bool {
    is_ignored(SIGHUP).unwrap_or(false)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::{fs, os::linux::net::SocketAddrExt as _};

    use rustix::{
        net::SocketFlags,
        pipe::{fcntl_getpipe_size, fcntl_setpipe_size},
        process::{DumpableBehavior, Gid, Uid, set_dumpable_behavior},
        thread::{set_thread_gid, set_thread_groups, set_thread_uid},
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

    /// `RLIMIT_CORE` is not enough, because the kernel ignores that limit if it pipes core dumps to
    /// a program.
    pub(crate) fn forbid_core_dumps() -> io::Result<()> {
        Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
    }

    /// Undoes [`forbid_core_dumps`], which also closes this process's directory in `/proc` to
    /// others.
    pub(crate) fn allow_inspection() {
        let _ = set_dumpable_behavior(DumpableBehavior::Dumpable);
    }

    /// Returns those of `files` that another user may not read. A thread becomes that user, so the
    /// kernel decides.
    pub(crate) fn unreadable_for(
        uid: u32,
        gid: u32,
        mut files: Vec<PathBuf>,
    ) -> io::Result<Vec<PathBuf>> {
        let (sender, result) = crossbeam_channel::bounded(1);
        nodosum::unversioned::spawn_for_app("nd-access", move || {
            let changed = set_thread_groups(&[])
                .and_then(|()| set_thread_gid(Gid::from_raw(gid)))
                .and_then(|()| set_thread_uid(Uid::from_raw(uid)));
            files.retain(|path| {
                fs::File::open(path).is_err_and(|it| it.kind() == io::ErrorKind::PermissionDenied)
            });
            let _ = sender.send(changed.map(|()| files));
        })?;
        Ok(result.recv().map_err(io::Error::other)??)
    }

    /// Sets the name that `ps` shows. The process works under any name, so an error is ignored.
    pub(crate) fn name_this_process(name: &CStr) {
        let _ = rustix::thread::set_name(name);
    }

    /// Lets a pipe hold two chunks of a stream, so that its ends take fewer turns. Any size works,
    /// so an error is ignored. A file that is no pipe, or a larger pipe, stays as it is.
    pub(crate) fn widen_pipe(pipe: impl AsFd) {
        const BYTES: usize = 256 << 10;
        if fcntl_getpipe_size(&pipe).is_ok_and(|bytes| bytes < BYTES) {
            let _ = fcntl_setpipe_size(&pipe, BYTES);
        }
    }

    /// Returns true if a signal with this `si_code` comes from no process, such as the one for
    /// Ctrl-C.
    pub(crate) fn is_sent_by_kernel(code: i32) -> bool {
        code == libc::SI_KERNEL
    }

    /// Reads the mask of ignored signals, whose lowest bit stands for signal 1; see
    /// `proc_pid_status(5)`.
    pub(super) fn is_ignored(signal: i32) -> io::Result<bool> {
        let status = fs::read("/proc/self/status")?;
        let status = String::from_utf8_lossy(&status);
        let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else {
            // Some sandboxes do not report it.
            return Ok(false);
        };
        let mask = u128::from_str_radix(mask.trim(), 16).map_err(io::Error::other)?;
        Ok(mask & (1 << (signal - 1)) != 0)
    }
}

#[cfg(not(target_os = "linux"))]
mod other {
    use std::io::IsTerminal as _;

    use rustix::{
        io::{FdFlags, fcntl_setfd, ioctl_fionbio},
        process::{Resource, Rlimit, setrlimit},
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

    pub(crate) fn allow_inspection() {}

    pub(crate) fn unreadable_for(
        _uid: u32,
        _gid: u32,
        _files: Vec<PathBuf>,
    ) -> io::Result<Vec<PathBuf>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn name_this_process(_name: &CStr) {}

    pub(crate) fn widen_pipe(_pipe: impl AsFd) {}

    /// Only process 1 asks, and these systems have no containers in which nodosum could be that.
    pub(crate) fn is_sent_by_kernel(_code: i32) -> bool {
        false
    }

    /// Recognises only `nohup`, by its other effect: it leads stdout and stderr away from the
    /// terminal.
    #[expect(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
    pub(super) fn is_ignored(signal: i32) -> io::Result<bool> {
        Ok(signal == SIGHUP && !io::stdout().is_terminal() && !io::stderr().is_terminal())
    }
}
