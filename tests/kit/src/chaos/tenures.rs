//! Records who held which lease. No two processes may hold a lease at the same time, and fencing
//! tokens must rise.

use std::{collections::BTreeMap, time::Duration};

use super::books::ProcessId;

/// A process was seen to hold a lease from `first` to `last`. These are times since the boot, which
/// all hosts share.
#[derive(Debug)]
struct Tenure {
    holder: ProcessId,
    first: Duration,
    last: Duration,
}

#[derive(Default)]
pub(super) struct Tenures {
    /// The tenures of each lease by their fencing tokens.
    leases: BTreeMap<String, BTreeMap<u64, Tenure>>,
    shared_tokens: Vec<String>,
}

impl Tenures {
    /// Notes that a process held a lease at the time `at`.
    pub(super) fn record(&mut self, holder: ProcessId, lease: &str, token: u64, at: Duration) {
        let tenures = self.leases.entry(lease.to_owned()).or_default();
        let tenure = tenures.entry(token).or_insert(Tenure {
            holder,
            first: at,
            last: at,
        });
        tenure.last = tenure.last.max(at);

        if tenure.holder != holder {
            self.shared_tokens
                .push(format!("{holder:?} and {tenure:?} have the fence {token}"));
        }
    }

    /// Returns how often a lease went from one holder to the next.
    pub(super) fn handovers(&self) -> usize {
        self.leases.values().map(|tenures| tenures.len() - 1).sum()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let mut violations = self.shared_tokens.clone();
        for (lease, tenures) in &self.leases {
            for (tenure, next) in tenures.values().zip(tenures.values().skip(1)) {
                if tenure.last >= next.first {
                    violations.push(format!("two hold {lease}: {tenure:?} and {next:?}"));
                }
            }
        }
        violations
    }
}
