//! Simulates applications that send events to the whole cluster.
//!
//! A node first checks whether an event is new, because this is cheap. Then it checks the sender's
//! signature. A real node does the same.

use std::time::Duration;

use nodosum::{
    EventError,
    unversioned::membership::{Query, QueryFilter, SignedEvent, UserEvent, VerifiedEvent},
};

use super::{check::EventId, simulation::Simulation};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes away one of the paths of events, so that a run shows that the others work alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventLoss {
    /// Gossip carries no events.
    InGossip,
    /// No event reaches this node.
    At(usize),
}

impl Simulation {
    /// Lets an application send an event. Every fourth is a query. The caller must then call
    /// `settle`.
    pub(super) fn emit(&mut self, node: usize, bytes: usize) -> Option<EventId> {
        let serial = self.emissions;
        let mut payload = serial.to_be_bytes().to_vec();
        payload.resize(bytes.max(payload.len()), serial as u8);
        let mut query = None;
        if serial.is_multiple_of(4) {
            query = Some(Query {
                filter: QueryFilter::all(),
                timeout: QUERY_TIMEOUT,
            });
        }

        let now = self.local_now(node);
        let process = self.nodes[node].process.as_mut()?;
        let event = match process.cluster.swim.prepare_event("e", payload, query) {
            Ok(event) => event,
            Err(EventError::Left) => return None,
            Err(error) => {
                self.violate(node, &format!("cannot emit: {error}"));
                return None;
            }
        };
        if let Err(why) = process.observer.user_events.check_emitted(&event) {
            self.violate(node, &why);
            return None;
        }

        self.emissions += 1;
        self.tally.count("emissions");
        let id = EventId {
            origin: node,
            boot: process.boot,
            number: event.number,
        };
        process
            .cluster
            .handle_user_event(now, self.registry.sign_event(event));
        Some(id)
    }

    /// Handles an event that a node has received. The node ignores an event that is not new. It
    /// refuses an event with an invalid signature, and an event from a sender whose certificate it
    /// does not know.
    pub(super) fn receive_event(&mut self, node: usize, signed: &SignedEvent) {
        if self.event_loss == Some(EventLoss::At(node)) {
            return;
        }
        let Ok(event) = UserEvent::decode(&signed.payload) else {
            self.tally.count("events_refused");
            return;
        };
        let now = self.local_now(node);
        let origin = self.node_named(&event.origin);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        let before = *process.cluster.swim.counters();
        if !process.cluster.swim.is_new_event(&event) {
            let after = process.cluster.swim.counters();
            if after.events_copies > before.events_copies {
                self.tally.count("event_copies");
            } else if after.events_strangers > before.events_strangers {
                self.tally.count("events_of_strangers");
            } else {
                self.tally.count("events_stale");
            }
            return;
        }

        let is_known = origin.is_some_and(|origin| process.certificates.knows(origin));
        if !is_known || !self.registry.is_event_signed(signed) {
            self.tally.count("events_refused");
            return;
        }
        let signed = signed.clone();
        process
            .cluster
            .handle_user_event(now, VerifiedEvent { event, signed });
    }
}
