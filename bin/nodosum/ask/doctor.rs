//! `nodosum doctor` finds problems that would prevent a node from working well on this machine.
//!
//! The doctor checks the configuration, the certificate, the limits of the machine and each seed. A seed is an address
//! through which a node joins the cluster. If a node is running, the doctor also checks this node and compares the
//! clocks of all nodes.
//!
//! The result of each check has the level `ok`, `warn` or `fail`. For the levels `warn` and `fail`, the doctor also
//! explains how to fix the problem.
//!
//! The doctor needs no certificate to test a seed. The doctor sends a QUIC datagram with a version number that does not
//! exist. Every QUIC server answers such a datagram with a list of the versions that it supports (RFC 9000 §6).
//!
//! Then the doctor sends larger and larger datagrams with the Don't Fragment flag. The network drops those that exceed
//! the path MTU. So the answers show how large a datagram to the seed can be.
//!
//! If even the smallest size that QUIC allows gets no answer, the doctor sends a short packet of a connection that does
//! not exist. A node answers it with a stateless reset. That tells a narrow path from a closed port.

use std::{
    fmt::Write as _,
    io::ErrorKind,
    net::{SocketAddr, ToSocketAddrs as _, UdpSocket},
    path::Path,
    time::Duration,
};

use jiff::Timestamp;
use nodosum::{
    Identity,
    unversioned::{bytes, connected, forbid_fragments, is_here, json::Json},
};
use serde::Serialize;

use crate::{
    admin::{Client, Command, call, protocol::Query},
    args::{Admin, DemoFormat, Doctor},
    ask::{
        debug::settings_in_use,
        leases,
        status::{certificate_remaining, seeds},
    },
    print::{Deadline, Exit, Failure, Paint, clean, clock, duration, plural, print, until},
    serve::{
        configure::{NEW_CERTIFICATE, check_settings, cure, wrong_address},
        limits::Limits,
        lists::read_seeds,
        run::CLOCK,
        settings::{self, Settings},
    },
};

/// The size of the socket buffers that a node requests from Linux, in bytes. Linux never grants more than
/// `net.core.rmem_max` and `net.core.wmem_max`.
const WANTED_BUFFER_BYTES: u64 = 4 << 20;

/// The doctor warns if Linux allows fewer open files or fewer threads than these numbers. For each peer, a node needs a
/// few open files and one thread. With `--workers`, a node needs fewer threads.
const WANTED_FILES: u64 = 4_096;
const WANTED_THREADS: u64 = 2_048;

/// The doctor warns if a control group allows less memory than this. A quarter of the limit is for messages that wait
/// to be sent, and one message can have 16 MiB.
const WANTED_MEMORY_BYTES: u64 = 64 << 20;

/// The doctor warns if the node's health score (Lifeguard's local health multiplier) is at least this number. 0 is
/// healthy, and a higher score means that the node itself is probably slow. When a member starts or dies, the score can
/// rise by one or two points for a short time. The HTTP page of the node warns at the same score.
const UNWELL: u64 = 3;

/// The doctor warns if the timers of the node fire at least this late. Such a delay means that the host is short of
/// processor time.
const STRAINED_SECONDS: f64 = 0.1;

/// The doctor warns if Linux has throttled the CPU of this process's cgroup in at least this percentage of the
/// scheduling periods. The threshold is above zero, because even the start of a process causes some throttling.
const THROTTLED_PERCENT: u64 = 10;

const GOSSIP_PORT: &str = "let UDP through to the port for gossip of every host and back (--gossip-bind, by \
                           default the one after that of --bind)";

/// The doctor asks the other nodes for their current time, and waits at most this long for the answers. The limit is
/// necessary, because a node that has just crashed never answers.
const CLOCK_PATIENCE: Duration = Duration::from_secs(2);

/// The doctor warns if two clocks differ by more than this time. With such a difference, people cannot easily compare
/// the logs of several nodes.
const CLOCK_WARNING: Duration = Duration::from_secs(1);

/// The doctor reports a failure if two clocks differ by more than this time. With such a difference, a node can
/// consider a valid certificate expired or not yet valid.
const CLOCK_FAILURE: Duration = Duration::from_secs(60);

