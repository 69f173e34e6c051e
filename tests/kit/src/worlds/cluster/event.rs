//! What the clock can bring, and who handles it.

use std::time::Duration;

use nodosum::{CloseCode, CloseReason};

use super::{
    connections::{EndId, Packet, Refusal, SyncMessage},
    datagrams::Datagram,
    simulation::Simulation,
};

/// An event that names a `life` is only meant for that process of the node. Large contents are in a
/// `Box`, because the clock moves its events often.
pub(super) enum Event {
    Timer(usize),
    Datagram(Box<Datagram>),
    Resolved {
        node: usize,
        life: u32,
        seed: Box<str>,
    },

    /// A packet of a handshake arrives, after it was lost `tries` times.
    Handshake {
        connection: usize,
        packet: Packet,
        tries: u32,
    },
    HandshakeDeadline(EndId),
    /// The first waiting message of `from` arrives at the other end.
    Deliver {
        from: EndId,
        tries: u32,
    },
    Sync(Box<SyncMessage>),
    PingTick {
        node: usize,
        life: u32,
    },
    /// A ping has got no answer for some time.
    Stalled {
        end: EndId,
        silent_since: Duration,
    },
    Refused(EndId, Refusal),
    /// A replaced connection has finished its work.
    Drained(EndId),
    /// A connection has ended at this end.
    Down(EndId, Box<CloseReason>),

    BeginAct(usize),
    EndAct(usize),
    /// An act that freezes a process again and again does so now.
    Freeze {
        act: usize,
    },
    Thaw {
        act: usize,
    },
    Attack {
        act: usize,
    },

    LeaveDeadline {
        node: usize,
        life: u32,
    },
    /// This process has replaced another one some time ago.
    Replaced {
        node: usize,
        life: u32,
    },
    /// The process has closed its connections and ends now.
    Exit {
        node: usize,
        life: u32,
    },
}

impl Event {
    pub(super) fn down(end: EndId, reason: CloseReason) -> Self {
        Self::Down(end, Box::new(reason))
    }
}

impl Simulation {
    pub(super) fn handle(&mut self, event: Event) {
        if let Some(node) = self.receiver_of(&event)
            && self
                .process(node)
                .is_some_and(|process| process.is_frozen())
        {
            self.defer(node, event);
            return;
        }

        match event {
            Event::Timer(node) => self.on_timer(node),
            Event::Datagram(datagram) => self.on_datagram(&datagram),
            Event::Resolved { node, life, seed } => self.on_resolved(node, life, &seed),

            Event::Handshake {
                connection,
                packet,
                tries,
            } => self.on_handshake(connection, packet, tries),
            Event::HandshakeDeadline(end) => self.on_handshake_deadline(end),
            Event::Deliver { from, tries } => self.on_deliver(from, tries),
            Event::Sync(sync) => self.on_sync(sync),
            Event::PingTick { node, life } => self.on_ping_tick(node, life),
            Event::Stalled { end, silent_since } => self.on_stalled(end, silent_since),
            Event::Refused(end, refusal) => self.on_refused(end, refusal),
            Event::Drained(end) => {
                if self.is_current(end) {
                    self.close(end, CloseCode::Duplicate);
                }
            }
            Event::Down(end, reason) => self.on_down(end, &reason),

            Event::BeginAct(act) => self.begin_act(act),
            Event::EndAct(act) => self.end_act(act),
            Event::Freeze { act } => self.on_freeze(act),
            Event::Thaw { act } => self.on_thaw(act),
            Event::Attack { act } => self.attack(act),

            Event::LeaveDeadline { node, life } => self.on_leave_deadline(node, life),
            Event::Replaced { node, life } => self.check_replaced(node, life),
            Event::Exit { node, life } => self.on_exit(node, life),
        }
    }

    /// Returns the node whose process receives this event. Returns `None` if the simulation itself
    /// handles the event, or if no process has the destination address.
    fn receiver_of(&self, event: &Event) -> Option<usize> {
        let end = match *event {
            Event::Timer(node)
            | Event::PingTick { node, .. }
            | Event::Resolved { node, .. }
            | Event::LeaveDeadline { node, .. } => return Some(node),
            Event::Datagram(ref datagram) => return self.listener_at(datagram.to_addr),
            Event::Handshake {
                connection,
                packet: Packet::Initial,
                ..
            } => {
                return self.listener_at(self.connections[connection].addr);
            }

            Event::Handshake {
                connection, packet, ..
            } => packet.sender(connection).other(),
            Event::Deliver { from, .. } => from.other(),
            Event::Sync(ref sync) => sync.from.other(),
            Event::HandshakeDeadline(end)
            | Event::Stalled { end, .. }
            | Event::Refused(end, _)
            | Event::Drained(end)
            | Event::Down(end, _) => end,

            Event::BeginAct(_)
            | Event::EndAct(_)
            | Event::Freeze { .. }
            | Event::Thaw { .. }
            | Event::Attack { .. }
            | Event::Replaced { .. }
            | Event::Exit { .. } => return None,
        };
        Some(self.connections[end].node)
    }
}
