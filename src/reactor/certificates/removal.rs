//! Acts on a denial, and on the removal of a CA.
//!
//! A removed CA invalidates what this node has accepted under it. So this node checks all known
//! certificates again, and treats those of the removed CA like denied ones: it removes their
//! members and rotates the gossip key.
//!
//! A connection is *stale* if the peer proved its name with a certificate of a removed CA. That is
//! normal for a member that was renewed after the handshake. But the holder of a stolen CA key can
//! have such a connection too, under any name. Only a new handshake tells the two apart. So this
//! node replaces a stale connection, sends no gossip keys on it, and closes it after
//! [`STALE_GRACE`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use super::Certificates;
use crate::{
    cluster::Cluster,
    names::{ConnectionId, Fingerprint, NodeId},
    reactor::connections::Connections,
    transport::Command as WorkerCommand,
    trust::{self, DenyList, Identity},
    wire::{close::CloseCode, record::VerifiedRecord},
};

/// How long a stale connection stays. The time is enough for a new handshake on a busy host, and
/// for the requests in flight.
const STALE_GRACE: Duration = Duration::from_secs(10);

/// The pause between two attempts to replace a stale connection. One attempt is not enough, because
/// the mesh prefers a young connection to its replacement.
const REPLACE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of certificates that the reactor checks again in one cycle of its loop. They
/// take a few milliseconds.
const RECHECK_BUDGET: usize = 16;

/// The maximum number of members with denied certificates that the reactor removes in one cycle of
/// its loop. Removing 256 members takes a few milliseconds.
const MAX_EXPELLED: usize = 256;

#[derive(Default)]
pub(super) struct Removals {
    /// The certificate of the peer and then its intermediate CAs, for each connection that is up.
    presented: BTreeMap<ConnectionId, Vec<Vec<u8>>>,
    /// Connections below this id began their handshake before the last removal of a CA.
    removed_before: Option<ConnectionId>,
    stale: BTreeMap<ConnectionId, Stale>,
    /// The known certificates that this node has not checked since the last removal of a CA.
    unchecked: BTreeSet<Arc<[u8]>>,
    /// The members that this node continues to dial after it has removed them, because it has
    /// changed to a CA that they may get later.
    left_behind: Vec<Arc<VerifiedRecord>>,
    /// True if this node must still remove members with denied certificates.
    is_expelling: bool,
    /// True if this node has stopped trusting somebody who may know the gossip key.
    pub(super) needs_rekey: bool,
}

enum Stale {
    Replacing { next_at: Instant, deadline: Instant },
    Closed,
}

impl Removals {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.stale
            .values()
            .filter_map(|stale| match stale {
                Stale::Replacing { next_at, deadline } => Some(*next_at.min(deadline)),
                Stale::Closed => None,
            })
            .min()
    }
}

impl Certificates {
    pub(in crate::reactor) fn is_stale(&self, connection: ConnectionId) -> bool {
        self.removals.stale.contains_key(&connection)
    }

    /// Returns true if the connection is closing because its peer has been denied.
    pub(in crate::reactor) fn is_denied(&self, connection: ConnectionId) -> bool {
        let chain = self.removals.presented.get(&connection);
        chain.is_some_and(|chain| self.table().is_denied(&trust::fingerprint(&chain[0])))
    }

    pub(in crate::reactor) fn handle_down(
        &mut self,
        connection: ConnectionId,
        peer: Option<&NodeId>,
    ) {
        if let Some(peer) = peer {
            self.expiries.handle_down(peer, connection);
        }
        self.removals.presented.remove(&connection);
        self.removals.stale.remove(&connection);
    }

    /// Returns true, once, after this node has stopped trusting somebody who may know the gossip
    /// key.
    pub(in crate::reactor) fn take_rekey_request(&mut self) -> bool {
        std::mem::take(&mut self.removals.needs_rekey)
    }

    /// Replaces the certificate, the key and the trusted CAs of this node. Returns the old ones.
    pub(in crate::reactor) fn replace_identity(
        &mut self,
        cluster: &Cluster,
        identity: Identity,
    ) -> Identity {
        self.verifier.certificates.renew(&identity);
        let before = std::mem::replace(&mut self.identity, identity);

        if before.shares_intermediates_with(&self.identity) {
            self.shared.issuing.set_anchors(self.table());
        } else {
            // Other members may still be below the CA that has left this node's file.
            self.on_intermediates_changed();
        }
        if !self.identity.is_trusted_by(&before) {
            self.on_foreign_certificate(cluster);
        }
        before
    }

