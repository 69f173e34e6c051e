//! Applies a new identity: a renewed certificate, other CAs, or both.
//!
//! **A new certificate** goes to every connected peer in a sync. A member that misses it sees a
//! record that it cannot verify, and fetches it; see `fetching`. Nothing shows a member that it has
//! missed **a new chain** above the same certificate, so the chain goes to every connection; see
//! `announcements`.
//!
//! **A removed CA** invalidates what this node has accepted under it. So this node checks all known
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

use crate::{
    names::{ConnectionId, NodeId},
    reactor::Reactor,
    transport::Command as WorkerCommand,
    trust::Identity,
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

/// What this node needs to act on the removal of a CA.
#[derive(Default)]
pub(in crate::reactor) struct Trust {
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
}

enum Stale {
    Replacing { next_at: Instant, deadline: Instant },
    Closed,
}

impl Trust {
    pub(in crate::reactor) fn is_stale(&self, connection: ConnectionId) -> bool {
        self.stale.contains_key(&connection)
    }

    pub(in crate::reactor) fn presented_chains(&self) -> impl Iterator<Item = &[Vec<u8>]> {
        self.presented.values().map(Vec::as_slice)
    }

    pub(in crate::reactor) fn handle_down(&mut self, connection: ConnectionId) {
        self.presented.remove(&connection);
        self.stale.remove(&connection);
    }

    pub(in crate::reactor) fn poll_timeout(&self) -> Option<Instant> {
        self.stale
            .values()
            .filter_map(|stale| match stale {
                Stale::Replacing { next_at, deadline } => Some(*next_at.min(deadline)),
                Stale::Closed => None,
            })
            .min()
    }
}

impl Reactor {
    /// Replaces the certificate, the key and the trusted CAs of this node.
    pub(crate) fn renew(&mut self, now: Instant, identity: Identity) {
        self.verifier.certificates.renew(&identity);
        let before = std::mem::replace(&mut self.identity, identity);

        if !before.shares_intermediates_with(&self.identity) {
            // Other members may still be below the CA that has left this node's file.
            self.on_intermediates_changed();
        } else {
            self.publish_anchors();
        }
        if !self.identity.is_trusted_by(&before) {
            self.on_foreign_certificate();
        }

        // An unchanged chain is sent too, because a peer has dropped it if it did not trust the
        // root yet.
        let intermediates = self.own_intermediates();
        if !intermediates.is_empty() {
            self.announce(&intermediates);
        }
        if self.identity.is_news_after(&before) {
            self.announce_certificate(now, &before);
        }

        if !self.identity.trusts_all_of(&before) {
            self.on_ca_removed(now);
        } else if !self.trust.unchecked.is_empty() || self.is_expelling {
            // An added CA has cancelled the results so far.
            self.queue_recheck();
        }
    }

    fn on_foreign_certificate(&mut self) {
        self.trust.left_behind = self
            .cluster
            .swim
            .members()
            .filter(|member| {
                member.status.is_here() && member.record.record.node != self.shared.node
            })
            .map(|member| Arc::clone(member.record))
            .collect();

        log::warn!(target: "nodosum::node", members = self.trust.left_behind.len();
            "the new certificate is of a CA that this node did not trust before; members that do not \
             trust that CA refuse this node");
    }

    fn announce_certificate(&mut self, now: Instant, before: &Identity) {
        self.cluster.swim.renew_record();
        self.execute_all(now);

        // Only a handshake renews the chain that a peer has noted for a connection, by which it
        // closes that connection when a CA is removed.
        let needs_handshake = self.identity.not_before() < before.not_before()
            || !self.identity.shares_intermediates_with(before);

        let peers: Vec<(NodeId, ConnectionId)> = self
            .cluster
            .mesh
            .connected()
            .map(|(node, connection)| (node.clone(), connection))
            .collect();
        for (node, connection) in peers {
            self.cluster.sync_with(now, &node);
            if needs_handshake {
                self.cluster.mesh.replace(now, connection);
            }
        }

        if needs_handshake {
            self.dial_on_demand_members();
        }
    }

    pub(in crate::reactor) fn on_ca_removed(&mut self, now: Instant) {
        log::info!(target: "nodosum::node", "a CA is no longer trusted; checking all members again");
        self.trust.removed_before = Some(self.cluster.mesh.allocate());
        self.queue_recheck();

        // The connections cannot wait for later cycles, because the next command may rotate the
        // gossip key.
        let mut stale = Vec::new();
        for (connection, chain) in &self.trust.presented {
            if !self.trust.is_stale(*connection)
                && !self.verifier.certificates.trusts_issuer_of(&chain[0])
            {
                stale.push(*connection);
            }
        }

        for connection in stale {
            self.on_stale(now, connection);
        }

        // A node of the removed CA may know the key, even if it is no member at the moment.
        self.request_rekey(now);
    }

    fn queue_recheck(&mut self) {
        let stored = self.verifier.certificates.all();
        let of_members = self
            .cluster
            .swim
            .members()
            .map(|member| &member.record.certificate);
        self.trust.unchecked = stored.chain(of_members).cloned().collect();
    }

    fn on_stale(&mut self, now: Instant, connection: ConnectionId) {
        let peer = self.cluster.peer_of(connection);
        let member = peer.and_then(|peer| self.cluster.swim.member(peer));
        let is_renewed = member.is_some_and(|member| {
            self.verifier
                .certificates
                .trusts_issuer_of(&member.record.certificate)
        });
        if !is_renewed {
            self.close_stale(connection);
            return;
        }

        let replacing = Stale::Replacing {
            next_at: now,
            deadline: now + STALE_GRACE,
        };
        self.trust.stale.insert(connection, replacing);
    }

    fn close_stale(&mut self, connection: ConnectionId) {
        self.trust.stale.insert(connection, Stale::Closed);
        self.endpoint
            .command(connection, WorkerCommand::Close(CloseCode::Denied));
    }

    /// Notes the certificates of a peer after a handshake. Returns `false` if this node has stopped
    /// trusting the certificate's CA during the handshake.
    pub(in crate::reactor) fn admit_certificate(
        &mut self,
        connection: ConnectionId,
        chain: Vec<Vec<u8>>,
    ) -> bool {
        let is_from_before = self
            .trust
            .removed_before
            .is_some_and(|first| connection < first);
        if is_from_before && !self.verifier.certificates.trusts_issuer_of(&chain[0]) {
            return false;
        }
        self.trust.presented.insert(connection, chain);
        true
    }

    /// Replaces or closes the stale connections that are due.
    pub(in crate::reactor) fn replace_stale(&mut self, now: Instant) {
        let mut expired = Vec::new();
        for (connection, stale) in &mut self.trust.stale {
            let Stale::Replacing { next_at, deadline } = stale else {
                continue;
            };
            if *deadline <= now {
                expired.push(*connection);
            } else if *next_at <= now {
                *next_at = now + REPLACE_INTERVAL;
                self.cluster.mesh.replace(now, *connection);
            }
        }

        for connection in expired {
            if let Some(peer) = self.cluster.peer_of(connection) {
                log::info!(target: "nodosum::transport", peer:%; "closing a connection from the time of a removed CA");
            }
            self.close_stale(connection);
        }
    }

    /// Checks the next few certificates after the removal of a CA. Returns `true` if work remains.
    pub(in crate::reactor) fn recheck_certificates(&mut self, now: Instant) -> bool {
        if self.trust.unchecked.is_empty() {
            if !self.is_expelling {
                self.keep_dialling_left_behind(now);
            }
            return !self.trust.left_behind.is_empty();
        }

        for _ in 0..RECHECK_BUDGET {
            let Some(certificate) = self.trust.unchecked.pop_first() else {
                break;
            };
            self.verifier.certificates.recheck(&certificate);
        }

        if self.trust.unchecked.is_empty() {
            self.is_expelling = true;
        }
        true
    }

    /// Keeps the addresses of the members in `left_behind`. Without them, nodes that change their
    /// CA in one step would forget each other.
    fn keep_dialling_left_behind(&mut self, now: Instant) {
        for last in std::mem::take(&mut self.trust.left_behind) {
            let record = &last.record;
            if self.cluster.swim.member(&record.node).is_none() {
                self.cluster.roster.handle_gone(now, &last, false);
                self.cluster.mesh.member_remembered(
                    now,
                    &record.node,
                    record.quic_addr,
                    Duration::ZERO,
                );
            }
        }
    }
}
