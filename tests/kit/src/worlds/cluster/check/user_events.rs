//! The rules for the events that applications send to the whole cluster.

use std::collections::BTreeSet;

use nodosum::{
    BootId,
    unversioned::{
        cluster::Cluster,
        membership::{self, Message, Transmit, UserEvent},
    },
};

use super::Verdict;
use crate::worlds::cluster::{node::Process, simulation::Simulation};

/// The maximum number of events in a node's queue. If the queue is full, the node can still add its
/// own events.
pub(crate) const MAX_EVENTS_WAITING: usize = membership::MAX_PENDING + membership::MAX_OWN_PENDING;

/// While events wait, at most this number of datagrams in a row may contain none of them. Each
/// datagram gives them a credit: a quarter of the datagram's size. After four datagrams, the credit
/// is enough for the largest event.
const MAX_WITHOUT_EVENTS: usize = 4;

/// The maximum step by which one event can advance a node's logical clock.
const MAX_LAMPORT_STEP: u64 = 1 << 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventId {
    pub(crate) origin: usize,
    pub(crate) boot: BootId,
    pub(crate) number: u64,
}

/// The events that one process has sent and reported.
#[derive(Default)]
pub(crate) struct UserEvents {
    reported: BTreeSet<EventId>,
    /// The lowest value that the node's logical clock can have.
    lamport: u64,
    /// The number of the last event that this process has sent.
    last_number: u64,
    /// Whether events waited after the last step.
    were_waiting: bool,
    /// How many datagrams in a row contained no event, although events waited.
    datagrams_without: usize,
}

impl UserEvents {
    pub(crate) fn has_reported(&self, event: EventId) -> bool {
        self.reported.contains(&event)
    }

    pub(super) fn on_step(&mut self, cluster: &Cluster) {
        self.were_waiting = cluster.swim.pending_events() > 0;
    }

    /// Checks an event that the application sends. Its number and logical time must be higher than
    /// before.
    pub(crate) fn check_emitted(&mut self, event: &UserEvent) -> Verdict {
        if event.lamport <= self.lamport || event.number <= self.last_number {
            return Err(format!(
                "emits number {} at {}, after {} and having heard of {}",
                event.number, event.lamport, self.last_number, self.lamport
            ));
        }

        self.lamport = event.lamport;
        self.last_number = event.number;
        Ok(())
    }

    /// Checks that `waiting` events get their share of the datagrams, which can have `limit` bytes.
    pub(super) fn check_share(
        &mut self,
        transmit: &Transmit,
        waiting: usize,
        limit: usize,
    ) -> Verdict {
        // Datagrams that are at least half empty do not count. Some of them never contain events,
        // for example the last ones of a leaving node.
        if waiting > 0 && transmit.payload.len() <= limit / 2 {
            return Ok(());
        }
        if waiting == 0 || !self.were_waiting || !has_no_events(transmit) {
            self.datagrams_without = 0;
            return Ok(());
        }

        self.datagrams_without += 1;
        if self.datagrams_without > MAX_WITHOUT_EVENTS {
            return Err(format!(
                "{} datagrams in a row without any of {waiting} events",
                self.datagrams_without
            ));
        }
        Ok(())
    }
}

fn has_no_events(transmit: &Transmit) -> bool {
    // `decode` needs a sender's name. Any name will do, because only the events are read.
    Message::decode(&transmit.to, &transmit.payload).is_ok_and(|message| message.events.is_empty())
}

impl Simulation {
    pub(super) fn check_user_event(&mut self, node: usize, event: &UserEvent) -> Verdict {
        let name = &event.origin;
        if !self.registry.is_emitted(event) {
            return Err(format!("tells an event of {name} that nobody emitted"));
        }
        let Some(origin) = self.node_named(name) else {
            return Err(format!("an event names {name}, which is nobody"));
        };

        // An attacker may use its own event numbers twice. This harms nobody else.
        let may_repeat = self.nodes[origin].is_hostile;
        let Process {
            cluster, observer, ..
        } = self.observed_mut(node);
        let events = &mut observer.user_events;
        let is_new = events.reported.insert(EventId {
            origin,
            boot: event.boot,
            number: event.number,
        });
        if !is_new && !may_repeat {
            return Err(format!("tells event {} of {name} twice", event.number));
        }
        if origin == node {
            return Ok(());
        }

        let reported = observer.members.seen_mut(origin).reported;
        if !reported.is_living() {
            return Err(format!("tells an event of {name} after {reported:?}"));
        }
        if cluster
            .swim
            .member(name)
            .is_none_or(|view| view.record.record.boot != event.boot)
        {
            return Err(format!("tells an event of an earlier life of {name}"));
        }

        if event.lamport <= events.lamport.saturating_add(MAX_LAMPORT_STEP) {
            events.lamport = events.lamport.max(event.lamport);
        }
        Ok(())
    }
}
