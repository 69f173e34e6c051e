//! The settings that a node uses to detect failures and to spread news. There are three profiles
//! with different settings: `lan`, `wan` and `local`. The formulas here adapt some of the settings
//! to the number of members.
//!
//! Most values and formulas come from HashiCorp's memberlist, which thousands of clusters use.

use std::time::Duration;

/// The settings that determine how fast and how carefully this node detects failures. All nodes of
/// a cluster should use the same settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The time between two probes. Each probe goes to the next member of a shuffled list. With a
    /// shorter interval, this node detects failures sooner but sends more datagrams.
    pub probe_interval: Duration,
    /// How long this node waits for a member's answer to a ping. After this time, other members
    /// also ping the silent member. This time must be longer than the slowest round trip between
    /// two members, and shorter than `probe_interval`.
    pub probe_timeout: Duration,
    /// The number of *helpers*. If a member does not answer this node's ping in time, the helpers
    /// also ping that member.
    pub indirect_probes: usize,
    /// Determines the minimum *suspicion time*. A member that does not answer a probe becomes a
    /// *suspect*. The suspect must prove within the suspicion time that it is alive. Otherwise this
    /// node declares the suspect dead. With `n` members, the minimum is
    /// `suspicion_mult · max(1, log₁₀ n)` probe intervals.
    pub suspicion_mult: u32,
    /// The maximum suspicion time is this many times as long as the minimum. A suspicion lasts for
    /// the maximum time if no other member also accuses the suspect.
    pub suspicion_max_mult: u32,
    /// The time between two rounds of gossip. Rounds take place only while this node has news to
    /// send.
    pub gossip_interval: Duration,
    /// The number of members to which this node sends gossip in each round.
    pub gossip_nodes: usize,
    /// Determines how many times this node sends each piece of news. With `n` members, the number
    /// is `retransmit_mult · ⌈log₁₀(n + 1)⌉`.
    pub retransmit_mult: u32,
    /// The time between two syncs that this node starts. In a sync, this node asks one random
    /// member for all records that it lacks. Above 32 members, the time grows logarithmically.
    pub sync_interval: Duration,
    /// How long this node still sends gossip to a dead member. If the member is in fact alive, the
    /// gossip tells it that others consider it dead. The member can then prove that it is alive.
    pub gossip_to_dead: Duration,
    /// How long a member stays in the table after it has died or left; see also
    /// [`remembering`](Self::remembering).
    pub tombstone: Duration,
    /// The limit for this node's *health score* (Lifeguard's local health multiplier). The score
    /// rises when this node itself seems to be slow, and is always lower than this limit. With a
    /// higher score, this node waits longer for answers.
    pub awareness_max: u32,
    /// The maximum number of members in the table, including this node and the dead members. If the
    /// table is full of living members, this node refuses new ones.
    pub max_members: usize,
    /// The maximum size of a datagram's content in bytes, before encryption.
    pub max_payload_bytes: usize,
    /// The maximum number of members to which this node can be connected. A cluster with more live
    /// members is *large*. In a large cluster, this node is not connected to most members.
    pub max_connections: usize,
}

