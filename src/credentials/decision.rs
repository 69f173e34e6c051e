//! Decides from the settings, the stored files and the time what a node is and whom it trusts. A
//! start, a reload, `config check` and `doctor` all ask [`decide`], so they cannot disagree.
//!
//! The first of these that exists gives the **identity**:
//!
//! 1. the stored certificate, or the renewal of it in the state directory
//! 2. the certificate that a running node has only in memory
//! 3. a join token, with which the node asks an issuer
//! 4. the first shared secret
//! 5. the CA, with which an issuer certifies itself
//!
//! But a token with another role or other grants overrules a certificate. The node then starts only
//! once it has a certificate from that token, for the same key.
//!
//! The node **trusts** its secrets, and the CAs in the operator's `ca.pem`. Only without that file
//! does it trust the CAs that came with its certificate. Orders add to those, and retire some.

use std::{collections::BTreeSet, time::SystemTime};

use super::{Credentials, Idle, Leftover, Orders, Step};
use crate::{
    error::{EnrollError, IdentityError},
    names::{CaId, ClusterName, Fingerprint, NodeId},
    observe::certificates::{CaExpiry, CertificateSource, IssuerRefusal},
    trust::{Applicant, Bundle, Flaw, Identity, Issuer, JoinToken, Secret, Setback, TokenScope},
    wire::record::Signed,
};

/// All that the decision depends on, apart from the time.
#[derive(Debug, Clone, Default)]
pub struct Inputs {
    /// The configured name of the node.
    pub node: Option<NodeId>,
    /// The configured name of the cluster.
    pub cluster: Option<ClusterName>,
    /// True if the settings name the role of a member.
    pub is_member: bool,
    /// The name of the host, if it can name a node.
    pub host: Option<NodeId>,
    /// The shared secrets.
    pub secrets: Vec<Secret>,
    /// The join token, or why it is unreadable. That stops only a node without a certificate.
    pub token: Option<Result<JoinToken, String>>,
    /// The CA and the settings of an issuer.
    pub issuer: Option<Issuer>,
    /// The operator's `ca.pem`.
    pub trusted: Option<Bundle>,
    /// The stored certificate and key, with the CAs beside them.
    pub stored: Option<Identity>,
    /// The renewed certificate in the state directory.
    pub renewed: Option<Bundle>,
    /// The saved orders, of which only those about CAs matter here. No order keeps a node from
    /// starting, or it could never hear of a lift.
    pub orders: Vec<Signed>,
    /// What the roster in the state directory says.
    pub roster: Option<Roster>,
    /// The deny-list.
    pub denied: BTreeSet<Fingerprint>,
    /// The number of its entries that do not say what they name, and so may be fingerprints of
    /// certificates.
    pub bare_fingerprints: usize,
    /// The identity in use, if the node runs.
    pub running: Option<Identity>,
    /// True if the running node sees an issuer.
    pub sees_issuers: bool,
}

/// What an earlier process has left in the state directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterName,
    /// True if one of its members is an issuer.
    pub has_issuers: bool,
}

/// What the node does, and what a person should know about it.
#[derive(Debug)]
pub struct Decision {
    /// What the node does.
    pub plan: Plan,
    /// What works today, but not as the operator may think, or not for long.
    pub warnings: Vec<Warning>,
}

/// What a node does with its settings.
#[derive(Debug)]
pub enum Plan {
    /// It has an identity, and starts after this step.
    Start(Box<Credentials>, Step),
    /// It asks an issuer, saves the identity, and decides again.
    Join(Box<JoinToken>),
    /// It asks an issuer for the role and the grants of its token, replaces the certificate of this
    /// identity, and decides again.
    Rejoin(Box<JoinToken>, Identity),
    /// It is a new issuer. It saves this first identity, and decides again.
    Found(Identity),
}

/// Why a node uses its token although it has a certificate.
pub const OTHER_RIGHTS: &str = "the token has another role or other grants than the certificate";

