//! Tells whether a round of a rotation is complete. The rounds are the same for a CA and for a
//! shared secret.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    names::{CaId, NodeId},
    observe::certificates::{Silence, TrustReport},
};

/// A round of a rotation. Each includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Round {
    /// All members trust the new CA.
    Trust,
    /// All members have a certificate of the new CA, and all issuers sign with it.
    Switch,
    /// No member trusts another CA.
    Remove,
}

/// The CAs that the members trust after the last round.
#[derive(Debug, Clone, Default)]
pub struct Target {
    /// All of them.
    pub cas: Vec<CaId>,
    /// Those that have signed another one of them. The old CA may be below these too, so they prove
    /// nothing.
    pub parents: Vec<CaId>,
    /// When each expires, in Unix time. A CA that is extended keeps its id, so only this tells its
    /// certificates apart.
    pub expiries: BTreeMap<CaId, u64>,
}

impl Target {
    fn is_new(&self, ca: CaId) -> bool {
        self.cas.contains(&ca) && !self.parents.contains(&ca)
    }
}

/// Why a member keeps a round from being complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Lag {
    /// There is no report, for this reason.
    #[error("{0}")]
    Silent(Silence),
    /// A restart would undo what the member has now.
    #[error("{0}")]
    Problem(String),
    /// Round 1 is missing.
    #[error("it does not trust {0}")]
    Distrusts(CaId),
    /// Round 1 is missing for a CA that is extended.
    #[error("its certificate of the CA {0} expires earlier")]
    NotExtended(CaId),
    /// Round 2 is missing.
    #[error("its certificate is not of the new CA")]
    OldCertificate,
    /// Round 2 is missing on an issuer.
    #[error("it signs with {0}")]
    SignsWith(CaId),
    /// It would remove a member in round 3.
    #[error("it has not yet seen the new certificates of all members")]
    OldView,
    /// Round 3 is missing.
    #[error("it still trusts {0}")]
    StillTrusts(CaId),
}

/// Returns [`TrustReport::of_members`]. `signers` have signed the certificates of the members, and
/// `anchors` is [`Certificates::anchors`](crate::trust::Certificates::anchors).
pub fn relied_on(signers: impl Iterator<Item = CaId>, anchors: &BTreeMap<CaId, CaId>) -> Vec<CaId> {
    let mut cas = BTreeSet::new();
    for signer in signers {
        cas.insert(signer);
        cas.extend(anchors.get(&signer));
    }
    cas.into_iter().collect()
}

/// Returns the members that lag in `round`.
pub fn laggards(
    reports: &BTreeMap<NodeId, Result<TrustReport, Silence>>,
    round: Round,
    target: &Target,
) -> BTreeMap<NodeId, Lag> {
    let mut lags = BTreeMap::new();
    for (node, report) in reports {
        let lag = match report {
            Ok(report) => lag_of(report, round, target),
            Err(why) => Some(Lag::Silent(why.clone())),
        };
        lags.extend(lag.map(|lag| (node.clone(), lag)));
    }

    // While one member has an old certificate, all others see it. Naming them too would hide that
    // one.
    if lags.is_empty() && round >= Round::Switch {
        for (node, report) in reports {
            if let Ok(report) = report
                && old_cas(report, target).any(|ca| report.of_members.contains(&ca))
            {
                lags.insert(node.clone(), Lag::OldView);
            }
        }
    }
    lags
}

fn lag_of(report: &TrustReport, round: Round, target: &Target) -> Option<Lag> {
    if let Some(problem) = &report.problem {
        return Some(Lag::Problem(problem.clone()));
    }
    if let Some(missing) = target.cas.iter().find(|ca| !report.trusted.contains(ca)) {
        return Some(Lag::Distrusts(*missing));
    }
    for (ca, wanted) in &target.expiries {
        if report.expiries.get(ca).is_some_and(|own| own < wanted) {
            return Some(Lag::NotExtended(*ca));
        }
    }
    if round == Round::Trust {
        return None;
    }

    let is_new = report.chain.iter().any(|ca| target.is_new(*ca));
    if let Some(ca) = report.signs_with
        && !target.is_new(ca)
        && !(is_new && report.chain.contains(&ca))
    {
        return Some(Lag::SignsWith(ca));
    }
    if !is_new {
        return Some(Lag::OldCertificate);
    }
    if round == Round::Switch {
        return None;
    }

    old_cas(report, target).next().map(Lag::StillTrusts)
}

fn old_cas(report: &TrustReport, target: &Target) -> impl Iterator<Item = CaId> {
    report
        .trusted
        .iter()
        .copied()
        .filter(|ca| !target.cas.contains(ca))
}
