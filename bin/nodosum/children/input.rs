//! Makes the standard input of a program. It is a pipe, because scripts test for that.
//!
//! A reader cannot tell the end of a pipe from the death of its writer. If this process wrote while
//! the program reads, and were killed, the program would take a part of its input for the whole. So
//! all of the input has left this process before the program starts. What fits is in the pipe, and
//! the rest is in a *feeder*: a process of this program that writes it, and exits.

use std::{
    env,
    ffi::CStr,
    io::{self, ErrorKind, PipeReader, PipeWriter, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    process::{Child, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use rustix::io::ioctl_fionbio;
use signal_hook::consts::signal::{SIGHUP, SIGINT, SIGTERM};

use super::environment::{command_without_secrets, pipe_alone, spawn_alone};
use crate::{
    print::{Deadline, Exit, Failure, cannot, print},
    sys,
};

/// The name that `ps` shows. It differs from the program's, so that `pkill nodosum` spares it.
const FEEDER_NAME: &CStr = c"nd-feeder";
const FEEDER_FLAG: &str = "--as-feeder";

/// How often to look whether a feeder that outlives its run has exited. Only a thread waits for
/// that.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a pipe that yields `bytes`, even if this process is killed.
pub(super) fn open(bytes: &[u8]) -> io::Result<(PipeReader, Feeder)> {
    let (reader, mut writer) = pipe_alone()?;
    ioctl_fionbio(&writer, true)?;
    let written = match writer.write(bytes) {
        Ok(written) => written,
        Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
        Err(error) => return Err(error),
    };
    if written == bytes.len() {
        return Ok((reader, Feeder(None)));
    }

    ioctl_fionbio(&writer, false)?;
    Ok((reader, Feeder::start(writer, &bytes[written..])?))
}

/// Has no process if the pipe holds all of the input. Dropping it kills the process, because a
/// server that the program has started may keep the pipe for ever, and never read it.
pub(super) struct Feeder(Option<Child>);

impl Feeder {
    fn start(pipe: PipeWriter, rest: &[u8]) -> io::Result<Self> {
        let mut command = command_without_secrets(sys::own_program());
        command
            .arg0(&*FEEDER_NAME.to_string_lossy())
            .arg(FEEDER_FLAG)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(pipe)
            // It can outlive this process, and must not keep the reader of our log waiting.
            .stderr(Stdio::null());
        let mut process = spawn_alone(command)?;
        let mut handover = process.stdin.take().expect("its input is a pipe");

        let feeder = Self(Some(process));
        handover.write_all(rest)?;
        Ok(feeder)
    }

    /// Fails if the program may have got only a part of its input.
    pub(super) fn check(&mut self) -> io::Result<()> {
        if let Some(process) = &mut self.0
            && let Some(status) = process.try_wait()?
            && !status.success()
        {
            let why = format!("the process that wrote its input has failed ({status})");
            return Err(io::Error::other(why));
        }
        Ok(())
    }

    /// Waits until the whole input is written, or nobody has the pipe open any more. Returns false
    /// if the input is cut instead, at the `deadline`.
    pub(super) fn finish_by(mut self, deadline: Deadline) -> bool {
        let Some(process) = &mut self.0 else {
            return true;
        };
        while let Ok(None) = process.try_wait() {
            if deadline.is_over() {
                return false;
            }
            thread::sleep(EXIT_CHECK_INTERVAL);
        }
        true
    }
}

impl Drop for Feeder {
    fn drop(&mut self) {
        if let Some(process) = &mut self.0 {
            // A process that has exited needs no signal.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Returns true if [`open`] has started this process.
pub(crate) fn is_feeder() -> bool {
    env::args_os().nth(1).is_some_and(|it| it == FEEDER_FLAG)
}

/// Runs this process as a feeder. It reads everything before it writes, because the program starts
/// only then.
pub(crate) fn feed() -> Result<Exit, Failure> {
    sys::name_this_process(FEEDER_NAME);
    ignore_stop_signals()?;

    let mut rest = Vec::new();
    io::stdin()
        .read_to_end(&mut rest)
        .map_err(cannot("read standard input"))?;
    print(&rest)
}

/// A service manager may signal all processes of a service, and the program may survive that.
pub(super) fn ignore_stop_signals() -> Result<(), Failure> {
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::default()).map_err(cannot("handle signals"))?;
    }
    Ok(())
}
