//! Lets `nodosum wait` sleep until its conditions may have changed. Checking them costs time for
//! each member and guest, but comparing two revisions does not.

use std::time::{Duration, Instant};

use super::Node;
use crate::{
    cluster::Standing,
    lease::VoterState,
    snapshot::{Stage, Versions},
    sys::clock::deadline_after,
};

/// Stands for the members, their applications and connections, and this node's own condition.
#[derive(Debug, PartialEq, Eq)]
pub struct Revision {
    members: Versions,
    stage: Stage,
    standing: Standing,
    is_voting: bool,
    reaches_quorum: Option<bool>,
}

impl Node {
    /// Returns the present revision. Only the program `nodosum` uses this call.
    #[doc(hidden)]
    pub fn revision(&self) -> Revision {
        let snapshot = self.snapshot();
        let leases = self.lease_service().ok();
        Revision {
            members: snapshot.versions(),
            stage: snapshot.stage(),
            standing: snapshot.standing(),
            is_voting: self.voter_state() == Some(VoterState::Voting),
            reaches_quorum: leases.and_then(|it| it.reaches_quorum()),
        }
    }

    /// Waits for a revision other than `seen`, and returns false at the timeout. Only the program
    /// `nodosum` uses this call.
    #[doc(hidden)]
    pub fn await_revision(&self, seen: &Revision, timeout: Duration) -> bool {
        let deadline = deadline_after(Instant::now(), timeout);
        self.snapshot()
            .await_condition(deadline, || self.revision() != *seen)
    }
}
