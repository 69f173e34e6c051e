//! Messages that arrive in order on a connection.
//!
//! If the network blocks a connection, its messages wait.

use std::time::Duration;

use nodosum::{
    CloseCode,
    unversioned::{ConnectionId, wire::control::Control},
};

use super::{End, EndId, PTO, backoff};
use crate::{
    sim::Group,
    worlds::cluster::{event::Event, simulation::Simulation},
};

/// The maximum number of messages that can wait at one end of a connection. With more, the
/// connection is closed.
const OUTBOX_CAPACITY: usize = 256;

pub(crate) enum Payload {
    Frames(Vec<Control>),
    /// The sender has chosen this connection.
    Use,
    /// All gossip keys of the sender.
    Keys(u64),
}

pub(super) struct InFlight {
    arrives_at: Duration,
    payload: Payload,
}

impl End {
    /// Returns when all messages that were sent from this end have arrived.
    pub(super) fn flushed_at(&self) -> Duration {
        self.outbox
            .back()
            .map_or(Duration::ZERO, |message| message.arrives_at)
    }
}

impl Simulation {
    pub(crate) fn send_message(&mut self, node: usize, id: ConnectionId, mut payload: Payload) {
        let Some(end) = self.established_end(node, id) else {
            return;
        };
        if self.connections[end].outbox.len() >= OUTBOX_CAPACITY || self.is_worker_stuck(node) {
            // The node must not drop single messages, because the peer would not notice the loss.
            self.tally.fault("stuck_worker");
            self.close(end, CloseCode::Overloaded);
            return;
        }

        if let Payload::Frames(frames) = &mut payload
            && let [Control::EventClock(clock)] = frames.as_mut_slice()
            && self.conditions.insider() == Some(node)
        {
            self.falsify_clock(clock);
        }

        let arrival = self.draw_arrival(node, self.connections[end.other()].node, PTO);
        let arrives_at = (self.now() + arrival.after).max(self.connections[end].flushed_at());
        self.connections[end].outbox.push_back(InFlight {
            arrives_at,
            payload,
        });
        self.schedule_delivery(end);
    }

    /// Returns whether a message from `node` to `peer` has been lost so often that it takes another
    /// second or more.
    pub(crate) fn is_backing_off(&self, node: usize, peer: usize) -> bool {
        let soon = self.now() + Duration::from_secs(1);
        self.process(node)
            .iter()
            .flat_map(|process| &process.open_ends)
            .filter(|end| self.is_up(**end) && self.connections[end.other()].node == peer)
            .any(|end| self.connections[*end].flushed_at() > soon)
    }

    /// Draws whether the thread of a connection is stuck. That is ten times rarer than a full queue
    /// of datagrams.
    fn is_worker_stuck(&mut self, node: usize) -> bool {
        self.conditions
            .full_percent(node)
            .is_some_and(|percent| self.rng.below(1_000) < percent)
    }

    /// Schedules the delivery of the first waiting message of `from`, if the other end is ready.
    pub(super) fn schedule_delivery(&mut self, from: EndId) {
        if !self.is_up(from.other()) || self.connections[from].is_sending {
            return;
        }

        if let Some(message) = self.connections[from].outbox.front() {
            let at = message.arrives_at.max(self.now());
            self.connections[from].is_sending = true;
            self.clock
                .schedule_at(at, Event::Deliver { from, tries: 0 });
        }
    }

    pub(crate) fn on_deliver(&mut self, from: EndId, tries: u32) {
        let to = from.other();
        self.connections[from].is_sending = false;

        // A process that has ended does not send lost messages again.
        let is_abandoned = tries > 0 && !self.is_up(from);
        if is_abandoned || !self.can_receive(to) {
            self.connections[from].outbox.clear();
            return;
        }
        if self.is_blocked(from) {
            self.tally.fault("block_frame");
            if self.is_up(from) {
                self.connections[from].is_sending = true;
                self.clock.schedule_after(
                    backoff(PTO, tries),
                    Event::Deliver {
                        from,
                        tries: tries + 1,
                    },
                );
            }
            return;
        }

        if let Some(message) = self.connections[from].outbox.pop_front() {
            self.receive_message(to, message.payload);
            self.schedule_delivery(from);
        }
    }

    fn receive_message(&mut self, end: EndId, payload: Payload) {
        self.connections[end].heard_at = self.now();
        let End { node, id, .. } = self.connections[end];

        match payload {
            Payload::Frames(frames) => {
                for frame in frames {
                    self.receive_frame(node, id, frame);
                }
            }
            Payload::Use => {
                let now = self.local_now(node);
                if let Some(cluster) = self.cluster_mut(node) {
                    cluster.mesh.handle_used(now, id);
                }
            }
            Payload::Keys(keys) => self.merge_keys(node, keys),
        }
        self.settle(node);
    }

    fn receive_frame(&mut self, node: usize, id: ConnectionId, frame: Control) {
        let now = self.local_now(node);
        let Some(process) = self.process_mut(node) else {
            return;
        };

        match frame {
            Control::UserEvent(signed) => {
                let before = self.events_received(node);
                self.receive_event(node, &signed);
                let new = self.events_received(node) - before;
                self.tally
                    .add(Group::Counts, "events_over_connections", new);
            }
            Control::Record(signed) => {
                if let Some(record) = self.verify_record(node, &signed)
                    && let Some(cluster) = self.cluster_mut(node)
                {
                    cluster.handle_record(now, id, record);
                }
            }
            Control::Join(join) => self.receive_join(node, id, &join),
            Control::State(frame) => process
                .state
                .handle_frame(now, &process.cluster, id, *frame),
            frame => process.cluster.handle_frame(now, id, frame),
        }
    }

    fn events_received(&self, node: usize) -> u64 {
        self.cluster(node)
            .map_or(0, |cluster| cluster.swim.counters().events_received)
    }

    // ---- gossip keys

    /// Creates a gossip key if the node has none.
    pub(crate) fn ensure_key(&mut self, node: usize) {
        if self.process(node).is_some_and(|process| process.keys == 0) {
            let key = 1 << (self.keys_created % u64::BITS);
            self.keys_created += 1;
            self.merge_keys(node, key);
        }
    }

    /// Gives gossip keys to a node. If some are new to it, it sends all its keys to all its peers.
    pub(super) fn merge_keys(&mut self, node: usize, keys: u64) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if process.cluster.swim.is_guest() {
            return;
        }
        let merged = process.keys | keys;
        if merged == process.keys {
            return;
        }

        process.keys = merged;
        for end in self.open_ends(node) {
            self.send_message(node, self.connections[end].id, Payload::Keys(merged));
        }
    }
}
