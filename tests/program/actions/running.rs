//! The clusters on which the commands act, and the files through which a test talks to their
//! scripts.

use std::{
    fs,
    io::Write as _,
    process::{Command, Output, Stdio},
};

use nodosum::Identity;
use rustix::process::{Pid, Signal, test_kill_process};

use kit::{
    ports::free_addr,
    processes::{Node, Site, meshed},
    wait::{TIMEOUT, eventually},
};

/// The timeout of commands that must succeed.
pub(crate) const LONG: [&str; 2] = ["--timeout", "60s"];

/// A line of shell that waits until the test calls [`open_gate`]. It gives up after five minutes,
/// so that a failed test leaves nothing behind.
pub(crate) const GATE: &str =
    "n=0; until [ -e gate ] || [ $((n += 1)) -gt 6000 ]; do sleep 0.05; done";

pub(crate) fn open_gate(site: &Site) {
    fs::write(site.path("gate"), "").unwrap();
}

/// Starts connected nodes. Each keeps its ports when it restarts, and all but the first have the
/// first as their seed.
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
