//! Measures a cluster of hundreds or thousands of members on this machine.
//!
//! The nodes are spread over several processes. Each of them has few connections, like a node of a
//! large cluster on a host of its own. The processes report on standard output, one JSON object a
//! line, whenever they get a line.
//!
//! 1. All nodes start at the same time, with the first one as their seed. They are *whole* when each
//!    sees all others alive.
//! 2. Then the cluster is idle, which shows what membership costs.
//! 3. Nodes send requests to members to which they have no connection.
//! 4. One node sends a request to every member at once.
//! 5. Every node sends requests to random members for a while. Each must be answered once, or fail.
//! 6. One process with ten nodes is killed. The others must notice that, and call nobody else dead.

#![expect(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "real nodes run against the real clock, and people wait for them"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead as _, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nodosum::{App, EventKind, Events, Node, NodeId, Ready, ca::Authority, unversioned::Rng};
use serde_json::{Value, json};

use super::load::raise_descriptor_limit;

/// The number of nodes that are killed at the end.
const KILLED: usize = 10;

/// The maximum number of nodes in one process.
const NODES_A_PROCESS: usize = 50;

/// The number of requests to members without a connection.
const REQUESTS: usize = 200;

/// The number of requests in the steady load, and the pause between two of them. Most need a handshake.
const STEADY_REQUESTS: usize = 2_000;
const STEADY_PAUSE: Duration = Duration::from_millis(16);

/// How long a request of many may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long the nodes may take to see each other, and to notice the killed ones.
const PATIENCE: Duration = Duration::from_secs(600);

/// How often people hear how far the nodes are.
const PROGRESS: Duration = Duration::from_secs(20);

/// How long the cluster is idle before and during the measurement.
const IDLE: Duration = Duration::from_secs(20);

/// A certificate is valid for longer than any measurement.
const VALID_FOR: Duration = Duration::from_secs(86_400);

const APP: &str = "bench";

/// The number of requests that the nodes of this process have carried out.
static HANDLED: AtomicU64 = AtomicU64::new(0);

/// The cluster that all processes build together.
#[derive(Debug, Clone)]
pub(crate) struct Crowd {
    pub(crate) members: usize,
    pub(crate) max_connections: usize,
}

fn name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// Returns the time since 1970 in seconds, which all processes share.
fn wall(at: SystemTime) -> f64 {
    let since = at.duration_since(UNIX_EPOCH);
    since.map_or(0.0, |since| since.as_secs_f64())
}

struct Host {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    nodes: usize,
}

impl Host {
    fn ask(&mut self, question: &Value) -> Result<Value, String> {
        self.tell(question)?;
        self.hear()
    }

    fn tell(&mut self, question: &Value) -> Result<(), String> {
        writeln!(self.input, "{question}").map_err(text)
    }

    fn hear(&mut self) -> Result<Value, String> {
        let mut line = String::new();
        let read = self.output.read_line(&mut line);
        read.map_err(|error| error.to_string())?;
        serde_json::from_str(&line).map_err(|error| format!("a process said {line:?}: {error}"))
    }

