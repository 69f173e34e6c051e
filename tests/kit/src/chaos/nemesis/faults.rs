//! The faults from which the nemesis draws.

use std::time::Duration;

use nodosum::unversioned::Rng;

use super::LASTING_HOSTS;
use crate::chaos::{
    Outcome,
    cluster::{Cluster, GOSSIP_PORT, QUIC_PORT},
    network::name_of_host,
    strangers,
    time::{let_pass, span},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Kill,
    Restart,
    Pause,
    Halves,
    Isolation,
    OneWay,
    QuicBlocked,
    GossipBlocked,
    Loss,
    Delay,
    Reorder,
    Duplicate,
    Corrupt,
    BlackHole,
    Strangers,
}

/// The details of a fault. Each kind uses some of them.
struct Details {
    length: Duration,
    /// A host that may be killed.
    mortal: usize,
    /// Any host.
    victim: usize,
    /// A percentage of datagrams, or a delay in milliseconds.
    severity: u64,
}

impl Fault {
    const ALL: &[Self] = &[
        Self::Kill,
        Self::Restart,
        Self::Pause,
        Self::Halves,
        Self::Isolation,
        Self::OneWay,
        Self::QuicBlocked,
        Self::GossipBlocked,
        Self::Loss,
        Self::Delay,
        Self::Reorder,
        Self::Duplicate,
        Self::Corrupt,
        Self::BlackHole,
        Self::Strangers,
    ];

    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self::ALL[rng.index(Self::ALL.len())]
    }

    /// Causes the fault, waits, and repairs it. Returns a description.
    pub(super) fn inject(self, cluster: &mut Cluster, rng: &mut Rng) -> Outcome {
        let details = Details {
            length: Duration::from_secs(1 + rng.below(15)),
            mortal: LASTING_HOSTS + rng.index(cluster.size() - LASTING_HOSTS),
            victim: rng.index(cluster.size()),
            severity: 5 + rng.below(30),
        };
        let Details {
            length,
            mortal,
            victim,
            ..
        } = details;

        match self {
            Self::Kill => {
                cluster.kill(mortal);
                let_pass(length)?;
                cluster.spawn(mortal)?;
                Ok(format!(
                    "{} killed for {}",
                    name_of_host(mortal),
                    span(length)
                ))
            }
            Self::Restart => {
                cluster.leave(mortal)?;
                cluster.spawn(mortal)?;
                Ok(format!("{} restarted", name_of_host(mortal)))
            }
            Self::Pause => {
                cluster.pause(victim);
                let_pass(length)?;
                cluster.resume(victim);
                Ok(format!(
                    "{} stood still for {}",
                    name_of_host(victim),
                    span(length)
                ))
            }
            Self::Strangers => {
                let flood = strangers::flood(cluster, victim, length, || {})?;
                Ok(format!(
                    "{} handshakes of strangers at {}",
                    flood.packets,
                    name_of_host(victim)
                ))
            }
            _ => {
                let what = self.disturb_network(cluster, &details, rng);
                let_pass(length)?;
                cluster.switch().heal();
                Ok(format!("{what} for {}", span(length)))
            }
        }
    }

    fn disturb_network(self, cluster: &Cluster, details: &Details, rng: &mut Rng) -> String {
        let Details {
            victim, severity, ..
        } = *details;
        let name = name_of_host(victim);
        let switch = cluster.switch();
        let size = cluster.size();

        match self {
            Self::Halves => {
                let mut ranks: Vec<usize> = (0..size).collect();
                rng.shuffle(&mut ranks);
                switch.cut(|from, to| (ranks[from] < size / 2) != (ranks[to] < size / 2));
                "halves".to_owned()
            }
            Self::Isolation => {
                switch.isolate(victim);
                format!("{name} alone")
            }
            Self::OneWay => {
                let other = (victim + 1) % size;
                switch.cut(|from, to| from == victim && to == other);
                format!("{name} does not reach {}", name_of_host(other))
            }
            Self::QuicBlocked => {
                switch.block_port(victim, QUIC_PORT);
                format!("port {QUIC_PORT} of {name} blocked")
            }
            Self::GossipBlocked => {
                switch.block_port(victim, GOSSIP_PORT);
                format!("port {GOSSIP_PORT} of {name} blocked")
            }
            Self::Loss => {
                switch.change_all(|link| link.loss_percent = severity);
                format!("{severity} % lost")
            }
            Self::Delay => {
                switch.change_all(|link| {
                    link.delay = Duration::from_millis(severity);
                    link.jitter = Duration::from_millis(severity);
                });
                format!("{severity} to {} ms late", 2 * severity)
            }
            Self::Reorder => {
                switch.change_all(|link| link.reorder_percent = severity);
                format!("{severity} % overtaken")
            }
            Self::Duplicate => {
                switch.change_all(|link| link.duplicate_percent = severity);
                format!("{severity} % doubled")
            }
            Self::Corrupt => {
                switch.change_all(|link| link.corrupt_percent = severity);
                format!("{severity} % corrupted")
            }
            Self::BlackHole => {
                switch.change_all(|link| link.max_bytes = Some(1_300));
                "large packets vanish".to_owned()
            }
            Self::Kill | Self::Restart | Self::Pause | Self::Strangers => {
                unreachable!("{self:?} is no fault of the network")
            }
        }
    }
}
