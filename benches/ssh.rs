//! Compares `nodosum stream` and `nodosum accept` with `ssh host cat`: `./run bench ssh`.
//!
//! Two network namespaces are joined by a virtual cable. Each candidate carries the bytes of `dd`
//! from a pipe in one to `cat` in the other. The time of an empty transfer is subtracted, so that
//! the handshake of `ssh` does not count against it.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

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
const SINK: &str = "cat > /dev/null";

/// The namespaces of the two hosts. Dropping it removes them.
struct Hosts {
    client: String,
    server: String,
}

impl Hosts {
    fn new() -> Self {
        remove_stale();
        let hosts = Self {
            client: name_of("ssh", "client"),
            server: name_of("ssh", "server"),
        };
        let Self { client, server } = &hosts;
        ip(&["netns", "add", client]);
        ip(&["netns", "add", server]);
        ip(&[
            "-n", client, "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", server,
        ]);

        for (host, address) in [(client, CLIENT), (server, SERVER)] {
            let with_mask = format!("{address}/24");
            ip(&["-n", host, "address", "add", &with_mask, "dev", "eth0"]);
            ip(&["-n", host, "link", "set", "eth0", "up"]);
            ip(&["-n", host, "link", "set", "lo", "up"]);
        }
        hosts
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in [&self.client, &self.server] {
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
        _ => return Err(USAGE.into()),
    };
    if !rustix::process::geteuid().is_root() {
        return Err("network namespaces need root".into());
    }

    let hosts = Hosts::new();
    let site = Site::new(PROGRAM, "bench-ssh");
    let _sshd = Sshd::start(&site, &hosts.server, SERVER).ok_or("OpenSSH is missing")?;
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

    println!("{}", Machine::detect().render("ssh", Format::Table));
    print_table(&candidates);
    if ratios(&candidates[0], &candidates[1]).median < 1.0 {
        println!("FAIL: slower than ssh with its default cipher");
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
