//! A simulated node, its process, its clock, and its names and addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use nodosum::{BootId, NodeId, unversioned::cluster::Cluster};

use super::{
    check::{Observer, OwedSync},
    connections::EndId,
    datagrams::ReplayWindow,
    freeze::Freezer,
    records::Certificates,
    script::Role,
    sharing::Sharing,
};
use crate::sim::network::Hosts;

const FIRST_IP: u32 = Ipv4Addr::new(10, 0, 0, 1).to_bits();
const GOSSIP_PORT: u16 = 7_000;
const QUIC_PORT: u16 = 7_001;

const MILLION: i64 = 1_000_000;

/// What outlives the processes of a node.
pub(super) struct Node {
    pub(super) name: NodeId,
    pub(super) process: Option<Process>,
    /// The slot in which the node's next process runs already.
    pub(super) twin: Option<usize>,
    pub(super) address: Address,
    pub(super) is_host_up: bool,
    pub(super) drift: Drift,
    pub(super) fate: Fate,
    /// The act that ended the process. Only this act may start it again.
    pub(super) ended_by: Option<usize>,
    /// The number of processes that the node has had.
    pub(super) lives: u32,
    /// The role of the next process.
    pub(super) role: Role,
    pub(super) seeds: Hosts,
    /// The rosters that the node has saved, from the oldest to the newest.
    pub(super) rosters: Vec<Vec<u8>>,
    pub(super) is_hostile: bool,
    /// The number of acts that disturb the node now.
    pub(super) disturbances: u32,
    /// When the last disturbance began or ended, or the process ended.
    pub(super) calm_since: Duration,
    /// The peers that confirmed this node's last leave, each with the life that it had when the
    /// leave began. Until the node has left, these are all peers.
    pub(super) confirmed_by: BTreeMap<usize, u32>,
}

impl Node {
    pub(super) fn new(index: usize, drift: Drift) -> Self {
        Self {
            name: name_of(index),
            process: None,
            twin: None,
            address: Address(index),
            is_host_up: true,
            drift,
            fate: Fate::Unborn,
            ended_by: None,
            lives: 0,
            role: Role::Member,
            seeds: Hosts::default(),
            rosters: Vec::new(),
            is_hostile: false,
            disturbances: 0,
            calm_since: Duration::ZERO,
            confirmed_by: BTreeMap::new(),
        }
    }
}

/// What happened to a node last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Unborn,
    Running,
    Crashed,
    Left,
    Stopped,
}

/// The running process of a node.
pub(super) struct Process {
    /// The first process of a node has the number 1, and each restart adds 1.
    pub(super) life: u32,
    pub(super) boot: BootId,
    pub(super) started_at: Duration,
    pub(super) stage: Stage,
    pub(super) cluster: Box<Cluster>,
    pub(super) state: Sharing,
    pub(super) observer: Observer,
    pub(super) freezer: Freezer,
    /// The time of the one `Event::Timer` that counts.
    pub(super) timer_at: Option<Duration>,
    pub(super) certificates: Certificates,

    /// The gossip keys, one for each bit.
    pub(super) keys: u64,
    pub(super) datagrams_sealed: u64,
    /// By sender.
    pub(super) replay_windows: BTreeMap<usize, ReplayWindow>,

    /// All ends that the process has had. The index is the `ConnectionId`.
    pub(super) ends: Vec<Option<EndId>>,
    pub(super) open_ends: BTreeSet<EndId>,
    pub(super) syncs_sent: u64,
    pub(super) owed_sync: Option<OwedSync>,
    /// The roll, as the log of a verbose run has last shown it.
    pub(super) logged_roll: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Running,
    /// Waits for the others to confirm its leave.
    Leaving,
    /// Closes its connections.
    Exiting,
}

impl Process {
    /// `now` is the true time, whatever the clock of the node shows.
    pub(super) fn new(
        now: Duration,
        life: u32,
        identity: usize,
        cluster: Cluster,
        state: Sharing,
    ) -> Self {
        Self {
            life,
            boot: cluster.swim.me().record.boot,
            started_at: now,
            stage: Stage::Running,
            cluster: Box::new(cluster),
            state,
            observer: Observer::new(now),
            freezer: Freezer::default(),
            timer_at: None,
            certificates: Certificates::new(identity),

            keys: 0,
            datagrams_sealed: 0,
            replay_windows: BTreeMap::new(),

            ends: Vec::new(),
            open_ends: BTreeSet::new(),
            syncs_sent: 0,
            owed_sync: None,
            logged_roll: None,
        }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.freezer.is_frozen()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stage != Stage::Running
    }
}

/// How much faster the clock of a node runs than the true time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Drift {
    pub(super) ppm: i64,
    /// The true time for which the clock has stood still.
    pub(super) slept: Duration,
}

impl Drift {
    /// Returns what the clock shows at a true time.
    pub(super) fn to_local(self, time: Duration) -> Duration {
        Duration::from_nanos(self.local_nanos((time - self.slept).as_nanos() as u64))
    }

    /// Returns the first true time at which the clock shows `local`.
    pub(super) fn to_true(self, local: Duration) -> Duration {
        // Later than any run, and far from an overflow.
        const NEVER: u64 = u64::MAX / 4;

        let wanted = u64::try_from(local.as_nanos()).unwrap_or(NEVER);
        let estimate = local.as_nanos() * MILLION as u128 / (MILLION + self.ppm) as u128;

        // Both conversions round, so the search begins a little early.
        let mut nanos = u64::try_from(estimate).unwrap_or(NEVER).saturating_sub(2);
        while self.local_nanos(nanos) < wanted {
            nanos += 1;
        }
        Duration::from_nanos(nanos) + self.slept
    }

    fn local_nanos(self, nanos: u64) -> u64 {
        // In two parts, so that the product cannot overflow.
        let millis = nanos as i64 / MILLION;
        let rest = nanos as i64 % MILLION;
        nanos.saturating_add_signed(millis * self.ppm + rest * self.ppm / MILLION)
    }
}

/// Lengthens a time that a node measures with its own clock, which may be off by 1 %.
pub(super) fn with_drift(time: Duration) -> Duration {
    time * 51 / 50
}

/// The number of an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address(pub(super) usize);

impl Address {
    pub(super) fn of(addr: SocketAddr) -> Option<Self> {
        let IpAddr::V4(ip) = addr.ip() else {
            return None;
        };
        let number = ip.to_bits().checked_sub(FIRST_IP)?;
        Some(Self(number as usize))
    }

    pub(super) fn with_port(self, port: u16) -> SocketAddr {
        SocketAddr::new(Ipv4Addr::from_bits(FIRST_IP + self.0 as u32).into(), port)
    }

    pub(super) fn gossip(self) -> SocketAddr {
        self.with_port(GOSSIP_PORT)
    }

    pub(super) fn quic(self) -> SocketAddr {
        self.with_port(QUIC_PORT)
    }
}

/// Returns the name of the node with this index: node 0 is `n1`.
pub(super) fn name_of(index: usize) -> NodeId {
    format!("n{}", index + 1).parse().expect("a label")
}

/// The inverse of [`name_of`].
pub(super) fn index_of(name: &NodeId) -> Option<usize> {
    let number: usize = name.as_str().strip_prefix('n')?.parse().ok()?;
    number.checked_sub(1)
}
