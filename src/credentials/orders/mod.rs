//! The orders that a node holds, and what follows from them.
//!
//! An *order* is a statement that the key of a CA has signed. Nodes merge orders by union. There is
//! no version and no date, so nobody can roll one back, and no clock matters.
//!
//! 1. A node holds an order only while its signer leads back to an *anchor*, which is a CA of the
//!    node's own files. It does so if it is one, or if such a signer has added it. So replacing the
//!    files voids all that a stolen key has signed.
//! 2. A denial is in force unless a lift names its id.
//! 3. A retirement ends the CAs that have added its signer, directly or through others. Their
//!    orders are dropped, except for the additions that lead to that signer. So a retired key can
//!    sign nothing any more.
//! 4. The new CA repeats the denials of the old one first. A node takes the retirement only when it
//!    holds those orders, or a peer could lift denials by withholding them.
//!
//! Only rival retirements of one CA depend on the order of arrival: the first wins. If both
//! counted, a retired key could still add a successor that retires it again.
//!
//! `signing` makes orders, `exchange` passes them on, and `start` holds calls back until a starting
//! node has them.

mod exchange;
mod signing;
mod start;
#[cfg(feature = "ca")]
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use self::exchange::Exchange;
pub(crate) use self::start::{Sources, StartGate};
use crate::{
    names::{CaId, ClusterName, Fingerprint},
    trust::{Authority, Bundle, Identity, Succession, order_id},
    wire::{
        orders::{Action, Audience, Denial, Denied, Id, MAX_ORDER_SIGNATURE_BYTES, Order},
        record::Signed,
    },
};

/// The maximum size of all denials and lifts of one signer. That is room for a full deny-list whose
/// entries were ordered one by one. A new CA has room of its own, and repeats only what is in
/// force.
const MAX_BYTES_PER_SIGNER: usize = 6 << 20;

/// The same for all signers together, which is enough for two.
const MAX_BYTES: usize = 2 * MAX_BYTES_PER_SIGNER;

/// The maximum number of additions and retirements. Each replacement of the CA leaves one behind.
const MAX_ABOUT_CAS: usize = 64;

/// The orders of one node.
#[derive(Debug, Clone)]
pub struct Orders {
    cluster: ClusterName,
    /// What the node gets, by its role.
    audience: Audience,
    anchors: Vec<Authority>,
    /// The orders by their position, which is the order of arrival. So each comes after those that
    /// it depends on.
    log: BTreeMap<u64, Arc<Held>>,
    next_position: u64,
    ids: BTreeMap<Id, u64>,
    /// The CAs that lead back to an anchor, retired or not.
    signers: BTreeMap<Fingerprint, Authority>,
    retired: BTreeSet<Fingerprint>,
    /// Rises when an order may count that did not before.
    epoch: u64,
    totals: Totals,
}

/// An order whose signature is valid.
#[derive(Debug)]
pub struct Held {
    /// The order as it travels.
    pub signed: Signed,
    id: Id,
    signer: Fingerprint,
    action: Action,
    /// The CA that it adds.
    added: Option<Authority>,
}

#[derive(Debug, Clone, Default)]
struct Totals {
    digest: u64,
    digest_for_guests: u64,
    bytes: BTreeMap<Fingerprint, usize>,
    about_cas: usize,
}

/// Why a node does not take an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No honest node sends such an order.
    #[error("the order is malformed, or its signature is wrong")]
    Forged,
    /// The sender may have other CAs than this node.
    #[error("the CA is not among those in the node's ca.pem, and none of those has added it")]
    UnknownSigner,
    /// The sender may not have heard of the retirement.
    #[error("the CA is retired")]
    Retired,
    /// It is for another cluster or only for members, or would make a CA its own predecessor.
    #[error("the order does not apply to this node")]
    Inapplicable,
    /// It retires a CA whose denials this node would then lack.
    #[error("the node lacks the orders that repeat the denials of the old CA")]
    Premature,
    /// There is no room.
    #[error("nodes have no room for more orders; a new CA makes room when it retires this one")]
    Full,
}

/// A denial that no lift has cancelled.
#[derive(Debug, Clone, Copy)]
pub struct InForce<'a> {
    /// The denial.
    pub denial: &'a Denial,
    /// The CA that has signed it.
    pub signer: CaId,
}

