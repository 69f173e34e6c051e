//! The virtual network: how long a message takes, and the faults that are active.
//!
//! It only decides. The world schedules the arrival on its [`Clock`](super::Clock), because it
//! knows what a message is. Hosts are numbered from 0.

use std::time::Duration;

use nodosum::unversioned::Rng;

/// A reordered message, or a second copy, comes up to this much later.
const MAX_LAG: Duration = Duration::from_millis(500);

/// A set of hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hosts(Vec<u64>);

impl Hosts {
    pub(crate) fn of(hosts: impl IntoIterator<Item = usize>) -> Self {
        let mut set = Self::default();
        for host in hosts {
            set.insert(host);
        }
        set
    }

    pub(crate) fn insert(&mut self, host: usize) {
        let word = host / 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (host % 64);
    }

    pub(crate) fn contains(&self, host: usize) -> bool {
        self.0
            .get(host / 64)
            .is_some_and(|word| word & (1 << (host % 64)) != 0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.0.len() * 64).filter(|host| self.contains(*host))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }
}

/// The messages that a fault affects.
#[derive(Debug, Clone)]
pub(crate) enum Links {
    All,
    OneWay { from: Hosts, to: Hosts },
    BothWays(Hosts, Hosts),
}

impl Links {
    fn contains(&self, from: usize, to: usize) -> bool {
        match self {
            Self::All => true,
            Self::OneWay {
                from: senders,
                to: receivers,
            } => senders.contains(from) && receivers.contains(to),
            Self::BothWays(one, other) => {
                (one.contains(from) && other.contains(to))
                    || (other.contains(from) && one.contains(to))
            }
        }
    }
}

/// What a fault does. Of several faults of one kind on a link, the strongest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Block,
    /// Holds messages back. The world keeps them, and sends them again when the fault ends.
    Clog,
    Loss {
        percent: u64,
    },
    Corrupt {
        percent: u64,
    },
    Duplicate {
        percent: u64,
    },
    Reorder {
        percent: u64,
    },
    /// Adds an exponentially distributed time.
    Delay {
        mean: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FaultId(u64);

struct Fault {
    id: FaultId,
    links: Links,
    effect: Effect,
}

/// The random part of the latency.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Jitter {
    None,
    Uniform { max: Duration },
    Exponential { mean: Duration },
}

/// What becomes of one message.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transit {
    Blocked,
    Lost,
    Clogged(FaultId),
    Corrupted,
    Arrives {
        after: Duration,
        is_reordered: bool,
        copy_after: Option<Duration>,
    },
}

pub(crate) struct Network {
    base_latency: Duration,
    jitter: Jitter,
    /// For each host, the time between it and the middle of the network. Empty if all are in the
    /// middle.
    distances: Vec<Duration>,
    faults: Vec<Fault>,
    next_id: u64,
}

impl Network {
    pub(crate) fn new(base_latency: Duration, jitter: Jitter) -> Self {
        Self {
            base_latency,
            jitter,
            distances: Vec::new(),
            faults: Vec::new(),
            next_id: 0,
        }
    }

    pub(crate) fn set_jitter(&mut self, jitter: Jitter) {
        self.jitter = jitter;
    }

    /// Makes all messages from and to `host` take this much longer.
    pub(crate) fn set_distance(&mut self, host: usize, distance: Duration) {
        if self.distances.len() <= host {
            self.distances.resize(host + 1, Duration::ZERO);
        }
        self.distances[host] = distance;
    }

    pub(crate) fn distance(&self, host: usize) -> Duration {
        self.distances.get(host).copied().unwrap_or_default()
    }

    pub(crate) fn begin(&mut self, links: Links, effect: Effect) -> FaultId {
        let id = FaultId(self.next_id);
        self.next_id += 1;
        self.faults.push(Fault { id, links, effect });
        id
    }

