//! Starts the guard and the keeper, and carries messages from each process of `nodosum lock` to its
//! child.
//!
//! A helper is this program again. Its standard input is a socket to its parent. The parent first
//! sends the [`Job`], and then one byte for each [`Order`]. The end of the socket tells the helper
//! that its parent has died.
//!
//! The command is not on a helper's command line. Otherwise `pkill -f` would signal the helpers
//! too, and the keeper would take that for a signal to the whole process group.

use std::{
    env,
    ffi::{CStr, OsString},
    io::{self, ErrorKind, IoSlice, IoSliceMut, Read as _, Write as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt as _},
    },
    path::Path,
};

use clap::ColorChoice;
use rustix::{
    cmsg_space,
    io::{Errno, retry_on_intr},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recv, recvmsg, send, sendmsg,
    },
    process::{Pid, Signal, kill_process},
};
use serde::{Deserialize, Serialize};

use crate::{
    admin::protocol::read_payload,
    args,
    children::environment::{command_without_secrets, pass_socket_on},
    sys,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HelperKind {
    Guard,
    Keeper,
}

impl HelperKind {
    /// Returns the kind of this process, if `nodosum lock` has started it as a helper.
    pub(crate) fn of_this_process() -> Option<Self> {
        let first = env::args_os().nth(1)?;
        [Self::Guard, Self::Keeper]
            .into_iter()
            .find(|kind| first == kind.flag())
    }

    /// Sets the name that `ps` shows. It differs from the program's name, so that `pkill nodosum`
    /// spares the helpers.
    pub(super) fn name_this_process(self) {
        sys::name_this_process(self.name());
    }

    fn name(self) -> &'static CStr {
        match self {
            Self::Guard => c"nd-guard",
            Self::Keeper => c"nd-keeper",
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Self::Guard => "--as-guard",
            Self::Keeper => "--as-keeper",
        }
    }
}

/// A command, and the lease under which it runs.
pub(super) struct Job {
    /// The program and its arguments; never empty.
    pub(super) command: Vec<OsString>,
    pub(super) fence: u64,
    /// The standard input of `nodosum lock`.
    pub(super) stdin: OwnedFd,
    /// The connection to the node.
    pub(super) connection: UnixStream,
}

/// The part of a [`Job`] that travels as JSON. A header with its length and the two file
/// descriptors precedes it.
#[derive(Serialize, Deserialize)]
struct Description {
    command: Vec<OsString>,
    fence: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// `nodosum lock` has received this signal.
    Deliver(Signal),
    /// The lease is about to expire.
    Terminate,
}

impl Order {
    /// No signal has this number.
    const TERMINATE: u8 = 0;

    fn encode(self) -> u8 {
        match self {
            Self::Deliver(signal) => u8::try_from(signal.as_raw()).expect("signals end at 127"),
            Self::Terminate => Self::TERMINATE,
        }
    }

    fn decode(byte: u8) -> Option<Self> {
        match byte {
            Self::TERMINATE => Some(Self::Terminate),
            number => Signal::from_named_raw(number.into()).map(Self::Deliver),
        }
    }
}

/// A helper, as its parent sees it.
pub(super) struct Helper {
    pid: Pid,
    socket: UnixStream,
}

impl Helper {
    /// Starts a helper. `admin` is the socket that the user has named; the keeper inherits it from
    /// the guard.
    pub(super) fn spawn(kind: HelperKind, admin: Option<&Path>) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        // This path names the running program, even if an upgrade has replaced its file. The job
        // inherits the environment of the helpers.
        let mut command = command_without_secrets("/proc/self/exe");
        command
            .arg0(&*kind.name().to_string_lossy())
            .arg(kind.flag())
            .stdin(OwnedFd::from(theirs));
        if let Some(colour) = args::early::<ColorChoice>("--color") {
            command.arg(format!("--color={colour}"));
        }
        if let Some(admin) = admin {
            pass_socket_on(&mut command, admin);
        }

        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self { pid, socket })
    }

    pub(super) fn pid(&self) -> Pid {
        self.pid
    }

    /// Sends the job. A helper that has already exited is no error here, because its exit status
    /// tells why.
    pub(super) fn hand_over(&self, job: Job) -> io::Result<()> {
        match self.write_job(job) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            outcome => outcome,
        }
    }

    fn write_job(&self, job: Job) -> io::Result<()> {
        let description = serde_json::to_vec(&Description {
            command: job.command,
            fence: job.fence,
        })?;
        let length = (description.len() as u64).to_ne_bytes();

        let fds = [job.stdin.as_fd(), job.connection.as_fd()];
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fits = control.push(SendAncillaryMessage::ScmRights(&fds));
        assert!(fits, "the buffer is made for two descriptors");

        let header = [IoSlice::new(&length)];
        sendmsg(&self.socket, &header, &mut control, SendFlags::NOSIGNAL)?;
        (&self.socket).write_all(&description)
    }

    /// Sends an order, and wakes the helper in case Ctrl-Z has stopped it. Never blocks.
    pub(super) fn send(&self, order: Order) {
        // This fails if the helper has exited, which SIGCHLD reports. It also fails if hundreds of
        // orders are unread. Signals of one kind may merge, and a job that misses SIGTERM still
        // gets SIGKILL.
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let _ = send(&self.socket, &[order.encode()], flags);
        self.resume();
    }

    /// Continues a stopped helper. The caller must not have reaped it.
    pub(super) fn resume(&self) {
        let _ = kill_process(self.pid, Signal::CONT);
    }
}

/// The process that has started this helper.
pub(super) struct Parent {
    socket: UnixStream,
}

impl Parent {
    /// Waits for the job. Returns `None` if the parent has given up or died instead.
    pub(super) fn take_job() -> io::Result<Option<(Self, Job)>> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);

        let mut length = [0; size_of::<u64>()];
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let header = retry_on_intr(|| {
            let mut buffers = [IoSliceMut::new(&mut length)];
            recvmsg(&socket, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
        })?;
        if header.bytes == 0 {
            return Ok(None);
        }
        (&socket).read_exact(&mut length[header.bytes..])?;

        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                fds.extend(received);
            }
        }
        // The kernel drops descriptors for which this process has no room.
        let [stdin, connection] = <[OwnedFd; 2]>::try_from(fds).map_err(|_| Errno::MFILE)?;

        let description = read_payload(&mut &socket, u64::from_ne_bytes(length))?;
        let description: Description = serde_json::from_slice(&description)?;
        let job = Job {
            command: description.command,
            fence: description.fence,
            stdin,
            connection: connection.into(),
        };
        Ok(Some((Self { socket }, job)))
    }

    /// Returns the orders that have arrived, or `None` if the parent has died. Never blocks.
    pub(super) fn orders(&self) -> Option<Vec<Order>> {
        let mut bytes = [0; 64];
        match recv(&self.socket, &mut bytes, RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN | Errno::INTR) => Some(Vec::new()),
            Ok((0, _)) | Err(_) => None,
            Ok((count, _)) => {
                let bytes = bytes[..count].iter().copied();
                Some(bytes.filter_map(Order::decode).collect())
            }
        }
    }
}

impl AsFd for Parent {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