/// The sizes of the UDP payloads that the doctor tries, in bytes. Every QUIC path must support 1,200 bytes. The largest
/// payload in an Ethernet frame is 1,452 bytes over IPv6 and 1,472 bytes over IPv4. The largest payload in a jumbo
/// frame over IPv4 is 8,972 bytes.
const SIZES: [usize; 5] = [1_200, 1_350, 1_452, 1_472, 8_972];

/// The size of the short packet, in bytes. A node answers from 43 bytes on, and every IP path carries this much.
const SHORT_BYTES: usize = 48;

/// How many times the doctor sends a datagram if no answer arrives.
const TRIES: u32 = 3;

/// The maximum number of seeds that the doctor checks, and the maximum number of IP addresses for each seed. A seed is
/// the address of another node.
const MAX_SEEDS: usize = 64;
const MAX_ADDRS: usize = 8;

/// A reserved QUIC version that no server supports (RFC 9000 §15). Every server answers it with a Version Negotiation
/// packet.
const NO_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// `ok`, `warn` or `fail`.
    level: &'static str,
    /// The name of the thing that the doctor has checked, such as `certificate`.
    subject: String,
    told: String,
    /// Explains how to fix the problem. `None` if there is no problem.
    mend: Option<String>,
}

/// Returns a finding. `told` describes the result, and `mend` explains how to fix the problem. With the level `ok`,
/// `mend` is ignored.
fn finding(
    level: &'static str,
    subject: &str,
    told: impl Into<String>,
    mend: impl Into<String>,
) -> Finding {
    Finding {
        level,
        subject: subject.to_owned(),
        told: told.into(),
        mend: (level != "ok").then(|| mend.into()),
    }
}

pub(super) fn ok(subject: &str, told: impl Into<String>) -> Finding {
    finding("ok", subject, told, "")
}

pub(super) fn warn(subject: &str, told: impl Into<String>, mend: impl Into<String>) -> Finding {
    finding("warn", subject, told, mend)
}

pub(super) fn fail(subject: &str, told: impl Into<String>, mend: impl Into<String>) -> Finding {
    finding("fail", subject, told, mend)
}

/// Returns an `ok` finding if `enough` is true, and otherwise a warning. `told` describes the result. A warning also
/// contains `price`, the consequence of the problem, and `mend`, the way to fix it.
fn warn_unless(
    enough: bool,
    subject: &str,
    told: String,
    price: &str,
    mend: impl Into<String>,
) -> Finding {
    match enough {
        true => ok(subject, told),
        false => warn(subject, format!("{told}; {price}"), mend),
    }
}

pub(crate) fn run(args: &Doctor) -> Result<Exit, Failure> {
    let findings = examine(args);
    let [ok, warn, fail] = counts(&findings);
    let object = Json::object()
        .with("schema", 1)
        .with("ok", ok)
        .with("warn", warn)
        .with("fail", fail)
        .with("findings", Json::of(&findings));
    print(&match args.output {
        DemoFormat::Json => format!("{object}\n"),
        DemoFormat::Text => page(&findings, Paint::stdout()),
    })?;
    Ok(if fail == 0 { Exit::Done } else { Exit::Failed })
}

fn counts(findings: &[Finding]) -> [usize; 3] {
    ["ok", "warn", "fail"].map(|level| findings.iter().filter(|found| found.level == level).count())
}

/// Checks this machine and the running node, and returns the results as text. `nodosum debug bundle` uses this text.
pub(crate) fn report(admin: &Admin) -> String {
    let status = call(admin, Command::Status);
    let mut findings = machine(status.is_ok().then_some(admin));
    findings.extend(node(admin, status));
    page(&findings, Paint::default())
}

fn page(findings: &[Finding], paint: Paint) -> String {
    let widths = findings.iter().map(|found| found.subject.chars().count());
    let width = widths.max().unwrap_or(0);
    let mut out = String::new();
    for found in findings {
        let mark = paint.state(found.level);
        let pad = if found.level == "ok" { "  " } else { "" };
        let subject = clean(&found.subject);
        let told = clean(&found.told);
        let _ = writeln!(out, "[{mark}]{pad} {subject:<width$}  {told}");
        if let Some(mend) = &found.mend {
            let _ = writeln!(out, "       {:<width$}  mend: {}", "", clean(mend));
        }
    }
    let [ok, warn, fail] = counts(findings);
    let (warnings, failures) = (plural(warn, "warning"), plural(fail, "failure"));
    out + &format!("\n{ok} ok, {warnings}, {failures}\n")
}

