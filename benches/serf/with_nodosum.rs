//! A cluster of `nodosum run`. Beside each node runs a command that follows its events.

use kit::processes::{Node, Program, Site};
use rustix::process::Signal;

use crate::{
    Outcome,
    measure::{Change, Cluster, Times},
    traffic::Traffic,
    watcher::{TIMEOUT, Watcher},
};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

struct Nodes<'site> {
    watcher: Watcher,
    nodes: Vec<Node<'site>>,
}

pub(crate) fn measure(count: usize) -> Outcome<Times> {
    let before_start = Traffic::so_far();
    let site = Site::new(PROGRAM, "bench");
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for number in 0..count {
        let mut node = site.node(&format!("n{number}"));
        if let Some(seed) = nodes.first() {
            node.add_flags(&["--seed", &seed.quic]);
        }
        node.start();
        nodes.push(node);
    }

    let mut watcher = Watcher::new();
    for node in &nodes {
        // A large cluster is no full mesh, so one connection must do.
        node.wait(count, 1, TIMEOUT);
        watcher.spawn(node.command(&["events", "--follow", "-o", "jsonl"]))?;
    }
    Times::of(&Nodes { watcher, nodes }, count, before_start)
}

impl Cluster for Nodes<'_> {
    fn watcher(&self) -> &Watcher {
        &self.watcher
    }

    fn send_event(&self, node: usize) -> Change {
        Change {
            command: self.nodes[node].command(&["event", &format!("e{node}")]),
            line: format!(r#""e{node}""#),
            waits_for_origin: true,
        }
    }

    fn set_tags(&self, node: usize) -> Change {
        Change {
            command: self.nodes[node].command(&["tags", "--set", "changed=yes"]),
            line: format!(r#""member_updated","node":"n{node}""#),
            waits_for_origin: false,
        }
    }

    fn signal(&self, node: usize, signal: Signal) -> Outcome<()> {
        self.nodes[node].signal(signal);
        Ok(())
    }

    fn death_line(&self, victim: usize) -> String {
        format!(r#""member_dead","node":"n{victim}""#)
    }
}
