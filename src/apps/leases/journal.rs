//! What the log says about leases. Entries are collected under the lock, and logged after it is
//! released.

use std::{sync::Arc, time::Duration};

use crate::lease::{Fence, LeaseLoss, LeaseWarning};

#[derive(Debug)]
pub(super) enum Entry {
    Starting { votes_in: Duration },
    WaitsForHolder { votes_in: Duration },
    Voting,
    Gained(Arc<str>, Fence),
    Released(Arc<str>, Fence),
    Lost(Arc<str>, Fence, LeaseLoss),
    Warning(LeaseWarning),
}

impl Entry {
    pub(super) fn log(self) {
        match self {
            Self::Starting { votes_in } => {
                log::info!(target: "nodosum::lease", votes_in:? = votes_in;
                    "this voter waits until the votes of any previous process have expired");
            }
            Self::WaitsForHolder { votes_in } => {
                log::info!(target: "nodosum::lease", votes_in:? = votes_in;
                    "this voter waits longer, because a lease was held with a longer lease_time than its own");
            }
            Self::Voting => log::info!(target: "nodosum::lease", "this voter votes"),
            Self::Gained(name, fence) => {
                log::info!(target: "nodosum::lease", lease = &*name, fence = fence.0; "lease gained");
            }
            Self::Released(name, fence) => {
                log::info!(target: "nodosum::lease", lease = &*name, fence = fence.0; "lease released");
            }
            Self::Lost(name, fence, loss) => {
                let level = match loss {
                    LeaseLoss::Expired(_) => log::Level::Warn,
                    LeaseLoss::Stopped => log::Level::Info,
                };
                log::log!(target: "nodosum::lease", level, lease = &*name, fence = fence.0, reason:% = loss; "lease lost");
            }
            Self::Warning(warning) => {
                log::warn!(target: "nodosum::lease", reason:% = warning; "check the voters");
            }
        }
    }
}
