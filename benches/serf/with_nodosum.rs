//! A cluster of `nodosum run`. Beside each node runs a command that follows its events.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kit::processes::{Node, Program, Site};
use rustix::process::Signal;

use crate::{
    Arguments, Outcome, Results,
    cost::Cost,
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

pub(crate) fn measure(arguments: &Arguments) -> Outcome<Results> {
    let count = usize::from(arguments.nodes);
    let before_start = Traffic::so_far();
    let site = Site::new(PROGRAM, "bench");
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for number in 0..count {
        let mut node = site.node(&format!("n{number}")).filter("info");
        if let Some(limit) = arguments.max_connections {
            node.add_flags(&["--max-connections", &limit.to_string()]);
        }
        nodes.push(node);
    }
    nodes[0].start();

    let seed = nodes[0].quic.clone();
    let began = Timestamp::now();
    for node in &mut nodes[1..] {
        node.add_flags(&["--seed", &seed]);
        node.spawn();
    }

    let mut watcher = Watcher::new();
    for node in &nodes {
        // A large cluster is no full mesh, so one connection must do.
        node.wait(count, 1, TIMEOUT);
    }
    for node in &nodes {
        watcher.spawn(node.command(&["events", "--follow", "-o", "jsonl"]))?;
    }

    let convergence = converged_at(&nodes)?.duration_since(began).try_into()?;
    let pids: Vec<u32> = nodes.iter().map(Node::pid).collect();
    let cost = Cost::of(&pids, convergence, before_start);
    if arguments.only_cost {
        return Ok(Results { cost, times: None });
    }

    let times = Some(Times::of(&Nodes { watcher, nodes }, count)?);
    Ok(Results { cost, times })
}

/// Reads the time from the logs, because asking one node after the other takes a while itself.
fn converged_at(nodes: &[Node<'_>]) -> Outcome<Timestamp> {
    let mut last = Timestamp::MIN;
    for node in nodes {
        last = last.max(kit::wait::retry(TIMEOUT, || {
            knew_all_at(node, nodes.len() - 1)
        })?);
    }
    Ok(last)
}

fn knew_all_at(node: &Node<'_>, others: usize) -> Outcome<Timestamp> {
    let mut known = BTreeSet::new();
    for line in node.log() {
        if line["msg"] == "member up" && line["node"] != node.name {
            known.insert(line["node"].to_string());
        }
        if known.len() == others {
            return Ok(line["ts"].as_str().ok_or("a line has no time")?.parse()?);
        }
    }
    Err(format!("{} has logged only {} members", node.name, known.len()).into())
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
