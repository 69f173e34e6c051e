//! Compares `nodosum stream` and `nodosum accept` with OpenSSH: `./run bench ssh`.
//!
//! Three network namespaces are joined by virtual cables. In the first table, each candidate
//! carries the bytes of `dd` from a pipe in the client to `cat` in the server. The time of an empty
//! transfer is subtracted, so that the handshake of `ssh` does not count against it. [`ports`]
//! makes the second table.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

mod ports;
mod probe;

use std::{
    env,
    error::Error,
    process::ExitCode,
    time::{Duration, Instant},
};

use kit::{
    namespaces::{command, ip, name_of, remove_stale, system},
    processes::{Node, Program, Running, Site, Sshd},
    report::{Format, Machine, Spread, Table},
    wait::TIMEOUT,
};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

const USAGE: &str =
    "usage: ./run bench ssh [--mebibytes N]     the size of a transfer; default 2048";
const ROUNDS: usize = 3;

const CLIENT: &str = "10.78.0.1";
const SERVER: &str = "10.78.0.2";
/// The host in the middle, as the client and as the server reach it.
const JUMP_FOR_CLIENT: &str = "10.78.1.3";
const JUMP_FOR_SERVER: &str = "10.78.2.3";
/// The client and the server, as that host reaches them.
const CLIENT_FOR_JUMP: &str = "10.78.1.1";
const SERVER_FOR_JUMP: &str = "10.78.2.2";
const SINK: &str = "cat > /dev/null";

/// The namespaces of the three hosts. Dropping it removes them.
struct Hosts {
    client: String,
    server: String,
    jump: String,
}

impl Hosts {
    fn new() -> Self {
        remove_stale();
        let hosts = Self {
            client: name_of("ssh", "client"),
            server: name_of("ssh", "server"),
            jump: name_of("ssh", "jump"),
        };
        let Self {
            client,
            server,
            jump,
        } = &hosts;
        for host in [client, server, jump] {
            ip(&["netns", "add", host]);
            ip(&["-n", host, "link", "set", "lo", "up"]);
        }

        cable("eth0", [(client, CLIENT), (server, SERVER)]);
        cable("eth1", [(client, CLIENT_FOR_JUMP), (jump, JUMP_FOR_CLIENT)]);
        cable("eth2", [(server, SERVER_FOR_JUMP), (jump, JUMP_FOR_SERVER)]);
        // A guest dials the address that its member advertises.
        ip(&[
            "-n",
            server,
            "route",
            "add",
            JUMP_FOR_CLIENT,
            "via",
            JUMP_FOR_SERVER,
        ]);
        hosts
    }
}

/// Joins two hosts, each of which gets this interface and its address.
fn cable(name: &str, ends: [(&String, &str); 2]) {
    let [(one, _), (other, _)] = ends;
    ip(&[
        "-n", one, "link", "add", name, "type", "veth", "peer", name, "netns", other,
    ]);
    for (host, address) in ends {
        ip(&[
            "-n",
            host,
            "address",
            "add",
            &format!("{address}/24"),
            "dev",
            name,
        ]);
        ip(&["-n", host, "link", "set", name, "up"]);
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in [&self.client, &self.server, &self.jump] {
            system("ip", &["netns", "delete", host]);
        }
    }
}

struct Candidate {
    name: &'static str,
    /// A command line that sends its standard input to [`SINK`] on the server.
    line: String,
    /// Megabytes a second, for each round.
    rates: Vec<f64>,
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    // Cargo adds `--bench`.
    let args: Vec<String> = env::args().skip(1).filter(|it| it != "--bench").collect();
    let mebibytes: u32 = match &args[..] {
        [] => 2_048,
        [flag, value] if flag == "--mebibytes" => value.parse()?,
        [flag] if flag == "--help" => {
            println!("{USAGE}");
            return Ok(ExitCode::SUCCESS);
        }
        [flag] if flag == probe::SERVE => return probe::serve(),
        [flag, port, mebibytes] if flag == probe::MEASURE => {
            return probe::measure(port.parse()?, mebibytes.parse()?);
        }
        _ => return Err(USAGE.into()),
    };
    if !rustix::process::geteuid().is_root() {
        return Err("network namespaces need root".into());
    }

