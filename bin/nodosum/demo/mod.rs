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
//! The demo waits for its nodes only for a limited time. If a step fails, the demo prints FAIL and
//! the reason.
//!
//! After the last step, the nodes continue to send requests. They stop when the time of `--for` is
//! over or when the user presses Ctrl-C. Without `--for`, the nodes continue only if the output is
//! a terminal.
//!
//! The nodes communicate through loopback sockets, as if each node had its own process.

mod report;

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process, thread,
    time::{Duration, Instant},
};

use crossbeam_channel::RecvTimeoutError;
use nodosum::{
    App, ClusterName, EventKind, Identity, MemberStatus, Node, NodeId, NotReady, Profile, Ready,
    Side,
    ca::CertificateAuthority,
    unversioned::json::{self, Seconds},
};
use parking_lot::Mutex;

use self::report::{Formed, Outcome, Report, Requests, Step};
use crate::{
    admin::{server::Server, socket::bind},
    args,
    node_commands::members::columns,
    offline_commands::tls::write_identity,
    print::{Deadline, Exit, Failure, Format, Layout, cannot, clock, duration, is_terminal, table},
    serve::{logging, process::ThisProcess, run, signals::Signals},
};

/// The default log filter of the demo. With this filter, the log contains only warnings and errors,
/// because the demo prints its progress itself.
const LOG_FILTER: &str = "warn,quiche=error";

/// The certificates are valid for one week, which is longer than any demo.
const VALID_FOR: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The time limit for all nodes to connect to each other. Even on a small machine, it is enough for
/// the 1,225 handshakes of 50 nodes.
const FORMING_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for all other nodes to declare a node dead after the demo has simulated its
/// crash. With 50 nodes on one machine, the crashed node stays a suspect for at most 31 seconds.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(90);

/// The time limit for one request. A request over loopback normally takes about a millisecond. A
/// request can take much longer while many nodes are starting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The demo divides long waits into parts of this length. After each part, the demo checks whether
/// the user has pressed Ctrl-C.
const SLICE: Duration = Duration::from_millis(200);

/// After its last step, the demo keeps sending rounds of requests. This is the pause between two
/// rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The name of the admin socket in the directory of the demo.
const SOCKET: &str = "n1.sock";

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

const PAYLOAD: &[u8] = b"which of us is still here?";

