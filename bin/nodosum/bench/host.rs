//! One process of [`nodosum bench --members`](super::members). It reads one [`Order`] from each
//! line of standard input, and answers each with one line of JSON.

#![expect(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "real nodes run against the real clock, and people wait for them"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    App, EventKind, Events, Node, NodeId, Ready,
    ca::CertificateAuthority,
    unversioned::{Rng, json},
};
use serde::{Deserialize, Serialize};

use crate::serve::run::raise_descriptor_limit;

/// The pause between two requests of the steady load, in the whole cluster.
const STEADY_PAUSE: Duration = Duration::from_millis(16);

/// How long one request of many may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A certificate is valid for longer than any measurement.
pub(super) const VALID_FOR: Duration = Duration::from_secs(86_400);

pub(super) const APP: &str = "bench";

/// The number of requests that the nodes of this process have handled.
static HANDLED: AtomicUsize = AtomicUsize::new(0);

/// The cluster that all processes build together.
#[derive(Debug, Clone)]
pub(crate) struct Crowd {
    pub(crate) members: usize,
    pub(crate) max_connections: usize,
    /// The most nodes in one process, except in the one that is killed.
    pub(crate) per_process: usize,
}

/// What the parent asks of this process. Each `Count…` is answered with a number.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Answered with the address of the first node.
    Start(Start),
    /// Begin to record deaths. Answered with null.
    Subscribe,
    /// Answered with the number of alive members that each node sees.
    AliveMembers,
    /// Answered with the largest number of connections of a node.
    MostConnections,
    /// Answered with the time of the last death that each node has seen.
    LastDeaths,
    /// Send requests to unconnected nodes among the first ones. Answered with the duration of each.
    FirstRequests { count: usize, among: usize },
    /// One node sends a request to every member at once. Answered with [`Outcomes`].
    AskEverybody,
    /// Every node sends requests to random members. Answered with [`Outcomes`].
    SteadyLoad { per_node: usize },
    /// The nodes that see all members alive.
    CountConverged,
    /// The nodes that have at most `max_connections`.
    CountWithinLimit,
    /// The nodes that have seen this many deaths.
    CountAware { deaths: usize },
    /// The deaths of nodes that are still running.
    CountFalseDeaths { survivors: usize },
    /// The requests that the nodes have handled.
    CountHandled,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Start {
    /// The CA, in PEM.
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) seed: Option<String>,
    /// The indexes of the nodes of this process.
    pub(super) nodes: Range<usize>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Outcomes {
    pub(super) answered: usize,
    pub(super) failed: usize,
}

/// Runs some nodes of the cluster in this process, and executes the orders on standard input.
pub(crate) fn run(crowd: &Crowd, out: &mut dyn Write) -> Result<(), String> {
    raise_descriptor_limit();

    let mut members: Vec<Member> = Vec::new();
    for line in std::io::stdin().lines() {
        let order = serde_json::from_str(&line.map_err(text)?).map_err(text)?;
        for member in &mut members {
            member.catch_up()?;
        }
        let answer = execute(crowd, &mut members, order)?;
        out.write_all(answer.as_bytes()).map_err(text)?;
        out.flush().map_err(text)?;
    }

    // The measurement is over. A graceful leave of hundreds of members would only disturb the next
    // one.
    std::process::exit(0)
}

/// Returns the answer as a line of JSON.
fn execute(crowd: &Crowd, members: &mut Vec<Member>, order: Order) -> Result<String, String> {
    Ok(match order {
        Order::Start(start) => {
            let ca =
                CertificateAuthority::from_pem(&start.certificate, &start.key).map_err(text)?;
            for index in start.nodes {
                members.push(Member::start(crowd, &ca, index, start.seed.as_deref())?);
            }
            json::line(&members.first().ok_or("no nodes")?.node.quic_addr())
        }
        Order::Subscribe => {
            for member in members {
                member.events = Some(member.node.events());
            }
            json::line(&())
        }
        Order::AliveMembers => {
            let alive = members
                .iter()
                .map(|member| member.node.status().members.alive);
            json::line(&Vec::from_iter(alive))
        }
        Order::MostConnections => {
            let most = members.iter().map(|member| member.node.peers().len()).max();
            json::line(&most.unwrap_or(0))
        }
        Order::LastDeaths => {
            let last = members
                .iter()
                .filter_map(|member| member.deaths.values().max());
            json::line(&Vec::from_iter(last))
        }
        Order::FirstRequests { count, among } => {
            json::line(&first_requests(members, count, among)?)
        }
        Order::AskEverybody => {
            let from = members.first_mut().ok_or("no nodes")?;
            let outcomes = load((0..crowd.members).map(|to| (&*from, to)), Duration::ZERO)?;
            // The events of so many connections do not fit into a subscription.
            from.events = Some(from.node.events());
            json::line(&outcomes)
        }
        Order::SteadyLoad { per_node } => {
            let mut rng = Rng::new(u64::from(std::process::id()));
            let pairs = members
                .iter()
                .cycle()
                .take(per_node * members.len())
                .map(|from| (from, rng.index(crowd.members)));
            let pause = STEADY_PAUSE.mul_f64(crowd.members as f64 / members.len() as f64);
            json::line(&load(pairs, pause)?)
        }
        Order::CountConverged => count(members, |member| {
            // `status` goes through all members, which would take CPU time from the nodes.
            let all = Ready::Members(crowd.members);
            member.node.wait_ready(all, Duration::ZERO).is_ok()
        }),
        Order::CountWithinLimit => count(members, |member| {
            member.node.peers().len() <= crowd.max_connections
        }),
        Order::CountAware { deaths } => count(members, |member| member.deaths.len() >= deaths),
        Order::CountFalseDeaths { survivors } => {
            let living: BTreeSet<NodeId> = (0..survivors).map(name).collect();
            let wrong = members
                .iter()
                .flat_map(|member| member.deaths.keys())
                .filter(|node| living.contains(*node));
            json::line(&wrong.count())
        }
        Order::CountHandled => json::line(&HANDLED.load(Relaxed)),
    })
}

