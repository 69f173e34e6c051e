//! Manages the keys that encrypt gossip, and the list of denied certificates.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use ring::rand::SystemRandom;

use crate::{
    apps::events::EventKind,
    cluster::Cluster,
    error::CommandError,
    names::{CaId, ConnectionId, Fingerprint, NodeId},
    observe::rows::{KeyInfo, Keys},
    reactor::{Reactor, rate_limit::Rate},
    trust::{self, DenyList, GroupKey, KeyId, Keyring},
    wire::{close::CloseCode, control::Control},
};

/// This node lets peers change its set of gossip keys at most eight times per second.
///
/// Each key has a generation number, which each rotation raises by one. A malicious member could
/// send one new key after another, until the generation reaches its maximum. No further rotation
/// would then be possible. With this rate limit, the attack takes seventeen years. Honest members
/// stay far below the limit.
pub(in crate::reactor) const RING_CHANGES: Rate = Rate {
    max: 8,
    period: Duration::from_secs(1),
};

/// When a peer sends a keyring that differs from this node's, this node replies with its own. It
/// sends at most 64 such replies per second. A peer whose reply is skipped gets the keys later.
pub(in crate::reactor) const RING_ANSWERS: Rate = Rate {
    max: 64,
    period: Duration::from_secs(1),
};

/// The maximum number of names in [`KeyInfo::missing`].
const MAX_MISSING_NAMED: usize = 32;

/// The maximum number of members with denied certificates that the reactor removes in one cycle of
/// its loop. Removing 256 members takes a few milliseconds.
const MAX_EXPELLED: usize = 256;

impl Reactor {
    /// Returns true if both ends of this connection hold gossip keys.
    pub(in crate::reactor) fn shares_keys(&self, connection: ConnectionId) -> bool {
        self.gossip.is_some() && self.cluster.leads_to_member(connection)
    }

    pub(in crate::reactor) fn merge_keyring(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        peer: &NodeId,
        bytes: &[u8],
    ) {
        // The peer of a stale connection could plant a key that it knows, or get this node's keys
        // as the answer.
        if self.trust.is_stale(connection) || !self.shares_keys(connection) {
            return;
        }
        let Ok(offer) = Keyring::decode(bytes) else {
            self.shared.counts.lock().refused.keyrings += 1;
            log::debug!(target: "nodosum::swim", peer:%; "malformed keyring");
            return;
        };

        // While this node has no key, it always accepts the peer's keys, because it cannot send
        // gossip without one. The rate limit `RING_CHANGES` applies only to later changes.
        let is_first = self.keyring.is_empty();
        if !is_first && offer.moves(&self.keyring) && !self.limiters.ring_changes.try_acquire(now) {
            self.shared.counts.lock().refused.keyrings += 1;
            log::debug!(target: "nodosum::swim", peer:%; "too many new keyrings; not merged");
            return;
        }

        let newest_before = self.keyring.newest();
        let merged = self.keyring.merge(&offer);
        // Notes that the peer has the keys that it has just sent. A delayed offer can contain
        // removed keys that the peer no longer has.
        let offered = self.keyring.unremoved_ids(&offer);
        self.keyring.confirm_also(peer, &offered);
        if merged.changed {
            log::debug!(target: "nodosum::swim", peer:%, keys = self.keyring.keys().len();
                "keyring changed");
            self.on_keyring_changed(now);
        } else if offer.digest() != self.keyring.digest()
            && self.limiters.ring_answers.try_acquire(now)
        {
            // The peer has different keys, so this node sends its own keys back. The peer then adds
            // them to its set.
            self.tell(connection, vec![Control::Keyring(self.keyring.encode())]);
        }

        if merged.ahead {
            self.shared.counts.lock().refused.keyrings += 1;
        } else if !offer.is_empty() {
            self.rekey
                .handle_caught_up(now, &self.keyring, &offer, newest_before);
        }
    }

    /// Returns the alive and suspect members, except this node and its guests.
    pub(in crate::reactor) fn living_others(&self) -> impl Iterator<Item = &NodeId> {
        self.cluster
            .swim
            .members_without_guests()
            .filter(|member| member.status.is_here())
            .map(|member| &member.record.record.node)
            .filter(|node| **node != self.shared.node)
    }

