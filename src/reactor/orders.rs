//! Drives [`Orders`]: exchanges them with the peers, acts on them, and saves them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    credentials::{Credentials, Exchange, File, OrderRefusal, Orders, Sources, StartGate},
    error::OrderError,
    names::{CaId, ConnectionId, NodeId},
    observe::certificates::{Keeping, OrdersReport, TrustReport},
    reactor::{Reactor, commands::not_left, shared::Shared, writer::Content},
    snapshot::Stage,
    transport::Command as WorkerCommand,
    trust::Identity,
    wire::{
        close::CloseCode,
        control::{Control, Handshake, Holdings},
        orders::{Audience, Denied, Offer},
        record::{NodeRole, Signed},
    },
};

/// Acting on orders takes time for each one that the node holds, so it waits for the end of a page.
/// This is the limit for a peer that does not end its page.
const APPLY_DELAY: Duration = Duration::from_secs(1);

/// How often a node with a certificate of a replaced CA looks at the issuers. The pause doubles
/// after each request for a renewal.
const MIN_FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const MAX_FOLLOW_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Ordering {
    pub(crate) orders: Orders,
    /// The connections that are up.
    links: BTreeMap<ConnectionId, Link>,
    gate: StartGate,
    /// When to act on orders that have arrived.
    apply_at: Option<Instant>,
    /// The epoch of the orders whose CAs the identity has.
    applied_epoch: u64,
    replaced: BTreeSet<CaId>,
    follow_at: Option<Instant>,
    follow_interval: Duration,
}

struct Link {
    node: NodeId,
    role: NodeRole,
    /// `None` if the peer's version knows no orders.
    exchange: Option<Exchange>,
}

/// What other threads see of the orders.
#[derive(Debug, Clone, Default)]
pub(crate) struct Published {
    pub(crate) has_any: bool,
    pub(crate) denials_digest: u64,
    pub(crate) about_cas: Vec<Signed>,
    /// The denials in force with their signers, the oldest first.
    #[cfg_attr(
        not(feature = "http"),
        expect(dead_code, reason = "only the status page reads it")
    )]
    pub(crate) denials: Arc<[(Denied, CaId)]>,
    /// See [`Orders::replacements`].
    #[cfg_attr(
        not(feature = "http"),
        expect(dead_code, reason = "only the status page reads it")
    )]
    pub(crate) replacements: Vec<(CaId, CaId)>,
}

