//! Runs one process for each node, and notes when each of their lines arrives.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader},
    process::{Child, Command},
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Pid;

use crate::Outcome;

/// The longest wait for all processes to report something. Serf's slowest verdict takes half a
/// minute. An agent of Serf that has missed a join learns of it only at a periodic sync, which can
/// take minutes among 100.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);

struct Line {
    node: usize,
    at: Instant,
    /// Ends with a blank, so that a search for `n1 ` finds the last word too, and never `n10`.
    text: String,
}

/// Dropping it kills the processes.
pub(crate) struct Watcher {
    children: Vec<Child>,
    sender: Sender<Line>,
    lines: Receiver<Line>,
}

impl Watcher {
    pub(crate) fn new() -> Self {
        let (sender, lines) = mpsc::channel();
        Self {
            children: Vec::new(),
            sender,
            lines,
        }
    }

    /// Starts the process of the next node.
    pub(crate) fn spawn(&mut self, mut command: Command) -> io::Result<()> {
        let node = self.children.len();
        let (reader, writer) = io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        self.children.push(command.spawn()?);

        let sender = self.sender.clone();
        thread::spawn(move || {
            for text in BufReader::new(reader).lines().map_while(Result::ok) {
                let _ = sender.send(Line {
                    node,
                    at: Instant::now(),
                    text: text + " ",
                });
            }
        });
        Ok(())
    }

    pub(crate) fn pid(&self, node: usize) -> Pid {
        Pid::from_child(&self.children[node])
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    pub(crate) fn discard_lines(&self) {
        while self.lines.try_recv().is_ok() {}
    }

    /// Waits until each of `nodes` has printed `count` lines that contain `text`. Returns the time
    /// of the last.
    pub(crate) fn await_lines(
        &self,
        nodes: impl Iterator<Item = usize>,
        text: &str,
        count: usize,
    ) -> Outcome<Instant> {
        let deadline = Instant::now() + TIMEOUT;
        let mut missing: BTreeMap<usize, usize> = nodes.map(|node| (node, count)).collect();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(remaining) else {
                return Err(
                    format!("lines with {text:?} are missing, by node: {missing:?}").into(),
                );
            };

            if line.text.contains(text)
                && let Some(count) = missing.remove(&line.node)
                && count > 1
            {
                missing.insert(line.node, count - 1);
            }
            if missing.is_empty() {
                return Ok(line.at);
            }
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
