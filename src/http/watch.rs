//! Records data for the page `/debug/quic`. For each peer, this module always records the traffic
//! and the round-trip times of the last minute.
//!
//! Other data is costly, because this module must ask the reactor or the peers for it. The costly
//! data includes the round-trip times between all nodes, the reasons for suspicions, and the load
//! of threads. This module collects the costly data only when somebody reads the page.
//!
//! The thread `nd-http` takes one sample per second. All readers of the page share the data, so a
//! hundred readers cost the cluster no more than one reader.
//!
//! The memory for the data is limited. There are at most [`MINUTE`] samples with [`MAX_PEERS`]
//! peers each, and [`MAX_EXPLAINED`] explanations. The table of round-trip times has at most
//! [`MAX_MATRIX`] nodes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use super::{peers::Peers, text::natural};
use crate::{
    apps::{leases::LeaseList, rtts::Row},
    names::NodeId,
    observe::{
        counts::{PeerStats, Stats, StreamStats},
        rows::{ConnectionInfo, MemberInfo, MemberStatus, by_peer},
    },
    reactor::{explain::Explanation, shared::Shared},
    sys::{
        clock,
        process::{self, Thread},
    },
};

/// The number of samples that the page keeps. The thread `nd-http` takes one per second, so they
/// cover a minute.
pub(crate) const MINUTE: usize = 60;

/// The maximum number of connections in a sample.
const MAX_PEERS: usize = 1_024;

/// The page `/debug/quic` explains why a member is suspect or dead for at most this many members.
const MAX_EXPLAINED: usize = 16;

/// The maximum number of nodes in the table of round-trip times. People could not read a larger
/// table.
pub(crate) const MAX_MATRIX: usize = 64;

/// The page shows the CPU load of threads only if the previous measurement is younger than this.
/// The load is an average since that measurement, and an average over a long time says little about
/// the present.
const MAX_LOAD_AGE: Duration = Duration::from_secs(5);

/// While somebody reads the page, this node asks its peers for their round-trip times at this
/// interval. `MATRIX_BUDGET` is the time limit for all answers together.
const MATRIX_INTERVAL: Duration = Duration::from_secs(2);
const MATRIX_BUDGET: Duration = Duration::from_millis(300);

/// How long the page waits in total for the reactor to explain why members are suspect or dead.
const EXPLAIN_BUDGET: Duration = Duration::from_millis(100);

const SECOND: Duration = Duration::from_secs(1);

/// What this node knew at one moment.
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) stats: Stats,
    /// The round-trip time to each member. `None` if the peer was not connected.
    pub(crate) rtts: BTreeMap<NodeId, Option<Duration>>,
}

impl Sample {
    fn of_peer(&self, peer: &NodeId) -> PeerStats {
        self.stats.peers.get(peer).copied().unwrap_or_default()
    }

    fn streams_of(&self, app: &str) -> StreamStats {
        let app = self.stats.apps.get(app);
        app.map(|it| it.streams).unwrap_or_default()
    }
}

/// What a sample says about the connection to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    Rtt(Duration),
    Down,
    /// No connection was wanted, for example because the peer had left.
    Absent,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rates {
    /// The number of sent and received bytes per second. Both are averages over the last
    /// [`RATE_SAMPLES`] samples.
    pub(crate) sent: f64,
    pub(crate) received: f64,
    /// The share of lost packets in the last minute, from 0 to 1. `None` if this node sent fewer
    /// than [`MIN_PACKETS`] packets.
    pub(crate) loss: Option<f64>,
}

/// The traffic in [`Rates`] is an average over this number of seconds. Without the average, the
/// numbers on the page would jump every second.
const RATE_SAMPLES: usize = 3;

/// The minimum number of sent packets for which the page shows the share of lost packets. With
/// fewer packets, each lost packet would change this share a lot.
const MIN_PACKETS: u64 = 20;

