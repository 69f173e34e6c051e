//! Confirms the [late](crate::delivery::late) messages of a stopping node when its program has taken them, or refuses them.
//!
//! A stream has one count of confirmed messages, and its refusal covers all the others. So it can be refused only when each
//! of its late messages is taken or withdrawn. Until then, it drops what still comes.
//!
//! A message is taken back only if its sender has recalled it, or if a sender waits and no handler will get to it. Any other
//! stays in the inbox, where the program can read it even after the stop. This node cannot tell for which of its streams a
//! sender waits, and nobody would send the messages of the others to another node.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use super::incoming::Incoming;
use crate::{
    delivery::{
        inbox::Inbox,
        late::{Fate, Ticket},
    },
    transport::session::Session,
};

/// After this time without a take, the reader of an inbox may be the thread that waits for the peer. It is short, because that
/// thread's call has a timeout too.
const BLOCKED_AFTER: Duration = Duration::from_millis(100);

/// A sender holds up to 1,024 bytes back while more than 2,048 messages are unconfirmed, and the stop would refuse those. So
/// only this many messages of a stream wait for the program. A `flush` still waits, because they are the newest.
const MAX_TICKETS: usize = 1_024;

/// The late messages of one stream that are not confirmed yet.
pub(super) struct Unconfirmed {
    inbox: Arc<Inbox>,
    /// How many messages of the stream precede the first ticket.
    confirmed: u64,
    tickets: VecDeque<Ticket>,
    is_recalled: bool,
}

/// What the stop knows when it looks at the late messages of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Settlement {
    pub(crate) now: Instant,
    /// After this time without a take, the reader of a channel counts as gone. `None` at the end of the stop.
    pub(crate) max_standstill: Option<Duration>,
    /// True if the program may take the messages only after the peer's `flush` has ended. That holds while a reply may depend
    /// on them, while the program awaits one from that peer, and for a peer that stops too, because each would wait for the other.
    pub(crate) must_confirm_now: bool,
    /// True if some thread of the program waits for the peer's answer to a query, for its lease, or for it to read.
    pub(crate) is_peer_awaited: bool,
}

impl Settlement {
    /// Returns true if the peer's `flush` and the reader of an inbox with this standstill may wait for each other.
    fn may_deadlock(&self, standstill: Duration) -> bool {
        let has_time_left = self.max_standstill.is_some();
        let is_blocked = self.is_peer_awaited && standstill >= BLOCKED_AFTER;
        self.must_confirm_now || (is_blocked && has_time_left)
    }
}

impl Incoming {
    /// Counts a message that has reached its inbox during a stop.
    pub(super) fn hold_confirmation(&mut self, inbox: Arc<Inbox>, ticket: Ticket) {
        let confirmed = self.delivered;
        let unconfirmed = self.unconfirmed.get_or_insert_with(|| {
            Box::new(Unconfirmed {
                inbox,
                confirmed,
                tickets: VecDeque::new(),
                is_recalled: false,
            })
        });
        unconfirmed.tickets.push_back(ticket);
        self.delivered += 1;
    }

    /// Returns the number of messages that the peer may learn of.
    pub(super) fn confirmed(&self) -> u64 {
        self.unconfirmed
            .as_ref()
            .map_or(self.delivered, |it| it.confirmed)
    }

    pub(crate) fn holds_confirmations(&self) -> bool {
        self.unconfirmed.is_some()
    }
}

impl Unconfirmed {
    fn confirm_taken(&mut self) {
        while self.tickets.front().map(Ticket::fate) == Some(Fate::Taken) {
            self.tickets.pop_front();
            self.confirmed += 1;
        }
    }

    fn confirm_all_but(&mut self, newest: usize) {
        let count = self.tickets.len().saturating_sub(newest);
        self.tickets.drain(..count);
        self.confirmed += count as u64;
    }

    fn are_all_withdrawn(&self) -> bool {
        self.tickets.iter().all(|it| it.fate() == Fate::Withdrawn)
    }
}

impl Session {
    /// Confirms and refuses what it can. Returns true if it has refused messages that the peer had not recalled itself.
    #[cold]
    pub(crate) fn settle_late_messages(&mut self, settlement: &Settlement) -> bool {
        let is_recalled_by_peer = self.has_peer_recalled();
        let is_awaited = !self.inbound.confirmations.may_delay;
        let knows_stops = self.reports_flush();
        // The removal of a CA closes a replaced connection after a while, and further messages wait for its end.
        let is_replaced = self.phase.is_draining() && settlement.max_standstill.is_some();
        let mut is_interrupted = false;
        let mut advanced = Vec::new();

        for (id, stream) in &mut self.inbound.streams {
            let Some(stream) = stream else {
                continue;
            };
            let Some(mut late) = stream.unconfirmed.take() else {
                continue;
            };
            let confirmed_before = late.confirmed;
            let standstill = late.inbox.late_standstill(settlement.now);

            // An older peer may go on sending until it sees the refusal, which must therefore not wait.
            let must_refuse_now = stream.refused && !knows_stops && !is_awaited;
            if !late.is_recalled {
                if settlement.may_deadlock(standstill) || must_refuse_now || is_replaced {
                    late.confirm_all_but(0);
                } else if !is_recalled_by_peer {
                    late.confirm_all_but(MAX_TICKETS);
                }
            }

            let is_at_rest = settlement.max_standstill.is_none_or(|it| standstill >= it);
            let is_too_late =
                settlement.max_standstill.is_none() && late.inbox.is_read_by_handlers();
            if !late.is_recalled && (is_recalled_by_peer || (is_awaited && is_too_late)) {
                late.is_recalled = true;
                late.tickets.iter().for_each(Ticket::recall);
            }
            if late.is_recalled {
                late.inbox.withdraw_recalled(is_at_rest);
            }

            late.confirm_taken();
            if late.confirmed > confirmed_before {
                advanced.push(*id);
            }
            if !late.are_all_withdrawn() {
                if late.is_recalled {
                    stream.drop_rest();
                }
                stream.unconfirmed = Some(late);
                continue;
            }

            if !late.tickets.is_empty() {
                stream.delivered = late.confirmed;
                stream.drop_rest();
                if !is_recalled_by_peer {
                    is_interrupted = true;
                }
            }
            if stream.refused {
                stream.refuse(*id, &mut self.outbox);
            }
        }

        for id in advanced {
            self.note_delivered(id, settlement.now);
            self.confirm();
        }
        is_interrupted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a settlement needs some instant")]
    fn an_awaited_peer_gets_no_promise_while_the_program_reads_or_when_the_time_is_up() {
        let minute = Duration::from_secs(60);
        let awaited = Settlement {
            now: Instant::now(),
            max_standstill: Some(minute),
            must_confirm_now: false,
            is_peer_awaited: true,
        };
        assert!(awaited.may_deadlock(BLOCKED_AFTER));
        assert!(!awaited.may_deadlock(BLOCKED_AFTER / 2));

        let at_the_end = Settlement {
            max_standstill: None,
            ..awaited
        };
        assert!(!at_the_end.may_deadlock(minute));

        let not_awaited = Settlement {
            is_peer_awaited: false,
            ..awaited
        };
        assert!(!not_awaited.may_deadlock(minute));
    }
}
