//! Describes a run of a cluster: the nodes, the network, and the faults with their times.
//!
//! The same script always gives exactly the same run. A script consists of *acts*, such as the
//! start of a node or a fault. It stays valid if any act is removed, so a failing script is easy to
//! shorten.
//!
//! ```text
//! seed 17                           decides every random choice of network and nodes
//! nodes 4 lan                       n1 … n4; the profile of their timers
//! network latency 300us jitter 500us clocks 10000ppm icmp yes
//! skewed n3                         n3 pretends to be a newer version of the program
//! guests n4                         the first process of n4 is a guest; the act `role` changes that
//! tombstone 60s                     how long nodes list members that are gone
//! remember-for 600s                 the setting of that name
//! certificates-expire no            whether a certificate expires as soon as its process has ended
//! faults-end 60000ms                all faults have ended by then, except permanent ones
//! 0ms start n1 via n1,n2
//! 9000ms..21000ms block n1,n2 -> n3-n4
//! 9000ms.. pause n4                 permanent
//! ```
//!
//! In the code, nodes have an index: `n1` is node 0.

mod act;
mod cuts;
mod faults;
mod generate;
mod guests;
mod parse;
mod print;
mod simplify;
mod triggers;

use std::{ops::Range, time::Duration};

pub(super) use act::{Act, Hostility, Kind, LinkFault, Memory, Noise, Role};
pub(super) use cuts::{FORMED_AT, generate_cuts};
pub(super) use generate::{generate, generate_calm};
pub(super) use simplify::simplify;
pub(super) use triggers::generate_trigger;

use crate::sim::{self, network::Hosts};

/// In a generated script, the time from the last act to [`Script::faults_end`].
const AFTER_LAST_ACT: Duration = Duration::from_secs(1);

/// The default of `remember_for`, which is longer than any run.
pub(super) const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A complete description of a run. Its times are whole numbers of the unit that they have in the
/// text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    pub(super) profile: Profile,
    /// The minimum time that a datagram takes from one node to another.
    pub(super) latency: Duration,
    /// The mean of the random time that is added to `latency`.
    pub(super) jitter: Duration,
    /// How much faster or slower a node's clock can be, in millionths.
    pub(super) clocks_ppm: u64,
    /// Whether a host reports that nobody listens on a port.
    pub(super) icmp: bool,
    /// The nodes that pretend to be a newer version of the program.
    pub(super) skewed: Hosts,
    /// The nodes that begin as guests.
    pub(super) guests: Hosts,
    pub(super) tombstone: Duration,
    pub(super) remember_for: Duration,
    /// Whether a node cannot learn the certificate of a member that has no process.
    pub(super) certificates_expire: bool,
    pub(super) faults_end: Duration,
    pub(super) acts: Vec<Act>,
}

/// The set of timers that all nodes use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Profile {
    Lan,
    Local,
    Wan,
}

impl Script {
    /// Returns whether all seeds have the same host name. Each look-up then finds only one of them,
    /// and another one each time.
    pub(super) fn has_one_name(&self) -> bool {
        self.seed.is_multiple_of(4)
    }

    /// Returns how many connections each node can have. In a third of all scripts, this is less
    /// than the nodes of many clusters.
    pub(super) fn max_connections(&self) -> usize {
        match self.seed % 9 {
            // With fewer than 6 connections, a large cluster is one ring. The clocks of events then
            // advance by one member with each sync. Until they agree, a node cannot tell the event
            // of a member that it has never met from one that is older than itself.
            1 => 3.max(self.nodes / 3),
            4 => 6,
            7 => 12,
            _ => 256,
        }
    }

    /// Returns after how long a node without a majority gives up on a member. In two fifths of all
    /// scripts, it does.
    pub(super) fn give_up_after(&self) -> Option<Duration> {
        (self.seed % 5 < 2).then_some(Duration::from_secs(25))
    }

    pub(super) fn has_guests(&self) -> bool {
        let has_roles = self
            .acts
            .iter()
            .any(|act| matches!(act.kind, Kind::Role { .. }));
        has_roles || !self.guests.is_empty()
    }

    pub(super) fn has_insider(&self) -> bool {
        self.acts
            .iter()
            .any(|act| matches!(act.kind, Kind::Hostile(Hostility::Insider(_))))
    }
}

/// The start of the first node is not among the faults, so the shrinker never removes it. All
/// others join through that node. Without it they may never meet, and the script would fail without
/// showing a bug.
impl sim::Script for Script {
    fn fault_count(&self) -> usize {
        self.acts
            .iter()
            .filter(|act| !act.starts_first_node())
            .count()
    }

    fn remove_faults(&mut self, range: Range<usize>) {
        let mut number = 0;
        self.acts.retain(|act| {
            if act.starts_first_node() {
                return true;
            }
            let is_removed = range.contains(&number);
            number += 1;
            !is_removed
        });
    }
}

/// Returns the last time at which one of the acts begins or ends.
fn last_change(acts: &[Act]) -> Duration {
    acts.iter()
        .map(|act| act.until.unwrap_or(act.at))
        .max()
        .unwrap_or_default()
}

fn without(nodes: &Hosts, node: usize) -> Hosts {
    Hosts::of(nodes.iter().filter(|other| *other != node))
}