fn examine(args: &Doctor) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (mut tls_dir, mut asked) = (args.tls_dir.clone(), args.seeds.clone());
    match settings::load_file(args.config.as_deref()) {
        Ok(Settings { mut run, .. }) => {
            run.tls_dir = tls_dir.or(run.tls_dir);
            let path = args.config.as_ref().map(|path| path.display().to_string());
            let good = path.map(|path| ok("configuration", path));
            let judged = check_settings(&run).map(|()| good);
            findings.extend(judged.unwrap_or_else(|why| Some(unfit("configuration", &why))));
            if asked.is_empty() {
                asked = run.seeds;
                let mend = "make it readable, or drop it";
                match run.seeds_file.as_deref().map(read_seeds).transpose() {
                    Ok(listed) => asked.extend(listed.into_iter().flatten()),
                    Err(why) => findings.push(fail("seeds file", why, mend)),
                }
            }
            if args.config.is_some() {
                let told = run.advertise.and_then(|it| it.parse().ok());
                let seeds = asked.iter().filter_map(|seed| seed.parse().ok());
                let wrong = wrong_address(run.bind, [told.unwrap_or(run.bind); 2], seeds);
                findings.extend(wrong.map(|(why, mend)| fail(ADDRESS, why, mend)));
            }
            tls_dir = run.tls_dir;
        }
        Err(failure) => findings.push(unfit("configuration", &failure)),
    }
    findings.extend(tls_dir.as_deref().map(certificate));
    let status = call(&args.admin, Command::Status);
    findings.extend(machine(status.is_ok().then_some(&args.admin)));
    for name in asked.iter().take(MAX_SEEDS) {
        findings.extend(seed(name, args.timeout));
    }
    let mut of_node = node(&args.admin, status);
    let is_certificate = |found: &Finding| found.subject == CERTIFICATE;
    if tls_dir.is_some() {
        // The certificate in `tls_dir` was checked above. But the running node may still use an older
        // one. Reports the node's certificate too, but only if it has a problem.
        of_node.retain(|found| !is_certificate(found) || found.level != "ok");
    } else if !of_node.iter().any(is_certificate) {
        let told = "not looked at";
        findings.push(warn(CERTIFICATE, told, "name it with --tls-dir DIR"));
    }
    findings.extend(of_node);
    findings
}

fn unfit(subject: &str, failure: &Failure) -> Finding {
    let mend = failure.hint.as_deref().unwrap_or("see docs/OPERATING.md");
    // For a configuration file with several mistakes, the message has one line for each mistake. This code joins the
    // lines.
    let told: Vec<&str> = failure.message.lines().collect();
    fail(subject, told.join("; ").replace("; error: ", "; "), mend)
}

// ---- certificate

const CERTIFICATE: &str = "certificate";
fn certificate(dir: &Path) -> Finding {
    let judged = Identity::from_dir(dir)
        .and_then(|identity| identity.check(Timestamp::now().into()).map(|()| identity));
    match judged {
        Ok(identity) => {
            let (ends, due) = (until(identity.not_after()), until(identity.renewal_due()));
            lasts(&identity.certificate_name(), ends, due.is_zero())
        }
        Err(error) => fail(CERTIFICATE, error.to_string(), cure(&error)),
    }
}

fn lasts(whose: &str, left: Duration, is_due: bool) -> Finding {
    if left.is_zero() {
        return fail(CERTIFICATE, format!("{whose}, has ended"), NEW_CERTIFICATE);
    }
    let told = format!("{whose}, ends in {}", duration(left));
    let level = if is_due { "warn" } else { "ok" };
    finding(level, CERTIFICATE, told, NEW_CERTIFICATE)
}

// ---- machine

