//! The functions of [`Node`] for orders, and how a start finds the saved ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
#[cfg(feature = "ca")]
use std::{thread, time::Instant};

use super::{Builder, Node};
#[cfg(feature = "ca")]
use crate::{ca::CertificateAuthority, sys::clock::deadline_after, trust::Issuer};
use crate::{
    credentials::Orders,
    error::{CommandError, OrderError},
    names::{Fingerprint, NodeId},
    observe::{
        certificates::{Keeping, OrdersReport},
        rows::MemberStatus,
    },
    reactor::Reactor,
    sys::fork,
    trust::{self, Identity},
    wire::{
        orders::{Audience, Denial, Denied, Id},
        record::Signed,
        trust::Question,
    },
};

/// The pause between two surveys of the members. Most have saved an order by then.
#[cfg(feature = "ca")]
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The last survey before a timeout still gets this long, or it would call healthy members silent.
#[cfg(feature = "ca")]
const MIN_SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// What a denial would do, as far as one member knows.
#[derive(Debug, Clone)]
pub struct Aim {
    /// The present key of the node that it names.
    pub key: Option<Fingerprint>,
    /// Who needs the order.
    pub audience: Audience,
    /// The known nodes that it locks out.
    pub hits: Vec<Hit>,
    /// The connected guests that would need the order, but whose version knows none.
    pub outdated_guests: Vec<NodeId>,
}

/// A node that a denial locks out.
#[derive(Debug, Clone)]
pub struct Hit {
    /// Its name.
    pub node: NodeId,
    /// True if it has the key of the CA.
    pub is_issuer: bool,
    /// True if it has a guest certificate, and so has never had a gossip key.
    pub is_limited: bool,
    /// The token with which it can join again under another name.
    pub token: Option<Fingerprint>,
}

/// Which members have saved the same denials as the one that has asked them.
#[derive(Debug, Clone, Default)]
pub struct Confirmations {
    /// The number of those that have.
    pub confirmed: usize,
    /// The members that have not and may be alive, each with the reason.
    pub lagging: BTreeMap<NodeId, String>,
    /// Those of them whose version knows no orders.
    pub outdated: Vec<NodeId>,
    /// The dead members. They get the orders when they return.
    pub dead: Vec<NodeId>,
}

/// # Orders
impl Node {
    /// Locks a node, a key or a token out of the whole cluster, with an *order* that `ca` signs.
    /// All nodes pass orders on and save them, so a node that is off or new gets this one too. It
    /// has the effects of an entry in [`set_denied`](Self::set_denied) on each of them.
    ///
    /// Returns when all living members have saved the order, and this node is in
    /// [contact](Self::contact). Calling it again is harmless.
    ///
    /// # Errors
    ///
    /// [`OrderError`]. After [`OrderError::Unconfirmed`], the order is in force and still spreads.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use nodosum::{Denied, Node, ca::CertificateAuthority};
    /// # fn lock_out(node: &Node, ca: &CertificateAuthority) -> Result<(), Box<dyn std::error::Error>> {
    /// node.deny(ca, Denied::Node("n3".parse()?), Duration::from_secs(30))?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "ca")]
    pub fn deny(
        &self,
        ca: &CertificateAuthority,
        denied: Denied,
        timeout: Duration,
    ) -> Result<(), OrderError> {
        let Aim { key, audience, .. } = self.aim(denied.clone())?;
        let denial =
            Denial::new(denied, key).map_err(|error| OrderError::Refused(error.to_string()))?;
        self.order(ca, timeout, |orders, ca| orders.deny(ca, denial, audience))
    }

