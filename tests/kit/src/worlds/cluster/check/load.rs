//! The limits for how much a node sends, dials and keeps waiting.

use std::time::{Duration, Instant};

use nodosum::unversioned::membership;

use super::{MAX_EVENTS_WAITING, Verdict};
use crate::worlds::cluster::{
    connections::{Phase, Role},
    node::Process,
    simulation::Simulation,
};

/// The maximum number of extra pings at the same time. Nodes use them to check suspicions.
const MAX_CHECKS: u64 = 64;

/// How often a node of a large cluster pings a silent member to count its majority.
const PINGS_IN_A_CALL: u64 = 4;

/// How many members a leaving node tells directly.
const LEAVE_FANOUT: u64 = 32;

/// The maximum number of datagrams to one member in a round of gossip.
const MAX_BURST: u64 = 4;

/// How often a node may dial each peer or seed in one ping interval. The pause between two dials is
/// random, and its limit doubles up to ten seconds. So a peer is dialled several times in the first
/// second, and rarely after that.
const DIALS_PER_PEER: u64 = 10;

/// If a timer of a node fires this late, the host is very busy.
const VERY_LATE: Duration = Duration::from_millis(400);

/// How long a node must spare its host after a late timer.
const SPARES_FOR: Duration = Duration::from_millis(900);

/// How many peers a node on a very busy host may dial at the same time.
const MAX_DIALS_WHEN_BUSY: usize = 2;

/// How much one process does, and how busy its host is.
pub(crate) struct Load {
    window: Window,
    /// When the node last ran its timers, by its own clock.
    timers_run_at: Option<Instant>,
    /// Until then, the node must do less than usual.
    busy_until: Duration,
}

/// The messages and dials in one ping interval.
#[derive(Default)]
struct Window {
    since: Duration,
    sent: u64,
    received: u64,
    statements: u64,
    dials: u64,
}

impl Window {
    fn new(since: Duration) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }
}

impl Load {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            window: Window::new(now),
            timers_run_at: None,
            busy_until: Duration::ZERO,
        }
    }

    /// Notes that the node runs its timers when its clock shows `local_now`. `due` is the earliest
    /// timer.
    pub(crate) fn on_timers(&mut self, now: Duration, local_now: Instant, due: Instant) {
        let last_run = self.timers_run_at.replace(local_now);
        let waits_since = last_run.map_or(due, |last_run| last_run.max(due));
        if local_now.saturating_duration_since(waits_since) >= VERY_LATE {
            self.busy_until = now + SPARES_FOR;
        }
    }

    pub(super) fn on_transmit(&mut self) {
        self.window.sent += 1;
    }

    pub(crate) fn on_message(&mut self, statements: usize) {
        self.window.received += 1;
        self.window.statements += statements as u64;
    }

    pub(crate) fn on_sync(&mut self, entries: usize) {
        self.window.statements += entries as u64;
    }
}

impl Simulation {
    /// After each ping interval, checks how many messages and dials it had.
    pub(super) fn check_rates(&mut self, node: usize) -> Verdict {
        let now = self.now();
        let Process {
            cluster, observer, ..
        } = self.observed(node);
        let window = &observer.load.window;
        if now < window.since + self.config.swim.probe_interval {
            return Ok(());
        }
        let millis = (now - window.since).as_millis();

        // A node may send its own messages of two intervals within one. A request to ping a third
        // member causes this ping and an answer. Each received statement may need a correction.
        let mut allowed =
            2 * own_messages(&self.config.swim) + 2 * window.received + window.statements;
        if self.script.nodes > self.config.swim.max_connections {
            allowed += PINGS_IN_A_CALL * self.script.nodes as u64;
        }
        if window.sent > allowed {
            return Err(format!(
                "sent {} messages in {millis} ms, {allowed} are allowed",
                window.sent
            ));
        }

        let peers = cluster.mesh.known() + cluster.mesh.seeds().count();
        if window.dials > (peers as u64 + 1) * DIALS_PER_PEER {
            return Err(format!(
                "dialled {} times in {millis} ms, with {peers} peers",
                window.dials
            ));
        }

        self.observed_mut(node).observer.load.window = Window::new(now);
        Ok(())
    }

    pub(super) fn check_queues(&self, node: usize) -> Verdict {
        let cluster = &self.observed(node).cluster;
        let members = cluster.swim.members().count();

        let news = cluster.swim.pending_news();
        if news > 2 * members + 2 {
            return Err(format!("{news} news of {members} members"));
        }
        let events = cluster.swim.pending_events();
        if events > MAX_EVENTS_WAITING {
            return Err(format!("{events} events wait"));
        }
        let dials = cluster.mesh.dialing();
        if dials > self.config.mesh.max_dials + self.config.mesh.max_seeds {
            return Err(format!("{dials} dials in flight"));
        }
        if members > self.config.swim.max_members {
            return Err(format!("{members} members"));
        }
        Ok(())
    }

    /// Checks a dial that a node has just begun.
    pub(crate) fn check_new_dial(&mut self, node: usize, is_seed: bool) -> Verdict {
        let process = self.observed_mut(node);
        process.observer.load.window.dials += 1;
        if process.is_stopping() {
            return Err("dials although it stops".to_owned());
        }

        // A node may dial its seeds at any time, because it has only a few.
        if is_seed || !self.is_busy(node) {
            return Ok(());
        }

        // Dials that the node has closed do not count, nor do those to a member's former address,
        // which it is about to close. Neither do those of its start, at which it asks its former
        // members once, like seeds.
        let process = self.observed(node);
        let dials = process
            .open_ends
            .iter()
            .filter(|end| {
                end.role == Role::Dialer && self.connections[**end].phase == Phase::Handshaking
            })
            .filter(|end| !process.observer.mesh.is_ending(self.connections[**end].id))
            .filter(|end| self.member_dialled(end.connection).is_some())
            .filter(|end| self.connections[end.connection].started_at > process.started_at)
            .count();

        // The dials that bridge a silent member have slots of their own.
        let allowed = if self.config.has_one_ring() {
            2 * MAX_DIALS_WHEN_BUSY
        } else {
            MAX_DIALS_WHEN_BUSY
        };
        if dials > allowed {
            return Err(format!(
                "dials {dials} peers at the same time although its host is busy"
            ));
        }
        Ok(())
    }

    /// Checks the time until a node's next ping. On a very busy host, it must be the `longest`.
    pub(crate) fn check_ping_interval(
        &mut self,
        node: usize,
        interval: Duration,
        longest: Duration,
    ) {
        if self.is_busy(node) {
            self.tally.count("pings_of_busy_hosts");
            if interval < longest {
                self.violate(node, "pings often although its host is busy");
            }
        }
    }

    fn is_busy(&self, node: usize) -> bool {
        self.now() < self.observed(node).observer.load.busy_until
    }
}

/// Returns how many messages a node may send of its own accord in one ping interval: pings,
/// requests to other members to send a ping, and gossip.
fn own_messages(config: &membership::Config) -> u64 {
    let probes = (MAX_CHECKS + 1) * (1 + config.indirect_probes as u64);
    let rounds = (config.probe_interval.as_nanos() / config.gossip_interval.as_nanos()) as u64 + 1;
    probes + rounds * config.gossip_nodes as u64 * MAX_BURST + LEAVE_FANOUT
}