impl Held {
    fn is_about_cas(&self) -> bool {
        matches!(self.action, Action::Add { .. } | Action::Retire { .. })
    }

    fn is_for(&self, audience: Audience) -> bool {
        let is_for_members_only = matches!(
            self.action,
            Action::Deny(_, Audience::Members) | Action::Unknown
        );
        audience == Audience::Members || !is_for_members_only
    }

    fn bytes(&self) -> usize {
        self.signed.payload.len() + self.signed.signature.len()
    }
}

impl Totals {
    fn add(&mut self, held: &Held) {
        self.digest ^= held.id.digest();
        if held.is_for(Audience::All) {
            self.digest_for_guests ^= held.id.digest();
        }
        if held.is_about_cas() {
            self.about_cas += 1;
        } else {
            *self.bytes.entry(held.signer).or_default() += held.bytes();
        }
    }

    fn has_room_for(&self, held: &Held) -> bool {
        if held.is_about_cas() {
            return self.about_cas < MAX_ABOUT_CAS;
        }
        let of_signer = self.bytes.get(&held.signer).copied().unwrap_or_default();
        let of_all: usize = self.bytes.values().sum();
        of_signer + held.bytes() <= MAX_BYTES_PER_SIGNER && of_all + held.bytes() <= MAX_BYTES
    }
}

impl Orders {
    /// Begins without orders. A guest has the audience [`Audience::All`].
    pub fn new(cluster: ClusterName, anchors: &Bundle, audience: Audience) -> Self {
        let mut orders = Self {
            cluster,
            audience,
            anchors: anchors.authorities(),
            log: BTreeMap::new(),
            next_position: 0,
            ids: BTreeMap::new(),
            signers: BTreeMap::new(),
            retired: BTreeSet::new(),
            epoch: 0,
            totals: Totals::default(),
        };
        orders.settle();
        orders
    }

    /// Takes those of the saved orders that count.
    #[must_use]
    pub fn with_saved(mut self, saved: Vec<Signed>) -> Self {
        for signed in saved {
            let _ = self.insert(signed);
        }
        self
    }

    /// Returns what the saved orders make of the CAs of `identity`. Spares the work of verifying
    /// the denials among them.
    pub fn succession_in(saved: &[Signed], identity: &Identity) -> Succession {
        let cluster = identity.cluster().clone();
        let mut orders = Self::new(cluster, &identity.anchors(), Audience::Members);
        for signed in saved {
            if let Ok(held) = orders.read(signed.clone())
                && held.is_about_cas()
            {
                // The node has had what a retirement needs when it saved it.
                let _ = orders.verify_and_keep(held);
            }
        }
        orders.succession()
    }

    // ---- changes

    /// Takes an order. Returns false if the node holds it already.
    ///
    /// # Errors
    ///
    /// [`Refusal`] if the order does not count. Only a forged one has cost a signature check.
    pub fn insert(&mut self, signed: Signed) -> Result<bool, Refusal> {
        let held = self.read(signed)?;
        if let Action::Retire {
            needs,
            members_need,
        } = &held.action
        {
            let is_member = self.audience == Audience::Members;
            if !self.holds_all(needs) || (is_member && !self.holds_all(members_need)) {
                return Err(Refusal::Premature);
            }
        }
        self.verify_and_keep(held)
    }

    fn read(&self, signed: Signed) -> Result<Held, Refusal> {
        let order = Order::decode(&signed.payload).map_err(|_| Refusal::Forged)?;
        if signed.signature.len() > MAX_ORDER_SIGNATURE_BYTES {
            return Err(Refusal::Forged);
        }
        if order.cluster != self.cluster {
            return Err(Refusal::Inapplicable);
        }
        Ok(Held {
            id: order_id(&signed),
            signed,
            signer: order.signer,
            action: order.action,
            added: None,
        })
    }

