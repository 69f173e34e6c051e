//! The child processes of a run. Every wait for them has a deadline.

use std::{
    io::{self, BufRead as _, BufReader},
    process::{Child, ChildStderr, ChildStdout, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use crate::{Result, outcome::Outcome};

/// How long a run may take in addition to its warm-up and measurement. Before the warm-up, a run
/// may have to create many certificates and open a thousand connections.
pub(crate) const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// The first argument of a server and of a client.
pub(crate) const SERVE: &str = "--serve";
pub(crate) const CLIENT: &str = "--client";

/// A child process, which is killed when this value is dropped.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        Ok(Self(command.stdout(Stdio::piped()).spawn()?))
    }

    pub(crate) fn first_line(&mut self, deadline: Instant) -> Result<String> {
        let stdout = self.take_stdout()?;
        within(deadline, move || {
            let mut line = String::new();
            BufReader::new(stdout).read_line(&mut line)?;
            Ok(line.trim_end().to_owned())
        })
    }

    /// Reads the whole output of a client.
    pub(crate) fn outcome(&mut self, deadline: Instant) -> Result<Outcome> {
        let stdout = self.take_stdout()?;
        within(deadline, move || {
            Outcome::parse(&io::read_to_string(stdout)?)
        })
    }

    pub(crate) fn has_exited(&mut self) -> io::Result<bool> {
        Ok(self.0.try_wait()?.is_some())
    }

    pub(crate) fn wait(&mut self, deadline: Instant) -> Result<()> {
        while !self.has_exited()? {
            if Instant::now() > deadline {
                return Err("a process did not exit".into());
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    pub(crate) fn take_stderr(&mut self) -> Result<ChildStderr> {
        Ok(self.0.stderr.take().ok_or("no standard error")?)
    }

    fn take_stdout(&mut self) -> Result<ChildStdout> {
        Ok(self.0.stdout.take().ok_or("no standard output")?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignores errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Calls `read` on a new thread, and waits for the result until the deadline.
pub(crate) fn within<T: Send + 'static>(
    deadline: Instant,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        // An error only means that the deadline has passed, so nobody waits for the result.
        let _ = sender.send(read());
    });
    receiver
        .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        .map_err(|_| "did not end in time")?
}
