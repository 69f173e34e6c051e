//! `nodosum demo` runs a cluster in this process and checks that the cluster works.
//!
//! The demo has these steps:
//!
//! - Create the certificates.
//! - Start the nodes.
//! - Wait until all nodes are connected to each other.
//! - Send requests between all pairs of nodes.
//! - Stop one node suddenly, like a crash.
//! - Start this node again on the same ports.
//! - Send the requests again.
//!
//! The demo waits for its nodes only for a limited time. If a step fails, the demo prints FAIL and the reason.
//!
//! After the last step, the nodes continue to send requests. They stop when the time of `--for` is over or when the
//! user presses Ctrl-C. Without `--for`, the nodes continue only if the output is a terminal.
//!
//! The nodes communicate through loopback sockets, as if each node had its own process.

mod report;

use std::{
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    ops::ControlFlow,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process, thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, ClusterName, EventKind, Identity, MemberInfo, MemberStatus, Node, NodeId, NotReady,
    Profile, Ready, Side,
    ca::Authority,
    unversioned::json::{self, Json},
};
use parking_lot::Mutex;
use serde_json::json;

use self::report::Report;
use crate::{
    admin::{server::Server, socket::bind},
    args,
    ask::members::COLUMNS,
    local::tls::write_identity,
    print::{Deadline, Exit, Failure, Layout, cannot, clock, duration, is_terminal, render},
    serve::{logging, run, signals::Signals},
};

/// The default log filter of the demo. With this filter, the log contains only warnings and errors, because the demo
/// prints its progress itself.
const LOG_FILTER: &str = "warn,quiche=error";

/// The certificates are valid for one week, which is longer than any demo.
const VALID_FOR: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The time limit for all nodes to connect to each other. Even on a small machine, it is enough for the 1,225
/// handshakes of 50 nodes.
const FORMING_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for all other nodes to declare a node dead after the demo has simulated its crash. With 50 nodes on
/// one machine, the crashed node stays a suspect for at most 31 seconds.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(90);

/// The time limit for one request. A request over loopback normally takes about a millisecond. A request can take much
/// longer while many nodes are starting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The demo divides long waits into parts of this length. After each part, the demo checks whether the user has pressed
/// Ctrl-C.
const SLICE: Duration = Duration::from_millis(200);

/// After its last step, the demo keeps sending rounds of requests. This is the pause between two
/// rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The name of the admin socket in the directory of the demo.
const SOCKET: &str = "n1.sock";

const PAYLOAD: &[u8] = b"which of us is still here?";

pub(crate) fn run(args: &args::Demo) -> Result<Exit, Failure> {
    let filter = logging::from_env().unwrap_or_else(|| LOG_FILTER.to_owned());
    logging::init(logging::LogFormat::Text, &filter);
    let signals = Signals::take_over().map_err(cannot("handle signals"))?;
    run::raise_descriptor_limit();
    let dir = env::temp_dir().join(format!("nodosum-demo-{}", process::id()));
    // `create` returns an error if the directory already exists. The demo must not use such a directory, because it
    // could belong to another user.
    let made = fs::DirBuilder::new().mode(0o700).create(&dir);
    made.map_err(|error| {
        Failure::configuration(format!("cannot make {}: {error}", dir.display()))
    })?;
    let mut demo = Demo {
        report: Report::new(args.output),
        signals,
        total: usize::from(args.nodes),
        members: Vec::new(),
        server: None,
        requests: 0,
        failed_requests: 0,
    };
    let budget = args.budget.map(Deadline::after);
    let guard = (!args.keep).then(|| KeyDir(dir.clone()));
    let outcome = demo.run_steps(&dir, budget);
    // Stops all nodes, even if a step has failed.
    let ended = demo.shut_down();
    if args.keep {
        demo.report.kept(&dir)?;
    }
    drop(guard);
    demo.finish(outcome.and(ended))
}

/// The directory with the keys of the nodes. Dropping this value deletes the directory, even after a panic.
struct KeyDir(PathBuf);

impl Drop for KeyDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

struct Demo {
    report: Report,
    signals: Signals,
    /// The number of nodes, including a stopped one.
    total: usize,
    /// The running nodes.
    members: Vec<Member>,
    server: Option<Server>,
    requests: u64,
    failed_requests: u64,
}

struct Member {
    node: Node,
    echo: App,
}

impl Demo {
    /// Runs all steps in order. Then continues to send requests if the user has set `--for` or if the output is a
    /// terminal.
    fn run_steps(&mut self, dir: &Path, budget: Option<Deadline>) -> Result<(), Failure> {
        self.report.open(self.total)?;
        self.make_certificates(dir)?;
        let started = self.start_all(dir)?;
        self.form(started)?;
        self.request_everywhere("requests")?;
        if let Some(last) = self.members.pop() {
            let node = self.kill(last)?;
            self.restart(&node, dir)?;
        }
        self.request_everywhere("requests_again")?;
        if budget.is_some() || is_terminal() {
            self.serve(&dir.join(SOCKET), budget)?;
        }
        Ok(())
    }