    let hosts = Hosts::new();
    let site = Site::new(PROGRAM, "bench-ssh");
    let _sshd = Sshd::start(&site, &hosts.server, "0.0.0.0").ok_or("OpenSSH is missing")?;
    let server = start_node(&site, "server", &hosts.server, SERVER, &[]);
    let seed = ["--seed", &server.quic];
    let client = start_node(&site, "client", &hosts.client, CLIENT, &seed);
    let _accept = Running::script(&server, &["accept", "--app", "sink"], SINK).ready();
    client.wait(2, 1, TIMEOUT);

    let stream = "\"$0\" stream --admin client.sock --to server --app sink";
    let ssh = |flags| format!("ssh -F ssh_config {flags} {SERVER} '{SINK}'");
    let mut candidates = [
        ("`nodosum stream`", stream.to_owned()),
        ("`ssh host cat`", ssh("")),
        ("the same with AES-GCM", ssh("-c aes128-gcm@openssh.com")),
    ]
    .map(|(name, line)| Candidate {
        name,
        line,
        rates: Vec::new(),
    });

    for _ in 0..ROUNDS {
        for candidate in &mut candidates {
            let empty = transfer(&site, &hosts, &candidate.line, 0)?;
            let full = transfer(&site, &hosts, &candidate.line, mebibytes)?;
            let megabytes = f64::from(mebibytes) * f64::from(1 << 20) / 1e6;
            let seconds = full.saturating_sub(empty).as_secs_f64();
            candidate.rates.push(megabytes / seconds);
        }
    }

    let forwarders = ports::compare(&site, &hosts, [&client, &server], mebibytes)?;

    println!("{}", Machine::detect().render("ssh", Format::Table));
    print_table(&candidates);
    println!();
    ports::print_table(&forwarders);

    let mut behind = ports::where_behind(&forwarders);
    if ratios(&candidates[0], &candidates[1]).median < 1.0 {
        behind.push("the rate of a pipe".to_owned());
    }
    if !behind.is_empty() {
        println!(
            "FAIL: behind ssh with its default cipher in {}",
            behind.join(", ")
        );
        return Ok(ExitCode::FAILURE);
    }
    println!("PASS: at least as fast as ssh with its default cipher");
    Ok(ExitCode::SUCCESS)
}

fn start_node<'site>(
    site: &'site Site,
    name: &str,
    host: &str,
    address: &str,
    flags: &[&str],
) -> Node<'site> {
    let within = ["ip", "netns", "exec", host];
    let mut node = site.node(name).flags(flags).within(&within);
    node.bind(&format!("{address}:7946"));
    node.start();
    node
}

/// Returns how long `line` takes for this much input.
fn transfer(
    site: &Site,
    hosts: &Hosts,
    line: &str,
    mebibytes: u32,
) -> Result<Duration, Box<dyn Error>> {
    let script = format!("dd if=/dev/zero bs=1M count={mebibytes} status=none | {line}");
    let mut pipeline = command("ip");
    pipeline
        .args(["netns", "exec", &hosts.client])
        .args(["bash", "-o", "pipefail", "-c", &script, PROGRAM.path])
        .current_dir(site.path(""));

    let started_at = Instant::now();
    let status = pipeline.status()?;
    if !status.success() {
        return Err(format!("{script}: {status}").into());
    }
    Ok(started_at.elapsed())
}

fn ratios(ours: &Candidate, other: &Candidate) -> Spread {
    let rounds = ours.rates.iter().zip(&other.rates);
    Spread::of(rounds.map(|(ours, other)| ours / other).collect()).expect("there are rounds")
}

fn print_table(candidates: &[Candidate]) {
    let mut table = Table::new(["candidate", "MB/s", "ratio"]);
    for candidate in candidates {
        let rates = Spread::of(candidate.rates.clone()).expect("there are rounds");
        table.add_row([
            candidate.name.to_owned(),
            rates.to_string(),
            ratios(&candidates[0], candidate).show_as_ratio(),
        ]);
    }
    print!("{}", table.markdown());
}