    pub(in crate::reactor) fn keys(&self) -> Keys {
        let others: Vec<&NodeId> = self.living_others().collect();
        let send = self.keyring.send_key().map(GroupKey::id);
        let keys = self.keyring.keys().iter().rev().map(|key| {
            let id = key.id();
            let missing: Vec<&NodeId> = others
                .iter()
                .copied()
                .filter(|node| !self.keyring.has_confirmed(node, id))
                .collect();
            let confirmed = others.len() - missing.len();
            KeyInfo {
                id,
                generation: key.generation(),
                seals: send == Some(id),
                confirmed: confirmed + 1,
                missing: missing
                    .into_iter()
                    .take(MAX_MISSING_NAMED)
                    .cloned()
                    .collect(),
            }
        });

        let removal_unconfirmed = others
            .iter()
            .filter(|node| self.keyring.may_have_removed_key(node))
            .take(MAX_MISSING_NAMED)
            .copied()
            .cloned()
            .collect();

        Keys {
            removal_unconfirmed,
            fixed: false,
            members: others.len() + 1,
            keys: keys.collect(),
        }
    }

    pub(crate) fn rotate_key(&mut self, now: Instant) -> Result<KeyId, CommandError> {
        self.not_left()?;
        if self.cluster.mesh.connected().next().is_none() {
            self.ensure_key(now);
        }
        if self.keyring.is_empty() {
            return Err(CommandError::Keys("there is no gossip key yet".to_owned()));
        }
        let key = self.keyring.rotate(&SystemRandom::new())?;
        log::info!(target: "nodosum::node", key:%; "gossip key rotated");
        self.on_keyring_changed(now);
        Ok(key)
    }

    pub(crate) fn remove_key(&mut self, now: Instant, id: KeyId) -> Result<(), CommandError> {
        self.not_left()?;
        self.keyring.remove(id)?;
        log::info!(target: "nodosum::node", key:% = id; "gossip key removed, and all older ones");
        self.on_keyring_changed(now);
        Ok(())
    }

    /// Handles a change of this node's gossip keys. Sends the keys to all peers, and each peer adds
    /// them to its own. The exchange ends when all nodes have the same keys.
    pub(in crate::reactor) fn on_keyring_changed(&mut self, now: Instant) {
        *self.shared.context.keyring_digest.lock() = self.keyring.digest().to_vec();
        self.announce(&[Control::Keyring(self.keyring.encode()), self.keys_held()]);
        self.rekey.handle_changed(now, &self.keyring);
    }

    /// Replaces the list of denied certificates. Closes the connections to nodes with a denied
    /// certificate, and removes these nodes from the member list. If the list of denied
    /// certificates has new entries, this node later makes a new gossip key. The denied nodes do
    /// not get this key, so they can no longer read gossip.
    pub(crate) fn deny(&mut self, now: Instant, denied: DenyList) {
        let before =
            std::mem::replace(&mut *self.shared.context.denied.lock(), Arc::clone(&denied));

        // Connections and members are matched by fingerprint, and the list may name them in another
        // way.
        let mut all = BTreeSet::clone(&denied);
        for der in self.displaced_certificates() {
            if trust::is_denied(der, &denied) {
                all.insert(Fingerprint(trust::fingerprint(der)));
            }
        }
        // The table may not have the CA that a peer has shown, for example because its certificate
        // is too large.
        for chain in self.trust.presented_chains() {
            if trust::denies_chain(chain, &denied) {
                all.insert(Fingerprint(trust::fingerprint(&chain[0])));
            }
        }

        let intermediates = self.verifier.certificates.intermediates().len();
        let denied = self.verifier.certificates.deny(&Arc::new(all));
        if self.verifier.certificates.intermediates().len() < intermediates {
            self.on_intermediates_changed();
            self.on_ca_removed(now);
        }

        let own = self.identity.certificate_fingerprint();
        if denied.contains(&own) {
            log::error!(target: "nodosum::node", node:% = self.shared.node;
                "this node's own certificate is denied; others that deny it refuse this node");
        }

        self.endpoint.close_denied(&denied, &[]);
        self.is_expelling = true;
        self.expel(now);
        if denied.iter().any(|print| !before.contains(print)) {
            self.request_rekey(now);
        }
    }

    /// Returns a CA on this deny-list that is above a trusted CA. Its denial would leave the nodes
    /// below that one in.
    pub(crate) fn denied_above_trusted(&self, denied: &BTreeSet<Fingerprint>) -> Option<CaId> {
        self.verifier.certificates.denied_above_trusted(denied)
    }

    /// Returns the certificates of all known nodes, in DER.
    pub(crate) fn known_certificates(&self) -> impl Iterator<Item = &[u8]> {
        let stored = self.verifier.certificates.all().map(|der| &**der);
        stored.chain(self.displaced_certificates())
    }

