//! Watches a cluster after its nodes have agreed. Almost nothing may happen.

use std::time::Duration;

use super::POLL;
use crate::{
    sim::{Group, Tally},
    worlds::cluster::{
        check::{MAX_EVENTS_WAITING, Verdict},
        node::{name_of, with_drift},
        simulation::Simulation,
    },
};

/// How long the cluster is watched, in ping intervals. In a small cluster, each member is then
/// pinged several times.
const WATCHED: u32 = 30;

/// After the last change, nodes may still send news for a limited number of gossip rounds. The run
/// waits for this many more rounds before it expects silence.
const GOSSIP_SLACK: u32 = 10;

/// After this number of syncs, a node must have all news that gossip did not deliver. One is not
/// enough, because the other node can be unreachable or lack the same news.
const MENDING_SYNCS: u32 = 4;

/// The time between two looks at disagreements that come and go.
const FAST_POLL: Duration = Duration::from_millis(200);

/// The counts at the beginning of the watch.
struct Baseline {
    tally: Tally,
    datagrams_sent: u64,
}

impl Simulation {
    pub(super) fn watch_rest(&mut self) {
        let agreed_at = self.now();
        self.await_calm();

        let baseline = Baseline {
            tally: self.tally.clone(),
            datagrams_sent: self.datagrams_sent,
        };
        let watched = self.config.swim.probe_interval * WATCHED;
        self.run_for(watched);
        if self.has_failed() {
            return;
        }

        let has_faults = self.has_permanent_faults();
        let agreement = if has_faults {
            self.await_end_of_disagreements()
        } else {
            self.check_agreement()
        };
        if let Err(why) = agreement {
            self.fail(format!("agreement was lost: {why}"));
        }

        self.check_no_deaths_since(agreed_at);
        if !has_faults && let Err(why) = self.check_idle(&baseline, watched) {
            self.fail(why);
        }
    }

    /// Returns the time in which a ping that began during the faults can still fail, and gossip can
    /// spread this news.
    fn calming_time(&self) -> Duration {
        let swim = &self.config.swim;
        let rounds = swim.retransmits(self.nodes.len()) + GOSSIP_SLACK;
        swim.probe_interval * (swim.awareness_max + 1) + swim.gossip_interval * rounds
    }

    pub(super) fn await_calm(&mut self) {
        self.run_for(self.calming_time());

        // Large events need more time: only one fits into a datagram, and a small cluster sends one
        // datagram per round.
        let swim = &self.config.swim;
        let rounds = swim.retransmits(self.nodes.len()) * MAX_EVENTS_WAITING as u32;
        self.run_while(
            POLL,
            swim.gossip_interval * rounds,
            Self::has_waiting_events,
        );
    }

    pub(super) fn has_waiting_events(&self) -> bool {
        self.core()
            .into_iter()
            .filter_map(|node| self.cluster(node))
            .any(|cluster| cluster.swim.pending_events() > 0)
    }

    /// Fails with one of the present disagreements that does not end by itself.
    ///
    /// The cluster can contain an attacker, or a node that receives no datagrams. Such a node may
    /// accuse other members all the time. An accused member refutes the accusation with a new
    /// record. If gossip does not deliver this record to a node, the node gets it in a later sync.
    /// Until then, another member may already be accused. So there may always be some disagreement,
    /// but each single one must end.
    fn await_end_of_disagreements(&mut self) -> Verdict {
        let calm_at = self.now() + self.calming_time();
        let mended_at =
            calm_at + with_drift(self.config.swim.sync_every(self.nodes.len()) * MENDING_SYNCS);

        let mut unity = self.check_unity();
        let mut lags = self.lags();
        let mut doubts = lags.clone();
        loop {
            doubts.retain(|lag| self.alive_record(lag).is_none());
            lags.retain(|lag| !self.has_caught_up(lag));

            // Only an old record of a living member may have to wait for a sync.
            let is_calm = unity.is_ok() && doubts.is_empty();
            let deadline = if is_calm { mended_at } else { calm_at };
            if self.has_failed() || self.now() >= deadline || (is_calm && lags.is_empty()) {
                break;
            }

            self.run_for(FAST_POLL);
            if unity.is_err() {
                unity = self.check_unity();
            }
        }

        unity?;
        match doubts.into_iter().chain(lags).next() {
            Some(lag) => Err(lag.why),
            None => Ok(()),
        }
    }

    fn check_no_deaths_since(&mut self, agreed_at: Duration) {
        let core = self.core();
        for &node in &core {
            let deaths = &self
                .process(node)
                .expect("the core runs")
                .observer
                .members
                .deaths;
            let death = deaths.iter().find(|death| {
                death.at > agreed_at
                    && core.contains(&death.member)
                    && !self.is_impaired(node, death.member)
            });

            if let Some(death) = death {
                let why = format!(
                    "{} died at {} after agreement",
                    name_of(death.member),
                    death.at.as_secs_f64()
                );
                self.violate(node, &why);
            }
        }
    }

    /// Checks that nothing has changed in the time `watched`, and that the nodes have sent only
    /// pings and answers.
    fn check_idle(&self, before: &Baseline, watched: Duration) -> Verdict {
        for name in ["connected", "disconnected", "up", "dead", "suspect"] {
            if self.tally.get(Group::Transitions, name)
                != before.tally.get(Group::Transitions, name)
            {
                return Err(format!("{name} at rest"));
            }
        }

        // If a node gets an event late, in a sync, it also sends the event to other nodes.
        if events_over_connections(&self.tally) != events_over_connections(&before.tally) {
            return Ok(());
        }

        // Each node pings one member per interval, and its clock may be fast.
        let probes =
            with_drift(watched).as_nanos() / self.config.swim.probe_interval.as_nanos() + 2;
        let allowed = 2 * probes as u64 * self.core().len() as u64;
        let sent = self.datagrams_sent - before.datagrams_sent;
        if sent > allowed {
            return Err(format!(
                "{sent} datagrams within {watched:?} at rest; {allowed} are enough"
            ));
        }
        Ok(())
    }
}

/// Returns `None` if no connection has carried an event, not even a duplicate.
fn events_over_connections(tally: &Tally) -> Option<u64> {
    tally
        .group(Group::Counts)
        .get("events_over_connections")
        .copied()
}
