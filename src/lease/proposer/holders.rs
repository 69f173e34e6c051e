//! Whom the voters name as the holders of the leases that this node claims.
//!
//! A voter tells a change of the holder to only one claim of each process, so that a handover costs
//! the same however many claims wait. So the claims to one lease share this news.

use std::collections::{BTreeMap, BTreeSet};

use crate::{lease::ClaimId, names::NodeId};

#[derive(Debug, Default)]
pub(super) struct NamedHolders(BTreeMap<String, Claimed>);

#[derive(Debug, Default)]
struct Claimed {
    claims: usize,
    /// The holder in the latest ballot of each voter that names one.
    by_voter: BTreeMap<NodeId, NodeId>,
    /// The claims whose callers wait for such news.
    listeners: BTreeSet<ClaimId>,
}

impl NamedHolders {
    pub(super) fn add_claim(&mut self, name: &str) {
        self.0.entry(name.to_owned()).or_default().claims += 1;
    }

    pub(super) fn remove_claim(&mut self, name: &str, id: ClaimId) {
        let lease = self.claimed(name);
        lease.claims -= 1;
        lease.listeners.remove(&id);
        if lease.claims == 0 {
            self.0.remove(name);
        }
    }

    pub(super) fn listen(&mut self, name: &str, id: ClaimId) {
        self.claimed(name).listeners.insert(id);
    }

    /// Notes whom a ballot names. If that is a new holder, returns the claims that have listened
    /// for one.
    pub(super) fn note(
        &mut self,
        name: &str,
        voter: &NodeId,
        holder: Option<&NodeId>,
    ) -> BTreeSet<ClaimId> {
        let lease = self.claimed(name);
        match holder {
            None => {
                lease.by_voter.remove(voter);
            }
            Some(holder) if lease.by_voter.get(voter) != Some(holder) => {
                lease.by_voter.insert(voter.clone(), holder.clone());
                return std::mem::take(&mut lease.listeners);
            }
            Some(_) => {}
        }
        BTreeSet::new()
    }

    pub(super) fn get(&self, name: &str, voter: &NodeId) -> Option<&NodeId> {
        self.0.get(name)?.by_voter.get(voter)
    }

    fn claimed(&mut self, name: &str) -> &mut Claimed {
        self.0.get_mut(name).expect("`add_claim` has counted it")
    }
}