    fn make_certificates(&mut self, dir: &Path) -> Result<(), Failure> {
        self.report
            .heading("making a throw-away authority and a certificate for each node")?;
        let cluster = ClusterName::new("demo").map_err(Failure::failed)?;
        let authority = Authority::new(&cluster, VALID_FOR).map_err(Failure::failed)?;
        for number in 1..=self.total {
            let id = NodeId::new(&format!("n{number}")).map_err(Failure::failed)?;
            write_identity(&authority, &id, VALID_FOR, &dir.join(id.as_str()))?;
        }
        let dir = dir.display().to_string();
        let text = format!("{} certificates in {dir}", self.total);
        let detail = json!({ "dir": dir });
        self.report.done("certificates", &text, detail)
    }

    /// Starts all nodes. Returns the time at which the first one started.
    fn start_all(&mut self, dir: &Path) -> Result<Instant, Failure> {
        self.report.heading("starting all nodes")?;
        let started = clock::now();
        let deadline = Deadline::after(FORMING_TIMEOUT);
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        for number in 1..=self.total {
            self.start(&dir.join(format!("n{number}")), [any; 2])?;
        }
        for member in &self.members {
            self.wait_until(&member.node, Ready::Started, deadline)?;
        }
        let took = clock::now() - started;
        self.open_admin(&dir.join(SOCKET));
        let text = format!("{} nodes, all ready after {}", self.total, duration(took));
        let detail = json!({ "ready_seconds": took.as_secs_f64() });
        self.report.done("started", &text, detail)?;
        Ok(started)
    }

