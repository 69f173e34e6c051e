//! Compares `stream --listen` and `accept --connect` with `ssh -L`. Both also pass through a third
//! host: nodosum from a guest to a guest, and `ssh` with `-J`.
//!
//! Each candidate leads a port of the client to the same server, and [`probe`] measures it. The
//! connections between the hosts are open by then.

use std::{env, error::Error, fs, process::Command};

use kit::{
    namespaces::command,
    processes::{Node, Running, Site, Sshd},
    report::{Spread, Table},
};

use crate::{
    CLIENT_FOR_JUMP, Hosts, JUMP_FOR_CLIENT, PROGRAM, ROUNDS, SERVER, SERVER_FOR_JUMP, probe,
};

/// The columns, in the order in which the probe prints them.
const MEASURES: [&str; 3] = ["MB/s", "round trip, µs", "opening, µs"];

/// The indices of each candidate of nodosum, and of the one that it should be ahead of.
const PAIRS: [(usize, usize); 2] = [(0, 1), (3, 4)];

pub(crate) struct Forwarder {
    name: &'static str,
    /// The result of each round, for each of the [`MEASURES`].
    results: [Vec<f64>; 3],
}

impl Forwarder {
    fn spreads(&self) -> [Spread; 3] {
        self.results
            .clone()
            .map(|rounds| Spread::of(rounds).expect("there are rounds"))
    }
}

/// `members` are the nodes on the client and on the server.
pub(crate) fn compare(
    site: &Site,
    hosts: &Hosts,
    members: [&Node<'_>; 2],
    mebibytes: u32,
) -> Result<Vec<Forwarder>, Box<dyn Error>> {
    let own_path = env::current_exe()?;
    let own_path = own_path.to_str().ok_or("the path is not UTF-8")?;
    let server = Running::start(within(site, &hosts.server, &[own_path, probe::SERVE]));
    server.line();

    let jump_site = Site::new(PROGRAM, "bench-jump");
    let jump_sshd =
        Sshd::start(&jump_site, &hosts.jump, JUMP_FOR_CLIENT).ok_or("OpenSSH is missing")?;
    let config = format!(
        "Host {JUMP_FOR_CLIENT}\n{}\nHost *\n{}",
        fs::read_to_string(&jump_sshd.client_config)?,
        fs::read_to_string(site.path("ssh_config"))?
    );
    fs::write(site.path("jump_config"), config)?;

    let _relay = crate::start_node(site, "relay", &hosts.jump, JUMP_FOR_CLIENT, &[]);
    let laptop = start_guest(
        site,
        "laptop",
        "call:port,reach:host",
        &hosts.client,
        CLIENT_FOR_JUMP,
    );
    let host = start_guest(site, "host", "serve:port", &hosts.server, SERVER_FOR_JUMP);

    let aes_gcm = ["-c", "aes128-gcm@openssh.com", SERVER];
    let jump = ["-J", JUMP_FOR_CLIENT, SERVER_FOR_JUMP];
    let candidates = [
        (
            "`--listen` and `--connect`",
            forward(hosts, members, port(0)),
        ),
        ("`ssh -L`", forward_by_ssh(site, hosts, &[SERVER], port(1))),
        (
            "the same with AES-GCM",
            forward_by_ssh(site, hosts, &aes_gcm, port(2)),
        ),
        (
            "relayed between guests",
            forward(hosts, [&laptop, &host], port(3)),
        ),
        ("`ssh -L -J`", forward_by_ssh(site, hosts, &jump, port(4))),
    ];

    let mut forwarders = Vec::from_iter(candidates.iter().map(|(name, _)| Forwarder {
        name,
        results: Default::default(),
    }));
    for _ in 0..ROUNDS {
        for (index, forwarder) in forwarders.iter_mut().enumerate() {
            let words = [
                own_path,
                probe::MEASURE,
                &port(index).to_string(),
                &mebibytes.to_string(),
            ];
            let output = within(site, &hosts.client, &words).output()?;
            if !output.status.success() {
                return Err(format!("{}: {output:?}", forwarder.name).into());
            }
            let figures = String::from_utf8(output.stdout)?;
            for (rounds, figure) in forwarder.results.iter_mut().zip(figures.split_whitespace()) {
                rounds.push(figure.parse()?);
            }
        }
    }
    Ok(forwarders)
}

/// Returns the client's port for a candidate.
fn port(index: usize) -> usize {
    9_100 + index
}

fn within(site: &Site, host: &str, words: &[&str]) -> Command {
    let mut command = command("ip");
    command
        .args(["netns", "exec", host])
        .args(words)
        .current_dir(site.path(""));
    command
}

fn start_guest<'site>(
    site: &'site Site,
    name: &str,
    grants: &str,
    host: &str,
    address: &str,
) -> Node<'site> {
    let create = ["tls", "cert", "create", "--ca", "ca", "--guest"];
    site.done(
        &[
            &create[..],
            &["--node", name, "--out", name, "--allow", grants],
        ]
        .concat(),
    );
    let seed = format!("{JUMP_FOR_CLIENT}:7946");
    let guest = crate::start_node(
        site,
        name,
        host,
        address,
        &["--role", "guest", "--seed", &seed],
    );
    guest.text(&["wait", "--in-contact"]);
    guest
}