pub(crate) fn run(args: &args::Demo) -> Result<Exit, Failure> {
    let filter = logging::from_env().unwrap_or_else(|| LOG_FILTER.to_owned());
    logging::init(args::LogFormat::Text, &filter);
    let signals = Signals::take_over().map_err(cannot("handle signals"))?;
    run::raise_descriptor_limit();

    let dir = env::temp_dir().join(format!("nodosum-demo-{}", process::id()));
    // `create` returns an error if the directory already exists. The demo must not use such a
    // directory, because it could belong to another user.
    fs::DirBuilder::new()
        .mode(0o700)
        .create(&dir)
        .map_err(|error| {
            Failure::configuration(format!("cannot create {}: {error}", dir.display()))
        })?;

    let mut demo = Demo {
        report: Report::new(args.output),
        signals,
        total: usize::from(args.nodes),
        members: Vec::new(),
        server: None,
        requests: Requests::default(),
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

/// The directory with the keys of the nodes. Dropping this value deletes the directory, even after
/// a panic.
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
    requests: Requests,
}

struct Member {
    node: Node,
    echo: App,
}

impl Demo {
    /// Runs all steps in order. Then continues to send requests if the user has set `--for` or if
    /// the output is a terminal.
    fn run_steps(&mut self, dir: &Path, budget: Option<Deadline>) -> Result<(), Failure> {
        self.report.open(self.total)?;
        self.make_certificates(dir)?;
        let started = self.start_all(dir)?;
        self.form(started)?;
        self.request_everywhere(Step::Requests)?;
        if let Some(last) = self.members.pop() {
            let node = self.kill(last)?;
            self.restart(&node, dir)?;
        }
        self.request_everywhere(Step::RequestsAgain)?;
        if budget.is_some() || is_terminal() {
            self.serve(&dir.join(SOCKET), budget)?;
        }
        Ok(())
    }

    fn make_certificates(&mut self, dir: &Path) -> Result<(), Failure> {
        self.report
            .heading("creating a temporary CA and a certificate for each node")?;
        let cluster = ClusterName::new("demo").map_err(Failure::failed)?;
        let authority = CertificateAuthority::new(&cluster, VALID_FOR).map_err(Failure::failed)?;
        for number in 1..=self.total {
            let id = NodeId::new(&format!("n{number}")).map_err(Failure::failed)?;
            write_identity(&authority, &id, VALID_FOR, &dir.join(id.as_str()))?;
        }

        let dir = dir.display().to_string();
        let text = format!("{} certificates in {dir}", self.total);
        self.report.done(Step::Certificates { dir: &dir }, &text)
    }

    /// Starts all nodes. Returns the time at which the first one started.
    fn start_all(&mut self, dir: &Path) -> Result<Instant, Failure> {
        self.report.heading("starting all nodes")?;
        let started = clock::now();
        let deadline = Deadline::after(FORMING_TIMEOUT);
        for number in 1..=self.total {
            self.start(&dir.join(format!("n{number}")), ANY_PORT, ANY_PORT)?;
        }
        for member in &self.members {
            self.wait_until(&member.node, Ready::Started, deadline)?;
        }

        let took = clock::now() - started;
        self.open_admin(&dir.join(SOCKET));
        let text = format!("{} nodes, all ready after {}", self.total, duration(took));
        self.report.done(
            Step::Started {
                ready_seconds: Seconds(took),
            },
            &text,
        )?;
        Ok(started)
    }

    /// Starts the node whose certificate is in `dir`. The first node of the demo is the seed of all
    /// later nodes.
    fn start(&mut self, dir: &Path, quic: SocketAddr, gossip: SocketAddr) -> Result<(), Failure> {
        let builder = Node::builder(Identity::from_dir(dir).map_err(Failure::failed)?)
            .bind(quic)
            .gossip_bind(gossip)
            .profile(Profile::Local);
        let builder = match self.members.first() {
            Some(first) => builder.seeds([first.node.quic_addr().to_string()]),
            // Only the first node serves the HTTP page, because that node runs during the whole
            // demo.
            None => builder.http(ANY_PORT),
        };
        let refused = |error| Failure::failed(format!("{} did not start: {error}", dir.display()));
        let (node, echo) = run::start_with_echo(builder, refused)?;
        self.members.push(Member { node, echo });
        Ok(())
    }

    /// Creates the admin socket of the first node. During the demo, commands such as
    /// `nodosum members` can connect to this socket.
    fn open_admin(&mut self, path: &Path) {
        let node = self.members[0].node.clone();
        let server = bind(path).and_then(|socket| Server::start(node, socket, &ThisProcess));
        // An error is possible here, for example because the path is too long for a socket. This
        // code only logs the error, because the cluster works without an admin socket.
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
        let text = format!(
            "every node sees {} members and is connected to {}, {} after the start\n{}",
            self.total,
            self.total - 1,
            duration(took),
            table(
                Layout::default(),
                &columns(Format::Table, &view.members),
                &view.members
            ),
        );
        let step = Step::Formed {
            formation_seconds: Seconds(took),
            members: self
                .members
                .iter()
                .map(|member| seen_by(&member.node))
                .collect(),
        };
        self.report.done(step, &text)
    }

    fn request_everywhere(&mut self, step: fn(Requests) -> Step<'static>) -> Result<(), Failure> {
        self.report
            .heading("requests between every pair, in both directions")?;
        let begun = clock::now();
        let requests = self.request_all()?;
        let took = duration(clock::now() - begun);
        let text = format!("{requests} of {requests} answered in {took}");
        self.report.done(
            step(Requests {
                sent: requests,
                failed: 0,
            }),
            &text,
        )
    }

    /// Sends one request from every running node to every other running node. Returns the number of
    /// requests.
    fn request_all(&mut self) -> Result<usize, Failure> {
        let others = self.members.len() - 1;
        for round in 0..others {
            self.check_interrupt()?;
            self.request_round(round)?;
        }
        Ok(self.members.len() * others)
    }

    /// Sends one request from every running node to one other node. Waits for each answer and then
    /// sends the next request. Returns the first error.
    fn request_round(&mut self, round: usize) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for (from, to) in pairing(self.members.len(), round) {
            self.requests.sent += 1;
            let answered = request(&self.members[from].echo, self.members[to].node.id());
            if answered.is_err() {
                self.requests.failed += 1;
            }
            outcome = outcome.and(answered);
        }
        outcome
    }

    /// Stops `victim` suddenly, as in a crash. Then waits until all other nodes consider `victim`
    /// dead.
    fn kill(&mut self, victim: Member) -> Result<Node, Failure> {
        let id = victim.node.id().clone();
        let heading = format!("killing {id} without a leave");
        self.report.heading(&heading)?;
        let took = self.abort(&victim.node)?;
        let requests = self.request_all()?;

        let mut text = format!("declared dead by all others after {}", duration(took));
        if requests > 0 {
            text += &format!("; among them, {requests} of {requests} requests answered");
        }
        self.report.done(
            Step::Dead {
                node: &id,
                detection_seconds: Seconds(took),
            },
            &text,
        )?;
        Ok(victim.node)
    }

    /// Stops a node suddenly. Returns the time until all other nodes consider it dead.
    fn abort(&self, node: &Node) -> Result<Duration, Failure> {
        let victim = node.id();
        let killed = clock::now();
        let events = self.members[0].node.events();
        node.abort();
        self.report
            .event(Step::Killed { node: victim }, &format!("{victim} is gone"))?;

        let deadline = Deadline::after(DETECTION_TIMEOUT);
        while let Some(survivor) = self
            .members
            .iter()
            .find(|member| !considers_dead(&member.node, victim))
        {
            self.check_interrupt()?;
            if deadline.is_over() {
                let by = survivor.node.id();
                let after = duration(DETECTION_TIMEOUT);
                return Err(Failure::failed(format!(
                    "{by} has not declared {victim} dead after {after}"
                )));
            }

            let received = events.receiver().recv_timeout(SLICE);
            if received == Err(RecvTimeoutError::Disconnected) {
                return Err(Failure::failed("a node stopped unexpectedly"));
            }
            if let Ok(event) = received
                && let EventKind::MemberSuspect { node, reason } = event.kind
                && node == *victim
            {
                let by = self.members[0].node.id();
                let after = clock::now() - killed;
                let text = format!("{by} suspects it after {}", duration(after));
                let step = Step::Suspected {
                    node: victim,
                    by,
                    reason: &reason,
                    after_seconds: Seconds(after),
                };
                self.report.event(step, &text)?;
            }
        }
        Ok(clock::now() - killed)
    }

    /// Starts the stopped node again, with the same certificate, and on the same ports if they are
    /// still free.
    fn restart(&mut self, stopped: &Node, dir: &Path) -> Result<(), Failure> {
        let id = stopped.id();
        let heading = format!("starting {id} again, on the same ports");
        self.report.heading(&heading)?;
        let begun = clock::now();
        let dir = dir.join(id.as_str());
        let text = match self.start(&dir, stopped.quic_addr(), stopped.gossip_addr()) {
            Ok(()) => format!("{id} runs"),
            // The ports are ephemeral, so the system may have given one to another process
            // meanwhile.
            Err(failure) => {
                self.start(&dir, ANY_PORT, ANY_PORT)?;
                format!("{}\n{id} runs on other ports", failure.message)
            }
        };
        self.report.event(Step::Restarted { node: id }, &text)?;

        self.wait_for_full_mesh()?;
        let took = clock::now() - begun;
        let text = format!("connected everywhere again after {}", duration(took));
        self.report.done(
            Step::Rejoined {
                node: id,
                rejoin_seconds: Seconds(took),
            },
            &text,
        )
    }

    /// Sends requests until the time `until`, or until the user presses Ctrl-C. `None` means no
    /// time limit.
    fn serve(&mut self, socket: &Path, until: Option<Deadline>) -> Result<(), Failure> {
        if self.server.is_some() {
            self.report.look_around(socket, &self.members[0].node)?;
        }
        let begun = clock::now();
        let mut requests = 0;
        let mut outcome = Ok(());

        for round in 0.. {
            let remaining = until.map_or(ROUND_INTERVAL, Deadline::remaining);
            let pause = ROUND_INTERVAL.min(remaining);
            if pause.is_zero() || self.signals.stop.recv_timeout(pause).is_ok() {
                break;
            }

            let answered = self.request_round(round);
            outcome = outcome.and(answered);
            requests += self.total;
            let so_far = duration(clock::now() - begun);
            let failed = self.requests.failed;
            let text = format!("serving for {so_far}: {requests} requests, {failed} failed");
            self.report.progress(&text)?;
        }

        self.report.progress("")?;
        let took = duration(clock::now() - begun);
        let text = format!("served {requests} requests in {took}");
        let served = Requests {
            sent: requests,
            failed: self.requests.failed,
        };
        self.report.event(Step::Served(served), &text)?;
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
            "threads did not exit:  {}",
            stuck.join(", ")
        )))
    }

    fn finish(self, outcome: Result<(), Failure>) -> Result<Exit, Failure> {
        let (outcome, exit) = match &outcome {
            Ok(()) => (Outcome::Pass, Exit::Done),
            // An empty message means that nobody reads the output any more, for example after
            // `nodosum demo | head`. So this function prints no result.
            Err(failure) if failure.message.is_empty() => return Err(failure.clone()),
            Err(failure) => (
                Outcome::Fail {
                    why: &failure.message,
                },
                failure.exit,
            ),
        };
        self.report.close(self.total, self.requests, outcome)?;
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
                    let why = format!("{} is not ready: {missing}", node.id());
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
        Ok(_) => "the reply differs from the request".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(format!("request to {to}: {why}")))
}

/// Returns who sends a request to whom in one round, as pairs of node indexes. Each node sends one
/// request to one other node. After `total - 1` rounds, each node has sent a request to every other
/// node.
fn pairing(total: usize, round: usize) -> impl Iterator<Item = (usize, usize)> {
    let distance = 1 + round % (total - 1);
    (0..total).map(move |from| (from, (from + distance) % total))
}

fn considers_dead(observer: &Node, member: &NodeId) -> bool {
    observer
        .members()
        .iter()
        .any(|it| it.node == *member && it.status == MemberStatus::Dead)
}

fn seen_by(node: &Node) -> Formed {
    let peers = node.peers();
    let by = |side| peers.iter().filter(|peer| peer.side == side).count();
    Formed {
        node: node.id().clone(),
        quic_addr: node.quic_addr(),
        gossip_addr: node.gossip_addr(),
        alive: node.status().members.alive,
        dialed: by(Side::Dialed),
        accepted: by(Side::Accepted),
    }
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
