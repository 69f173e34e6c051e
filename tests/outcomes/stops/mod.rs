//! The other side of a stop: what becomes of the work that is under way, for each way in which a
//! program takes it.

pub(crate) mod of_library;
pub(crate) mod of_workers;

use std::{fmt, time::Duration};

use crate::table::BROKEN_RULE;

/// A third of this is far more than a busy host needs for a stop that gives nothing up.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// What one stop has done.
struct Stop {
    /// What the sender has been told.
    result: String,
    /// How many pieces of work were confirmed or answered, and how many the program has handled.
    confirmed: usize,
    handled: usize,
    /// How many the sender has no reason to send elsewhere. That includes plain messages.
    entrusted: usize,
    is_report_clean: bool,
    took: Duration,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = if self.is_report_clean {
            "clean"
        } else {
            "reported"
        };
        let time = if self.took < STOP_TIMEOUT / 3 {
            "quick"
        } else if self.took < STOP_TIMEOUT * 2 / 3 {
            "a third"
        } else {
            "slow"
        };
        write!(
            f,
            "{}, handled {}, {report}, {time}",
            self.result, self.handled
        )?;

        if self.handled < self.confirmed {
            write!(f, ", {BROKEN_RULE} rule 4")?;
        }
        if self.handled < self.entrusted && self.is_report_clean {
            write!(f, ", {BROKEN_RULE} rule 5")?;
        }
        Ok(())
    }
}
