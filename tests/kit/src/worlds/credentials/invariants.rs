//! What must hold for certificates.
//!
//! - A node that has not warned starts again. With a healthy issuer, a new or an expired one gets
//!   its certificate.
//! - A node warns when its CA is about to expire, and when its disk has an older certificate than
//!   it uses.
//! - A refused start leaves no identity.
//! - While the operator follows the manual, all members trust each other.
//! - With a healthy issuer, no certificate comes near its expiry.
//! - No member trusts what was removed, and no issuer signs for somebody who was locked out.

use nodosum::{
    CaId, CertificateSource, Identity, JoinToken, NodeId,
    unversioned::{credentials::Warning, trust::Applicant},
};

use super::{
    Root, Simulation, Verdict,
    host::{Host, Storage, WallClock},
    startup::Refusal,
    time::MAX_STEP,
};
use crate::worlds::random::Draw as _;

/// What somebody holds who is locked out.
pub(super) enum Outsider {
    Key {
        proof: Identity,
        /// If the deny-list names another certificate of this key: the hosts that have seen that
        /// one.
        witnesses: Option<Vec<NodeId>>,
    },
    Token(JoinToken),
}

impl Simulation {
    /// Returns a running issuer that has the right time, and must serve the holders of proofs from
    /// `ca`.
    pub(super) fn healthy_issuer(&self, ca: CaId) -> Option<&Host> {
        self.hosts.iter().find(|host| {
            let (Some(own), Some(dir)) = (host.own(), &host.disk.ca) else {
                return false;
            };
            let identity = own.identity();
            // Issuers shorten certificates near the end of their CA, and a proof dies with its own.
            let is_lasting = dir
                .cas
                .iter()
                .all(|it| it.not_after > self.time.now() + self.policy.lifetime);
            host.clock == WallClock::Right
                && own.signs_with() == Some(dir.cas[0].id)
                && dir.has(ca)
                && own.trusted().contains(&ca)
                && is_lasting
                && (identity.not_before()..identity.not_after()).contains(&self.time.now())
        })
    }

    pub(super) fn check_refusal(
        &self,
        index: usize,
        had_identity: bool,
        refusal: &Refusal,
    ) -> Verdict {
        let host = &self.hosts[index];
        let name = &host.name;
        if !had_identity && host.disk.stored.is_some() && host.clock == WallClock::Right {
            return Err(format!(
                "{name} has saved an identity, and then {refusal:?}"
            ));
        }
        if host.clock != WallClock::Right || host.stop.is_some_and(|stop| stop.was_warned) {
            return Ok(());
        }

        let next_root = self.rotation.as_ref().map(|rotation| &rotation.new);
        let is_ca_over = [Some(&self.root), next_root]
            .into_iter()
            .any(|root| matches!(root, Some(Root::Ca(ca)) if ca.not_after <= self.time.now()));
        // Each warning comes at least this long before the trouble.
        let is_soon = host
            .stop
            .is_some_and(|stop| self.time.now() <= stop.at + MAX_STEP);
        if had_identity && is_soon {
            return Err(format!(
                "{name} does not start, and has not warned: {refusal:?}"
            ));
        }

        match refusal {
            Refusal::Conflict(_) if is_ca_over => Ok(()),
            Refusal::Conflict(why) => Err(format!("{name} does not start: {why}")),
            Refusal::NoCertificate(ca, why) => {
                let is_in_grace = host
                    .stop
                    .is_none_or(|it| self.time.now() < it.at + self.policy.grace);
                match self.healthy_issuer(*ca) {
                    Some(issuer) if is_in_grace => Err(format!(
                        "{name} gets no certificate beside {}: {why}",
                        issuer.name
                    )),
                    Some(_) | None => Ok(()),
                }
            }
        }
    }

    /// Checks the warnings of a node that has just reviewed its settings.
    pub(super) fn check_warnings(&self, index: usize) -> Verdict {
        let host = &self.hosts[index];
        let Some(process) = &host.process else {
            return Ok(());
        };
        if host.clock != WallClock::Right || process.reload_error.is_some() {
            return Ok(());
        }

        if let Root::Ca(ca) = &self.root
            && process.own.chain().contains(&ca.id)
            && ca.not_after < self.time.now() + MAX_STEP
            && !process.warns_of_ca_expiry()
        {
            return Err(format!("{} does not warn of its CA's expiry", host.name));
        }

        if let Some(stored) = &host.disk.stored
            && host.storage == Storage::Nothing
            && stored.certificate_fingerprint() != process.own.identity().certificate_fingerprint()
            && process.save_error.is_none()
        {
            return Err(format!(
                "{} does not warn of its unsaved certificate",
                host.name
            ));
        }
        Ok(())
    }

    pub(super) fn check_renewals(&self) -> Verdict {
        for host in &self.hosts {
            let Some(process) = &host.process else {
                continue;
            };
            let identity = process.own.identity();
            if host.clock != WallClock::Right || identity.source() == CertificateSource::Secret {
                continue;
            }

            // An issuer renews itself, whatever the others do.
            let is_served = process.own.issuer().is_none()
                && self.time.now() < identity.not_after() + self.policy.grace
                && self.healthy_issuer(process.own.chain()[0]).is_some();
            if is_served && self.time.now() >= identity.renewal_due() {
                let status = process.renewal.status(&process.own);
                return Err(format!(
                    "{} is overdue: {:?}",
                    host.name, status.renewal_error
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_members(&self) -> Verdict {
        for host in &self.hosts {
            let Some(process) = &host.process else {
                continue;
            };
            let trusted = process.own.trusted();
            if trusted.iter().any(|ca| self.removed.contains(ca)) {
                return Err(format!("{} trusts what was removed", host.name));
            }

            for other in &self.hosts {
                if let Some(own) = other.own()
                    && !own.chain().iter().any(|ca| trusted.contains(ca))
                {
                    return Err(format!("{} does not trust {}", host.name, other.name));
                }
            }
        }
        Ok(())
    }

    /// Lets one of the outsiders ask one issuer, as a member without a deny-list would pass it on.
    pub(super) fn try_outsider(&mut self) -> Verdict {
        let Some(&issuer) = self.issuers().first() else {
            return Ok(());
        };
        if self.outsiders.is_empty() || self.rng.one_in(2) {
            return Ok(());
        }

        let outsider = self.rng.index(self.outsiders.len());
        self.check_outsider(outsider, issuer)
    }

    pub(super) fn check_outsider(&mut self, outsider: usize, issuer: usize) -> Verdict {
        let (applicant, witnesses) = match &self.outsiders[outsider] {
            Outsider::Key { proof, witnesses } => (Applicant::renew(proof), witnesses.clone()),
            Outsider::Token(token) => (Applicant::join(token, None, None), None),
        };
        if self.answer(issuer, &applicant.unwrap()).is_err() {
            self.count("refused_outsiders");
            return Ok(());
        }

        let name = self.hosts[issuer].name.clone();
        let Some(witnesses) = witnesses else {
            return Err(format!("{name} signs for an outsider"));
        };
        if witnesses.contains(&name) && !self.hosts[issuer].has_lost_notes {
            return Err(format!(
                "{name} has forgotten the key of a denied certificate"
            ));
        }

        self.reload(issuer);
        let process = self.hosts[issuer].process.as_ref().unwrap();
        let has_warned = process
            .warnings
            .iter()
            .any(|warning| matches!(warning, Warning::BareFingerprints(_)));
        if process.reload_error.is_none() && !has_warned {
            return Err(format!("{name} signs for a denied key without a warning"));
        }
        Ok(())
    }
}
