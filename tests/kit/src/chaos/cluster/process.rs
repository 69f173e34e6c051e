//! One process of a host, and what reads its output.

use std::{
    io::{BufReader, Write as _},
    process::{Child, ChildStdout, ExitStatus},
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::Receiver;
use rustix::process::{Pid, Signal, kill_process};

use super::{output::Listener, view::View};
use crate::wait::retry;

const VIEW_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    Paused,
    /// It joins the cluster and disappears, again and again.
    Visiting,
}

pub(super) struct Process {
    pub(super) state: State,
    child: Child,
    /// The process that prints the events of `nodosum run`.
    follower: Option<Child>,
    reader: Option<JoinHandle<()>>,
    views: Receiver<View>,
}

impl Process {
    pub(super) fn new(child: Child) -> Self {
        Self {
            state: State::Running,
            child,
            follower: None,
            reader: None,
            views: crossbeam_channel::never(),
        }
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Returns `None` while the process exists.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits until the process exits. After `timeout`, kills it and returns `None`.
    pub(super) fn await_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let status = retry(timeout, || self.exit_status().ok_or(())).ok();
        if status.is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        status
    }

    /// Begins to read what the process prints.
    pub(super) fn read_output(&mut self, listener: Listener) {
        let output = self.child.stdout.take();
        self.start_reader(output, listener);
    }

    /// Begins to read what `follower` prints about the process.
    pub(super) fn read_follower(&mut self, mut follower: Child, listener: Listener) {
        self.start_reader(follower.stdout.take(), listener);
        self.follower = Some(follower);
    }

    fn start_reader(&mut self, output: Option<ChildStdout>, listener: Listener) {
        let output = BufReader::new(output.expect("the output is a pipe"));
        let (sender, views) = crossbeam_channel::bounded(1);
        self.views = views;
        self.reader = Some(thread::spawn(move || listener.listen(output, &sender)));
    }

    /// Reads the remaining output of a process that has exited.
    pub(super) fn finish_reading(self) {
        if let Some(mut follower) = self.follower {
            let _ = follower.kill();
            let _ = follower.wait();
        }
        if let Some(reader) = self.reader {
            let _ = reader.join();
        }
    }

    /// Sends a command to the test application. `nodosum run` takes none.
    pub(super) fn send_command(&mut self, command: &str) {
        if let Some(input) = &mut self.child.stdin {
            // If the process has exited, the next request for its view notices.
            let _ = writeln!(input, "{command}");
        }
    }

    pub(super) fn request_view(&mut self) -> Option<View> {
        // The answer to an earlier request may have come too late.
        while self.views.try_recv().is_ok() {}

        self.send_command("view");
        self.views.recv_timeout(VIEW_TIMEOUT).ok()
    }
}
