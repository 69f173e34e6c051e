//! Lets some nodes of a cluster at rest send events, and checks that all others receive them.
//!
//! Without gossip, the connections must deliver them at once. A node that has missed both must get
//! them in one of its next two syncs.

use std::time::Duration;

use crate::{
    sim::Group,
    worlds::cluster::{
        applications::EventLoss,
        check::EventId,
        node::{name_of, with_drift},
        simulation::Simulation,
    },
};

/// The number of nodes that send events. The first node sends this many events, and each of the
/// others sends one.
const SENDERS: usize = 8;

const EVENT_BYTES: usize = 40;

/// The number of gossip intervals in which gossip should deliver an event.
const GOSSIP_ROUNDS: u32 = 5;

const POLL: Duration = Duration::from_millis(250);

/// An event that a node has not reported.
#[derive(Clone, Copy)]
struct Miss {
    node: usize,
    event: EventId,
}

impl Simulation {
    pub(super) fn exchange_events(&mut self, core: &[usize]) {
        let swim = &self.config.swim;
        let gossip_time = swim.gossip_interval * GOSSIP_ROUNDS;
        let timeout = with_drift(swim.sync_every(self.nodes.len()) * 2 + swim.probe_interval);

        self.event_loss = self.choose_event_loss(core);
        let events = self.emit_at_rest(core);
        self.run_for(gossip_time);
        let missed_by_gossip = self.misses(core, &events);

        match self.event_loss {
            Some(EventLoss::InGossip) => {
                self.check_delivered_by_connections(core, &missed_by_gossip)
            }
            Some(EventLoss::At(_)) => {
                self.run_while(POLL, timeout, Self::has_waiting_events);
                self.tally.add(
                    Group::Counts,
                    "events_mended_by_sync",
                    missed_by_gossip.len() as u64,
                );
            }
            None => {}
        }
        self.event_loss = None;

        self.run_while(POLL, timeout, |simulation| {
            !simulation.misses(core, &events).is_empty()
        });
        self.judge_misses(&self.misses(core, &events), &missed_by_gossip, timeout);
    }

    /// Chooses the path of events that is missing in this run.
    fn choose_event_loss(&self, core: &[usize]) -> Option<EventLoss> {
        let max_connections = self.config.mesh.max_connections;
        match self.script.seed % 10 {
            // On a single ring, nodes can refuse the events of members that they have never met.
            0..=4 if !self.config.has_one_ring() => Some(EventLoss::InGossip),
            // Waiting for a sync takes long, so only small clusters do.
            5 if (2..=max_connections.min(12)).contains(&core.len()) => {
                core.last().copied().map(EventLoss::At)
            }
            _ => None,
        }
    }

    fn emit_at_rest(&mut self, core: &[usize]) -> Vec<EventId> {
        let mut events = Vec::new();
        for &node in core.iter().take(SENDERS) {
            let count = if node == core[0] { SENDERS } else { 1 };
            for _ in 0..count {
                match self.emit(node, EVENT_BYTES) {
                    Some(event) => {
                        self.tally.count("emissions_at_rest");
                        events.push(event);
                    }
                    None => self.violate(node, "cannot emit at rest"),
                }
            }
            self.settle(node);
        }
        events
    }

    fn misses(&self, core: &[usize], events: &[EventId]) -> Vec<Miss> {
        let mut misses = Vec::new();
        for &node in core {
            let observer = &self.process(node).expect("the core runs").observer;
            for &event in events {
                if !observer.user_events.has_reported(event) {
                    misses.push(Miss { node, event });
                }
            }
        }
        misses
    }

    fn check_delivered_by_connections(&mut self, core: &[usize], misses: &[Miss]) {
        if let Some(&Miss { node, event }) = misses.last() {
            let why = format!(
                "has not got event {} of {} over connections",
                event.number,
                name_of(event.origin)
            );
            self.violate(node, &why);
        }

        if core.len() > self.config.mesh.max_connections {
            self.tally.count("events_relayed_without_gossip");
        } else {
            self.tally.count("events_pushed_without_gossip");
        }
    }

    /// If gossip has not brought an event to three or more nodes, both syncs of a node may have
    /// been with others that also lacked it. This is rare, so a run may have only one such case.
    fn judge_misses(&mut self, misses: &[Miss], missed_by_gossip: &[Miss], timeout: Duration) {
        let mut has_excuse = true;
        for &Miss { node, event } in misses {
            let lacking = missed_by_gossip
                .iter()
                .filter(|miss| miss.event == event)
                .count();
            if lacking >= 3 && has_excuse {
                has_excuse = false;
                self.tally.count("events_never_heard");
                continue;
            }

            let why = format!(
                "has not heard event {} of {} within {timeout:?}",
                event.number,
                name_of(event.origin)
            );
            self.violate(node, &why);
        }
    }
}
