//! Reports to people whether this node is in contact with its cluster, and whom it misses.

use std::time::{Duration, Instant};

use crate::{observe::contact::NoContact, reactor::Reactor};

/// How many missing members the status names. The list is made in each turn, and thousands can be missing.
const MAX_MISSING_SHOWN: usize = 64;

/// A shorter loss of contact is not logged. It happens whenever the only peer restarts, or a first one connects.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// A time without contact.
pub(super) struct Outage {
    since: Instant,
    is_logged: bool,
}

impl Reactor {
    pub(super) fn report_contact(&mut self, now: Instant) {
        let snapshot = &self.shared.snapshot;
        snapshot.show_missing_members(self.cluster.missing().take(MAX_MISSING_SHOWN).collect());

        match snapshot.standing().contact {
            Ok(()) => {
                if let Some(outage) = self.outage.take().filter(|it| it.is_logged) {
                    log::info!(target: "node", after_seconds = (now - outage.since).as_secs();
                        "in contact with the cluster again");
                }
            }
            Err(why @ (NoContact::Minority { .. } | NoContact::Displaced)) => {
                let outage = self.outage.get_or_insert(Outage {
                    since: now,
                    is_logged: false,
                });
                // Probes and dials wake such a node often enough.
                if !outage.is_logged && now >= outage.since + WARN_AFTER {
                    outage.is_logged = true;
                    log::warn!(target: "node", reason:% = why; "out of contact with the cluster");
                }
            }
            Err(
                NoContact::Joining
                | NoContact::NoSeedReached
                | NoContact::Stalled
                | NoContact::Left,
            ) => {}
        }
    }
}
