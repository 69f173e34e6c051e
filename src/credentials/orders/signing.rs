//! Makes orders. The signer works on a copy of a node's orders, and takes each new one itself
//! first. So it refuses whatever a node would refuse.

use std::collections::{BTreeMap, BTreeSet};

use super::{Orders, Refusal};
use crate::{
    error::OrderError,
    trust::{Authority, Issuer, MAX_DENIED, order_id},
    wire::{
        orders::{Action, Audience, Denial, Denied, Id, MAX_DENIALS_PER_ORDER, MAX_IDS},
        record::Signed,
    },
};

impl From<Refusal> for OrderError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

/// Each of these functions returns no order if there is nothing to do, so a command can be
/// repeated.
impl Orders {
    /// Signs a denial.
    ///
    /// # Errors
    ///
    /// [`OrderError::Refused`] if nodes would not take the order.
    pub fn deny(
        &mut self,
        ca: &Issuer,
        denial: Denial,
        audience: Audience,
    ) -> Result<Vec<Signed>, OrderError> {
        self.check_signer(ca)?;
        let in_force = self.in_force();
        if in_force.iter().any(|it| {
            it.denial.denied == denial.denied
                && (denial.key.is_none() || denial.key == it.denial.key)
        }) {
            return Ok(Vec::new());
        }

        let entries = in_force.iter().flat_map(|it| it.denial.entries());
        if entries.chain(denial.entries()).count() > MAX_DENIED {
            let why = format!("orders would deny more than {MAX_DENIED} entries; lift some first");
            return Err(OrderError::Refused(why));
        }
        Ok(vec![self.sign(ca, Action::Deny(vec![denial], audience))?])
    }

    /// Signs the lift of all denials of `denied` that are in force here. A denial that arrives
    /// later stays.
    ///
    /// # Errors
    ///
    /// The same as for [`deny`](Self::deny).
    pub fn lift(&mut self, ca: &Issuer, denied: &Denied) -> Result<Vec<Signed>, OrderError> {
        self.check_signer(ca)?;
        let ids: Vec<Id> = self
            .in_force()
            .iter()
            .filter(|it| it.denial.denied == *denied)
            .map(|it| it.denial.id)
            .collect();
        self.sign_lifts(ca, &ids)
    }

    /// Signs that nodes are to trust `successor` too.
    ///
    /// # Errors
    ///
    /// The same as for [`deny`](Self::deny).
    pub fn add(&mut self, ca: &Issuer, successor: &Issuer) -> Result<Vec<Signed>, OrderError> {
        let new = successor.authority().ok_or(Refusal::UnknownSigner)?;
        let old = ca.authority().ok_or(Refusal::UnknownSigner)?;
        if self.predecessors(new.key).contains(&old.key) {
            return Ok(Vec::new());
        }
        let action = ca.adding(successor).map_err(refused)?;
        Ok(vec![self.sign(ca, action)?])
    }

    /// Signs the retirement of the CAs before `ca`, after the orders that keep the denials as they
    /// are.
    ///
    /// # Errors
    ///
    /// The same as for [`deny`](Self::deny).
    pub fn retire(&mut self, ca: &Issuer) -> Result<Vec<Signed>, OrderError> {
        let own = self.check_signer(ca)?;
        let predecessors = self.predecessors(own.key);
        if predecessors.is_subset(&self.retired) {
            return Ok(Vec::new());
        }

        // A rival successor goes too, so only the orders of `ca` itself are sure to stay.
        let lifted = self.lifted();
        let mut kept_lifts = BTreeSet::new();
        let mut denials = BTreeMap::new();
        for held in self.log.values() {
            let Action::Deny(of_order, audience) = &held.action else {
                continue;
            };
            for denial in of_order {
                if lifted.contains(&denial.id) {
                    if !predecessors.contains(&held.signer) {
                        kept_lifts.insert(denial.id);
                    }
                } else if held.signer != own.key {
                    denials.insert(denial.id, (denial.clone(), *audience));
                }
            }
        }

        let mut orders = self.sign_lifts(ca, &Vec::from_iter(kept_lifts))?;
        let mut needs: Vec<Id> = orders.iter().map(order_id).collect();
        let mut members_need = Vec::new();
        for (audience, ids) in [
            (Audience::All, &mut needs),
            (Audience::Members, &mut members_need),
        ] {
            let for_audience: Vec<Denial> = denials
                .values()
                .filter(|(_, it)| *it == audience)
                .map(|(denial, _)| denial.clone())
                .collect();
            for batch in for_audience.chunks(MAX_DENIALS_PER_ORDER) {
                let order = self.sign(ca, Action::Deny(batch.to_vec(), audience))?;
                ids.push(order_id(&order));
                orders.push(order);
            }
        }

        let retirement = Action::Retire {
            needs,
            members_need,
        };
        orders.push(self.sign(ca, retirement)?);
        Ok(orders)
    }

    fn check_signer(&self, ca: &Issuer) -> Result<Authority, Refusal> {
        match ca.authority() {
            Some(own) if self.retired.contains(&own.key) => Err(Refusal::Retired),
            Some(own) if self.signers.contains_key(&own.key) => Ok(own),
            Some(_) | None => Err(Refusal::UnknownSigner),
        }
    }

    fn sign_lifts(&mut self, ca: &Issuer, ids: &[Id]) -> Result<Vec<Signed>, OrderError> {
        ids.chunks(MAX_IDS)
            .map(|ids| self.sign(ca, Action::Lift(ids.to_vec())))
            .collect()
    }

    fn sign(&mut self, ca: &Issuer, action: Action) -> Result<Signed, OrderError> {
        let signed = ca.sign_order(action).map_err(refused)?;
        self.insert(signed.clone())?;
        Ok(signed)
    }
}

fn refused(error: impl ToString) -> OrderError {
    OrderError::Refused(error.to_string())
}
