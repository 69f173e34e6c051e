//! Remembers which messages to one peer are lost, until `flush` has reported that.
//!
//! A loss is reported in two ways. The first serves a thread that flushes for others: each `flush`
//! that is waiting reports the loss, or else the next one does. That alone would let one thread
//! take the error of another. So each thread that has sent a lost message also hears of it in its
//! own next `flush`, unless one of its calls has reported it before.

use std::{collections::BTreeMap, sync::Arc};

use crate::transport::{
    session::outbox::{MAX_REFUSALS, Undelivered},
    threads::tag::PerThread,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The peer had no such application.
    Refused,
    /// The connection ended, so the messages may have arrived.
    Disconnected,
}

impl Cause {
    fn of(lost: &Undelivered) -> Self {
        if lost.was_refused {
            Self::Refused
        } else {
            Self::Disconnected
        }
    }
}

/// The losses of one application.
#[derive(Debug, Default)]
struct Loss {
    messages: u64,
    /// How many of the messages some `flush` has reported.
    reported: u64,
    latest_cause: Option<Cause>,
    /// The threads that have yet to hear of the loss of their own messages.
    senders: PerThread<Cause>,
}

/// The losses by the name of their application.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<Arc<str>, Loss>);

impl Losses {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn of(&mut self, app: &Arc<str>) -> &mut Loss {
        self.0.entry(Arc::clone(app)).or_default()
    }

    /// Adds messages for the next `flush` of any thread to report.
    pub(super) fn add(&mut self, lost: &Undelivered) {
        let loss = self.of(&lost.app);
        loss.messages += lost.messages;
        loss.latest_cause = Some(Cause::of(lost));
    }

    /// Notes that each sender of these messages must hear of their loss.
    pub(super) fn add_senders(&mut self, lost: &Undelivered) {
        // A refusal must not hide that other messages of the thread may have arrived.
        let cause = |earlier| match earlier {
            Some(Cause::Disconnected) => Cause::Disconnected,
            Some(Cause::Refused) | None => Cause::of(lost),
        };
        self.of(&lost.app).senders.update(&lost.senders, cause);
    }

    /// Keeps the map within [`MAX_REFUSALS`] entries, if need be by forgetting the applications
    /// that are not registered. The event about the end of the connection still counts their
    /// messages.
    pub(super) fn trim(&mut self, is_registered: impl Fn(&str) -> bool) {
        if self.0.len() > MAX_REFUSALS {
            self.0
                .retain(|_, loss| loss.messages > 0 || loss.senders.has_running_thread());
        }
        if self.0.len() > MAX_REFUSALS {
            self.0.retain(|app, _| is_registered(app));
        }
    }

    /// Returns how many lost messages of `app` some `flush` has reported so far.
    pub(super) fn reported(&self, app: &str) -> u64 {
        self.0.get(app).map_or(0, |loss| loss.reported)
    }

    /// Returns the cause if more than `known` messages of `app` are lost. The caller must report
    /// it.
    pub(super) fn report_beyond(&mut self, app: &str, known: u64) -> Option<Cause> {
        let loss = self.0.get_mut(app).filter(|loss| loss.messages > known)?;
        loss.reported = loss.messages;
        loss.latest_cause
    }

    /// Returns the cause if messages of the current thread are lost. The caller must report it.
    pub(super) fn report_own(&mut self, app: &str) -> Option<Cause> {
        self.0.get_mut(app)?.senders.take_own()
    }

    /// Notes that `send` reports a refusal to the current thread. That says nothing about a broken
    /// connection, which stays for `flush` to report.
    pub(super) fn report_own_refusal(&mut self, app: &str) {
        if let Some(loss) = self.0.get_mut(app)
            && loss.senders.own() == Some(Cause::Refused)
        {
            loss.senders.take_own();
        }
    }

    /// Returns true if a `flush` of the current thread has a loss to report.
    pub(super) fn has_unreported(&self, app: &str) -> bool {
        self.0
            .get(app)
            .is_some_and(|loss| loss.reported < loss.messages || loss.senders.own().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::threads::tag::ThreadTag;

    /// Describes one lost message of the current thread.
    fn own_message(app: &str, was_refused: bool) -> Undelivered {
        Undelivered {
            app: app.into(),
            messages: 1,
            was_refused,
            senders: Vec::from_iter(ThreadTag::with_current(ThreadTag::clone)),
        }
    }

    #[test]
    fn a_refusal_never_hides_a_broken_connection_from_a_sender() {
        for order in [[true, false], [false, true]] {
            let mut losses = Losses::default();
            for was_refused in order {
                losses.add_senders(&own_message("orders", was_refused));
            }

            losses.report_own_refusal("orders");
            assert!(losses.has_unreported("orders"));
            assert_eq!(losses.report_own("orders"), Some(Cause::Disconnected));
            assert!(!losses.has_unreported("orders"));
        }
    }

    #[test]
    fn refusals_that_were_reported_do_not_evict_the_loss_of_a_client() {
        let mut losses = Losses::default();
        losses.add(&own_message("orders", false));
        for number in 0..2 * MAX_REFUSALS {
            let app = number.to_string();
            losses.add_senders(&own_message(&app, true));
            losses.trim(|_| false);
            losses.report_own_refusal(&app);
        }
        assert_eq!(losses.report_beyond("orders", 0), Some(Cause::Disconnected));
    }

    #[test]
    fn a_thread_that_never_flushes_fills_no_memory_with_names() {
        let mut losses = Losses::default();
        for number in 0..2 * MAX_REFUSALS {
            losses.add_senders(&own_message(&number.to_string(), true));
            losses.trim(|app| app == "0");
            assert!(losses.0.len() <= MAX_REFUSALS);
        }
        assert_eq!(losses.report_own("0"), Some(Cause::Refused));
    }
}
