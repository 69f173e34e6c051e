//! Commands that run until they are stopped.

use std::{
    io::{BufRead as _, BufReader, Read},
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, unbounded};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;

use super::{Node, Process, send_signal};
use crate::wait::TIMEOUT;

/// A process whose output can be read while it runs. Dropping it stops the process.
pub struct Running {
    pub child: Process,
    pub stdout: Receiver<String>,
    pub stderr: Receiver<String>,
    /// Whether it leads a process group.
    is_job: bool,
}

impl Running {
    pub fn start(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Process(command.spawn().unwrap());
        Self {
            stdout: lines_of(child.stdout.take().unwrap()),
            stderr: lines_of(child.stderr.take().unwrap()),
            child,
            is_job: false,
        }
    }

    /// Starts a command in a process group of its own, like a job of a shell, with a pipe as its
    /// input. Dropping it kills the group.
    pub fn job(mut command: Command) -> Self {
        command.process_group(0).stdin(Stdio::piped());
        let mut job = Self::start(command);
        job.is_job = true;
        job
    }

    /// Starts `nodosum ARGS -- sh -c SCRIPT`.
    pub fn script(node: &Node<'_>, args: &[&str], script: &str) -> Self {
        Self::start(node.command(&[args, &["--", "sh", "-c", script]].concat()))
    }

    pub fn ready(self) -> Self {
        self.await_note("ready for");
        self
    }

    #[track_caller]
    pub fn line(&self) -> String {
        match self.stdout.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(error) => panic!("{error}: {:?}", Vec::from_iter(self.stderr.try_iter())),
        }
    }

    #[track_caller]
    pub fn pid_in_line(&self) -> Pid {
        Pid::from_raw(self.line().parse().unwrap()).unwrap()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.line()).unwrap()
    }

    /// Skips lines of JSON until one is wanted.
    #[track_caller]
    pub fn await_json(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        loop {
            let object = self.json();
            if is_wanted(&object) {
                return object;
            }
        }
    }

    /// Skips lines of standard error until one contains `text`.
    #[track_caller]
    pub fn await_note(&self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let mut skipped = Vec::new();
        while let Ok(line) = self.stderr.recv_deadline(deadline) {
            if line.contains(text) {
                return line;
            }
            skipped.push(line);
        }
        panic!("no {text:?} in {skipped:#?}");
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    pub fn signal_group(&self, signal: Signal) {
        kill_process_group(self.pid(), signal).unwrap();
    }

    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Waits for the exit. Returns `None` if a signal has killed the process.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.child.await_exit().code()
    }

    pub fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.exit_code()
    }

    /// Returns the output that is left after the exit.
    pub fn rest(&self) -> Vec<String> {
        self.stdout.iter().collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.is_job {
            if let Ok(None) = self.child.try_wait() {
                let _ = kill_process_group(self.pid(), Signal::KILL);
            }
            return;
        }

        // Repeats SIGTERM, because the second one also ends the scripts. SIGKILL would leave them
        // behind.
        let deadline = Instant::now() + TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            let _ = kill_process(self.pid(), Signal::TERM);
            let _ = kill_process(self.pid(), Signal::CONT);
            thread::park_timeout(Duration::from_millis(20));
        }
    }
}

/// Reads a pipe on a thread of its own, so that a test can wait for a line with a deadline.
pub fn lines_of(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = unbounded();
    thread::spawn(move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    lines
}