impl Config {
    /// Returns the settings for nodes within one network.
    pub fn lan() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            indirect_probes: 3,
            suspicion_mult: 4,
            suspicion_max_mult: 6,
            gossip_interval: Duration::from_millis(200),
            gossip_nodes: 3,
            retransmit_mult: 4,
            sync_interval: Duration::from_secs(30),
            gossip_to_dead: Duration::from_secs(30),
            tombstone: Duration::from_secs(24 * 60 * 60),
            awareness_max: 8,
            max_members: 16_384,
            // A datagram has at most 1,200 bytes. The encryption needs at most 113 of them,
            // including the sender's node id. So 1,080 bytes are always free for the content. This
            // is enough for the largest signed record.
            max_payload_bytes: 1_080,
            max_connections: usize::MAX,
        }
    }

    /// Returns the settings for nodes in distant networks.
    pub fn wan() -> Self {
        Self {
            probe_interval: Duration::from_secs(5),
            probe_timeout: Duration::from_secs(3),
            suspicion_mult: 6,
            gossip_interval: Duration::from_millis(500),
            gossip_nodes: 4,
            sync_interval: Duration::from_secs(60),
            gossip_to_dead: Duration::from_secs(60),
            ..Self::lan()
        }
    }

    /// Returns the settings for nodes on one machine.
    pub fn local() -> Self {
        Self {
            probe_timeout: Duration::from_millis(200),
            indirect_probes: 1,
            suspicion_mult: 3,
            gossip_interval: Duration::from_millis(100),
            sync_interval: Duration::from_secs(15),
            gossip_to_dead: Duration::from_secs(15),
            ..Self::lan()
        }
    }

    /// Returns these settings with tombstones that last no longer than `remember_for`. They do last
    /// for a few probe intervals, in which gossip tells all members of the death or the leave.
    pub fn remembering(self, remember_for: Duration) -> Self {
        let limit = remember_for.max(self.probe_interval * 5);
        Self {
            tombstone: self.tombstone.min(limit),
            ..self
        }
    }

    /// Returns the minimum suspicion time in a cluster of `n` members:
    /// `suspicion_mult · max(1, log₁₀ n)` probe intervals.
    pub fn suspicion_min(&self, n: usize) -> Duration {
        // Rounds down to thousandths, like HashiCorp's memberlist.
        let scale = ((n.max(1) as f64).log10().max(1.0) * 1_000.0) as u32;
        self.probe_interval * self.suspicion_mult * scale / 1_000
    }

    /// Returns the maximum suspicion time in a cluster of `n` members. A suspicion lasts this long
    /// if no other member also accuses the suspect.
    pub fn suspicion_max(&self, n: usize) -> Duration {
        self.suspicion_min(n) * self.suspicion_max_mult
    }

    /// Returns how many members must confirm a suspicion to shorten it to the minimum time, in a
    /// cluster of `n` members. The first accuser and the suspect cannot confirm. If too few members
    /// remain, the result is 0, and every suspicion lasts for the minimum time.
    pub fn confirmations(&self, n: usize) -> usize {
        let wanted = self.suspicion_mult.saturating_sub(2) as usize;
        if n < wanted + 2 { 0 } else { wanted }
    }

    /// Returns the suspicion time for a suspect that is almost certainly dead. This time can be
    /// even shorter than the usual minimum, `suspicion_min`. It applies if all these conditions are
    /// true:
    ///
    /// - The suspect's host has reported that the suspect's port is closed.
    /// - This node's probe of the suspect has failed.
    /// - Enough other members also accuse the suspect. If the cluster is too small for this, a
    ///   second failed probe by this node is enough.
    ///
    /// In a large cluster, it is also enough that another member has declared the suspect dead, and
    /// that this node's probe has failed.
    ///
    /// Even this time is long enough for a suspect that is alive to refute the suspicion. It is
    /// also long enough for a process that restarts immediately to join again.
    pub fn suspicion_floor(&self, n: usize) -> Duration {
        self.probe_interval.min(self.suspicion_min(n))
    }

    /// Returns the duration of a shortened probe, which is for a member whose port is closed. An
    /// ordinary probe has two phases: first a direct ping, then pings through other members and
    /// over the connection. A shortened probe runs both phases at the same time, so it lasts as
    /// long as the longer one.
    pub fn expedited_probe(&self) -> Duration {
        let others = self.probe_interval.saturating_sub(self.probe_timeout);
        self.probe_timeout.max(others)
    }

    /// Returns how long this node waits for the answer when it pings a target on behalf of another
    /// member. After that time, this node tells the member that the target is silent. This message
    /// is called a *nack*.
    ///
    /// The nack must arrive before the member's probe ends. The member asks for help
    /// `probe_timeout` after the start of its probe, and the whole probe lasts `probe_interval`.
    pub(super) fn nack_after(&self) -> Duration {
        let left = self.probe_interval.saturating_sub(self.probe_timeout);
        self.probe_timeout.min(left) * 4 / 5
    }

    /// Returns how long this node remembers a refuted suspicion. Each member has two counts: how
    /// often it was wrongly accused, and how often it wrongly accused others. A count that has not
    /// changed for this long falls by one.
    pub fn refutation_memory(&self) -> Duration {
        self.probe_interval * 60
    }

    /// Returns how many times this node sends each piece of news in a cluster of `n` members:
    /// `retransmit_mult · ⌈log₁₀(n + 1)⌉`. Fewer than ten members count as ten. Otherwise, a member
    /// of a small cluster would often miss news until the next sync.
    pub fn retransmits(&self, n: usize) -> u32 {
        let digits = (n.max(10) as f64 + 1.0).log10().ceil() as u32;
        self.retransmit_mult.saturating_mul(digits)
    }

    /// Returns the time between two syncs that this node starts, in a cluster of `n` members. Above
    /// 32 members, the time grows with the logarithm of `n`, because each sync has a few bytes for
    /// each member and so gets larger.
    pub fn sync_every(&self, n: usize) -> Duration {
        let doublings = (n as f64 / 32.0).log2().ceil().max(0.0);
        self.sync_interval * (doublings as u32 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_suspicion_grows_with_the_logarithm() {
        let config = Config {
            suspicion_mult: 1,
            ..Config::lan()
        };
        for (n, millis) in [
            (1, 1_000),
            (5, 1_000),
            (10, 1_000),
            (50, 1_698),
            (100, 2_000),
            (500, 2_698),
        ] {
            assert_eq!(
                config.suspicion_min(n),
                Duration::from_millis(millis),
                "n = {n}"
            );
        }
        assert_eq!(config.suspicion_min(1_000), Duration::from_secs(3));
    }

    #[test]
    fn the_lan_profile_waits_as_long_as_memberlist_does() {
        let config = Config::lan();
        for (n, max, min) in [
            (10, 24_000, 4_000),
            (50, 40_752, 6_792),
            (100, 48_000, 8_000),
        ] {
            assert_eq!(config.suspicion_max(n), Duration::from_millis(max));
            assert_eq!(config.suspicion_min(n), Duration::from_millis(min));
        }
        let wan = Config::wan();
        assert_eq!(wan.suspicion_max(100), Duration::from_secs(360));
        assert_eq!(wan.suspicion_min(100), Duration::from_secs(60));
        assert_eq!(wan.confirmations(100), 4);
    }

    #[test]
    fn the_floor_and_the_hasty_probe_stay_within_what_they_shorten() {
        for config in [Config::lan(), Config::wan(), Config::local()] {
            for n in [1, 2, 3, 100, 10_000] {
                assert!(config.suspicion_floor(n) <= config.suspicion_min(n));
            }
            assert!(config.expedited_probe() <= config.probe_interval);
            assert!(config.expedited_probe() >= config.probe_timeout);
            assert!(config.probe_timeout + config.nack_after() < config.probe_interval);
        }
        assert_eq!(Config::lan().suspicion_floor(100), Duration::from_secs(1));
        assert_eq!(Config::lan().expedited_probe(), Duration::from_millis(500));
    }

    #[test]
    fn small_clusters_wait_for_no_confirmation() {
        let config = Config::lan();
        let wanted: Vec<usize> = (1..=5).map(|n| config.confirmations(n)).collect();
        assert_eq!(wanted, [0, 0, 0, 2, 2]);
    }

    #[test]
    fn retransmits_grow_with_the_logarithm() {
        let config = Config {
            retransmit_mult: 3,
            ..Config::lan()
        };
        assert_eq!([0, 1, 99].map(|n| config.retransmits(n)), [6, 6, 6]);
        assert_eq!([1, 9].map(|n| Config::lan().retransmits(n)), [8, 8]);
        assert_eq!(
            [10, 100, 1_000, 10_000].map(|n| Config::lan().retransmits(n)),
            [8, 12, 16, 20]
        );
    }

    #[test]
    fn syncs_become_rarer_above_32_members() {
        let config = Config {
            sync_interval: Duration::from_secs(1),
            ..Config::lan()
        };
        for (n, secs) in [
            (0, 1),
            (1, 1),
            (32, 1),
            (33, 2),
            (64, 2),
            (65, 3),
            (128, 3),
            (10, 1),
            (100, 3),
            (1_000, 6),
            (10_000, 10),
        ] {
            assert_eq!(config.sync_every(n), Duration::from_secs(secs), "n = {n}");
        }
    }
}
