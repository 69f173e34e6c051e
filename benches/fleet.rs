//! Measures what a fleet of guests costs a member: `./run bench fleet`.
//!
//! Two members run as processes with the profile `wan`. The guests run in copies of this program,
//! many in each, and connect to both. All figures are those of the first member.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]
#![expect(clippy::unwrap_used, reason = "a fleet that fails has no cost")]

use std::{
    env, fs,
    io::{self, Read as _},
    ops::Range,
    path::PathBuf,
    process::{self, Command, Stdio},
    time::{Duration, Instant},
};

use clap::Parser;
use kit::{
    nodes::id,
    processes::{Node, Process, Program, Site},
    report::{Format, Machine},
    wait::{TIMEOUT, for_a_while},
};
use nodosum::{
    Profile,
    ca::CertificateAuthority,
    unversioned::{cpu_time, raise_open_files_limit},
};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

/// A guest with two members takes about eight file descriptors.
const GUESTS_PER_PROCESS: usize = 1_000;

const LOWEST_PRIORITY: i32 = 19;

/// The run fails if the guests have not connected by then.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(600);

/// A status lists all connections, so a shorter interval would show in the member's CPU time.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Parser)]
#[command(
    name = "./run bench fleet",
    about = "Measures what guests cost a member"
)]
struct Arguments {
    /// The sizes of the fleets
    #[arg(default_values_t = [500, 5_000])]
    guests: Vec<usize>,
    /// How long each measurement at rest takes
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Each guest sends the member a request, which gives its connection a thread there
    #[arg(long)]
    requests: bool,
    /// The number of further guests, which the member refuses at the end
    #[arg(long, default_value_t = 750)]
    refused: usize,
    /// Cargo passes this flag.
    #[arg(long, hide = true)]
    bench: bool,
    #[command(flatten)]
    host: Option<Host>,
}

/// Makes this process a host of guests, until its standard input ends.
#[derive(clap::Args)]
struct Host {
    #[arg(long, hide = true, required = false)]
    ca: PathBuf,
    #[arg(long, hide = true, required = false)]
    seed: String,
    #[arg(long, hide = true, required = false)]
    first: usize,
    #[arg(long, hide = true, required = false)]
    end: usize,
}

fn main() {
    let arguments = Arguments::parse();
    raise_open_files_limit().unwrap();
    if let Some(host) = &arguments.host {
        run_guests(host, arguments.requests);
    }

    print!("{}", Machine::detect().render("fleet", Format::Table));
    for &guests in &arguments.guests {
        println!("\n{guests} guests");
        measure(&arguments, guests);
    }
}

fn run_guests(host: &Host, sends_requests: bool) -> ! {
    // Real guests have hosts of their own, so their thousands of threads must not starve the
    // members.
    rustix::process::nice(LOWEST_PRIORITY).unwrap();

    let read = |name| fs::read_to_string(host.ca.join(name)).unwrap();
    let authority = CertificateAuthority::from_pem(&read("ca.pem"), &read("ca.key")).unwrap();

    let mut guests = Vec::new();
    for number in host.first..host.end {
        let name = id(&format!("guest-{number}"));
        let identity = authority.identity(&name, 100 * ARRIVAL_TIMEOUT).unwrap();
        let builder = nodosum::Node::builder(identity)
            .guest()
            .profile(Profile::Wan)
            .workers(1)
            .seed(&host.seed);
        guests.push(builder.start().unwrap());
    }
    if sends_requests {
        for guest in &guests {
            let echo = guest.client("echo").unwrap();
            echo.wait_for_members(2, ARRIVAL_TIMEOUT).unwrap();
            echo.request(&id("n1"), "hello", ARRIVAL_TIMEOUT).unwrap();
        }
    }

    io::stdin().read_to_end(&mut Vec::new()).unwrap();
    // Stopping the guests one by one would take long.
    process::exit(0)
}

fn start_guests(site: &Site, seed: &str, numbers: Range<usize>, flags: &[&str]) -> Vec<Process> {
    let mut hosts = Vec::new();
    for first in numbers.clone().step_by(GUESTS_PER_PROCESS) {
        let end = numbers.end.min(first + GUESTS_PER_PROCESS);
        let host = Command::new(env::current_exe().unwrap())
            .arg("--ca")
            .arg(site.path("ca"))
            .args(["--seed", seed])
            .args(["--first", &first.to_string(), "--end", &end.to_string()])
            .args(flags)
            .stdin(Stdio::piped())
            .spawn();
        hosts.push(Process(host.unwrap()));
    }
    hosts
}

fn measure(arguments: &Arguments, guests: usize) {
    let period = Duration::from_secs(arguments.seconds);
    let site = Site::new(PROGRAM, "fleet");
    let flags = ["--profile", "wan", "--max-guests", &guests.to_string()];
    let mut member = site.node("n1").flags(&flags).filter("info");
    member.start();
    member.keep_ports();
    let mut other = site.node("n2").flags(&flags).filter("info");
    other.add_flags(&["--seed", &member.quic]);
    other.start();
    member.wait(2, 1, TIMEOUT);

    let flags: &[&str] = if arguments.requests {
        &["--requests"]
    } else {
        &[]
    };
    let _hosts = start_guests(&site, &member.quic, 0..guests, flags);
    await_guests("arrival", &member, guests);
    await_guests("arrival at the other member", &other, guests);
    rest("at rest", &member, period);
    report_suspicions(&member, &other);

    member.kill();
    let seeds = [member.quic.clone(), other.quic.clone()].join(",");
    member.add_flags(&["--seed", &seeds]);
    member.start();
    await_guests("return after a crash and restart", &member, guests);

    if arguments.refused > 0 {
        let numbers = guests..guests + arguments.refused;
        let _hosts = start_guests(&site, &member.quic, numbers, &[]);
        for_a_while(period);
        let what = format!("beside {} refused guests", arguments.refused);
        rest(&what, &member, period);
    }
}

fn cpu_time_of(member: &Node<'_>) -> Duration {
    cpu_time(&member.pid().to_string()).unwrap()
}

fn await_guests(what: &str, member: &Node<'_>, guests: usize) {
    let started_at = Instant::now();
    loop {
        let listed = &member.status()["guests"];
        if *listed == guests {
            break;
        }
        assert!(
            started_at.elapsed() < ARRIVAL_TIMEOUT,
            "{what}: only {listed} guests"
        );
        for_a_while(STATUS_INTERVAL);
    }

    let seconds = started_at.elapsed().as_secs_f64();
    let each = cpu_time_of(member).as_secs_f64() * 1e3 / guests as f64;
    println!("  {what}: {seconds:.0} s, and {each:.2} ms of CPU time for each guest");
}

fn rest(what: &str, member: &Node<'_>, period: Duration) {
    let before = cpu_time_of(member);
    for_a_while(period);
    let percent = 100.0 * (cpu_time_of(member) - before).div_duration_f64(period);

    let status = member.status();
    let mebibytes = status["rss_bytes"].as_u64().unwrap() >> 20;
    println!(
        "  {what}: {percent:.1} % of a core, {mebibytes} MiB, {} threads, {} file descriptors, {} guests",
        status["threads"], status["open_fds"], status["guests"]
    );
}

fn report_suspicions(member: &Node<'_>, other: &Node<'_>) {
    let mut suspicions = 0;
    for (node, of) in [(member, other), (other, member)] {
        let explained = node.json(&["members", &of.name, "--explain"]);
        if !explained["case"].is_null() {
            suspicions += 1;
        }
    }
    println!("  members that have been suspected: {suspicions} of 2");
}