/// Why a node cannot start, or cannot apply changed settings.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    /// No setting gives an identity.
    #[error(
        "a node needs a certificate: --tls-dir DIR, or --secret-file FILE, or --token-file FILE"
    )]
    NoSource,
    /// The node would be named after its host.
    #[error("the host's name cannot name a node")]
    NoName,
    /// The certificate is unusable, or contradicts a setting.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node needs the token, and cannot read it.
    #[error("{0}")]
    UnreadableToken(String),
    /// Every issuer would refuse.
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    /// The token overrules the certificate, and cannot replace it.
    #[error("{OTHER_RIGHTS}, and {0}")]
    Rejoin(Box<Self>),
    /// The token or the certificate would make a guest of a node that is meant to be a member.
    #[error("the {0} is for a guest, but the settings are those of a member")]
    NoMember(&'static str),
    /// The issuer cannot sign itself a certificate.
    #[error("cannot renew the certificate: {0}")]
    SignOwn(Setback),
    /// A new issuer would not trust its own certificate.
    #[error("the node has no certificate, and does not trust its CA {0}")]
    UntrustedCa(CaId),
    /// The state directory has the roster of another node.
    #[error("the state directory belongs to node {} of cluster {}, and this is {this}", .owner.node, .owner.cluster)]
    OtherState {
        /// The owner.
        owner: Roster,
        /// What this node is.
        this: String,
    },
    /// The node runs, and the next start would get another identity.
    #[error("the node has no stored certificate; after a restart, it would get a new identity")]
    NeedsRestart,
}

/// Something that does not keep the node from running.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    /// The node has a CA and does not use it.
    #[error(transparent)]
    Idle(Idle),
    /// A removed CA could come back.
    #[error(transparent)]
    Leftover(Leftover),
    /// The operator may expect the node to join the cluster of the token.
    #[error(
        "the token is not used: the node has a certificate, and does not trust the token's CA {0}"
    )]
    UnusedToken(CaId),
    /// Role and grants change only at a start.
    #[error("{OTHER_RIGHTS}, and counts only from the next start")]
    OverrulingToken,
    /// The operator may expect the node to have the role and the grants of the token.
    #[error("the node cannot compare its token with its certificate: {0}")]
    UnreadableToken(String),
    /// A certificate's fingerprint stands for its key only on nodes that have seen that
    /// certificate.
    #[error(
        "the deny-list has bare fingerprints ({0}); issuers may renew another certificate of the same key"
    )]
    BareFingerprints(usize),
    /// The start will wait for an issuer, which alone knows whether it renews the certificate.
    #[error("{0}; the node starts only if an issuer renews it")]
    NeedsRenewal(String),
    /// A CA above the node's certificate expires soon.
    #[error("a CA above the certificate expires soon")]
    CaExpires(CaExpiry),
    /// The node refuses the members that have their certificates from this CA.
    #[error("the node refuses what the trusted CA {0} has signed, because its certificate {1}")]
    FlawedCa(CaId, Flaw),
}

/// Decides what a node with these settings and files does at `now`. Changes nothing.
///
/// # Errors
///
/// [`Conflict`] if the node cannot start, or cannot go on with these settings if it runs.
pub fn decide(inputs: &Inputs, now: SystemTime) -> Result<Decision, Conflict> {
    if let Some(Ok(token)) = &inputs.token {
        check_cluster("token", token.cluster(), inputs.cluster.as_ref())?;
    }
    if let Some(secret) = inputs.secrets.first() {
        check_cluster("secret", secret.cluster(), inputs.cluster.as_ref())?;
    }

    let Some(identity) = identity_of(inputs)? else {
        return Ok(Decision {
            plan: plan_first_start(inputs, now)?,
            warnings: deny_list_warning(inputs, true).into_iter().collect(),
        });
    };
    if let Some(Ok(token)) = &inputs.token
        && token.overrules(&identity)
        && inputs.running.is_none()
    {
        check_cluster("token", token.cluster(), Some(identity.cluster()))?;
        check_token(inputs, token, Some(&identity), now)
            .map_err(|conflict| Conflict::Rejoin(Box::new(conflict)))?;
        return Ok(Decision {
            plan: Plan::Rejoin(Box::new(token.clone()), identity),
            warnings: deny_list_warning(inputs, true).into_iter().collect(),
        });
    }

    check_names(inputs, &identity)?;
    if inputs.is_member && identity.grants().is_some() {
        return Err(Conflict::NoMember("certificate"));
    }

    let credentials = Credentials::new(identity, inputs.issuer.clone(), now)?;
    let step = step_of(inputs, &credentials, now)?;
    Ok(Decision {
        warnings: warnings(inputs, &credentials, step, now),
        plan: Plan::Start(Box::new(credentials), step),
    })
}

