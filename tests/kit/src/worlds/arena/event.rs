//! What can be on the clock, and which function handles it.

use nodosum::CloseReason;

use super::{
    Arena, bare::Call, connection::EndId, gossip::Datagram, node::Life, streams::Payload,
    time::PackedTime,
};

pub(super) enum Event {
    Timer {
        node: usize,
    },
    Datagram(Box<Datagram>),
    Call(Box<Call>),
    /// The name of a seed has been looked up.
    Resolved {
        node: usize,
        seed: u32,
    },
    /// The first packet of a handshake arrives at the accepting end.
    Dialed(EndId),
    /// The handshake that this end has dialed must be complete by now.
    HandshakeDeadline(EndId),
    Up(EndId),
    Packet {
        to: EndId,
        payload: Box<Payload>,
        retries: u8,
    },
    /// It is time for the node to ping all its connections.
    PingRound {
        node: usize,
        life: Life,
    },
    StallCheck {
        end: EndId,
        silent_since: PackedTime,
    },
    /// The peer answers a ping by saying that it does not know the connection.
    Reset(EndId),
    /// The peer's host answers a ping by saying that the port is closed.
    Refused(EndId),
    Down {
        end: EndId,
        reason: Box<CloseReason>,
    },
}

// Millions of events can be pending, so what is large goes into a box.
const _: () = assert!(size_of::<Event>() <= 16);

impl Arena {
    pub(super) fn handle_event(&mut self, event: Event) {
        if let Some(node) = self.receiver_of(&event)
            && let Some(backlog) = &mut self.nodes[node].backlog
        {
            backlog.push_incoming(event);
            return;
        }

        match event {
            Event::Timer { node } => self.handle_timer(node),
            Event::Datagram(datagram) => self.handle_datagram(&datagram),
            Event::Call(call) => self.handle_call(call),
            Event::Resolved { node, seed } => self.handle_resolved(node, seed as usize),
            Event::Dialed(acceptor) => self.handle_dialed(acceptor),
            Event::HandshakeDeadline(dialer) => self.handle_handshake_deadline(dialer),
            Event::Up(end) => self.handle_up(end),
            Event::Packet {
                to,
                payload,
                retries,
            } => self.handle_packet(to, payload, retries),
            Event::PingRound { node, life } => self.handle_ping_round(node, life),
            Event::StallCheck { end, silent_since } => self.handle_stall_check(end, silent_since),
            Event::Reset(end) => self.handle_reset(end),
            Event::Refused(end) => self.handle_refused(end),
            Event::Down { end, reason } => self.handle_down(end, &reason),
        }
    }

    /// Returns the node for which the event must wait if that node is deaf.
    fn receiver_of(&self, event: &Event) -> Option<usize> {
        match event {
            Event::Timer { .. } | Event::HandshakeDeadline(_) => None,
            Event::Datagram(datagram) => Some(datagram.to),
            Event::Call(call) => Some(call.to),
            Event::Resolved { node, .. } | Event::PingRound { node, .. } => Some(*node),
            Event::Dialed(end)
            | Event::Up(end)
            | Event::Packet { to: end, .. }
            | Event::StallCheck { end, .. }
            | Event::Reset(end)
            | Event::Refused(end)
            | Event::Down { end, .. } => Some(self.ends[*end].node),
        }
    }
}
