//! The threads that wait for the answers to a question.
//!
//! An answer wakes only the threads that have asked for it. Hundreds of threads that woke at each
//! answer would keep the renewals of held leases from getting the lock.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::{Condvar, MutexGuard};

use super::Ledger;
use crate::lease::Question;

#[derive(Debug, Default)]
pub(super) struct Sleepers(BTreeMap<Question, Arc<Condvar>>);

impl Sleepers {
    /// Releases the lock until `question` gets an answer, the node stops, or `deadline` passes.
    pub(super) fn sleep(state: &mut MutexGuard<'_, Ledger>, question: Question, deadline: Instant) {
        let answered = Arc::clone(state.sleepers.0.entry(question).or_default());
        answered.wait_until(state, deadline);

        // Several threads can wait for one campaign. The last of them removes the entry.
        drop(answered);
        if Arc::strong_count(&state.sleepers.0[&question]) == 1 {
            state.sleepers.0.remove(&question);
        }
    }

    pub(super) fn wake(&self, question: Question) {
        if let Some(answered) = self.0.get(&question) {
            answered.notify_all();
        }
    }

    pub(super) fn wake_all(&self) {
        for answered in self.0.values() {
            answered.notify_all();
        }
    }
}