    /// Checks the members and connections again, if this node trusts fewer CAs than `before`.
    pub(in crate::reactor) fn review_cas(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connections: &Connections,
        before: &Identity,
    ) {
        if !self.identity.trusts_all_of(before) {
            self.on_ca_removed(now, cluster, connections);
        } else if !self.removals.unchecked.is_empty() || self.removals.is_expelling {
            // An added CA has cancelled the results so far.
            self.queue_recheck(cluster);
        }
    }

    fn on_foreign_certificate(&mut self, cluster: &Cluster) {
        self.removals.left_behind = cluster
            .swim
            .members()
            .filter(|member| {
                member.status.is_here() && member.record.record.node != self.shared.node
            })
            .map(|member| Arc::clone(member.record))
            .collect();

        log::warn!(target: "nodosum::node", members = self.removals.left_behind.len();
            "the new certificate is of a CA that this node did not trust before; members that do not \
             trust that CA refuse this node");
    }

    fn on_ca_removed(&mut self, now: Instant, cluster: &mut Cluster, connections: &Connections) {
        log::info!(target: "nodosum::node", "a CA is no longer trusted; checking all members again");
        self.removals.removed_before = Some(cluster.mesh.allocate());
        self.queue_recheck(cluster);

        // The connections cannot wait for later cycles, because the next command may rotate the
        // gossip key.
        let mut stale = Vec::new();
        for (connection, chain) in &self.removals.presented {
            if !self.is_stale(*connection)
                && !self.verifier.certificates.trusts_issuer_of(&chain[0])
            {
                stale.push(*connection);
            }
        }

        for connection in stale {
            self.on_stale(now, cluster, connections, connection);
        }

        // A node of the removed CA may know the key, even if it is no member at the moment.
        self.removals.needs_rekey = true;
    }

    fn queue_recheck(&mut self, cluster: &Cluster) {
        let stored = self.verifier.certificates.all();
        let of_members = cluster
            .swim
            .members()
            .map(|member| &member.record.certificate);
        self.removals.unchecked = stored.chain(of_members).cloned().collect();
    }

    fn on_stale(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        connections: &Connections,
        connection: ConnectionId,
    ) {
        debug_assert!(self.removals.presented.contains_key(&connection));
        let peer = cluster.peer_of(connection);
        let member = peer.and_then(|peer| cluster.swim.member(peer));
        let is_renewed = member.is_some_and(|member| {
            self.verifier
                .certificates
                .trusts_issuer_of(&member.record.certificate)
        });
        if !is_renewed {
            self.close_stale(connections, connection);
            return;
        }

        let replacing = Stale::Replacing {
            next_at: now,
            deadline: now + STALE_GRACE,
        };
        self.removals.stale.insert(connection, replacing);
    }

    fn close_stale(&mut self, connections: &Connections, connection: ConnectionId) {
        self.removals.stale.insert(connection, Stale::Closed);
        connections.command(connection, WorkerCommand::Close(CloseCode::Denied));
    }

    /// Notes the certificates of a peer after a handshake. Returns `false` if an operator has
    /// denied them or removed their CA during the handshake.
    pub(in crate::reactor) fn admit(
        &mut self,
        connection: ConnectionId,
        chain: Vec<Vec<u8>>,
    ) -> bool {
        if trust::denies_chain(&chain, &self.shared.context.denied.lock()) {
            return false;
        }
        let is_from_before = self
            .removals
            .removed_before
            .is_some_and(|first| connection < first);
        if is_from_before && !self.verifier.certificates.trusts_issuer_of(&chain[0]) {
            return false;
        }

        let earlier = self.removals.presented.insert(connection, chain);
        debug_assert!(earlier.is_none(), "a connection has one handshake");
        true
    }

    /// Replaces or closes the stale connections that are due.
    pub(in crate::reactor) fn replace_stale(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connections: &Connections,
    ) {
        let mut expired = Vec::new();
        for (connection, stale) in &mut self.removals.stale {
            let Stale::Replacing { next_at, deadline } = stale else {
                continue;
            };
            if *deadline <= now {
                expired.push(*connection);
            } else if *next_at <= now {
                *next_at = now + REPLACE_INTERVAL;
                cluster.mesh.replace(now, *connection);
            }
        }

        for connection in expired {
            if let Some(peer) = cluster.peer_of(connection) {
                log::info!(target: "nodosum::transport", peer:%; "closing a connection from the time of a removed CA");
            }
            self.close_stale(connections, connection);
        }
    }

    /// Checks the next few certificates after the removal of a CA. Returns `true` if work remains.
    pub(in crate::reactor) fn recheck(&mut self, now: Instant, cluster: &mut Cluster) -> bool {
        if self.removals.unchecked.is_empty() {
            if !self.removals.is_expelling {
                self.keep_dialling_left_behind(now, cluster);
            }
            return !self.removals.left_behind.is_empty();
        }

        for _ in 0..RECHECK_BUDGET {
            let Some(certificate) = self.removals.unchecked.pop_first() else {
                break;
            };
            self.verifier.certificates.recheck(&certificate);
        }

        if self.removals.unchecked.is_empty() {
            self.removals.is_expelling = true;
        }
        true
    }