    /// Returns the certificates of connections and of members' records that renewals have pushed
    /// out of the table.
    fn displaced_certificates(&self) -> impl Iterator<Item = &[u8]> {
        let certificates = &self.verifier.certificates;
        let members = self.cluster.swim.members();
        members
            .map(|member| &*member.record.certificate)
            .chain(self.trust.presented_chains().map(|chain| &*chain[0]))
            .filter(|der| certificates.der(&trust::fingerprint(der)).is_none())
    }

    /// Schedules a rotation of the gossip key, because this node has stopped trusting somebody who
    /// may know the key.
    pub(in crate::reactor) fn request_rekey(&mut self, now: Instant) {
        if !self.shared.context.is_guest() {
            self.rekey.request(now, &self.keyring);
        }
    }

    /// Removes at most `MAX_EXPELLED` members with denied certificates. Returns `true` if such
    /// members still remain.
    pub(in crate::reactor) fn expel(&mut self, now: Instant) -> bool {
        if !self.is_expelling {
            return false;
        }
        self.drop_distrusted_state(now);

        let certificates = &self.verifier.certificates;
        let own = self.identity.certificate_fingerprint().0;
        let is_denied = |print: &[u8; 32]| *print != own && certificates.is_denied(print);
        let cluster = &mut self.cluster;
        let of_removed_ca: BTreeSet<NodeId> = cluster
            .swim
            .members()
            .map(|member| &member.record.record)
            .filter(|record| certificates.is_distrusted(&record.certificate))
            .map(|record| record.node.clone())
            .collect();
        let expelled = cluster.expel(now, MAX_EXPELLED, is_denied);
        self.is_expelling = cluster
            .swim
            .members()
            .any(|member| is_denied(&member.record.record.certificate));
        self.endpoint.close_denied(&DenyList::default(), &expelled);
        self.publish_changes(now);

        for node in expelled {
            if of_removed_ca.contains(&node) {
                log::warn!(target: "nodosum::swim", node:%; "certificate of a removed CA; member removed");
            } else {
                log::warn!(target: "nodosum::swim", node:%; "certificate denied; member removed");
            }
            let reason = CloseCode::Denied.to_string();
            self.emit(EventKind::MemberLeft { node, reason });
        }
        self.is_expelling
    }

    pub(in crate::reactor) fn rekey_if_due(&mut self, now: Instant) {
        if self.rekey.poll(now, &self.keyring)
            && let Err(error) = self.rotate_key(now)
        {
            log::warn!(target: "nodosum::node", error:%;
                "no new gossip key after certificates were denied");
        }
    }

    /// Forgets which keys a member has confirmed, because it may have restarted without keys. A
    /// connected member reports its keys by itself.
    pub(in crate::reactor) fn forget_confirmations(&mut self, node: &NodeId) {
        if self.cluster.mesh.links(node).is_empty() {
            self.keyring.forget(node);
        }
    }

    /// Returns the frame that tells a peer which gossip keys this node has.
    pub(in crate::reactor) fn keys_held(&self) -> Control {
        Control::KeysHeld(self.keyring.ids().iter().flat_map(|id| id.0).collect())
    }

    /// Chooses the key with which this node encrypts gossip: the newest key that all connected
    /// members say they have. Disconnected members do not count, because they get the key when they
    /// connect again.
    pub(in crate::reactor) fn select_key(&mut self) {
        let Cluster { swim, mesh, .. } = &self.cluster;
        let connected = mesh
            .connected_members()
            .map(|(node, _)| node)
            .filter(|node| {
                swim.member(node)
                    .is_some_and(|member| member.status.is_here())
            });
        if let Some(key) = self.keyring.select(connected) {
            log::debug!(target: "nodosum::swim", key:%; "gossip is now encrypted with another key");
        }
    }

    /// Makes the first gossip key of a new cluster. Does nothing if this node already has a key.
    pub(in crate::reactor) fn ensure_key(&mut self, now: Instant) {
        if !self.keyring.is_empty() || self.shared.context.is_guest() {
            return;
        }
        match self.keyring.rotate(&SystemRandom::new()) {
            Ok(key) => {
                log::debug!(target: "nodosum::swim", key:%; "created the first gossip key");
                self.on_keyring_changed(now);
            }
            Err(error) => {
                log::error!(target: "nodosum::swim", error:%; "cannot create a gossip key")
            }
        }
    }
}
