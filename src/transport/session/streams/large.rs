//! Charges large messages, requests and replies to the budget, and decides which of them are read while
//! [memory is short](crate::delivery::assembly).
//!
//! A request then grows beyond its first window only if it is its caller's oldest, and the inbox would admit that caller now.
//! So only the inbox decides among callers, as it does for small requests.

use super::incoming::Incoming;
use crate::{
    delivery::assembly::{Assembly, UnitKind},
    transport::session::{Admitted, Cycle, Host, Refusal, Session},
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
        if let Some(assembly) = &mut self.assembly {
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
    pub(super) fn must_hold_up(
        &mut self,
        cycle: &mut Cycle<'_>,
        id: u64,
        incoming: &mut Incoming,
    ) -> Result<bool, Refusal> {
        // One window arrives in any case, so nothing is saved by holding up a smaller unit.
        if incoming.decoder.buffered() as u64 <= self.config.stream_window {
            return Ok(false);
        }

        incoming.awaits_older_request = false;
        if !self.quic.stream_readable(id) {
            return Ok(false);
        }

        incoming.charge_unit(cycle.host);
        let request = incoming.next_request();
        let Some(assembly) = &mut incoming.assembly else {
            return Ok(false);
        };

        // Little more can come, and the stream must reach its end.
        if self.quic.peer_error().is_some() {
            assembly.leave_queue();
            return Ok(false);
        }

        let Some(head) = request else {
            return Ok(!assembly.may_grow());
        };
        if !assembly.is_memory_short() {
            return Ok(false);
        }
        self.must_hold_up_request(cycle, incoming, &head)
    }

    #[cold]
    fn must_hold_up_request(
        &mut self,
        cycle: &mut Cycle<'_>,
        incoming: &mut Incoming,
        head: &RequestHead,
    ) -> Result<bool, Refusal> {
        if self.inbound.early_withdrawals.take(head.id) {
            self.count(|counts| counts.requests_withdrawn += 1);
            incoming.skip_request();
            return Ok(false);
        }

        let timing = self.life.peer_clock.timing(cycle.now, head);
        let is_expired = timing.deadline < cycle.now;
        if is_expired {
            self.check_peer_clock(cycle.now);
        }

        // A caller aborts the stream of an expired request, and that stream must reach its end.
        let is_ending = is_expired && incoming.is(StreamKind::LargeRequest);
        if !is_ending {
            if self.has_older_request(incoming) {
                incoming.awaits_older_request = true;
                return Ok(true);
            }

            let app = incoming.app();
            match cycle
                .host
                .admit_partial_request(app, head, &timing, &mut self.outbox)?
            {
                Admitted::Yes(()) => {}
                Admitted::Later => return Ok(true),
                Admitted::Refused => {
                    incoming.skip_request();
                    return Ok(false);
                }
            }
        }

        if incoming
            .assembly
            .as_mut()
            .is_some_and(Assembly::evict_if_over_budget)
        {
            cycle
                .host
                .refuse_as_overloaded(incoming.app(), head.id, &mut self.outbox);
            incoming.skip_request();
        }
        Ok(false)
    }

    fn has_older_request(&self, incoming: &Incoming) -> bool {
        let Some(own) = incoming.next_request() else {
            return false;
        };
        self.incoming().any(|(_, other)| {
            other.next_request().is_some_and(|it| it.id < own.id) && other.app() == incoming.app()
        })
    }

    /// Asks for another cycle if a request has become its caller's oldest since its stream was visited.
    #[cold]
    pub(super) fn wake_for_oldest_request(&self) {
        for id in &self.inbound.stalled {
            if let Some(incoming) = self.incoming_at(*id)
                && incoming.awaits_older_request
                && !self.has_older_request(incoming)
                && let Some(assembly) = &incoming.assembly
            {
                assembly.wake_connection();
                return;
            }
        }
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