impl Ordering {
    /// The node's identity and deny-list must have taken `orders` into account.
    pub(crate) fn new(now: Instant, orders: Orders) -> Self {
        Self {
            gate: if orders.has_no_signer() {
                StartGate::Open
            } else {
                StartGate::Unconnected { since: now }
            },
            applied_epoch: orders.epoch(),
            orders,
            links: BTreeMap::new(),
            apply_at: None,
            replaced: BTreeSet::new(),
            follow_at: None,
            follow_interval: MIN_FOLLOW_INTERVAL,
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [self.apply_at, self.follow_at, self.gate.poll_timeout()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns false while the peer may lack an order. It would pass a gossip key on to a node that
    /// it does not know to be denied.
    pub(super) fn is_confirmed(&self, connection: ConnectionId) -> bool {
        self.links.get(&connection).is_some_and(|link| {
            let exchange = link.exchange.as_ref();
            exchange.is_none_or(|it| it.is_confirmed(&self.orders))
        })
    }

    /// Returns the connected guests whose version knows no orders.
    pub(crate) fn outdated_guests(&self) -> Vec<NodeId> {
        let mut guests = BTreeSet::new();
        for link in self.links.values() {
            if link.role == NodeRole::Guest && link.exchange.is_none() {
                guests.insert(link.node.clone());
            }
        }
        guests.into_iter().collect()
    }

    pub(super) fn handle_down(&mut self, connection: ConnectionId) {
        self.links.remove(&connection);
    }
}

impl Shared {
    fn can_save_orders(&self, identity: &Identity) -> bool {
        self.writer.has_dir() || identity.file().is_some()
    }

    /// Adds what this node tells the members about its orders.
    pub(super) fn with_orders(&self, mut report: TrustReport) -> TrustReport {
        // The write is requested before the digest is published, so this must look in that order.
        let published = self.orders.lock();
        let denials = published.denials_digest;
        let needs_orders = !published.about_cas.is_empty();
        drop(published);

        let keeping = self.keeping();
        if let Keeping::Unsaved(why) = &keeping
            && needs_orders
        {
            let problem = format!("it has not saved its orders: {why}");
            report.problem.get_or_insert(problem);
        }
        report.orders = Some(OrdersReport { denials, keeping });
        report
    }

    fn keeping(&self) -> Keeping {
        let own = self.issuing.credentials();
        if !self.can_save_orders(own.identity()) {
            if own.identity().is_ephemeral() {
                return Keeping::Ephemeral;
            }
            return Keeping::Unsaved("it has no state directory".to_owned());
        }
        if !self.writer.is_unsaved(File::Orders) {
            return Keeping::Saved;
        }
        let trouble = self.writer.trouble(File::Orders);
        Keeping::Unsaved(trouble.unwrap_or_else(|| "it is still writing".to_owned()))
    }
}

impl Reactor {
    // ---- connections

    pub(super) fn on_order_link(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        handshake: &Handshake,
        holdings: Option<Holdings>,
    ) {
        let has_guest = self.is_guest() || handshake.role == NodeRole::Guest;
        let orders = &self.ordering.orders;
        let mut exchange = holdings.map(|held| {
            if has_guest {
                Exchange::new(orders, Audience::All, held.orders_for_guests)
            } else {
                Exchange::new(orders, Audience::Members, held.orders)
            }
        });
        let frames = exchange.as_mut().map(|it| it.poll(orders));

        let link = Link {
            node: handshake.node.clone(),
            role: handshake.role,
            exchange,
        };
        self.ordering.links.insert(connection, link);
        self.ordering.gate.handle_up(now);
        self.tell_some(connection, frames.unwrap_or_default());
    }

    pub(super) fn on_order(&mut self, now: Instant, connection: ConnectionId, order: Signed) {
        let Some(link) = self.ordering.links.get(&connection) else {
            return;
        };
        let peer = &link.node;

        match self.ordering.orders.insert(order) {
            Ok(true) => {
                self.ordering.apply_at.get_or_insert(now + APPLY_DELAY);
                self.ordering.gate.handle_order(now);
            }
            Ok(false) => {}
            Err(OrderRefusal::Forged) => {
                log::warn!(target: "nodosum::node", peer:%; "a peer has sent a forged order; closing");
                self.shared.counts.lock().refused.statements += 1;
                // Its further orders must cost no signature check.
                self.ordering.links.remove(&connection);
                self.connections
                    .command(connection, WorkerCommand::Close(CloseCode::Protocol));
            }
            Err(error) => {
                log::debug!(target: "nodosum::node", peer:%, error:%; "order not taken");
            }
        }
    }

    pub(super) fn on_offer(&mut self, now: Instant, connection: ConnectionId, offer: &Offer) {
        if self.ordering.apply_at.is_some() {
            self.apply_orders(now);
        }
        self.exchange_with(connection, |exchange, orders| {
            vec![exchange.handle_offer(orders, offer)]
        });
    }

    /// Sends the frames that `step` returns, and the gossip keys if the peer has waited for them.
    pub(super) fn exchange_with(
        &mut self,
        connection: ConnectionId,
        step: impl FnOnce(&mut Exchange, &Orders) -> Vec<Control>,
    ) {
        let Ordering { links, orders, .. } = &mut self.ordering;
        let Some(exchange) = links
            .get_mut(&connection)
            .and_then(|it| it.exchange.as_mut())
        else {
            return;
        };
        let was_confirmed = exchange.is_confirmed(orders);
        let mut frames = step(exchange, orders);

        if !was_confirmed
            && self.may_give_keys(connection)
            && let Some(gossip) = &self.gossip
        {
            frames.extend([Control::Keyring(gossip.encode_keys()), gossip.keys_held()]);
        }
        self.tell_some(connection, frames);
    }

    fn tell_some(&self, connection: ConnectionId, frames: Vec<Control>) {
        if !frames.is_empty() {
            self.connections.tell(connection, frames);
        }
    }

    /// Returns true if applications may hear from the peers.
    pub(super) fn has_first_orders(&mut self, now: Instant) -> bool {
        if let StartGate::Closed { .. } = self.ordering.gate {
            let sources = self.sources_of_orders();
            self.ordering.gate.review(now, sources);
        }
        self.ordering.gate == StartGate::Open
    }

    /// Returns true if this node may be about to hear of orders that it has missed. An issuer would
    /// otherwise certify a stranger whose token was closed while it was off.
    pub(super) fn awaits_first_orders(&self, now: Instant) -> bool {
        let is_dialling =
            self.shared.snapshot.stage() == Stage::Joining && self.sources_of_orders().expects_more;
        self.ordering.gate.awaits_orders(now, is_dialling)
    }

    fn sources_of_orders(&self) -> Sources {
        let mut members = BTreeSet::new();
        let mut is_receiving = self.ordering.apply_at.is_some();
        for link in self.ordering.links.values() {
            if link.role == NodeRole::Member {
                members.insert(&link.node);
                is_receiving |= link.exchange.as_ref().is_some_and(Exchange::is_receiving);
            }
        }

        // A guest that only calls would wait for its replies, each time that one seed is down.
        let (_, apps) = self.shared.context.registry.advertised_names();
        let serves = !self.is_guest() || !apps.is_empty();
        let mesh = &self.cluster.mesh;
        Sources {
            members: members.len(),
            is_receiving,
            expects_more: serves && (mesh.dialing() > 0 || mesh.is_resolving_seeds()),
        }
    }

    // ---- acting

    /// Takes orders from the operator.
    pub(crate) fn submit_orders(
        &mut self,
        now: Instant,
        orders: Vec<Signed>,
    ) -> Result<(), OrderError> {
        not_left(&self.cluster)?;
        let mut outcome = Ok(());
        for order in orders {
            match self.ordering.orders.insert(order) {
                Ok(true) => self.ordering.apply_at = Some(now),
                Ok(false) => {}
                Err(refusal) => {
                    outcome = Err(refusal.into());
                    break;
                }
            }
        }

        if self.ordering.apply_at.is_some() {
            self.apply_orders(now);
        }
        outcome
    }

    /// Returns `identity` with the CAs that the orders would give it. Changes nothing.
    pub(crate) fn under_orders(&self, identity: &Identity) -> Identity {
        let about_cas = self.ordering.orders.about_cas();
        identity.under(&Orders::succession_in(&about_cas, identity))
    }

    /// Follows a change of the CAs in the node's own files.
    pub(super) fn review_anchors(&mut self, now: Instant) {
        let orders = &mut self.ordering.orders;
        if orders.set_anchors(&self.certificates.identity().anchors()) {
            self.apply_orders(now);
        }
    }

    pub(super) fn handle_order_timeout(&mut self, now: Instant) {
        if self.ordering.apply_at.is_some_and(|at| at <= now) {
            self.apply_orders(now);
        }
        if self.ordering.follow_at.is_some_and(|at| at <= now) {
            self.follow_issuers(now);
        }
    }

    fn apply_orders(&mut self, now: Instant) {
        self.ordering.apply_at = None;
        let orders = &self.ordering.orders;
        let identity = self.certificates.identity();

        // The report of this node says that an order is saved if it has it, and no write is open.
        let had_any = self.shared.orders.lock().has_any;
        if (had_any || !orders.is_empty()) && self.shared.can_save_orders(identity) {
            let content = Content::Orders(identity.clone(), orders.all());
            self.shared.writer.save(content);
        }

        let epoch = orders.epoch();
        if std::mem::replace(&mut self.ordering.applied_epoch, epoch) != epoch {
            self.apply_succession(now);
        }

        let entries = self.ordering.orders.entries(self.certificates.identity());
        let count = entries.len();
        let has_changed = self.shared.denials.lock().set_ordered(entries);
        if has_changed {
            log::info!(target: "nodosum::node", entries = count; "orders have changed the deny-list");
            self.apply_denials(now);
        }
        self.publish_orders(now);

        let connections: Vec<ConnectionId> = self.ordering.links.keys().copied().collect();
        for connection in connections {
            self.exchange_with(connection, Exchange::poll);
        }
    }

    fn apply_succession(&mut self, now: Instant) {
        let current = self.shared.issuing.credentials();
        let identity = current.identity().under(&self.ordering.orders.succession());
        if identity.has_same_trust_as(current.identity()) {
            return;
        }

        let cas: Vec<String> = identity
            .trusted()
            .ids()
            .iter()
            .map(CaId::to_string)
            .collect();
        log::info!(target: "nodosum::node", trusted = cas.join(",").as_str(); "orders have changed the trusted CAs");
        if let Err(error) = self.install(now, Credentials::clone(&current)) {
            log::warn!(target: "nodosum::node", error:%; "cannot apply the orders about CAs");
        }
    }

    /// Shows the orders to handshakes and to other threads.
    pub(super) fn publish_orders(&mut self, now: Instant) {
        let orders = &self.ordering.orders;
        let published = Published {
            has_any: !orders.is_empty(),
            denials_digest: orders.denials_digest(),
            about_cas: orders.about_cas(),
            denials: orders
                .in_force()
                .iter()
                .map(|it| (it.denial.denied.clone(), it.signer))
                .collect(),
            replacements: orders.replacements(),
        };
        *self.shared.orders.lock() = published;

        let mut holdings = self.shared.context.holdings.lock();
        holdings.orders = orders.digest(Audience::Members);
        holdings.orders_for_guests = orders.digest(Audience::All);
        drop(holdings);

        self.ordering.replaced = orders.replaced();
        if !self.ordering.replaced.is_empty() {
            self.ordering.follow_at.get_or_insert(now);
        }
    }

    /// Renews a certificate of a replaced CA once all issuers have the new one. So a node that was
    /// off during the replacement catches up by itself.
    fn follow_issuers(&mut self, now: Instant) {
        let ordering = &mut self.ordering;
        let issuing = &self.shared.issuing;
        let own = issuing.credentials();
        let is_replaced = own
            .chain()
            .first()
            .is_some_and(|ca| ordering.replaced.contains(ca));
        if !is_replaced || own.identity().is_hand_made_guest() {
            ordering.follow_at = None;
            ordering.follow_interval = MIN_FOLLOW_INTERVAL;
            return;
        }

        let cas = issuing.cas_of_issuers();
        if cas.is_empty() || !cas.is_disjoint(&ordering.replaced) || own.issuer().is_some() {
            ordering.follow_at = Some(now + MIN_FOLLOW_INTERVAL);
            return;
        }
        issuing.request_renewal(&self.shared);
        ordering.follow_interval = MAX_FOLLOW_INTERVAL.min(2 * ordering.follow_interval);
        ordering.follow_at = Some(now + ordering.follow_interval);
    }
}
