//! Lets a future withdraw its request, wherever the request is by then.

use std::{mem, sync::Arc};

use parking_lot::Mutex;

#[derive(Clone, Default)]
pub(super) struct Withdrawal(Arc<Mutex<Stage>>);

#[derive(Default)]
enum Stage {
    #[default]
    Unsent,
    /// The function withdraws the request.
    Sent(Box<dyn FnOnce() + Send>),
    Withdrawn,
}

impl Withdrawal {
    pub(super) fn withdraw(&self) {
        let before = mem::replace(&mut *self.0.lock(), Stage::Withdrawn);
        if let Stage::Sent(withdraw) = before {
            withdraw();
        }
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        matches!(*self.0.lock(), Stage::Withdrawn)
    }

    /// Notes how the request can be withdrawn now. Does so at once if the caller has asked for it
    /// meanwhile.
    pub(super) fn note_sent(&self, withdraw: impl FnOnce() + Send + 'static) {
        let mut stage = self.0.lock();
        if matches!(*stage, Stage::Withdrawn) {
            drop(stage);
            withdraw();
        } else {
            *stage = Stage::Sent(Box::new(withdraw));
        }
    }
}
