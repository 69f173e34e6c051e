//! Commands that run until they are stopped, and the clusters on which they act.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read, Write as _},
    process::{Child, Command, Output, Stdio},
    thread,
    time::Instant,
};

use crossbeam_channel::{Receiver, unbounded};
use nodosum::Identity;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;

use kit::{
    ports::free_addr,
    processes::{Node, Site, meshed, send_signal},
    wait::{TIMEOUT, eventually},
};

/// The timeout of commands that must succeed.
pub(crate) const LONG: [&str; 2] = ["--timeout", "60s"];

/// A line of shell that waits until the test calls [`open_gate`]. It gives up after five minutes, so that a failed test
/// leaves nothing behind.
pub(crate) const GATE: &str =
    "n=0; until [ -e gate ] || [ $((n += 1)) -gt 6000 ]; do sleep 0.05; done";

pub(crate) fn open_gate(site: &Site) {
    fs::write(site.path("gate"), "").unwrap();
}

/// Starts connected nodes. Each keeps its ports when it restarts, and all but the first have the first as their seed.
pub(crate) fn cluster<'site, const N: usize>(
    site: &'site Site,
    names: [&str; N],
) -> [Node<'site>; N] {
    let mut seed: Option<String> = None;
    let nodes = names.map(|name| {
        let mut node = site.node(name);
        if let Some(seed) = &seed {
            node.add_flags(&["--seed", seed]);
        }
        node.start();
        node.keep_ports();
        seed.get_or_insert_with(|| node.quic.clone());
        node
    });
    meshed(&nodes, TIMEOUT);
    nodes
}

/// Starts a node in this process, as a Rust program would.
pub(crate) fn program(site: &Site, name: &str, seed: &Node<'_>) -> nodosum::Node {
    site.certify(name);
    let node = nodosum::Node::builder(Identity::from_dir(site.path(name)).unwrap())
        .bind(free_addr())
        .seeds([&seed.quic])
        .start()
        .unwrap();
    node.wait_ready(nodosum::Ready::FullMesh, TIMEOUT).unwrap();
    node
}

pub(crate) fn restart(node: &mut Node<'_>) {
    node.signal(Signal::TERM);
    node.ended(TIMEOUT);
    node.start();
}

pub(crate) fn with_input(mut command: Command, input: &[u8]) -> Output {
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// Returns the standard error of a command that must exit with `code`.
#[track_caller]
pub(crate) fn error_of(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until the process is gone, or is a zombie that its new parent has not reaped.
pub(crate) fn await_exit_of(pid: &str) {
    let process = Pid::from_raw(pid.parse().unwrap()).unwrap();
    eventually(&format!("process {pid} exits"), || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        test_kill_process(process).is_err() || status.contains("(zombie)")
    });
}

/// Waits until a script has written a whole line into a file, and returns it.
pub(crate) fn await_file(site: &Site, name: &str) -> String {
    let mut text = String::new();
    eventually(name, || {
        text = fs::read_to_string(site.path(name)).unwrap_or_default();
        text.ends_with('\n')
    });
    text.trim_end().to_owned()
}

/// A process whose output can be read while it runs. Dropping it stops the process.
pub(crate) struct Running {
    child: Child,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
}

impl Running {
    pub(crate) fn start(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        Self {
            stdout: lines_of(child.stdout.take().unwrap()),
            stderr: lines_of(child.stderr.take().unwrap()),
            child,
        }
    }

    /// Starts `nodosum ARGS -- sh -c SCRIPT`.
    pub(crate) fn script(node: &Node<'_>, args: &[&str], script: &str) -> Self {
        Self::start(node.command(&[args, &["--", "sh", "-c", script]].concat()))
    }

    pub(crate) fn ready(self) -> Self {
        self.await_note("ready for");
        self
    }

    #[track_caller]
    pub(crate) fn line(&self) -> String {
        match self.stdout.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(error) => panic!("{error}: {:?}", Vec::from_iter(self.stderr.try_iter())),
        }
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.line()).unwrap()
    }

    /// Skips lines of JSON until one is wanted.
    #[track_caller]
    pub(crate) fn await_json(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        loop {
            let object = self.json();
            if is_wanted(&object) {
                return object;
            }
        }
    }

    /// Skips lines of standard error until one contains `text`.
    #[track_caller]
    pub(crate) fn await_note(&self, text: &str) -> String {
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

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    /// Waits for the exit. Returns `None` if a signal has killed the process.
    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        eventually("the command exits", || {
            self.child.try_wait().unwrap().is_some()
        });
        self.child.wait().unwrap().code()
    }

    pub(crate) fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.exit_code()
    }

    /// Returns the output that is left after the exit.
    pub(crate) fn rest(&self) -> Vec<String> {
        self.stdout.iter().collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Repeats SIGTERM, because the second one also ends the scripts. SIGKILL would leave them behind.
        let deadline = Instant::now() + TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            let pid = Pid::from_child(&self.child);
            let _ = kill_process(pid, Signal::TERM);
            let _ = kill_process(pid, Signal::CONT);
            thread::park_timeout(std::time::Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lines_of(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = unbounded();
    thread::spawn(move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    lines
}
