//! Recognises the second copy of one SIGTERM.
//!
//! systemd stops a container by signalling each of its processes. The child of the container's init
//! then gets SIGTERM twice: directly, and passed on. It must not take that for the second signal
//! with which a person demands haste.

use std::{os::unix::process::parent_id, time::Duration};

use signal_hook::consts::signal::SIGTERM;

use crate::print::Deadline;

/// The copies come within milliseconds, or a few periods of a CPU limit apart.
const WINDOW: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct DuplicateSignal {
    expected_until: Option<Deadline>,
}

impl DuplicateSignal {
    /// Notes a signal. Returns true if it only repeats the previous one.
    pub(crate) fn check(&mut self, signal: i32) -> bool {
        if signal != SIGTERM || parent_id() != 1 {
            return false;
        }
        if self
            .expected_until
            .take()
            .is_some_and(|until| !until.is_over())
        {
            return true;
        }
        self.expected_until = Some(Deadline::after(WINDOW));
        false
    }
}