    /// Keeps the addresses of the members in `left_behind`. Without them, nodes that change their
    /// CA in one step would forget each other.
    fn keep_dialling_left_behind(&mut self, now: Instant, cluster: &mut Cluster) {
        for last in std::mem::take(&mut self.removals.left_behind) {
            let record = &last.record;
            if cluster.swim.member(&record.node).is_none() {
                cluster.roster.handle_gone(now, &last, false);
                cluster
                    .mesh
                    .member_remembered(now, &record.node, record.quic_addr, Duration::ZERO);
            }
        }
    }

    // ---- denials

    /// Replaces the list of denied certificates. Closes the connections to nodes with a denied
    /// certificate, and lets [`expel`](Self::expel) remove them. If the list of denied
    /// certificates has new entries, this node later makes a new gossip key. The denied nodes do
    /// not get this key, so they can no longer read gossip.
    pub(in crate::reactor) fn deny(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connections: &Connections,
        denied: DenyList,
    ) {
        let before =
            std::mem::replace(&mut *self.shared.context.denied.lock(), Arc::clone(&denied));

        // Connections and members are matched by fingerprint, and the list may name them in another
        // way.
        let mut all = BTreeSet::clone(&denied);
        for der in self.displaced_certificates(cluster) {
            if trust::is_denied(der, &denied) {
                all.insert(Fingerprint(trust::fingerprint(der)));
            }
        }
        // The table may not have the CA that a peer has shown, for example because its certificate
        // is too large.
        for chain in self.removals.presented.values() {
            if trust::denies_chain(chain, &denied) {
                all.insert(Fingerprint(trust::fingerprint(&chain[0])));
            }
        }

        let intermediates = self.verifier.certificates.intermediates().len();
        let denied = self.verifier.certificates.deny(&Arc::new(all));
        if self.verifier.certificates.intermediates().len() < intermediates {
            self.on_intermediates_changed();
            self.on_ca_removed(now, cluster, connections);
        }

        let own = self.identity.certificate_fingerprint();
        if denied.contains(&own) {
            log::error!(target: "nodosum::node", node:% = self.shared.node;
                "this node's own certificate is denied; others that deny it refuse this node");
        }

        connections.close_denied(&denied, &[]);
        self.removals.is_expelling = true;
        if denied.iter().any(|print| !before.contains(print)) {
            self.removals.needs_rekey = true;
        }
    }

    /// Returns the certificates of all known nodes, in DER.
    pub(crate) fn known<'a>(&'a self, cluster: &'a Cluster) -> impl Iterator<Item = &'a [u8]> {
        let stored = self.verifier.certificates.all().map(|der| &**der);
        stored.chain(self.displaced_certificates(cluster))
    }

    /// Returns the certificates of connections and of members' records that renewals have pushed
    /// out of the table.
    fn displaced_certificates<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> impl Iterator<Item = &'a [u8]> {
        let certificates = &self.verifier.certificates;
        let members = cluster.swim.members();
        members
            .map(|member| &*member.record.certificate)
            .chain(self.removals.presented.values().map(|chain| &*chain[0]))
            .filter(|der| certificates.der(&trust::fingerprint(der)).is_none())
    }

    pub(in crate::reactor) fn is_expelling(&self) -> bool {
        self.removals.is_expelling
    }

    /// Removes at most [`MAX_EXPELLED`] members with denied certificates, and returns them.
    pub(in crate::reactor) fn expel(&mut self, now: Instant, cluster: &mut Cluster) -> Vec<NodeId> {
        let certificates = &self.verifier.certificates;
        let own = self.identity.certificate_fingerprint().0;
        let is_denied = |print: &[u8; 32]| *print != own && certificates.is_denied(print);
        let of_removed_ca: BTreeSet<NodeId> = cluster
            .swim
            .members()
            .map(|member| &member.record.record)
            .filter(|record| certificates.is_distrusted(&record.certificate))
            .map(|record| record.node.clone())
            .collect();
        let expelled = cluster.expel(now, MAX_EXPELLED, is_denied);
        self.removals.is_expelling = cluster
            .swim
            .members()
            .any(|member| is_denied(&member.record.record.certificate));

        for node in &expelled {
            if of_removed_ca.contains(node) {
                log::warn!(target: "nodosum::swim", node:%; "certificate of a removed CA; member removed");
            } else {
                log::warn!(target: "nodosum::swim", node:%; "certificate denied; member removed");
            }
        }
        expelled
    }
}