    /// Starts the node whose certificate is in `dir`. `addrs` are its addresses for connections and for gossip. The
    /// first node of the demo is the seed of all later nodes.
    fn start(&mut self, dir: &Path, addrs: [SocketAddr; 2]) -> Result<(), Failure> {
        let builder = Node::builder(Identity::from_dir(dir).map_err(Failure::failed)?)
            .bind(addrs[0])
            .gossip_bind(addrs[1])
            .profile(Profile::Local);
        let builder = match self.members.first() {
            Some(first) => builder.seeds([first.node.quic_addr().to_string()]),
            // Only the first node serves the HTTP page, because that node runs during the whole demo.
            None => builder.http(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))),
        };
        let refused = |error| Failure::failed(format!("{} did not start: {error}", dir.display()));
        let (node, echo) = run::start_with_echo(builder, refused)?;
        self.members.push(Member { node, echo });
        Ok(())
    }

    /// Creates the admin socket of the first node. During the demo, commands such as `nodosum members` can connect to
    /// this socket.
    fn open_admin(&mut self, path: &Path) {
        let node = self.members[0].node.clone();
        let server = bind(path).and_then(|socket| Server::start(node, socket));
        // An error is possible here, for example because the path is too long for a socket. This code only logs the
        // error, because the cluster works without an admin socket.
        let server = server.inspect_err(|failure| {
            log::warn!(target: "admin", "no admin socket: {}", failure.message);
        });
        self.server = server.ok();
    }

    fn form(&mut self, started: Instant) -> Result<(), Failure> {
        self.report.heading("forming the cluster")?;
        self.wait_for_full_mesh()?;
        let took = clock::now() - started;
        let node = &self.members[0].node;
        let view = json::members(node.id(), node.cluster(), &node.members());
        let table = render(Layout::default(), &COLUMNS, view.list("members"), &view);
        let rows: Vec<Json> = self.members.iter().map(|it| seen_by(&it.node)).collect();
        let (all, others, after) = (self.total, self.total - 1, duration(took));
        let text = format!(
            "every node sees {all} members and is connected to {others}, {after} after the start\n{table}"
        );
        let detail = json!({ "formation_seconds": took.as_secs_f64(), "members": rows });
        self.report.done("formed", &text, detail)
    }

    fn request_everywhere(&mut self, step: &'static str) -> Result<(), Failure> {
        self.report
            .heading("requests between every pair, in both directions")?;
        let begun = clock::now();
        let requests = self.request_all()?;
        let took = duration(clock::now() - begun);
        let text = format!("{requests} of {requests} answered in {took}");
        let detail = json!({ "requests": requests, "failed_requests": 0 });
        self.report.done(step, &text, detail)
    }

    /// Sends one request from every running node to every other running node. Returns the number of requests.
    fn request_all(&mut self) -> Result<usize, Failure> {
        let others = self.members.len() - 1;
        for round in 0..others {
            self.check_interrupt()?;
            self.request_round(round)?;
        }
        Ok(self.members.len() * others)
    }

    /// Sends one request from every running node to one other node. Waits for each answer and then sends the next
    /// request. Returns the first error.
    fn request_round(&mut self, round: usize) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for (from, to) in pairing(self.members.len(), round) {
            self.requests += 1;
            let answered = request(&self.members[from].echo, self.members[to].node.id());
            self.failed_requests += u64::from(answered.is_err());
            outcome = outcome.and(answered);
        }
        outcome
    }

    /// Stops `victim` suddenly, as in a crash. Then waits until all other nodes consider `victim` dead.
    fn kill(&mut self, victim: Member) -> Result<Node, Failure> {
        let id = victim.node.id().clone();
        let heading = format!("killing {id} without a leave");
        self.report.heading(&heading)?;
        let took = self.abort(&victim.node)?;
        let requests = self.request_all()?;
        let mut text = format!("dead in the eyes of all others after {}", duration(took));
        if requests > 0 {
            text += &format!("; among them, {requests} of {requests} requests answered");
        }
        let detail = json!({ "node": id.as_str(), "detection_seconds": took.as_secs_f64() });
        self.report.done("dead", &text, detail)?;
        Ok(victim.node)
    }

    /// Stops a node suddenly. Returns the time until all other nodes consider it dead.
    fn abort(&self, node: &Node) -> Result<Duration, Failure> {
        let (victim, killed) = (node.id(), clock::now());
        let events = self.members[0].node.events();
        node.abort();
        let (text, detail) = (
            format!("{victim} is gone"),
            json!({ "node": victim.as_str() }),
        );
        self.report.event("killed", &text, detail)?;
        let deadline = Deadline::after(DETECTION_TIMEOUT);
        let is_dead = |it: &MemberInfo| it.node == *victim && it.status == MemberStatus::Dead;
        let is_unaware = |it: &&Member| !it.node.members().iter().any(is_dead);
        while let Some(survivor) = self.members.iter().find(is_unaware) {
            self.check_interrupt()?;
            if deadline.is_over() {
                let (by, after) = (survivor.node.id(), duration(DETECTION_TIMEOUT));
                return Err(Failure::failed(format!(
                    "{victim} is not dead for {by} after {after}"
                )));
            }
            let ControlFlow::Continue(event) = events.next_within(SLICE) else {
                return Err(Failure::failed("a node ended by itself"));
            };
            if let Some(event) = event
                && let EventKind::MemberSuspect { node, reason } = event.kind
                && node == *victim
            {
                let (by, after) = (self.members[0].node.id(), clock::now() - killed);
                let text = format!("{by} suspects it after {}", duration(after));
                let detail = json!({
                    "node": victim.as_str(), "by": by.as_str(), "reason": reason,
                    "after_seconds": after.as_secs_f64(),
                });
                self.report.event("suspected", &text, detail)?;
            }
        }
        Ok(clock::now() - killed)
    }

    /// Starts the stopped node again, with the same certificate and on the same ports.
    fn restart(&mut self, stopped: &Node, dir: &Path) -> Result<(), Failure> {
        let id = stopped.id();
        let heading = format!("starting {id} again, on the same ports");
        self.report.heading(&heading)?;
        let begun = clock::now();
        let addrs = [stopped.quic_addr(), stopped.gossip_addr()];
        self.start(&dir.join(id.as_str()), addrs)?;
        let (text, detail) = (format!("{id} runs"), json!({ "node": id.as_str() }));
        self.report.event("restarted", &text, detail)?;
        self.wait_for_full_mesh()?;
        let took = clock::now() - begun;
        let text = format!("connected everywhere again after {}", duration(took));
        let detail = json!({ "node": id.as_str(), "rejoin_seconds": took.as_secs_f64() });
        self.report.done("rejoined", &text, detail)
    }

    /// Sends requests until the time `until`, or until the user presses Ctrl-C. `None` means no time limit.
    fn serve(&mut self, socket: &Path, until: Option<Deadline>) -> Result<(), Failure> {
        if self.server.is_some() {
            self.report.look_around(socket, &self.members[0].node)?;
        }
        let begun = clock::now();
        let (mut requests, mut outcome) = (0, Ok(()));
        for round in 0.. {
            let remaining = until.map_or(ROUND_INTERVAL, Deadline::remaining);
            let pause = ROUND_INTERVAL.min(remaining);
            if pause.is_zero() || self.signals.stop.recv_timeout(pause).is_ok() {
                break;
            }
            let answered = self.request_round(round);
            outcome = outcome.and(answered);
            requests += self.total;
            let (so_far, failed) = (clock::now() - begun, self.failed_requests);
            let so_far = duration(so_far);
            let text = format!("serving for {so_far}: {requests} requests, {failed} failed");
            self.report.progress(&text)?;
        }
        self.report.progress("")?;
        let took = duration(clock::now() - begun);
        let text = format!("served {requests} requests in {took}");
        let detail = json!({ "requests": requests, "failed_requests": self.failed_requests });
        self.report.event("served", &text, detail)?;
        outcome
    }

    /// Shuts down all nodes at the same time.
    fn shut_down(&mut self) -> Result<(), Failure> {
        let stuck = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for Member { node, .. } in &self.members {
                scope.spawn(|| {
                    stuck
                        .lock()
                        .extend(node.shutdown(SHUTDOWN_TIMEOUT).threads_stuck)
                });
            }
        });
        let stuck = stuck.into_inner();
        if let Some(server) = self.server.take() {
            server.stop();
        }
        if stuck.is_empty() {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "threads did not end: {}",
            stuck.join(", ")
        )))
    }

    fn finish(self, outcome: Result<(), Failure>) -> Result<Exit, Failure> {
        let summary = Json::object()
            .with("schema", 1)
            .with("nodes", self.total)
            .with("requests", self.requests)
            .with("failed_requests", self.failed_requests);
        let (summary, exit) = match outcome {
            Ok(()) => (summary.with("result", "pass"), Exit::Done),
            // An empty message means that nobody reads the output any more, for example after `nodosum demo | head`. So
            // this function prints no result.
            Err(failure) if failure.message.is_empty() => return Err(failure),
            Err(failure) => {
                let summary = summary.with("result", "fail");
                (summary.with("why", failure.message), failure.exit)
            }
        };
        self.report.close(summary)?;
        Ok(exit)
    }

    fn check_interrupt(&self) -> Result<(), Failure> {
        match self.signals.stop.try_recv() {
            Ok(signal) => Err(Failure::new(Exit::Command(128 + signal), "interrupted")),
            Err(_) => Ok(()),
        }
    }

    /// Waits until every node sees all other nodes and is connected to all of them.
    fn wait_for_full_mesh(&self) -> Result<(), Failure> {
        let deadline = Deadline::after(FORMING_TIMEOUT);
        for Member { node, .. } in &self.members {
            self.wait_until(node, Ready::Members(self.total), deadline)?;
            self.wait_until(node, Ready::Peers(self.total - 1), deadline)?;
        }
        Ok(())
    }

    fn wait_until(&self, node: &Node, ready: Ready, deadline: Deadline) -> Result<(), Failure> {
        loop {
            self.check_interrupt()?;
            match node.wait_ready(ready, SLICE.min(deadline.remaining())) {
                Ok(()) => return Ok(()),
                Err(NotReady::Timeout { missing, .. }) if deadline.is_over() => {
                    let missing = missing.join("; ");
                    let why = format!("{} has not got there: {missing}", node.id());
                    return Err(Failure::failed(why));
                }
                Err(NotReady::Timeout { .. }) => {}
                Err(error) => return Err(Failure::failed(format!("{}: {error}", node.id()))),
            }
        }
    }
}