/// The round-trip times between all pairs of members.
#[derive(Default)]
pub(crate) struct Matrix {
    /// The nodes that the matrix shows, sorted by name. There are at most [`MAX_MATRIX`].
    pub(crate) nodes: Vec<NodeId>,
    /// For each node that answered, the round-trip times from that node to its peers.
    pub(crate) rows: BTreeMap<NodeId, Row>,
    /// The number of members that the matrix leaves out. A member is left out if the matrix is
    /// full, or if the cluster is large and this node is not connected to the member.
    pub(crate) left_out: usize,
    /// True in a large cluster, where most pairs of nodes need no connection.
    pub(crate) is_sparse: bool,
}

/// A thread and its load.
pub(crate) struct Busy {
    pub(crate) thread: Thread,
    /// The CPU time that the thread has used per second, on average since the previous measurement.
    /// `None` if there is no recent previous measurement.
    pub(crate) load: Option<Duration>,
}

/// All data that this module records for the page.
#[derive(Default)]
pub(crate) struct Memory {
    /// The samples of the last minute, the oldest first. There is one sample per second.
    pub(crate) samples: VecDeque<Sample>,
    /// For each peer that is not connected now, the time of the first sample that showed this
    /// outage.
    pub(crate) down_since: BTreeMap<NodeId, Instant>,
    pub(crate) matrix: Matrix,
    /// The voters and the held leases. `None` if this node knows no voters, or has stopped.
    pub(crate) leases: Option<LeaseList>,
    pub(crate) explained: Vec<Explanation>,
    /// The threads, keyed by the operating system's thread id.
    pub(crate) threads: BTreeMap<u32, Busy>,
}

impl Memory {
    /// Stores `stats` and the peers' round-trip times as a sample. Keeps one minute of samples.
    /// Also notes since when each peer has been disconnected.
    fn sample(&mut self, at: Instant, stats: Stats, rows: &[ConnectionInfo]) {
        let mut rtts = BTreeMap::new();
        let mut down_since = BTreeMap::new();
        for (peer, row) in by_peer(rows).into_iter().take(MAX_PEERS) {
            let rtt = if row.is_up() { row.rtt } else { None };
            if rtt.is_none() {
                let since = self.down_since.get(peer).copied().unwrap_or(at);
                down_since.insert(peer.clone(), since);
            }
            rtts.insert(peer.clone(), rtt);
        }
        self.down_since = down_since;

        if self.samples.len() == MINUTE {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { at, stats, rtts });
    }

    /// Returns the round-trip times to a peer in the last minute, the oldest first.
    pub(crate) fn rtts(&self, peer: &NodeId) -> Vec<Reading> {
        self.samples
            .iter()
            .map(|sample| match sample.rtts.get(peer) {
                Some(Some(rtt)) => Reading::Rtt(*rtt),
                Some(None) => Reading::Down,
                None => Reading::Absent,
            })
            .skip_while(|reading| *reading == Reading::Absent)
            .collect()
    }

    pub(crate) fn rates(&self, peer: &NodeId) -> Rates {
        let Some(last) = self.samples.back() else {
            return Rates::default();
        };
        let now = last.of_peer(peer);
        let minute_ago = self.samples[0].of_peer(peer);
        let sent = now.sent_packets.saturating_sub(minute_ago.sent_packets);
        let lost = now.lost_packets.saturating_sub(minute_ago.lost_packets);

        Rates {
            sent: self.growth(|sample| sample.of_peer(peer).sent_bytes),
            received: self.growth(|sample| sample.of_peer(peer).received_bytes),
            loss: (sent >= MIN_PACKETS).then(|| lost as f64 / sent as f64),
        }
    }

    /// Returns how fast an application writes to its streams, and reads from them.
    pub(crate) fn stream_rates(&self, app: &str) -> Rates {
        Rates {
            sent: self.growth(|sample| sample.streams_of(app).sent_bytes),
            received: self.growth(|sample| sample.streams_of(app).received_bytes),
            loss: None,
        }
    }