    /// Lifts what [`deny`](Self::deny) has ordered for `denied`, and waits in the same way. It
    /// lifts only the denials that this node has heard of, and no entry of a deny-list.
    ///
    /// # Errors
    ///
    /// [`OrderError`], as for [`deny`](Self::deny). It is `Refused` if no order has denied
    /// `denied`.
    #[cfg(feature = "ca")]
    pub fn lift(
        &self,
        ca: &CertificateAuthority,
        denied: &Denied,
        timeout: Duration,
    ) -> Result<(), OrderError> {
        self.order(ca, timeout, |orders, ca| {
            let lifts = orders.lift(ca, denied)?;
            if !orders.has_lifted(denied) {
                let why = "no order has denied that; lift a denial as it was given";
                return Err(OrderError::Refused(why.to_owned()));
            }
            Ok(lifts)
        })
    }

    #[cfg(feature = "ca")]
    fn order(
        &self,
        ca: &CertificateAuthority,
        timeout: Duration,
        sign: impl FnOnce(&mut Orders, &Issuer) -> Result<Vec<Signed>, OrderError>,
    ) -> Result<(), OrderError> {
        let deadline = deadline_after(Instant::now(), timeout);
        let ca = ca.to_issuer().map_err(OrderError::Refused)?;
        self.submit_orders(sign(&mut self.orders()?, &ca)?)?;

        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let lagging = self
                .confirmations(remaining.max(MIN_SURVEY_TIMEOUT))?
                .lagging;
            if lagging.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(OrderError::Unconfirmed(lagging));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns a copy of this member's orders.
    #[doc(hidden)]
    pub fn orders(&self) -> Result<Orders, CommandError> {
        if self.is_guest() {
            return Err(CommandError::Guest);
        }
        self.ask(|reactor, _| reactor.ordering.orders.clone())
    }

    /// Returns the orders that add and retire CAs.
    #[doc(hidden)]
    pub fn orders_about_cas(&self) -> Vec<Signed> {
        if fork::refuses() {
            return Vec::new();
        }
        self.handle.shared.orders.lock().about_cas.clone()
    }

    /// Takes orders, acts on them and passes them on.
    #[doc(hidden)]
    pub fn submit_orders(&self, orders: Vec<Signed>) -> Result<(), OrderError> {
        self.ask(move |reactor, now| reactor.submit_orders(now, orders))?
    }

    /// Returns what a denial would do. Refuses one that the operator cannot mean.
    #[doc(hidden)]
    pub fn aim(&self, denied: Denied) -> Result<Aim, OrderError> {
        if self.is_guest() {
            return Err(CommandError::Guest.into());
        }
        self.ask(move |reactor, _| aim(reactor, denied))?
    }

    /// Asks all living members once whether they have saved the denials of this one.
    #[doc(hidden)]
    pub fn confirmations(&self, timeout: Duration) -> Result<Confirmations, CommandError> {
        if self.is_guest() {
            return Err(CommandError::Guest);
        }
        let wanted = self.ask(|reactor, _| reactor.ordering.orders.denials_digest())?;
        let status = self.status();

        let mut outcome = Confirmations::default();
        let mut living = Vec::new();
        for member in self.members().into_iter().filter(|it| !it.guest) {
            match member.status {
                MemberStatus::Alive | MemberStatus::Suspect => living.push(member.node),
                MemberStatus::Dead => outcome.dead.push(member.node),
                MemberStatus::Left => {}
            }
        }

        let mut is_saved_anywhere = false;
        for (node, report) in self.trust_reports(&living, Question::Report, timeout) {
            let lag = match report.map(|report| report.orders) {
                Err(silence) => silence.to_string(),
                Ok(None) => {
                    outcome.outdated.push(node.clone());
                    "its version knows no orders; upgrade it, or use its denied_file".to_owned()
                }
                Ok(Some(OrdersReport { denials, .. })) if denials != wanted => {
                    "it has other denials; if that lasts, compare its CAs in 'nodosum tls status'"
                        .to_owned()
                }
                Ok(Some(OrdersReport { keeping, .. })) => match keeping {
                    Keeping::Unsaved(why) => format!("it has not saved its orders: {why}"),
                    Keeping::Saved | Keeping::Ephemeral => {
                        is_saved_anywhere |= keeping == Keeping::Saved;
                        outcome.confirmed += 1;
                        continue;
                    }
                },
            };
            outcome.lagging.insert(node, lag);
        }

        // Without contact, the members that this node calls dead or does not know may be the
        // cluster.
        if let Err(why) = status.contact {
            let lag = format!("it has no contact: {why}");
            outcome.lagging.insert(self.id().clone(), lag);
            for missing in status.missing {
                outcome.dead.retain(|node| *node != missing.node);
                let lag = "it is missing, and may run behind a partition";
                outcome.lagging.insert(missing.node, lag.to_owned());
            }
        }
        if outcome.lagging.is_empty() && !is_saved_anywhere {
            let lag = "no member has a state directory, so orders last only while one runs";
            outcome.lagging.insert(self.id().clone(), lag.to_owned());
        }
        Ok(outcome)
    }
}

fn aim(reactor: &Reactor, denied: Denied) -> Result<Aim, OrderError> {
    let swim = &reactor.cluster.swim;
    let identity = reactor.certificates.identity();
    let mut key = None;
    if let Denied::Node(node) = &denied
        && let Some(member) = swim.member(node)
    {
        key = trust::ids_of(&member.record.certificate).map(|ids| ids.key);
    }

    // The hash of a token tells a guest nothing, and the token may have admitted members.
    let mut audience = match denied {
        Denied::Token(_) => Audience::All,
        Denied::Node(_) | Denied::Key(_) | Denied::Joins(_) => Audience::Members,
    };
    let id = Id([0; 16]);
    let entries: BTreeSet<Fingerprint> = Denial { id, denied, key }.entries().collect();
    if !entries.is_disjoint(&identity.entries_of_cas()) {
        return Err(OrderError::Refused(
            "that is a CA on which this node depends; replace the CA instead".to_owned(),
        ));
    }

    let table = reactor.certificates.table();
    let mut hits = Vec::new();
    let mut spares_an_issuer = false;
    for member in swim.members() {
        let record = &member.record.record;
        let der = &member.record.certificate;
        let is_issuer = table.is_issuer(&record.certificate);
        if !table.is_on(der, &entries) {
            spares_an_issuer |= is_issuer && member.status != MemberStatus::Left;
            continue;
        }

        if !record.guest {
            audience = Audience::All;
        }
        hits.push(Hit {
            node: record.node.clone(),
            is_issuer,
            is_limited: table.grants(&record.certificate, der).is_some(),
            token: trust::reusable_token_of(der),
        });
    }

    if hits.iter().any(|hit| hit.node == *identity.node()) {
        return Err(OrderError::Refused(
            "the order would lock out this node itself; give it to another member".to_owned(),
        ));
    }
    if hits.iter().any(|hit| hit.is_issuer) && !spares_an_issuer {
        return Err(OrderError::Refused(
            "the order would lock out the last issuer; if that is stolen, only a new CA by hand helps".to_owned(),
        ));
    }
    let outdated_guests = match audience {
        Audience::All => reactor.ordering.outdated_guests(),
        Audience::Members => Vec::new(),
    };
    Ok(Aim {
        key,
        audience,
        hits,
        outdated_guests,
    })
}

impl Builder {
    /// Reads the saved orders, once, and gives the identity the CAs that follow from them.
    pub(super) fn load_orders(&mut self) {
        if self.orders.is_some() {
            return;
        }
        let audience = if self.is_guest {
            Audience::All
        } else {
            Audience::Members
        };
        let saved = trust::read_orders(Some(&self.identity), self.state_dir.as_deref());
        let cluster = self.identity.cluster().clone();
        let orders = Orders::new(cluster, &self.identity.anchors(), audience).with_saved(saved);

        self.identity = self.identity.under(&orders.succession());
        self.orders = Some(orders);
    }

    /// Replaces the identity with a renewed one, which may no longer need a retired CA.
    pub(super) fn set_identity(&mut self, identity: &Identity) {
        let succession = self.orders.as_ref().map(Orders::succession);
        self.identity = identity.under(&succession.unwrap_or_default());
    }
}
