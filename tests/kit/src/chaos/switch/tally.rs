//! Counts what the switch has done with packets.

use std::fmt;

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::chaos) struct Tally {
    pub(super) passed: u64,
    pub(super) dropped: u64,
    pub(super) delayed: u64,
    pub(super) reordered: u64,
    pub(super) duplicated: u64,
    pub(super) corrupted: u64,
    /// The ICMP messages that the switch has forwarded. Here, hosts send only one kind: "port
    /// unreachable".
    pub(in crate::chaos) refused: u64,
}

impl Tally {
    pub(in crate::chaos) fn since(&self, earlier: &Self) -> Self {
        Self {
            passed: self.passed - earlier.passed,
            dropped: self.dropped - earlier.dropped,
            delayed: self.delayed - earlier.delayed,
            reordered: self.reordered - earlier.reordered,
            duplicated: self.duplicated - earlier.duplicated,
            corrupted: self.corrupted - earlier.corrupted,
            refused: self.refused - earlier.refused,
        }
    }

    /// Returns whether all packets arrived unchanged and in time.
    pub(in crate::chaos) fn is_clean(&self) -> bool {
        self.faults().is_empty()
    }

    /// Describes each kind of fault that has happened.
    fn faults(&self) -> Vec<String> {
        let counts = [
            (self.dropped, "dropped"),
            (self.delayed, "delayed"),
            (self.reordered, "overtaken"),
            (self.duplicated, "doubled"),
            (self.corrupted, "corrupted"),
        ];
        counts
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"))
            .collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.passed + self.dropped;
        if self.is_clean() {
            return write!(f, "none touched of {all} packets");
        }
        write!(f, "{} of {all} packets", self.faults().join(", "))
    }
}