/// Checks the limits of the node that answers at `running`. Without a node that reports them, checks the limits of
/// this command.
fn machine(running: Option<&Admin>) -> Vec<Finding> {
    let settings = running.and_then(|admin| call(admin, Command::Settings).ok());
    let reported = settings.and_then(|settings| settings["limits"].to::<Limits>().ok());
    let whose = match reported {
        Some(_) => "of the running node",
        None => "of this shell; a service or a container has its own",
    };
    let limits = reported.unwrap_or_else(Limits::of_this_process);

    vec![
        ok("limits", whose),
        buffer(
            "receive buffers",
            "net.core.rmem_max",
            limits.receive_buffer_bytes,
        ),
        buffer(
            "send buffers",
            "net.core.wmem_max",
            limits.send_buffer_bytes,
        ),
        offload(&limits),
        files(&limits),
        threads(&limits),
        memory(&limits),
        processors(&limits),
    ]
}

fn processors(limits: &Limits) -> Finding {
    let Some(share) = limits.throttled_percent else {
        return ok("processors", "no limit");
    };
    warn_unless(
        share < THROTTLED_PERCENT,
        "processors",
        format!("the control group was throttled in {share} % of its time"),
        "the node works late, and others can call it dead",
        "give the container or unit more CPU (--cpus, CPUQuota)",
    )
}

fn buffer(subject: &str, key: &str, granted: Option<u64>) -> Finding {
    let Some(granted) = granted else {
        let told = format!("{key} cannot be read");
        return warn(subject, told, "nothing, if this is no Linux");
    };
    warn_unless(
        granted >= WANTED_BUFFER_BYTES,
        subject,
        format!("{key} is {granted}"),
        "bursts lose packets",
        format!("sysctl -w {key}={WANTED_BUFFER_BYTES}, and a line in /etc/sysctl.d"),
    )
}

fn offload(limits: &Limits) -> Finding {
    let word = |granted| if granted { "yes" } else { "no" };
    warn_unless(
        limits.gso && limits.gro,
        "UDP offload",
        format!("GSO {}, GRO {}", word(limits.gso), word(limits.gro)),
        "bulk is several times slower",
        "a kernel from 5.0 on, outside of sandboxes such as gVisor",
    )
}

fn files(limits: &Limits) -> Finding {
    let Some(most) = limits.open_files else {
        return ok("open files", "no limit");
    };
    warn_unless(
        most >= WANTED_FILES,
        "open files",
        format!("up to {most}"),
        "each peer takes a few",
        format!("LimitNOFILE={WANTED_FILES} in the unit, or ulimit -Hn"),
    )
}

fn threads(limits: &Limits) -> Finding {
    let Some(most) = limits.threads else {
        return ok("threads", "no limit");
    };
    warn_unless(
        most >= WANTED_THREADS,
        "threads",
        format!("up to {most}"),
        "each peer takes one (with --workers fewer)",
        format!("TasksMax={WANTED_THREADS} in the unit, or ulimit -u, or the container's limit"),
    )
}

fn memory(limits: &Limits) -> Finding {
    let Some(most) = limits.memory_bytes else {
        return ok("memory", "no limit");
    };
    warn_unless(
        most >= WANTED_MEMORY_BYTES,
        "memory",
        format!("up to {}", bytes(most)),
        "large messages can get the node killed",
        "raise MemoryMax of the unit and its slice, or the limit of the container and its pod",
    )
}

// ---- seeds

fn seed(name: &str, patience: Duration) -> Vec<Finding> {
    let subject = format!("seed {name}");
    if name.starts_with('_') {
        let mend = "'nodosum status' and the log of a node tell what they lead to";
        let told = "SRV records are looked up by nodes only";
        return vec![warn(&subject, told, mend)];
    }
    let addrs = match name.to_socket_addrs() {
        Ok(addrs) => addrs.take(MAX_ADDRS),
        Err(error) => {
            let mend =
                "correct the name, or /etc/resolv.conf; a seed is HOST:PORT, such as 10.0.0.1:7946";
            return vec![fail(&subject, format!("not found: {error}"), mend)];
        }
    };
    let found = addrs.map(|addr| reach(&subject, addr, patience));
    found.collect()
}