    fn verify_and_keep(&mut self, mut held: Held) -> Result<bool, Refusal> {
        if self.holds(held.id) {
            return Ok(false);
        }
        let signer = self.signers.get(&held.signer);
        let signer = signer.ok_or(Refusal::UnknownSigner)?;
        if self.retired.contains(&held.signer) {
            return Err(Refusal::Retired);
        }
        if !held.is_for(self.audience) {
            return Err(Refusal::Inapplicable);
        }
        if !self.totals.has_room_for(&held) {
            return Err(Refusal::Full);
        }

        if let Action::Add { ca, .. } = &held.action {
            let added = Authority::from_der(ca).ok_or(Refusal::Forged)?;
            if added.key == held.signer || self.predecessors(held.signer).contains(&added.key) {
                return Err(Refusal::Inapplicable);
            }
            held.added = Some(added);
        }
        if !signer.has_signed(&held.signed) {
            return Err(Refusal::Forged);
        }

        let is_about_cas = held.is_about_cas();
        self.totals.add(&held);
        self.ids.insert(held.id, self.next_position);
        self.log.insert(self.next_position, Arc::new(held));
        self.next_position += 1;
        if is_about_cas {
            self.settle();
        }
        Ok(true)
    }

    /// Replaces the anchors, and drops the orders that no longer lead back to one. Returns false if
    /// the anchors have the same keys as before.
    pub fn set_anchors(&mut self, anchors: &Bundle) -> bool {
        let before = std::mem::replace(&mut self.anchors, anchors.authorities());
        let keys = |cas: &[Authority]| BTreeSet::from_iter(cas.iter().map(|ca| ca.key));
        if keys(&before) == keys(&self.anchors) {
            return false;
        }
        self.settle();
        true
    }

    /// Applies rules 1 and 3 after a change of the CAs.
    fn settle(&mut self) {
        self.drop_unrooted();

        let mut retirers = BTreeSet::new();
        for held in self.log.values() {
            if let Action::Retire { .. } = held.action {
                retirers.insert(held.signer);
            }
        }
        let retired: BTreeSet<Fingerprint> = retirers
            .iter()
            .flat_map(|retirer| self.predecessors(*retirer))
            .collect();
        self.log.retain(|_, held| {
            let leads_on = held
                .added
                .as_ref()
                .is_some_and(|added| retirers.contains(&added.key) || retired.contains(&added.key));
            !retired.contains(&held.signer) || leads_on
        });
        self.retired = retired;
        self.drop_unrooted();

        self.epoch += 1;
        self.totals = Totals::default();
        self.ids.clear();
        for (position, held) in &self.log {
            self.totals.add(held);
            self.ids.insert(held.id, *position);
        }
    }

    fn drop_unrooted(&mut self) {
        self.signers = self.anchors.iter().map(|ca| (ca.key, ca.clone())).collect();
        let additions = self.additions();
        while let Some((_, added)) = additions.iter().find(|(signer, added)| {
            self.signers.contains_key(signer) && !self.signers.contains_key(&added.key)
        }) {
            self.signers.insert(added.key, added.clone());
        }
        self.log
            .retain(|_, held| self.signers.contains_key(&held.signer));
    }

    /// Returns each added CA with the key that has added it.
    fn additions(&self) -> Vec<(Fingerprint, Authority)> {
        self.log
            .values()
            .filter_map(|held| Some((held.signer, held.added.clone()?)))
            .collect()
    }

    /// Returns the CAs that have added `ca`, directly or through others.
    fn predecessors(&self, ca: Fingerprint) -> BTreeSet<Fingerprint> {
        let additions = self.additions();
        let mut found = BTreeSet::new();
        while let Some((signer, _)) = additions.iter().find(|(signer, added)| {
            (added.key == ca || found.contains(&added.key)) && !found.contains(signer)
        }) {
            found.insert(*signer);
        }
        found
    }

    // ---- what follows