    /// Does nothing if the fault has ended already.
    pub(crate) fn end(&mut self, id: FaultId) {
        self.faults.retain(|fault| fault.id != id);
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        self.faults.clear();
    }

    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.faults
            .iter()
            .any(|fault| fault.effect == Effect::Block && fault.links.contains(from, to))
    }

    pub(crate) fn is_delayed(&self, from: usize, to: usize) -> bool {
        !self.link(from, to).delay.is_zero()
    }

    pub(crate) fn loss_percent(&self, from: usize, to: usize) -> u64 {
        self.link(from, to).loss_percent
    }

    /// Draws the time that a message takes.
    pub(crate) fn latency(&self, rng: &mut Rng, from: usize, to: usize) -> Duration {
        let mut latency = self.base_latency + self.distance(from) + self.distance(to);
        latency += match self.jitter {
            Jitter::None => Duration::ZERO,
            Jitter::Uniform { max } => rng.between(Duration::ZERO, max),
            Jitter::Exponential { mean } => exponential(rng, mean),
        };

        let delay = self.link(from, to).delay;
        if !delay.is_zero() {
            latency += exponential(rng, delay);
        }
        latency
    }

    /// Draws what becomes of a datagram.
    pub(crate) fn transmit(&self, rng: &mut Rng, from: usize, to: usize) -> Transit {
        let link = self.link(from, to);
        if link.is_blocked {
            return Transit::Blocked;
        }
        if chance(rng, link.loss_percent) {
            return Transit::Lost;
        }
        if let Some(clog) = link.clog {
            return Transit::Clogged(clog);
        }
        if chance(rng, link.corrupt_percent) {
            return Transit::Corrupted;
        }

        let mut after = self.latency(rng, from, to);
        let is_reordered = chance(rng, link.reorder_percent);
        if is_reordered {
            after += below(rng, MAX_LAG);
        }

        let mut copy_after = None;
        if chance(rng, link.duplicate_percent) {
            copy_after = Some(after + below(rng, MAX_LAG));
        }
        Transit::Arrives {
            after,
            is_reordered,
            copy_after,
        }
    }

    fn link(&self, from: usize, to: usize) -> Link {
        let mut link = Link::default();
        for fault in &self.faults {
            if !fault.links.contains(from, to) {
                continue;
            }
            match fault.effect {
                Effect::Block => link.is_blocked = true,
                Effect::Clog => link.clog = link.clog.or(Some(fault.id)),
                Effect::Loss { percent } => link.loss_percent = link.loss_percent.max(percent),
                Effect::Corrupt { percent } => {
                    link.corrupt_percent = link.corrupt_percent.max(percent)
                }
                Effect::Duplicate { percent } => {
                    link.duplicate_percent = link.duplicate_percent.max(percent)
                }
                Effect::Reorder { percent } => {
                    link.reorder_percent = link.reorder_percent.max(percent)
                }
                Effect::Delay { mean } => link.delay = link.delay.max(mean),
            }
        }
        link
    }
}

/// All faults of one direction between two hosts, taken together.
#[derive(Default)]
struct Link {
    is_blocked: bool,
    clog: Option<FaultId>,
    loss_percent: u64,
    corrupt_percent: u64,
    duplicate_percent: u64,
    reorder_percent: u64,
    delay: Duration,
}

/// Returns true in `percent` of a hundred calls. With 0 it draws nothing, so an absent fault leaves
/// a run as it is.
pub(crate) fn chance(rng: &mut Rng, percent: u64) -> bool {
    percent > 0 && rng.below(100) < percent
}

/// Draws a time that is shorter than `limit`.
pub(crate) fn below(rng: &mut Rng, limit: Duration) -> Duration {
    Duration::from_nanos(rng.below(limit.as_nanos() as u64))
}

/// Draws an exponentially distributed time of at most ten times the mean. One in twenty thousand
/// would be longer.
pub(crate) fn exponential(rng: &mut Rng, mean: Duration) -> Duration {
    let uniform = (rng.u64() >> 11) as f64 / (1_u64 << 53) as f64;
    let factor = (-(1.0 - uniform).ln()).min(10.0);
    Duration::from_nanos((factor * mean.as_nanos() as f64) as u64)
}