fn reach(subject: &str, addr: SocketAddr, patience: Duration) -> Finding {
    let socket = match socket_to(addr) {
        Ok(socket) => socket,
        Err(error) => {
            let told = format!("{addr}: {error}");
            return fail(subject, told, "see that there is a route to it");
        }
    };
    let Some(rtt) = ask(&socket, SIZES[0], patience) else {
        return unreached(subject, addr, patience);
    };
    // Tries the larger sizes with a time-out of a few round trips. A datagram that is too large for the
    // path gets no answer, and would otherwise cost the whole `patience`.
    let brief = (rtt * 8).max(Duration::from_millis(100)).min(patience);
    let mut larger = SIZES[1..].iter();
    let too_large = larger.position(|size| ask(&socket, *size, brief).is_none());
    let largest = SIZES[too_large.unwrap_or(SIZES.len() - 1)];
    let rtt = duration(rtt);
    let told = format!("{addr} answers in {rtt}; the path carries {largest} bytes of UDP");
    ok(subject, told)
}

/// Explains why `addr` has not answered a datagram of the smallest size that QUIC allows.
fn unreached(subject: &str, addr: SocketAddr, patience: Duration) -> Finding {
    if answers_short_packet(addr, patience) {
        let told = format!(
            "{addr} answers, but the path is too narrow for QUIC: {} bytes of UDP do not get through",
            SIZES[0]
        );
        let mend = "raise the MTU of every link and tunnel on the path to at least 1280";
        return fail(subject, told, mend);
    }

    let mend = "let UDP through to that port and back, and see that a node is bound there: its port for QUIC \
                (--bind, by default 7946), not the next one, where gossip goes";
    fail(subject, format!("{addr} does not answer over UDP"), mend)
}

/// Returns whether a stateless reset (RFC 9000 §10.3) answers a short packet.
fn answers_short_packet(addr: SocketAddr, patience: Duration) -> bool {
    // The first two bits of a short header.
    const SHORT_HEADER: u8 = 0x40;

    // A new socket, because the old one may hold an error about the large datagram.
    let Ok(socket) = socket_to(addr) else {
        return false;
    };
    let wait = (patience / TRIES).max(Duration::from_millis(1));
    if socket.set_read_timeout(Some(wait)).is_err() {
        return false;
    }

    let mut answer = [0; SHORT_BYTES];
    for _ in 0..TRIES {
        let received = socket
            .send(&[SHORT_HEADER; SHORT_BYTES])
            .and_then(|_| socket.recv(&mut answer));
        match received {
            // A reset is shorter than its cause, which an echo is not.
            Ok(length) => return length < SHORT_BYTES && answer[0] & 0xc0 == SHORT_HEADER,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return false,
            Err(_) => {}
        }
    }
    false
}

/// Creates a UDP socket that is connected to `addr`. IP fragmentation is off (Don't Fragment), so a datagram that
/// exceeds the path MTU is dropped.
fn socket_to(addr: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = connected(addr)?;
    forbid_fragments(&socket)?;
    Ok(socket)
}

/// Sends a datagram with `size` bytes and returns the round-trip time. Returns `None` if no answer arrives.
fn ask(socket: &UdpSocket, size: usize, patience: Duration) -> Option<Duration> {
    let datagram = probe(size);
    for _ in 0..TRIES {
        let sent = clock::now();
        socket.send(&datagram).ok()?;
        let deadline = Deadline::after(patience / TRIES);
        while !deadline.is_over() {
            let left = deadline.remaining().max(Duration::from_millis(1));
            socket.set_read_timeout(Some(left)).ok()?;
            let mut answer = [0; 1_500];
            match socket.recv(&mut answer) {
                Ok(length) if is_answer(&answer[..length], size) => {
                    return Some(clock::now().saturating_duration_since(sent));
                }
                Ok(_) => {}
                // Either nobody listens at the address, or the answer has not arrived in time. The outer loop then
                // sends another datagram.
                Err(_) => break,
            }
        }
    }
    None
}

/// Returns a QUIC datagram of `size` bytes with a long header (RFC 8999 §5.1) and the version
/// [`NO_VERSION`], padded with zeros. Both connection ids contain `size`. The server echoes the
/// ids, so the caller can tell which size an answer belongs to.
fn probe(size: usize) -> Vec<u8> {
    let id = (size as u64).to_be_bytes();
    let mut datagram = [&[0xc0][..], &NO_VERSION, &[8], &id, &[8], &id].concat();
    datagram.resize(size, 0);
    datagram
}

