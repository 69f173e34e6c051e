//! Charges large messages, requests and replies to the budget, and lets them [take turns](crate::delivery::assembly).

use std::time::Instant;

use super::incoming::Incoming;
use crate::{
    delivery::assembly::{Assembly, UnitKind},
    transport::session::{Host, Session, Turn},
    wire::framing::{MAX_FRAME_BYTES, RequestHead, StreamKind},
};

impl Incoming {
    fn unit_kind(&self) -> Option<UnitKind> {
        match self.kind()? {
            StreamKind::Messages => Some(UnitKind::Message),
            StreamKind::Requests | StreamKind::LargeRequest => Some(UnitKind::Request),
            StreamKind::Replies | StreamKind::LargeReply => Some(UnitKind::Reply),
            StreamKind::Control | StreamKind::Sync | StreamKind::Raw => None,
        }
    }

    /// Charges the unit that is partial or blocked, unless it is small.
    pub(super) fn charge_unit(&mut self, host: &dyn Host) {
        let bytes = self.partial_bytes() - self.leftover.len();
        if bytes <= MAX_FRAME_BYTES || self.refused {
            self.assembly = None;
            return;
        }

        if self.assembly.is_none() {
            self.assembly = self
                .unit_kind()
                .map(|kind| host.begin_assembly(self.app(), kind));
        }
        if let Some(assembly) = &self.assembly {
            assembly.set_bytes(bytes);
        }
    }

    /// Returns true if this node holds the stream up, not its sender.
    pub(crate) fn is_held_up(&self) -> bool {
        self.blocked.is_some() || self.assembly.as_ref().is_some_and(Assembly::is_waiting)
    }
}

impl Session {
    /// Returns true if the rest of a partial unit must stay unread for now.
    pub(super) fn awaits_turn(&self, turn: &Turn<'_>, id: u64, incoming: &mut Incoming) -> bool {
        // One window arrives in any case, so nothing is saved by holding up a smaller unit.
        if incoming.decoder.buffered() as u64 <= self.config.stream_window {
            return false;
        }
        if !self.quic.stream_readable(id) {
            return false;
        }

        incoming.charge_unit(turn.host);
        if incoming.assembly.as_mut().is_none_or(Assembly::may_grow) {
            return false;
        }

        // Little more can come, and the stream must reach its end.
        let is_ending = self.quic.peer_error().is_some() || self.has_expired(incoming, turn.now);
        if is_ending && let Some(assembly) = &mut incoming.assembly {
            assembly.leave_queue();
        }
        !is_ending
    }

    fn has_expired(&self, incoming: &Incoming, now: Instant) -> bool {
        incoming.is(StreamKind::LargeRequest)
            && RequestHead::decode(incoming.decoder.partial_unit())
                .is_ok_and(|head| self.life.peer_clock.timing(now, &head).deadline < now)
    }

    /// Takes the turn from each partial unit of which nothing has arrived since the last call.
    pub(crate) fn end_silent_turns(&mut self) {
        for stream in self.inbound.streams.values_mut().flatten() {
            if stream.blocked.is_none()
                && let Some(assembly) = &mut stream.assembly
            {
                assembly.yield_if_silent();
            }
        }
    }
}