    /// Returns the denials that are in force, the oldest first.
    pub fn in_force(&self) -> Vec<InForce<'_>> {
        // A denial that two CAs have signed counts once.
        let mut spent = self.lifted();
        let mut in_force = Vec::new();
        for held in self.log.values() {
            let Action::Deny(denials, _) = &held.action else {
                continue;
            };
            let signer = self.signers[&held.signer].id;
            for denial in denials {
                if spent.insert(denial.id) {
                    in_force.push(InForce { denial, signer });
                }
            }
        }
        in_force
    }

    fn lifted(&self) -> BTreeSet<Id> {
        let mut lifted = BTreeSet::new();
        for held in self.log.values() {
            if let Action::Lift(ids) = &held.action {
                lifted.extend(ids);
            }
        }
        lifted
    }

    /// Returns the entries that the orders add to the deny-list of `identity`. No order denies a CA
    /// on which it depends, because the node could then never hear of a lift.
    pub fn entries(&self, identity: &Identity) -> BTreeSet<Fingerprint> {
        let in_force = self.in_force();
        if in_force.is_empty() {
            return BTreeSet::new();
        }
        let of_cas = identity.entries_of_cas();
        in_force
            .iter()
            .flat_map(|it| it.denial.entries())
            .filter(|entry| !of_cas.contains(entry))
            .collect()
    }

    /// Returns a digest of the denials in force. It does not depend on who has signed them.
    pub fn denials_digest(&self) -> u64 {
        let in_force = self.in_force();
        in_force
            .iter()
            .fold(0, |digest, it| digest ^ it.denial.id.digest())
    }

    /// Returns how the orders change the trusted CAs.
    pub fn succession(&self) -> Succession {
        let mut succession = Succession::default();
        for held in self.log.values() {
            if let (Some(ca), Action::Add { link, .. }) = (&held.added, &held.action) {
                succession.add(ca, link);
            }
        }
        for key in &self.retired {
            succession.retire(*key);
        }
        succession
    }

    /// Returns the CAs that have added another one, and so are on their way out.
    pub fn replaced(&self) -> BTreeSet<CaId> {
        let additions = self.additions();
        additions
            .iter()
            .map(|(signer, _)| self.signers[signer].id)
            .collect()
    }

    /// Returns each CA that has added another one and is not retired yet, with that other one.
    pub(crate) fn replacements(&self) -> Vec<(CaId, CaId)> {
        self.additions()
            .iter()
            .filter(|(signer, _)| !self.retired.contains(signer))
            .map(|(signer, added)| (self.signers[signer].id, added.id))
            .collect()
    }

    /// Returns the CAs that a retirement by `ca` ends, or has ended.
    pub fn before(&self, ca: &Authority) -> Vec<CaId> {
        let predecessors = self.predecessors(ca.key);
        predecessors.iter().map(|it| self.signers[it].id).collect()
    }

    /// Returns true if `ca` has retired those before it.
    pub fn has_retirement_by(&self, ca: &Authority) -> bool {
        let mut of_ca = self.log.values().filter(|held| held.signer == ca.key);
        of_ca.any(|held| matches!(held.action, Action::Retire { .. }))
    }

    /// Returns true if a denial of `denied` has been lifted.
    pub fn has_lifted(&self, denied: &Denied) -> bool {
        let lifted = self.lifted();
        self.log.values().any(|held| match &held.action {
            Action::Deny(denials, _) => denials
                .iter()
                .any(|it| it.denied == *denied && lifted.contains(&it.id)),
            _ => false,
        })
    }

    // ---- the set itself

    /// Returns all orders. Another node can take them one after the other.
    pub fn all(&self) -> Vec<Arc<Held>> {
        self.log.values().cloned().collect()
    }

    /// Returns the same for the additions and retirements.
    pub fn about_cas(&self) -> Vec<Signed> {
        let about_cas = self.log.values().filter(|held| held.is_about_cas());
        about_cas.map(|held| held.signed.clone()).collect()
    }

    /// Returns true if the node holds no order.
    pub fn is_empty(&self) -> bool {
        self.log.is_empty()
    }

    /// Returns true if no order can count, as with a shared secret.
    pub(crate) fn has_no_signer(&self) -> bool {
        self.signers.is_empty()
    }

    /// Returns a digest of the orders for this audience, which is 0 if there are none.
    pub fn digest(&self, audience: Audience) -> u64 {
        match audience {
            Audience::Members => self.totals.digest,
            Audience::All => self.totals.digest_for_guests,
        }
    }

    /// Returns a number that changes with the CAs whose orders count.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    fn holds(&self, id: Id) -> bool {
        self.ids.contains_key(&id)
    }

    fn holds_all(&self, ids: &[Id]) -> bool {
        ids.iter().all(|id| self.holds(*id))
    }
}