/// Returns true if `bytes` is the answer to the test datagram with `size` bytes. The answer is a Version Negotiation
/// packet (RFC 8999 §6). This packet has the version 0 and the connection ids of the test datagram.
fn is_answer(bytes: &[u8], size: usize) -> bool {
    let id = (size as u64).to_be_bytes();
    let expected = [&[0, 0, 0, 0, 8][..], &id, &[8], &id].concat();
    let parts = bytes.split_first();
    parts.is_some_and(|(first, rest)| first & 0x80 != 0 && rest.starts_with(&expected))
}

// ---- a running node

/// Warns of changed files that the node has refused. A node of an earlier version reports none.
fn reloads(admin: &Admin) -> Result<Vec<Finding>, Failure> {
    let settings = call(admin, Command::Settings)?;
    let errors = settings
        .list("reload_errors")
        .iter()
        .filter_map(Json::as_str);
    let advice =
        "correct the file; the node then loads it by itself, but would not start with it as it is";
    Ok(errors.map(|error| warn("reload", error, advice)).collect())
}

fn node(admin: &Admin, status: Result<Json, Failure>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(failure) => {
            // If no node is running, the doctor only warns. Many users run the doctor first and start the node later.
            let mend = failure.hint.unwrap_or_else(|| "start one".to_owned());
            return vec![warn("node", failure.message, mend)];
        }
    };
    // Checks the certificate that the running node has loaded. The files on disk may have been replaced since then.
    let is_due = status.holds("certificate_renewal_due");
    let certificate = lasts(status.text("node"), certificate_remaining(&status), is_due);
    let mut findings = vec![lives(&status), certificate];
    if status.holds("leaving") {
        // The other checks make no sense for a node that is leaving the cluster or has left it.
        return findings;
    }
    // An unreachable seed is a failure if the node has no connection, and otherwise a warning. It is
    // also only a warning if the node's only seed is itself, as is normal for a cluster's first node.
    let is_alone = status["connections"].number("established") == 0;
    let seeds = seeds(&status);
    let has_other = seeds.iter().any(|seed| !seed.is_this_node());
    let finding = if is_alone && has_other { fail } else { warn };
    let mend = "see that a node of this cluster is there and lets UDP through, or drop the seed; \
                after a TLS error compare certificates by 'nodosum tls inspect'";
    for seed in seeds.iter().take(MAX_SEEDS) {
        let told = |why| format!("{} is not reached: {why}", seed.seed);
        let told = seed.trouble().map(told);
        findings.extend(told.map(|told| finding("seeds", told, mend)));
    }
    let failures = status.number("roster_failures");
    if failures > 0 {
        let times = plural(failures, "time");
        let told = format!("the node could not save whom it knows, {times} since its start");
        let mend = "make room in the directory of --state-dir, and let the node write there; its log tells why \
                    it failed, and 'the roster is saved again' when it is over";
        findings.push(warn("state directory", told, mend));
    }
    findings.extend(reloads(admin).unwrap_or_else(|why| vec![unfit("reload", &why)]));
    findings.extend(connections(admin).unwrap_or_else(|why| vec![unfit("connections", &why)]));
    findings.extend(address(admin).unwrap_or_else(|why| Some(unfit(ADDRESS, &why))));
    findings.extend(leases::findings(admin));
    if status["members"].number("alive") > 1 {
        let clocks = clocks(admin, status.text("node"));
        findings.push(clocks.unwrap_or_else(|why| unfit("clocks", &why)));
    }
    findings
}