fn forward(hosts: &Hosts, [from, to]: [&Node<'_>; 2], port: usize) -> Vec<Running> {
    let connect = [
        "accept",
        "--app",
        "port",
        "--connect",
        &probe::SERVER_PORT.to_string(),
    ];
    let listen = [
        "stream",
        "--app",
        "port",
        "--to",
        &to.name,
        "--listen",
        &port.to_string(),
    ];
    vec![
        Running::start(to.command_within(&["ip", "netns", "exec", &hosts.server], &connect))
            .ready(),
        Running::start(from.command_within(&["ip", "netns", "exec", &hosts.client], &listen))
            .ready(),
    ]
}

fn forward_by_ssh(site: &Site, hosts: &Hosts, destination: &[&str], port: usize) -> Vec<Running> {
    let rule = format!("127.0.0.1:{port}:127.0.0.1:{}", probe::SERVER_PORT);
    // With a terminal, both ends turn off Nagle's algorithm, as nodosum does. The command ends
    // with the connection.
    let ssh = [
        "ssh",
        "-tt",
        "-F",
        "jump_config",
        "-o",
        "ExitOnForwardFailure=yes",
        "-L",
        &rule,
    ];
    let words = [&ssh[..], destination, &["echo ready; exec cat"]].concat();
    let session = Running::job(within(site, &hosts.client, &words));
    session.line();
    vec![session]
}

pub(crate) fn print_table(forwarders: &[Forwarder]) {
    let [rate, round_trip, opening] = MEASURES;
    let mut table = Table::new(["candidate", rate, round_trip, opening]);
    for forwarder in forwarders {
        let [rate, round_trip, opening] = forwarder.spreads().map(|it| it.to_string());
        table.add_row([forwarder.name.to_owned(), rate, round_trip, opening]);
    }
    print!("{}", table.markdown());
}

/// Names each measure in which the median of nodosum is worse than that of `ssh`.
pub(crate) fn where_behind(forwarders: &[Forwarder]) -> Vec<String> {
    let mut behind = Vec::new();
    for (ours, theirs) in PAIRS {
        let [rate, round_trip, opening] = forwarders[ours].spreads().map(|it| it.median);
        let [other_rate, other_round_trip, other_opening] =
            forwarders[theirs].spreads().map(|it| it.median);
        for (is_behind, measure) in [
            (rate < other_rate, "rate"),
            (round_trip > other_round_trip, "round trip"),
            (opening > other_opening, "opening"),
        ] {
            if is_behind {
                behind.push(format!("the {measure} beside {}", forwarders[theirs].name));
            }
        }
    }
    behind
}