/// Returns the identity with all that it trusts, or `None` if a token or the CA has yet to give
/// one.
fn identity_of(inputs: &Inputs) -> Result<Option<Identity>, Conflict> {
    let in_memory = inputs.running.as_ref().filter(|it| it.is_ephemeral());

    let mut identity = if let Some(held) = inputs.stored.as_ref().or(in_memory) {
        let own = held.anchors_without_secrets();
        held.trusting_only(inputs.trusted.clone().unwrap_or(own))
    } else if let (None, Some(secret)) = (&inputs.token, inputs.secrets.first()) {
        let identity = Identity::from_secret(secret, name_of(inputs)?)?;
        match &inputs.trusted {
            Some(trusted) => identity.trusting(trusted),
            None => identity,
        }
    } else {
        return Ok(None);
    };

    for secret in &inputs.secrets {
        identity = identity.trusting_secret(secret)?;
    }
    let succession = Orders::succession_in(&inputs.orders, &identity);
    identity = identity.under(&succession);
    if let Some(renewed) = &inputs.renewed {
        identity = identity.or_renewed(renewed);
    }
    if let Some(running) = &inputs.running {
        identity = identity.or_renewed(&running.certificates());
    }
    // Only the certificate that has won can keep a retired CA.
    Ok(Some(identity.under(&succession)))
}

fn name_of(inputs: &Inputs) -> Result<&NodeId, Conflict> {
    let running = inputs.running.as_ref().map(Identity::node);
    running
        .or(inputs.node.as_ref())
        .or(inputs.host.as_ref())
        .ok_or(Conflict::NoName)
}

fn plan_first_start(inputs: &Inputs, now: SystemTime) -> Result<Plan, Conflict> {
    match (&inputs.token, &inputs.issuer) {
        (None, None) => Err(Conflict::NoSource),
        _ if inputs.running.is_some() => Err(Conflict::NeedsRestart),
        (Some(Err(why)), _) => Err(Conflict::UnreadableToken(why.clone())),
        (Some(Ok(token)), _) => {
            check_token(inputs, token, None, now)?;
            Ok(Plan::Join(Box::new(token.clone())))
        }
        (None, Some(issuer)) => {
            let mut identity = issuer.first_identity(name_of(inputs)?, now)?;
            if let Some(trusted) = &inputs.trusted {
                identity = identity.trusting_only(trusted.clone());
            }
            check_names(inputs, &identity)?;

            let credentials = Credentials::new(identity.clone(), Some(issuer.clone()), now)?;
            if credentials.issuer().is_none() {
                return Err(Conflict::UntrustedCa(issuer.id()));
            }
            step_of(inputs, &credentials, now)?;
            Ok(Plan::Found(identity))
        }
    }
}

/// Checks all that would refuse the identity from this token, so that no such identity is ever
/// saved. `held` is the identity whose key the node keeps.
fn check_token(
    inputs: &Inputs,
    token: &JoinToken,
    held: Option<&Identity>,
    now: SystemTime,
) -> Result<(), Conflict> {
    if token.grants().is_some() && (inputs.is_member || inputs.issuer.is_some()) {
        return Err(Conflict::NoMember("token"));
    }
    if now >= token.expires() {
        let on = token.proof().expiry_in_words();
        return Err(EnrollError::TokenExpired { on }.into());
    }
    if inputs.denied.contains(&token.fingerprint())
        || inputs.denied.contains(&token.key_fingerprint())
    {
        return Err(EnrollError::Refused(IssuerRefusal::Denied).into());
    }

    Applicant::join(token, inputs.trusted.as_ref(), None)?;

    let cluster = token.cluster();
    for secret in &inputs.secrets {
        check_cluster("secret", secret.cluster(), Some(cluster))?;
    }
    if let Some(issuer) = &inputs.issuer {
        check_cluster("CA", issuer.cluster(), Some(cluster))?;
    }

    let name = match (token.scope(), held) {
        (TokenScope::Node(node), _) => Some(node.clone()),
        (TokenScope::Prefix(_), Some(held)) => token.name_for(held),
        // The name comes from a key that does not exist yet.
        (TokenScope::Prefix(_), None) => None,
    };
    if inputs.node.is_some() && inputs.node != name {
        return Err(EnrollError::Refused(IssuerRefusal::Name).into());
    }
    check_roster(inputs, name.as_ref(), cluster)
}

