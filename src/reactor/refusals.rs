//! Logs what this node has refused the holders of guest certificates, and gives back the memory
//! that they have held.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use crate::{names::NodeId, sys::allocator, transport::Context};

/// The log gets one line for each guest and grant in this period, and [`MAX_LINES`] in all.
const PERIOD: Duration = Duration::from_secs(60);
const MAX_LINES: usize = 128;

/// A guest can invent names without end, and must not hide the others with them.
const MAX_LINES_PER_GUEST: usize = 16;

/// The lines of the last period: when each was written, about whom, and for which grant.
#[derive(Default)]
pub(super) struct RefusalLog(VecDeque<(Instant, NodeId, String)>);

impl RefusalLog {
    fn try_acquire(&mut self, now: Instant, guest: &NodeId, needs: &str) -> bool {
        self.0.retain(|(at, ..)| now < *at + PERIOD);
        let of_guest = self.0.iter().filter(|(_, node, _)| node == guest);
        if self.0.len() >= MAX_LINES
            || of_guest.clone().count() >= MAX_LINES_PER_GUEST
            || of_guest.clone().any(|(.., earlier)| earlier == needs)
        {
            return false;
        }
        self.0.push_back((now, guest.clone(), needs.to_owned()));
        true
    }

    pub(super) fn log(&mut self, now: Instant, context: &Context) {
        for (guest, needs) in context.refusals.take_unlogged() {
            if self.try_acquire(now, &guest, &needs) {
                // The guest has chosen the name, and must not add lines to the log.
                let needs = needs.replace(char::is_control, " ");
                log::warn!(target: "nodosum::node", guest:%, needs = needs.as_str();
                    "refused what a guest's certificate does not grant");
            }
        }
    }
}

/// Without this, a series of floods would leave the process with many times their limit.
pub(super) fn return_memory_of_guests(context: &Context) {
    if context
        .counters
        .have_guests_freed_much(&context.config.budgets)
    {
        allocator::return_free_pages();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_gets_one_line_a_minute_for_a_grant_and_hides_no_other() {
        let now = Instant::now();
        let [noisy, quiet] = ["noisy", "quiet"].map(|name| NodeId::new(name).unwrap());
        let mut log = RefusalLog::default();

        let lines = (0..1_000).filter(|it| log.try_acquire(now, &noisy, &format!("call:{it}")));
        assert_eq!(lines.count(), MAX_LINES_PER_GUEST);
        assert!(log.try_acquire(now, &quiet, "call:a"));
        assert!(!log.try_acquire(now, &quiet, "call:a"));
        assert!(log.try_acquire(now + PERIOD, &quiet, "call:a"));
    }
}