    /// Returns the growth of a counter per second, over the last [`RATE_SAMPLES`] samples.
    fn growth(&self, counter: impl Fn(&Sample) -> u64) -> f64 {
        let Some(last) = self.samples.back() else {
            return 0.0;
        };
        let recent = &self.samples[self.samples.len().saturating_sub(1 + RATE_SAMPLES)];
        let elapsed = last.at.saturating_duration_since(recent.at);
        counter(last).saturating_sub(counter(recent)) as f64 / elapsed.as_secs_f64().max(1e-3)
    }
}

/// Collects the data for the page. The thread `nd-http` owns this collector.
pub(crate) struct Watch {
    pub(super) shared: Arc<Shared>,
    pub(super) memory: Memory,
    pub(super) next_sample: Instant,
    refreshed_at: Option<Instant>,
    matrix_at: Option<Instant>,
}

impl Watch {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            memory: Memory::default(),
            next_sample: clock::now(),
            refreshed_at: None,
            matrix_at: None,
        }
    }

    /// Takes a sample if it is due.
    pub(super) fn tick(&mut self) {
        let now = clock::now();
        if now >= self.next_sample {
            // Health checks alone may come too rarely to tell a hang from a pause.
            self.shared.snapshot.pulse.look(now);
            let connections = Peers::connections_of(&self.shared);
            self.memory.sample(now, self.shared.stats(), &connections);
            // `max(now)` skips the samples that were missed while the process was paused. They
            // would otherwise be taken in a burst.
            self.next_sample = (self.next_sample + SECOND).max(now);
        }
    }

    /// Refreshes the costly data: the reasons for suspicions, the load of threads, the round-trip
    /// times between other nodes, and the leases. This node collects that data only while somebody
    /// reads the page. Does nothing if the last refresh was less than half a second ago.
    pub(super) fn refresh(&mut self) {
        let now = clock::now();
        let age = self
            .refreshed_at
            .map(|at| now.saturating_duration_since(at));
        if age.is_some_and(|age| age < SECOND / 2) {
            return;
        }
        self.refreshed_at = Some(now);

        let members = Peers::of(&self.shared).members;
        self.memory.explained = self.explain(&members);
        self.memory.threads = self.threads(age);

        if self.matrix_at.is_none_or(|at| now >= at + MATRIX_INTERVAL) {
            self.matrix_at = Some(now);
            self.memory.matrix = self.matrix(&members);
            if let Some(leases) = &self.shared.leases {
                self.memory.leases = leases.list(MATRIX_BUDGET).ok();
            }
        }
    }

    /// Asks the reactor why members are suspect or dead. Asks about suspect members first.
    fn explain(&self, members: &[MemberInfo]) -> Vec<Explanation> {
        let suspect = members
            .iter()
            .filter(|member| member.status == MemberStatus::Suspect);
        let dead = members
            .iter()
            .filter(|member| member.status == MemberStatus::Dead);
        let deadline = clock::now() + EXPLAIN_BUDGET;

        let mut explained = Vec::new();
        for member in suspect.chain(dead).take(MAX_EXPLAINED) {
            let remaining = deadline.saturating_duration_since(clock::now());
            // If the reactor does not answer in time, more requests would delay it further.
            let Ok(explanation) = self.shared.explain(&member.node, remaining) else {
                break;
            };
            explained.push(explanation);
        }
        explained
    }

    /// Returns the load of each thread since the previous call, which was `age` ago.
    fn threads(&self, age: Option<Duration>) -> BTreeMap<u32, Busy> {
        // If the previous measurement is old, the average since then does not show the current
        // load. The load is then unknown.
        let age = age.filter(|age| *age < MAX_LOAD_AGE);

        let mut threads = BTreeMap::new();
        for (id, thread) in process::threads() {
            let load = self.memory.threads.get(&id).zip(age).map(|(before, age)| {
                let used = thread.cpu.saturating_sub(before.thread.cpu);
                used.div_f64(age.as_secs_f64())
            });
            threads.insert(id, Busy { thread, load });
        }
        threads
    }

    fn matrix(&self, members: &[MemberInfo]) -> Matrix {
        let me = &self.shared.node;
        // Other nodes may still reach a member that this node considers dead. So the matrix
        // contains dead members. If such a member does not answer, its row shows `?`.
        let here = members
            .iter()
            .filter(|member| member.status != MemberStatus::Left);
        let is_sparse = members.iter().any(|member| member.on_demand);

        // In a large cluster, the matrix contains only this node and the connected members. Asking
        // other members would open connections, and reading the page must not cause that.
        let mut nodes: Vec<NodeId> = here
            .clone()
            .filter(|member| !is_sparse || member.connected || member.is_self)
            .map(|member| member.node.clone())
            .collect();
        nodes.sort_by(|a, b| natural(a.as_str()).cmp(&natural(b.as_str())));
        nodes.truncate(MAX_MATRIX);

        let left_out = here.count() - nodes.len();
        let is_member = members.iter().any(|member| member.is_self);
        if is_member && !nodes.contains(me) {
            nodes.pop();
            nodes.push(me.clone());
        }

        Matrix {
            rows: self.shared.rtts.ask(&nodes, MATRIX_BUDGET),
            nodes,
            left_out,
            is_sparse,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::{counts::PeerStats, rows::ConnectionState};

    #[test]
    fn the_samples_of_a_minute_tell_rates_loss_and_since_when_a_peer_is_down() {
        let start = clock::now();
        let peer: NodeId = "n2".parse().unwrap();
        let mut memory = Memory::default();
        assert_eq!(memory.rates(&peer), Rates::default());
        for second in 0..200_u64 {
            let of_peer = PeerStats {
                sent_bytes: second * 1_000,
                received_bytes: second * 500,
                sent_packets: second * 10,
                lost_packets: second,
                ..PeerStats::default()
            };
            let mut stats = Stats::default();
            stats.peers.insert(peer.clone(), of_peer);
            let state = if second < 198 {
                ConnectionState::Established
            } else {
                ConnectionState::Down
            };
            let row = ConnectionInfo {
                peer: Some(peer.clone()),
                rtt: Some(Duration::from_millis(second)),
                ..ConnectionInfo::empty("127.0.0.1:1".parse().unwrap(), state)
            };
            let at = start + Duration::from_secs(second);
            memory.sample(at, stats, &[row]);
        }
        let rtts = memory.rtts(&peer);
        assert_eq!(rtts.len(), MINUTE);
        assert_eq!(rtts[0], Reading::Rtt(Duration::from_millis(140)));
        assert_eq!(rtts[MINUTE - 1], Reading::Down);
        let since = start + Duration::from_secs(198);
        assert_eq!(memory.down_since.get(&peer), Some(&since));
        let rates = memory.rates(&peer);
        assert!((rates.sent - 1_000.0).abs() < 1e-6, "{rates:?}");
        assert!((rates.received - 500.0).abs() < 1e-6, "{rates:?}");
        assert!((rates.loss.unwrap() - 0.1).abs() < 1e-6, "{rates:?}");
    }

    #[test]
    fn the_time_for_which_a_peer_had_left_keeps_its_place_among_the_readings() {
        let peer: NodeId = "n2".parse().unwrap();
        let up = [ConnectionInfo {
            peer: Some(peer.clone()),
            rtt: Some(SECOND),
            ..ConnectionInfo::empty("127.0.0.1:1".parse().unwrap(), ConnectionState::Established)
        }];

        let mut memory = Memory::default();
        for rows in [&[][..], &up, &[], &up] {
            memory.sample(clock::now(), Stats::default(), rows);
        }
        let rtt = Reading::Rtt(SECOND);
        assert_eq!(memory.rtts(&peer), [rtt, Reading::Absent, rtt]);
    }
}