fn check_names(inputs: &Inputs, identity: &Identity) -> Result<(), Conflict> {
    let running = inputs.running.as_ref();
    let node = running.map(Identity::node).or(inputs.node.as_ref());
    let cluster = running.map(Identity::cluster).or(inputs.cluster.as_ref());
    check_name("node", node, identity.node())?;
    check_name("cluster", cluster, identity.cluster())?;

    if let Some(Ok(token)) = &inputs.token {
        check_cluster("token", token.cluster(), Some(identity.cluster()))?;
    }
    check_roster(inputs, Some(identity.node()), identity.cluster())
}

fn check_name<Name: PartialEq + ToString>(
    what: &'static str,
    configured: Option<&Name>,
    certified: &Name,
) -> Result<(), IdentityError> {
    match configured {
        Some(configured) if configured != certified => Err(IdentityError::Contradiction {
            what,
            configured: configured.to_string(),
            certified: certified.to_string(),
        }),
        Some(_) | None => Ok(()),
    }
}

fn check_cluster(
    what: &'static str,
    found: &ClusterName,
    expected: Option<&ClusterName>,
) -> Result<(), IdentityError> {
    match expected {
        Some(expected) if expected != found => Err(IdentityError::OtherCluster {
            what,
            found: found.to_string(),
            expected: expected.to_string(),
        }),
        Some(_) | None => Ok(()),
    }
}

/// Checks that the state directory is this node's. `node` is `None` if the node will get a new
/// name.
fn check_roster(
    inputs: &Inputs,
    node: Option<&NodeId>,
    cluster: &ClusterName,
) -> Result<(), Conflict> {
    let Some(owner) = &inputs.roster else {
        return Ok(());
    };
    if Some(&owner.node) == node && owner.cluster == *cluster {
        return Ok(());
    }

    let this = match node {
        Some(node) => format!("node {node} of cluster {cluster}"),
        None => format!("a new node of cluster {cluster}"),
    };
    Err(Conflict::OtherState {
        owner: owner.clone(),
        this,
    })
}

fn step_of(inputs: &Inputs, credentials: &Credentials, now: SystemTime) -> Result<Step, Conflict> {
    let identity = credentials.identity();
    identity.check_not_denied(&inputs.denied)?;

    let step = credentials.step(has_met_issuers(inputs), now);
    match step {
        Step::Ready => identity.check(now)?,
        Step::SignOwn => {
            credentials
                .sign_own(&inputs.denied, now)
                .map_err(Conflict::SignOwn)?;
        }
        Step::AwaitRenewal | Step::TryRenewal => {
            Applicant::renew(identity)?;
        }
    }
    Ok(step)
}

fn has_met_issuers(inputs: &Inputs) -> bool {
    inputs.sees_issuers || inputs.roster.as_ref().is_some_and(|it| it.has_issuers)
}

fn warnings(
    inputs: &Inputs,
    credentials: &Credentials,
    step: Step,
    now: SystemTime,
) -> Vec<Warning> {
    let identity = credentials.identity();
    let mut warnings = Vec::new();
    warnings.extend(credentials.idle().map(Warning::Idle));
    warnings.extend(credentials.leftover().map(Warning::Leftover));
    if step == Step::AwaitRenewal
        && let Err(error) = identity.check(now)
    {
        warnings.push(Warning::NeedsRenewal(error.to_string()));
    }

    match &inputs.token {
        Some(Ok(token)) if token.overrules(identity) => warnings.push(Warning::OverrulingToken),
        Some(Ok(token)) if token.competes_with(identity, now) => {
            warnings.extend(token.cas().first().copied().map(Warning::UnusedToken));
        }
        Some(Err(why)) => warnings.push(Warning::UnreadableToken(why.clone())),
        Some(Ok(_)) | None => {}
    }

    let has_issuers = has_met_issuers(inputs)
        || inputs.issuer.is_some()
        || identity.source() == CertificateSource::Issuer;
    warnings.extend(deny_list_warning(inputs, has_issuers));

    if let Some((ca, flaw)) = identity.flawed_ca() {
        warnings.push(Warning::FlawedCa(ca, flaw));
    }
    if let Some(expiry) = credentials.ca_expiry()
        && now >= expiry.due_at
    {
        warnings.push(Warning::CaExpires(expiry));
    }
    warnings
}

fn deny_list_warning(inputs: &Inputs, has_issuers: bool) -> Option<Warning> {
    let count = inputs.bare_fingerprints;
    (has_issuers && count > 0).then_some(Warning::BareFingerprints(count))
}