fn lives(status: &Json) -> Finding {
    let version = status.text("version");
    let told = format!(
        "{} of {}, version {version}, {} alive",
        status.text("node"),
        status.text("cluster"),
        plural(status["members"].number("alive"), "member")
    );
    let late = status["strain_seconds"].as_f64().unwrap_or_default();
    let score = status.number("health_score");
    let (more, mend) = if status.holds("leaving") {
        (", has left the cluster", "start it again to bring it back")
    } else if !status.holds("ready") {
        (", not ready", "'nodosum conns' tells what is missing")
    } else if status.holds("gossip_blocked") {
        let blocked = "; they answer over their connections, but no gossip gets through";
        (blocked, GOSSIP_PORT)
    } else if late >= STRAINED_SECONDS {
        let late = format!("; its host is short of processor time, it works {late:.1} s late");
        let mend = "give the host or container more CPU, or run less beside the node";
        return warn("node", told + &late, mend);
    } else if score >= UNWELL {
        let mend = format!("look for a lack of CPU, for lost datagrams; {GOSSIP_PORT}");
        return warn("node", format!("{told}, health score {score}"), mend);
    } else if version != env!("CARGO_PKG_VERSION") {
        let other = concat!("; this command is ", env!("CARGO_PKG_VERSION"));
        (other, "restart the node to run what is installed")
    } else {
        return ok("node", told);
    };
    warn("node", told + more, mend)
}

/// Returns a warning for each connection that is down, and for each member that is dead or suspect. If a member has
/// both problems, there is only the warning about its connection.
fn connections(admin: &Admin) -> Result<Vec<Finding>, Failure> {
    let conns = call(admin, Command::Conns)?;
    let members = call(admin, Command::Members)?;
    let conns = conns.list("connections").iter();
    let (down, others): (Vec<_>, Vec<_>) = conns.partition(|conn| conn.text("state") == "down");
    let mut findings = Vec::new();
    for conn in &down {
        let (peer, addr) = (conn["peer"].as_str().unwrap_or("?"), conn.text("addr"));
        let why = conn["last_error"].as_str().unwrap_or("not dialled yet");
        let mend = format!("look at the node at {addr}; 'nodosum members {peer} --explain'");
        findings.push(warn("connections", format!("{peer} is down: {why}"), mend));
    }
    if down.is_empty() {
        let is_up = |conn: &&&Json| conn.text("state") == "established";
        let up = others.iter().filter(is_up).count();
        let mut told = format!("{}, none down", plural(up, "connection"));
        if others.len() > up {
            let _ = write!(told, ", {} being made or replaced", others.len() - up);
        }
        findings.push(ok("connections", told));
    }
    for member in members.list("members") {
        let (node, status) = (member.text("node"), member.text("status"));
        let is_told = down.iter().any(|conn| conn.text("peer") == node);
        if matches!(status, "dead" | "suspect") && !is_told {
            let mend = format!("'nodosum members {node} --explain' tells why");
            findings.push(warn("members", format!("{node} is {status}"), mend));
        }
    }
    Ok(findings)
}

const ADDRESS: &str = "address";

/// Checks the addresses that the running node advertises. Returns a finding if other hosts may be unable to reach them.
fn address(admin: &Admin) -> Result<Option<Finding>, Failure> {
    let settings = settings_in_use(admin)?;
    let bind = settings.iter().find(|row| row.key == "bind");
    let bind = bind.and_then(|row| row.values.first()?.parse().ok());
    let members = call(admin, Command::Members)?;
    let mut members = members.list("members").iter();
    let addrs = |member: &Json| {
        let [quic, gossip] = ["quic_addr", "gossip_addr"].map(|key| member.text(key).parse().ok());
        Some([quic?, gossip?])
    };
    let others = members.clone().filter_map(addrs).flatten();
    let own = members.find(|member| member.holds("self")).and_then(addrs);
    let wrong = bind.zip(own);
    let wrong = wrong.and_then(|(bind, told)| wrong_address(bind, told, others));
    let wrong = wrong.map(|(why, mend)| fail(ADDRESS, why, mend));
    Ok(wrong.or_else(|| own.and_then(|[quic, _]| translated(quic))))
}

/// Warns if the advertised address `told` does not belong to this host and does not answer a test
/// datagram. That is not an error, because the address may still work from other hosts. For
/// example, a router may lack NAT hairpinning.
fn translated(told: SocketAddr) -> Option<Finding> {
    let is_reached = is_here(told.ip())
        || socket_to(told).is_ok_and(|it| ask(&it, SIZES[0], CLOCK_PATIENCE).is_some());
    let why = format!("nobody answers at {told}, where others reach this node, as it tells them");
    let mend =
        "try it from another host; it must lead to the port of --bind (--advertise, --publish)";
    (!is_reached).then(|| warn(ADDRESS, why, mend))
}