    /// Returns the processor time of the process in seconds.
    fn cpu(&self) -> Option<f64> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.process.id())).ok()?;
        let (_, fields) = stat.rsplit_once(')')?;
        let ticks = fields.split_whitespace().skip(11).take(2);
        let ticks: f64 = ticks.filter_map(|ticks| ticks.parse::<f64>().ok()).sum();
        Some(ticks / 100.0)
    }

    /// Returns the memory of the process in bytes.
    fn memory(&self) -> Option<f64> {
        let path = format!("/proc/{}/smaps_rollup", self.process.id());
        let rollup = fs::read_to_string(path).ok()?;
        let pss = rollup.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        let kib: f64 = pss.split_whitespace().next()?.parse().ok()?;
        Some(kib * 1_024.0)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // A process that has already ended needs no signal.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Plays all steps and prints a line for each figure.
pub(crate) fn run(crowd: &Crowd, own: &[&str], out: &mut dyn Write) -> Result<(), String> {
    let authority = Authority::new(&"crowd".parse().map_err(text)?, VALID_FOR).map_err(text)?;
    let (certificate, key) = (authority.certificate_pem(), authority.key_pem());
    let mut say = |what: &str, figure: String| {
        writeln!(out, "{what:<58} {figure:>14}").map_err(text)?;
        out.flush().map_err(text)
    };
    let killed = KILLED.min(crowd.members / 4);
    let stay = crowd.members - killed;
    let mut hosts: Vec<Host> = Vec::new();
    let (mut seed, mut from) = (Value::Null, 0);
    let began = Instant::now();
    while from < crowd.members {
        // The first node starts alone, because the others need its address.
        let most = if from == 0 { 1 } else { NODES_A_PROCESS };
        let to = if from < stay {
            stay.min(from + most)
        } else {
            crowd.members
        };
        let mut host = start(crowd, own, to - from)?;
        host.tell(&json!({
            "certificate": certificate, "key": key, "seed": seed, "from": from, "to": to,
        }))?;
        if from == 0 {
            seed = host.hear()?["seed"].clone();
        }
        hosts.push(host);
        from = to;
    }
    // All others start at the same time, as after a power cut.
    for host in &mut hosts[1..] {
        host.hear()?;
    }
    let members = crowd.members;
    until(&mut hosts, &json!("whole"), members)?;
    let whole = began.elapsed().as_secs_f64();
    let cpu: f64 = hosts.iter().filter_map(Host::cpu).sum();
    say(
        &format!("{members} members see each other after"),
        format!("{whole:.1} s"),
    )?;
    say(
        "processor time until then, a node",
        format!("{:.0} ms", 1e3 * cpu / members as f64),
    )?;

    ask_all(&mut hosts, &json!("watch"))?;
    thread::sleep(IDLE);
    let (before, at) = (
        hosts.iter().filter_map(Host::cpu).sum::<f64>(),
        Instant::now(),
    );
    thread::sleep(IDLE);
    let spent = hosts.iter().filter_map(Host::cpu).sum::<f64>() - before;
    say(
        "processors while idle",
        format!("{:.2}", spent / at.elapsed().as_secs_f64()),
    )?;
    let memory: f64 = hosts.iter().filter_map(Host::memory).sum();
    say(
        "memory a node",
        format!("{:.1} MB", memory / members as f64 / 1e6),
    )?;
    let links = ask_all(&mut hosts, &json!("links"))?;
    let most = links.iter().filter_map(Value::as_u64).max().unwrap_or(0);
    say("connections a node, at most", most.to_string())?;

    let each = REQUESTS.div_ceil(hosts.len());
    let question = json!({"request": each, "among": stay});
    // One process after the other, because two processors cannot open hundreds of connections at the same time.
    let took = hosts.iter_mut().map(|host| host.ask(&question));
    let took: Vec<Value> = took.collect::<Result<_, _>>()?;
    let took = took.iter().filter_map(Value::as_array).flatten();
    let mut took: Vec<f64> = took.filter_map(Value::as_f64).collect();
    took.sort_by(f64::total_cmp);
    let part = |share: f64| took.get((took.len() as f64 * share) as usize).copied();
    let millis = |value: Option<f64>| {
        value.map_or_else(|| "none".to_owned(), |it| format!("{:.1} ms", it * 1e3))
    };
    say(
        "first reply of a member without a connection, median",
        millis(part(0.5)),
    )?;
    say("the same, 99th percentile", millis(part(0.99)))?;

    let handled = |hosts: &mut [Host]| Ok::<_, String>(sum(&ask_all(hosts, &json!("handled"))?));
    let (began, before) = (Instant::now(), handled(&mut hosts)?);
    let place = hosts.len() - 1;
    let outcome = hosts[place].ask(&json!({"everybody": members}))?;
    say(
        &format!("one node asks all at once: {} replies after", outcome[0]),
        format!("{:.1} s", began.elapsed().as_secs_f64()),
    )?;
    let each = STEADY_REQUESTS.div_ceil(members);
    let mut outcomes = ask_all(&mut hosts, &json!({"steady": each}))?;
    outcomes.push(outcome);
    let count = |place: usize| sum(outcomes.iter().map(|outcome| &outcome[place]));
    let ran = handled(&mut hosts)? - before;
    say(
        "with a steady load after it: answered, failed, carried out",
        format!("{} {} {ran}", count(0), count(1)),
    )?;
    // The connections that the load has opened must not help with the crash.
    until(
        &mut hosts,
        &json!({"within": crowd.max_connections}),
        members,
    )?;
    thread::sleep(IDLE);

    let at = wall(SystemTime::now());
    drop(hosts.pop());
    until(&mut hosts, &json!({"deaths": killed}), stay)?;
    let died = ask_all(&mut hosts, &json!("died"))?;
    let mut died: Vec<f64> = died
        .iter()
        .filter_map(Value::as_array)
        .flatten()
        .filter_map(Value::as_f64)
        .collect();
    died.sort_by(f64::total_cmp);
    let after = |place: usize| format!("{:.1} s", died.get(place).map_or(0.0, |it| it - at));
    say(
        &format!("{killed} killed members are dead for half of the others after"),
        after(died.len() / 2),
    )?;
    say(
        "the same, for all others",
        after(died.len().saturating_sub(1)),
    )?;
    let wrong = ask_all(&mut hosts, &json!({"wrong": stay}))?;
    say(
        "times that a living member was called dead",
        sum(&wrong).to_string(),
    )
}

fn sum<'a>(counts: impl IntoIterator<Item = &'a Value>) -> u64 {
    counts.into_iter().filter_map(Value::as_u64).sum()
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn start(crowd: &Crowd, own: &[&str], nodes: usize) -> Result<Host, String> {
    let program = std::env::current_exe().map_err(text)?;
    let mut process = Command::new(program)
        .args(own)
        .args(["--members", &crowd.members.to_string()])
        .args(["--max-connections", &crowd.max_connections.to_string()])
        .arg("--crowd")
        // Nodes on hosts of their own share no lock of the allocator. Here, a thread that waits for a processor with
        // such a lock would stop other nodes. The default of glibc is eight locks for each processor.
        .env("MALLOC_ARENA_MAX", (4 * NODES_A_PROCESS).to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(text)?;
    let input = process.stdin.take().ok_or("no standard input")?;
    let output = process.stdout.take().ok_or("no standard output")?;
    Ok(Host {
        process,
        input,
        output: BufReader::new(output),
        nodes,
    })
}

/// Asks all processes at the same time, and returns all answers.
fn ask_all(hosts: &mut [Host], question: &Value) -> Result<Vec<Value>, String> {
    hosts.iter_mut().try_for_each(|host| host.tell(question))?;
    hosts.iter_mut().map(Host::hear).collect()
}

/// Waits until the processes together count `wanted` nodes.
fn until(hosts: &mut [Host], question: &Value, wanted: usize) -> Result<(), String> {
    let began = Instant::now();
    let mut told_at = began;
    loop {
        let count = sum(&ask_all(hosts, question)?);
        if count == wanted as u64 {
            return Ok(());
        }
        let nodes: usize = hosts.iter().map(|host| host.nodes).sum();
        if began.elapsed() > PATIENCE {
            return Err(format!("{question}: only {count} of {nodes} nodes in time"));
        }
        if told_at.elapsed() > PROGRESS {
            told_at = Instant::now();
            let alive = ask_all(hosts, &json!("alive"))?;
            let alive = alive.iter().filter_map(Value::as_array).flatten();
            let mut alive: Vec<u64> = alive.filter_map(Value::as_u64).collect();
            alive.sort_unstable();
            let seen = |part: f64| alive.get((alive.len() as f64 * part) as usize);
            eprintln!(
                "after {:.0} s, {count} of {nodes} nodes; half of them see {} members, a tenth at most {}",
                began.elapsed().as_secs_f64(),
                seen(0.5).unwrap_or(&0),
                seen(0.1).unwrap_or(&0),
            );
        }
        thread::sleep(Duration::from_millis(250));
    }
}

struct Member {
    node: Node,
    app: App,
    /// `None` until the cluster is whole.
    events: Option<Events>,
    /// When the node has reported the death of each member.
    deaths: BTreeMap<NodeId, f64>,
}

impl Member {
    /// Reads the new events. They have their own times, so no thread has to wait for them and disturb the nodes.
    fn catch_up(&mut self) -> Result<(), String> {
        while let Some(event) = self.events.as_ref().and_then(Events::try_recv) {
            match event.kind {
                EventKind::MemberDead { node, .. } => _ = self.deaths.insert(node, wall(event.at)),
                EventKind::Lagged { .. } => return Err(format!("{} lost events", self.node.id())),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Runs some nodes of the cluster in this process, and answers the questions on standard input.
pub(crate) fn host(crowd: &Crowd, out: &mut dyn Write) -> Result<(), String> {
    raise_descriptor_limit();
    let mut members: Vec<Member> = Vec::new();
    for line in std::io::stdin().lines() {
        let question: Value = serde_json::from_str(&line.map_err(text)?).map_err(text)?;
        let answer = if question["key"].is_string() {
            members = begin(crowd, &question)?;
            let first = members.first().ok_or("no nodes")?;
            json!({"seed": first.node.quic_addr().to_string()})
        } else {
            answer(&mut members, crowd.members, &question)?
        };
        writeln!(out, "{answer}").map_err(text)?;
        out.flush().map_err(text)?;
    }
    // The measurement is over. To say goodbye to hundreds of members would only disturb the next one.
    std::process::exit(0)
}

fn begin(crowd: &Crowd, question: &Value) -> Result<Vec<Member>, String> {
    let pem = |key: &str| question[key].as_str().unwrap_or_default();
    let authority = Authority::from_pem(pem("certificate"), pem("key")).map_err(text)?;
    let index = |key: &str| question[key].as_u64().unwrap_or(0) as usize;
    let start = |index: usize| {
        let identity = authority.identity(&name(index).parse().map_err(text)?, VALID_FOR);
        let builder = Node::builder(identity.map_err(text)?);
        let app = builder.register(APP).map_err(text)?;
        app.on_request_inline(|request| {
            HANDLED.fetch_add(1, Relaxed);
            Ok(request.payload.clone())
        });
        let node = builder
            .max_connections(crowd.max_connections)
            .workers(1)
            .seeds(question["seed"].as_str())
            .start()
            .map_err(text)?;
        Ok(Member {
            node,
            app,
            events: None,
            deaths: BTreeMap::new(),
        })
    };
    (index("from")..index("to")).map(start).collect()
}

fn answer(members: &mut [Member], all: usize, question: &Value) -> Result<Value, String> {
    members.iter_mut().try_for_each(Member::catch_up)?;
    Ok(match question {
        Value::String(what) if what == "whole" => {
            // `status` goes through all members, which would take the processors from the nodes.
            let whole = Ready::Members(all);
            let is_whole = |it: &&Member| it.node.wait_ready(whole, Duration::ZERO).is_ok();
            json!(members.iter().filter(is_whole).count())
        }
        Value::String(what) if what == "watch" => {
            for member in members {
                member.events = Some(member.node.events());
            }
            Value::Null
        }
        Value::String(what) if what == "alive" => {
            let alive = |member: &Member| member.node.status().members.alive;
            json!(members.iter().map(alive).collect::<Vec<_>>())
        }
        Value::String(what) if what == "died" => {
            let last = |member: &Member| member.deaths.values().copied().fold(0.0, f64::max);
            json!(members.iter().map(last).collect::<Vec<_>>())
        }
        Value::String(what) if what == "links" => {
            json!(members.iter().map(|member| member.node.peers().len()).max())
        }
        Value::String(what) if what == "handled" => json!(HANDLED.load(Relaxed)),
        question if question["within"].is_u64() => {
            let max = question["within"].as_u64().unwrap_or(0) as usize;
            let is_within = |member: &&Member| member.node.peers().len() <= max;
            json!(members.iter().filter(is_within).count())
        }
        question if question["everybody"].is_u64() => {
            let from = members.first_mut().ok_or("no nodes")?;
            let counts = load((0..all).map(|to| (&*from, to)), Duration::ZERO)?;
            // The events of so many connections do not fit into a subscription.
            from.events = Some(from.node.events());
            json!(counts)
        }
        question if question["steady"].is_u64() => {
            let each = question["steady"].as_u64().unwrap_or(0) as usize;
            let mut chance = Rng::new(u64::from(std::process::id()));
            let from = members.iter().cycle().take(each * members.len());
            let pause = STEADY_PAUSE.mul_f64(all as f64 / members.len() as f64);
            json!(load(from.map(|from| (from, chance.index(all))), pause)?)
        }
        question if question["deaths"].is_u64() => {
            let wanted = question["deaths"].as_u64().unwrap_or(0) as usize;
            json!(
                members
                    .iter()
                    .filter(|it| it.deaths.len() >= wanted)
                    .count()
            )
        }
        question if question["wrong"].is_u64() => {
            let stay = question["wrong"].as_u64().unwrap_or(0) as usize;
            let living: BTreeSet<String> = (0..stay).map(name).collect();
            let is_wrong = |node: &&NodeId| living.contains(node.as_str());
            let dead = members.iter().flat_map(|member| member.deaths.keys());
            json!(dead.filter(is_wrong).count())
        }
        question => json!(requests(members, question)?),
    })
}

/// Sends requests to members without a connection, and returns how long each reply took, in seconds.
fn requests(members: &[Member], question: &Value) -> Result<Vec<f64>, String> {
    let number = |key: &str| question[key].as_u64().unwrap_or(0) as usize;
    let mut chance = Rng::new(u64::from(std::process::id()));
    let mut took = Vec::new();
    while took.len() < number("request") {
        let from = &members[chance.index(members.len())];
        let to = name(chance.index(number("among"))).parse().map_err(text)?;
        let is_connected = from.node.peers().iter().any(|peer| peer.node == to);
        if is_connected || to == *from.node.id() {
            continue;
        }
        let began = Instant::now();
        let reply = from.app.request(&to, "first", Duration::from_secs(10));
        reply.map_err(|error| format!("{}: {error}", from.node.id()))?;
        took.push(began.elapsed().as_secs_f64());
    }
    Ok(took)
}

/// Sends a request from a member to the node with an index, for each of these pairs, and waits for no reply between
/// them. Returns how many were answered and how many failed. A request without an outcome is an error.
fn load<'a>(
    pairs: impl Iterator<Item = (&'a Member, usize)>,
    pause: Duration,
) -> Result<[usize; 2], String> {
    let (sender, outcomes) = crossbeam_channel::unbounded();
    let mut counts = [0; 2];
    let mut sent = 0;
    for (from, to) in pairs {
        let (sender, to) = (sender.clone(), name(to).parse().map_err(text)?);
        let then = move |outcome| drop(sender.send(outcome));
        match from.app.request_then(&to, "load", TIMEOUT, then) {
            Ok(()) => sent += 1,
            Err(_) => counts[1] += 1,
        }
        thread::sleep(pause);
    }
    for _ in 0..sent {
        let outcome = outcomes.recv_timeout(2 * TIMEOUT);
        let outcome = outcome.map_err(|_| "a request was neither answered nor failed")?;
        if let Err(error) = &outcome {
            eprintln!("{error}");
        }
        counts[usize::from(outcome.is_err())] += 1;
    }
    Ok(counts)
}
