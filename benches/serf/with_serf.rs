//! A cluster of `serf agent`. The agents print what they learn.

use std::{
    net::{TcpListener, TcpStream, UdpSocket},
    ops::Range,
    process::{Command, Stdio},
    time::Instant,
};

use kit::wait::retry;
use rustix::process::{Signal, kill_process};

use crate::{
    Arguments, Outcome, Results,
    cost::Cost,
    measure::{Change, Cluster, Times},
    run,
    traffic::Traffic,
    watcher::{TIMEOUT, Watcher},
};

/// Below the range from which the kernel picks ports, so that no agent takes one before its owner
/// has started.
const PORTS: Range<u16> = 21_000..30_000;

struct Agents {
    watcher: Watcher,
    /// Each agent gossips on its port, and takes commands on the next one.
    ports: Vec<u16>,
}

pub(crate) fn version() -> Outcome<String> {
    let output =
        run(serf("version")).map_err(|error| format!("{error}; install Debian's package serf"))?;
    Ok(output.lines().next().unwrap_or_default().to_owned())
}

pub(crate) fn measure(arguments: &Arguments) -> Outcome<Results> {
    let count = usize::from(arguments.nodes);
    let before_start = Traffic::so_far();
    let key = run(serf("keygen"))?;
    let mut agents = Agents {
        watcher: Watcher::new(),
        ports: free_ports(count)?,
    };
    agents.start(0, &key)?;
    retry(TIMEOUT, || {
        TcpStream::connect(("127.0.0.1", agents.ports[0] + 1))
    })?;

    let began = Instant::now();
    for node in 1..count {
        agents.start(node, &key)?;
    }

    // An agent also reports its own join.
    let converged_at = agents
        .watcher
        .await_lines(0..count, "EventMemberJoin", count)?;
    let cost = Cost::of(&agents.watcher.pids(), converged_at - began, before_start);
    if arguments.only_cost {
        return Ok(Results { cost, times: None });
    }

    let times = Some(Times::of(&agents, count)?);
    Ok(Results { cost, times })
}

impl Agents {
    fn start(&mut self, node: usize, key: &str) -> Outcome<()> {
        let port = self.ports[node];
        let seed = self.ports[0];
        let rpc = self.rpc_flag(node);
        self.watcher.spawn(serf(&format!(
            "agent -node=n{node} -bind=127.0.0.1:{port} {rpc} -encrypt={key} \
             -retry-join=127.0.0.1:{seed} -retry-interval=1s"
        )))?;
        Ok(())
    }

    fn rpc_flag(&self, node: usize) -> String {
        format!("-rpc-addr=127.0.0.1:{}", self.ports[node] + 1)
    }
}

impl Cluster for Agents {
    fn watcher(&self) -> &Watcher {
        &self.watcher
    }

    fn send_event(&self, node: usize) -> Change {
        let rpc = self.rpc_flag(node);
        Change {
            command: serf(&format!("event -coalesce=false {rpc} e{node}")),
            line: format!("user-event: e{node} "),
            waits_for_origin: true,
        }
    }

    fn set_tags(&self, node: usize) -> Change {
        let rpc = self.rpc_flag(node);
        Change {
            command: serf(&format!("tags {rpc} -set changed=yes")),
            line: format!("EventMemberUpdate: n{node} "),
            // As with nodosum, only the others count.
            waits_for_origin: false,
        }
    }

    fn signal(&self, node: usize, signal: Signal) -> Outcome<()> {
        Ok(kill_process(self.watcher.pid(node), signal)?)
    }

    fn death_line(&self, victim: usize) -> String {
        format!("EventMemberFailed: n{victim} ")
    }
}

fn serf(arguments: &str) -> Command {
    let mut command = Command::new("serf");
    command
        .args(arguments.split_whitespace())
        .stdin(Stdio::null());
    command
}

/// Returns `count` ports that are free for UDP and TCP, as is the port after each.
fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    let ports: Vec<u16> = PORTS
        .step_by(2)
        .filter(|port| is_free(*port) && is_free(port + 1))
        .take(count)
        .collect();
    if ports.len() < count {
        return Err("too few ports are free".into());
    }
    Ok(ports)
}

fn is_free(port: u16) -> bool {
    UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok()
}