fn count(members: &[Member], condition: impl Fn(&Member) -> bool) -> String {
    json::line(&members.iter().filter(|member| condition(member)).count())
}

struct Member {
    node: Node,
    app: App,
    /// `None` until the cluster has converged.
    events: Option<Events>,
    /// When the node has reported the death of each member.
    deaths: BTreeMap<NodeId, SystemTime>,
}

impl Member {
    fn start(
        crowd: &Crowd,
        ca: &CertificateAuthority,
        index: usize,
        seed: Option<&str>,
    ) -> Result<Self, String> {
        let builder = Node::builder(ca.identity(&name(index), VALID_FOR).map_err(text)?);
        let app = builder.register(APP).map_err(text)?;
        app.on_inline_request(|request| {
            HANDLED.fetch_add(1, Relaxed);
            Ok(request.payload.clone())
        })
        .map_err(text)?;

        let node = builder
            .max_connections(crowd.max_connections)
            .workers(1)
            .seeds(seed)
            .start()
            .map_err(text)?;
        Ok(Self {
            node,
            app,
            events: None,
            deaths: BTreeMap::new(),
        })
    }

    /// Reads the new events. They have their own times, so no thread has to wait for them and
    /// disturb the nodes.
    fn catch_up(&mut self) -> Result<(), String> {
        let Some(events) = &self.events else {
            return Ok(());
        };
        for event in events.receiver().try_iter() {
            match event.kind {
                EventKind::MemberDead { node, .. } => _ = self.deaths.insert(node, event.at),
                EventKind::Lagged { .. } => return Err(format!("{} lost events", self.node.id())),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Sends requests to members without a connection, and returns how long each reply took.
fn first_requests(members: &[Member], count: usize, among: usize) -> Result<Vec<Duration>, String> {
    let mut rng = Rng::new(u64::from(std::process::id()));
    let mut times = Vec::new();
    // In a small cluster all members are connected, so the search must end without a result.
    for _ in 0..count * 100 {
        if times.len() == count {
            break;
        }

        let from = &members[rng.index(members.len())];
        let to = name(rng.index(among));
        let is_connected = from.node.peers().iter().any(|peer| peer.node == to);
        if is_connected || to == *from.node.id() {
            continue;
        }

        let began = Instant::now();
        from.app
            .request(&to, "first", Duration::from_secs(10))
            .map_err(|error| format!("{}: {error}", from.node.id()))?;
        times.push(began.elapsed());
    }
    Ok(times)
}

/// Sends a request from a member to the node with an index, for each of these pairs, and waits for
/// no reply between them. A request without an outcome is an error.
fn load<'a>(
    pairs: impl Iterator<Item = (&'a Member, usize)>,
    pause: Duration,
) -> Result<Outcomes, String> {
    let (sender, replies) = crossbeam_channel::unbounded();
    let mut outcomes = Outcomes::default();

    let mut sent = 0;
    for (from, to) in pairs {
        let sender = sender.clone();
        let on_reply = move |reply| drop(sender.send(reply));
        match from.app.request_then(&name(to), "load", TIMEOUT, on_reply) {
            Ok(()) => sent += 1,
            Err(_) => outcomes.failed += 1,
        }
        thread::sleep(pause);
    }

    for _ in 0..sent {
        match replies.recv_timeout(2 * TIMEOUT) {
            Ok(Ok(_)) => outcomes.answered += 1,
            Ok(Err(error)) => {
                eprintln!("{error}");
                outcomes.failed += 1;
            }
            Err(_) => return Err("a request was neither answered nor failed".to_owned()),
        }
    }
    Ok(outcomes)
}

fn name(index: usize) -> NodeId {
    NodeId::new(&format!("n{}", index + 1)).expect("a letter and digits are a valid name")
}

pub(super) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