/// Compares the clock of this machine with the clocks of the other nodes, and reports the largest difference.
fn clocks(admin: &Admin, here: &str) -> Result<Finding, Failure> {
    let query = Command::Query(Query {
        name: CLOCK.to_owned(),
        ..Query::default()
    });
    let asked = Timestamp::now().as_nanosecond();
    let mut client = Client::ask(admin, query, &[], Some(CLOCK_PATIENCE))?;
    let mut worst = None;
    let mut answers = 0_u32;
    loop {
        let reply = client.reply()?;
        if reply.kind != "answer" {
            break;
        }
        let came = Timestamp::now().as_nanosecond();
        let (node, told) = (reply.object.text("node"), reply.object.text("payload"));
        let Some(told) = told.parse().ok().filter(|_| node != here) else {
            continue;
        };
        answers += 1;
        let (off, unsure) = apart(asked, came, told);
        // `off` is the estimated clock offset, and `unsure` is the largest error of that estimate. So `least` is the
        // smallest possible offset.
        let least = off.saturating_sub(unsure);
        worst = worst.max(Some((least, off, unsure, node.to_owned())));
    }
    let Some((least, off, unsure, name)) = worst else {
        // No other node has answered the query for its time. Queries travel in gossip datagrams, so something probably
        // blocks the gossip port. All connections can still work, because they use a different port.
        let mend = format!("{GOSSIP_PORT}; only nodes of 'nodosum run' answer");
        return Ok(warn("clocks", "no other node tells its time", mend));
    };
    let (off, unsure) = (duration(off), duration(unsure));
    let all = plural(answers, "other node");
    let told = format!("of {all} {name} is the furthest from this one, by {off} (± {unsure})");
    let mend = "run chrony or systemd-timesyncd on every host";
    let level = match least {
        _ if least > CLOCK_FAILURE => "fail",
        _ if least > CLOCK_WARNING => "warn",
        _ => "ok",
    };
    Ok(finding(level, "clocks", told, mend))
}

/// Compares the clock of another node with the clock of this machine. `asked` is the time at which the doctor sent the
/// query. `came` is the time at which the answer arrived. `told` is the time in the answer.
///
/// The other node read its clock at an unknown moment between `asked` and `came`. Like NTP, this function assumes the
/// midpoint. It returns the absolute clock offset, and the largest possible error, which is half the round trip.
fn apart(asked: i128, came: i128, told: i128) -> (Duration, Duration) {
    let nanos = |nanos: u128| Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
    let half = (came - asked).max(0) / 2;
    let off = told.abs_diff(asked + half);
    (nanos(off), nanos(half.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_with_the_middle_of_the_wait() {
        let off = |told| apart(100, 200, told).0.as_nanos();
        assert_eq!([off(90), off(150), off(230)], [60, 0, 80]);
        assert_eq!(apart(100, 200, 150).1.as_nanos(), 50);
    }

    #[test]
    fn only_the_answer_to_this_very_probe_counts() {
        let probe = probe(1_200);
        assert_eq!(probe.len(), 1_200);
        let id = [0, 0, 0, 0, 0, 0, 4, 0xb0];
        let answer = [&[0x80, 0, 0, 0, 0, 8][..], &id, &[8], &id, &[0, 0, 0, 1]].concat();
        assert!(is_answer(&answer, 1_200));
        assert!(!is_answer(&answer, 1_350));
        assert!(!is_answer(&probe, 1_200));
        for length in 0..23 {
            assert!(!is_answer(&answer[..length.min(answer.len() - 5)], 1_200));
        }
    }

    #[test]
    fn a_page_marks_each_finding_and_says_how_to_mend_it() {
        let findings = [ok("a", "fine"), fail("long name", "bad\u{1b}", "do this")];
        assert_eq!(
            page(&findings, Paint::default()),
            "[ok]   a          fine\n\
             [fail] long name  bad\\u{1b}\n       \
                               mend: do this\n\n\
             1 ok, 0 warnings, 1 failure\n"
                .replace("       mend", "                  mend")
        );
    }
}