/// Sends one request and checks that the answer equals the request.
fn request(from: &App, to: &NodeId) -> Result<(), Failure> {
    let why = match from.request(to, PAYLOAD, REQUEST_TIMEOUT) {
        Ok(answer) if answer == PAYLOAD => return Ok(()),
        Ok(_) => "the answer is not what was asked".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(format!("request to {to}: {why}")))
}

/// Returns who sends a request to whom in one round, as pairs of node indexes. Each node sends one request to one other
/// node. After `total - 1` rounds, each node has sent a request to every other node.
fn pairing(total: usize, round: usize) -> impl Iterator<Item = (usize, usize)> {
    let distance = 1 + round % (total - 1);
    (0..total).map(move |from| (from, (from + distance) % total))
}

/// Returns the addresses of a node, and how many members and connections it has. The JSON output of the demo contains
/// this object.
fn seen_by(node: &Node) -> Json {
    let peers = node.peers();
    let by = |side| peers.iter().filter(|peer| peer.side == side).count();
    Json::object()
        .with("node", node.id())
        .with("quic_addr", node.quic_addr())
        .with("gossip_addr", node.gossip_addr())
        .with("alive", node.status().members.alive)
        .with("dialed", by(Side::Dialed))
        .with("accepted", by(Side::Accepted))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rounds_pair_every_node_with_every_other() {
        for total in 2..6 {
            let rounds = total - 1;
            let pairs: BTreeSet<_> = (0..rounds)
                .flat_map(|round| pairing(total, round))
                .collect();
            assert_eq!(pairs.len(), total * (total - 1));
            assert!(pairs.iter().all(|(from, to)| from != to));
        }
    }
}
