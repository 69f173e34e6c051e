//! Answers requests for certificates within quotas, and decides when the refusal of one issuer
//! stands for all.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant, SystemTime},
};

use super::Credentials;
use crate::{
    names::{Fingerprint, NodeId},
    observe::certificates::IssuerRefusal,
    trust::{self, Setback},
    wire::enrollment::{Grant, Request},
};

/// An issuer signs at most [`MAX_PER_TOKEN`] certificates for one token, and [`MAX_PER_NODE`] for
/// one name, in this time. So a flood from one holder takes nothing from the others.
const QUOTA_PERIOD: Duration = Duration::from_secs(10);
const MAX_PER_TOKEN: u32 = 100;
const MAX_PER_NODE: u32 = 10;

/// With this many tokens and names, a [`QUOTA_PERIOD`] ends early. Refusing further ones would let
/// a flood keep them out.
const MAX_QUOTAS: usize = 4_096;

/// The place where an issuer serves requests.
#[derive(Debug, Default)]
pub struct Counter {
    quotas: Quotas,
}

/// A certificate that an issuer has signed.
#[derive(Debug)]
pub struct Issued {
    /// The reply.
    pub grant: Grant,
    /// The name in the certificate.
    pub node: NodeId,
    /// The join token of a new node.
    pub token: Option<TokenEntries>,
}

/// The entries of a deny-list that name a join token.
#[derive(Debug, Clone, Copy)]
pub struct TokenEntries {
    /// Closes the token, and removes its nodes.
    pub certificate: Fingerprint,
    /// Only closes it.
    pub key: Fingerprint,
}

impl Counter {
    /// Judges and signs a request.
    ///
    /// # Errors
    ///
    /// Returns why the issuer refuses. [`IssuerRefusal::NoIssuer`] if `own` may not sign.
    pub fn answer(
        &mut self,
        now: Instant,
        wall: SystemTime,
        own: &Credentials,
        denied: &BTreeSet<Fingerprint>,
        request: &Request,
    ) -> Result<Issued, IssuerRefusal> {
        let issuer = own.issuer().ok_or(IssuerRefusal::NoIssuer)?;
        let approval = issuer.approve(request, denied, wall)?;
        if !self.quotas.try_acquire(now, &approval.node, approval.token) {
            return Err(IssuerRefusal::Busy);
        }

        let grant = issuer.issue(&approval, denied, wall)?;
        let token = approval.token.and_then(|certificate| {
            let key = trust::ids_of(&request.proof)?.key;
            Some(TokenEntries { certificate, key })
        });
        Ok(Issued {
            grant,
            node: approval.node,
            token,
        })
    }
}

/// Asks one issuer after the other, until one gives what `ask` accepts.
///
/// # Errors
///
/// A refusal of the request itself ends the round. Any other may come from that issuer's clock or
/// CA, so it is final only if all issuers refuse.
pub fn ask_in_turn<Issuer, Success>(
    issuers: impl IntoIterator<Item = Issuer>,
    mut ask: impl FnMut(Issuer) -> Result<Success, Setback>,
) -> Result<Success, Setback> {
    use IssuerRefusal::{Denied, HandMadeGuest, Invalid, Name, NoIssuer};

    let mut kept: Option<Setback> = None;
    for issuer in issuers {
        let setback = match ask(issuer) {
            Ok(success) => return Ok(success),
            Err(setback @ Setback::Refused(Denied | HandMadeGuest | Invalid | Name)) => {
                return Err(setback);
            }
            Err(setback) => setback,
        };
        if kept.as_ref().is_none_or(|it| it.final_refusal().is_some()) {
            kept = Some(setback);
        }
    }
    Err(kept.unwrap_or(Setback::Refused(NoIssuer)))
}

#[derive(Debug, Default)]
struct Quotas {
    since: Option<Instant>,
    used: BTreeMap<Fingerprint, u32>,
}

impl Quotas {
    fn try_acquire(&mut self, now: Instant, node: &NodeId, token: Option<Fingerprint>) -> bool {
        let is_over = self.since.is_none_or(|since| now >= since + QUOTA_PERIOD);
        if is_over || self.used.len() >= MAX_QUOTAS {
            self.since = Some(now);
            self.used.clear();
        }

        let name = Fingerprint::of_node(node);
        // A repeated request costs its token nothing, because the member that passed it on could
        // replay it.
        if let Some(token) = token
            && !self.used.contains_key(&name)
            && !self.count(token, MAX_PER_TOKEN)
        {
            return false;
        }
        self.count(name, MAX_PER_NODE)
    }

    fn count(&mut self, holder: Fingerprint, max: u32) -> bool {
        let used = self.used.entry(holder).or_default();
        *used = used.saturating_add(1);
        *used <= max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn a_holder_uses_up_only_its_own_quota() {
        let now = Instant::now();
        let node = |number: usize| NodeId::new(&format!("n{number}")).unwrap();
        let [token, other] = [1, 2].map(|byte| Some(Fingerprint([byte; 32])));
        let mut quotas = Quotas::default();

        let replayed = (0..500).filter(|_| quotas.try_acquire(now, &node(0), token));
        assert_eq!(replayed.count(), 10);
        let joined = (1..500).filter(|number| quotas.try_acquire(now, &node(*number), token));
        assert_eq!(joined.count(), 99);
        assert!(quotas.try_acquire(now, &node(500), other));
        assert!(quotas.try_acquire(now + QUOTA_PERIOD, &node(501), token));

        for number in 1_000..1_000 + 2 * MAX_QUOTAS {
            assert!(quotas.try_acquire(now + QUOTA_PERIOD, &node(number), None));
            assert!(quotas.used.len() <= MAX_QUOTAS);
        }
    }
}
