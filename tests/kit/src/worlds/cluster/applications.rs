//! Simulates applications that send events to the whole cluster.
//!
//! A node first checks whether an event is new, because this is cheap. Then it checks the sender's signature. A real
//! node does the same.

use std::time::Duration;

use nodosum::{EventError, unversioned::membership};

use super::world::World;

/// Takes away one of the paths of events, so that a run shows that the others work alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventLoss {
    /// Gossip carries no events.
    InGossip,
    /// No event reaches this node.
    At(usize),
}

impl World {
    /// Lets an application send an event, and returns the event's number. This function only gives the event to the
    /// node. The caller must then call `settle`, which carries out what the node wants to do next.
    pub(crate) fn emit(&mut self, node: usize, bytes: usize) -> Option<u64> {
        let now = self.local(node);
        let serial = self.emissions;
        let mut payload = serial.to_be_bytes().to_vec();
        payload.resize(bytes.max(payload.len()), serial as u8);
        let query = serial.is_multiple_of(4).then(|| membership::Query {
            filter: membership::QueryFilter::all(),
            timeout: Duration::from_secs(5),
        });
        let process = self.nodes[node].process.as_mut()?;
        let event = match process.cluster.swim.prepare_event("e", payload, query) {
            Ok(event) => event,
            Err(EventError::QueueFull(_)) => {
                self.tally.count("emissions_refused");
                return None;
            }
            Err(EventError::Left) => return None,
            Err(error) => {
                self.violate(node, &format!("cannot emit: {error}"));
                return None;
            }
        };
        if let Err(why) = process.observer.on_emit(&event) {
            self.violate(node, &why);
            return None;
        }
        self.emissions += 1;
        self.tally.count("emissions");
        let number = event.number;
        let event = self.registry.sign_event(event);
        if let Some(process) = &mut self.nodes[node].process {
            process.cluster.handle_user_event(now, event);
        }
        Some(number)
    }

    /// Handles an event that a node has received. The node ignores an event that is not new. It refuses an event with
    /// an invalid signature, and an event from a sender whose certificate it does not know.
    pub(super) fn take_event(&mut self, node: usize, signed: &membership::SignedEvent) {
        if self.event_loss == Some(EventLoss::At(node)) {
            return;
        }
        let now = self.local(node);
        let Ok(event) = membership::UserEvent::decode(&signed.payload) else {
            self.tally.count("events_refused");
            return;
        };
        let origin = self.index_of(&event.origin);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let before = *process.cluster.swim.counters();
        if !process.cluster.swim.is_new_event(&event) {
            let after = process.cluster.swim.counters();
            self.tally
                .count(if after.events_copies > before.events_copies {
                    "event_copies"
                } else if after.events_strangers > before.events_strangers {
                    "events_of_strangers"
                } else {
                    "events_stale"
                });
            return;
        }
        let is_known = origin.is_some_and(|origin| process.certificates.contains(origin));
        if !is_known || !self.registry.is_event_signed(signed) {
            self.tally.count("events_refused");
            return;
        }
        let event = membership::VerifiedEvent {
            event,
            signed: signed.clone(),
        };
        process.cluster.handle_user_event(now, event);
    }
}
