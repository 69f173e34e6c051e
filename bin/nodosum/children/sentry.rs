//! Makes the standard input of a program that reads a stream. It is a pipe that ends only if the
//! stream has ended cleanly.
//!
//! A reader cannot tell the end of a pipe from the death of its writer, and a stream is too long to
//! be handed over [in advance](super::input). So a second process, the *sentry*, holds the pipe
//! open too, and writes nothing. At a clean end, this process kills the sentry. If it lets go of
//! the sentry instead, or dies, the sentry terminates the program's process group.
//!
//! The sentry then stays for as long as anybody has the pipe open. So even a reader that has left
//! the group, or may not be signalled, never sees an end.

use std::{
    env,
    ffi::CStr,
    io::{self, PipeReader, PipeWriter, Write as _},
    os::{fd::AsFd, unix::process::CommandExt as _},
    process::{Child, Stdio},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::{ioctl_fionbio, retry_on_intr},
    process::Pid,
};

use super::{
    child::terminate,
    environment::{command_without_secrets, pipe_alone, spawn_alone},
    input::ignore_stop_signals,
};
use crate::{
    print::{Exit, Failure},
    sys,
};

/// The name that `ps` shows. It differs from the program's, so that `pkill nodosum` spares it.
const SENTRY_NAME: &CStr = c"nd-sentry";
const SENTRY_FLAG: &str = "--as-sentry";

/// The writing end of a program's input. Dropping it cuts the input, and waits until nobody has the
/// pipe open.
pub(super) struct GuardedPipe {
    /// `None` after [`finish`](Self::finish). It is nonblocking.
    writer: Option<PipeWriter>,
    sentry: Child,
}

impl GuardedPipe {
    pub(super) fn open() -> io::Result<(PipeReader, Self)> {
        let (reader, writer) = pipe_alone()?;
        ioctl_fionbio(&writer, true)?;
        sys::widen_pipe(&writer);

        let mut command = command_without_secrets(sys::own_program());
        command
            .arg0(&*SENTRY_NAME.to_string_lossy())
            .arg(SENTRY_FLAG)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(Stdio::null());
        let pipe = Self {
            writer: Some(writer),
            sentry: spawn_alone(command)?,
        };
        Ok((reader, pipe))
    }

    /// Tells the sentry whom to terminate.
    pub(super) fn name_reader(&mut self, group: Pid) -> io::Result<()> {
        let lifeline = self.sentry.stdin.as_mut().expect("its input is a pipe");
        lifeline.write_all(group.as_raw_nonzero().to_string().as_bytes())
    }

    pub(super) fn writer(&mut self) -> Option<&mut PipeWriter> {
        self.writer.as_mut()
    }

    /// Returns true if somebody may still wait for more input.
    pub(super) fn is_awaited(&self) -> bool {
        self.writer.as_ref().is_some_and(has_readers)
    }

    /// Ends the input cleanly.
    pub(super) fn finish(&mut self) {
        // A process that has exited needs no signal.
        let _ = self.sentry.kill();
        let _ = self.sentry.wait();
        self.writer = None;
    }
}

impl Drop for GuardedPipe {
    fn drop(&mut self) {
        // This closes the sentry's input first.
        let _ = self.sentry.wait();
    }
}

fn has_readers(pipe: impl AsFd) -> bool {
    !await_no_readers(pipe, Some(&Timespec::default()))
}

/// Returns false at the timeout.
fn await_no_readers(pipe: impl AsFd, timeout: Option<&Timespec>) -> bool {
    // Some systems report nothing about an entry that has no flags.
    let mut fds = [PollFd::new(&pipe, PollFlags::HUP)];
    retry_on_intr(|| poll(&mut fds, timeout)).is_ok_and(|ready| ready > 0)
}

/// Returns true if [`GuardedPipe::open`] has started this process.
pub(crate) fn is_sentry() -> bool {
    env::args_os().nth(1).is_some_and(|it| it == SENTRY_FLAG)
}

/// Runs this process as a sentry. Its standard output is the pipe. Its standard input has the
/// process group, and ends when the client lets go or dies.
pub(crate) fn watch() -> Result<Exit, Failure> {
    sys::name_this_process(SENTRY_NAME);
    ignore_stop_signals()?;

    let told = io::read_to_string(io::stdin()).unwrap_or_default();
    let group = told
        .parse()
        .ok()
        .filter(|id| *id > 1)
        .and_then(Pid::from_raw);
    if let Some(group) = group
        && has_readers(io::stdout())
    {
        terminate(group);
    }

    while !await_no_readers(io::stdout(), None) {}
    Ok(Exit::Done)
}
