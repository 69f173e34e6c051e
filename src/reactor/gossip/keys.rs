//! Creates, merges and rotates the keys that encrypt gossip.

use std::time::{Duration, Instant};

use ring::rand::SystemRandom;

use super::Gossip;
use crate::{
    cluster::Cluster,
    error::CommandError,
    names::NodeId,
    observe::rows::{KeyInfo, Keys},
    reactor::{commands::not_left, rate_limit::Rate},
    trust::{GroupKey, KeyId, Keyring},
    wire::control::Control,
};

/// This node lets peers change its set of gossip keys at most eight times per second.
///
/// Each key has a generation number, which each rotation raises by one. A malicious member could
/// send one new key after another, until the generation reaches its maximum. No further rotation
/// would then be possible. With this rate limit, the attack takes seventeen years. Honest members
/// stay far below the limit.
pub(super) const RING_CHANGES: Rate = Rate {
    max: 8,
    period: Duration::from_secs(1),
};

/// When a peer sends a keyring that differs from this node's, this node replies with its own. It
/// sends at most 64 such replies per second. A peer whose reply is skipped gets the keys later.
pub(super) const RING_ANSWERS: Rate = Rate {
    max: 64,
    period: Duration::from_secs(1),
};

/// The maximum number of names in [`KeyInfo::missing`].
const MAX_MISSING_NAMED: usize = 32;

impl Gossip {
    /// Merges the keys of a peer into this node's. Returns the answer, if the peer lacks some.
    pub(in crate::reactor) fn merge(
        &mut self,
        now: Instant,
        peer: &NodeId,
        bytes: &[u8],
    ) -> Option<Control> {
        let Ok(offer) = Keyring::decode(bytes) else {
            self.shared.counts.lock().refused.keyrings += 1;
            log::debug!(target: "nodosum::swim", peer:%; "malformed keyring");
            return None;
        };

        // While this node has no key, it always accepts the peer's keys, because it cannot send
        // gossip without one. The rate limit `RING_CHANGES` applies only to later changes.
        let is_first = self.keyring.is_empty();
        if !is_first && offer.moves(&self.keyring) && !self.ring_changes.try_acquire(now) {
            self.shared.counts.lock().refused.keyrings += 1;
            log::debug!(target: "nodosum::swim", peer:%; "too many new keyrings; not merged");
            return None;
        }

        let newest_before = self.keyring.newest();
        let merged = self.keyring.merge(&offer);
        // Notes that the peer has the keys that it has just sent. A delayed offer can contain
        // removed keys that the peer no longer has.
        let offered = self.keyring.unremoved_ids(&offer);
        self.keyring.confirm_also(peer, &offered);
        let mut answer = None;
        if merged.changed {
            log::debug!(target: "nodosum::swim", peer:%, keys = self.keyring.keys().len();
                "keyring changed");
            self.on_keyring_changed(now);
        } else if offer.digest() != self.keyring.digest() && self.ring_answers.try_acquire(now) {
            // The peer has different keys, so this node sends its own keys back. The peer then adds
            // them to its set.
            answer = Some(Control::Keyring(self.encode_keys()));
        }

        if merged.ahead {
            self.shared.counts.lock().refused.keyrings += 1;
        } else if !offer.is_empty() {
            self.rekey
                .handle_caught_up(now, &self.keyring, &offer, newest_before);
        }
        answer
    }

    /// Handles the frame in which a peer says which keys it has.
    pub(in crate::reactor) fn confirm(&mut self, peer: &NodeId, bytes: &[u8]) {
        let (ids, _) = bytes.as_chunks();
        let ids: Vec<_> = ids.iter().copied().map(KeyId).collect();
        self.keyring.confirm(peer, &ids);
    }

    /// Returns true if the digest in a peer's HELLO is that of other keys.
    pub(in crate::reactor) fn differs_from(&self, digest: &[u8]) -> bool {
        self.keyring.digest().as_slice() != digest
    }

    pub(in crate::reactor) fn encode_keys(&self) -> Vec<u8> {
        self.keyring.encode()
    }

    pub(super) fn keys(&self, cluster: &Cluster) -> Keys {
        let others: Vec<&NodeId> = living_others(cluster).collect();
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

    pub(in crate::reactor) fn rotate_key(
        &mut self,
        now: Instant,
        cluster: &Cluster,
    ) -> Result<KeyId, CommandError> {
        not_left(cluster)?;
        if cluster.mesh.connected().next().is_none() {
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

    pub(in crate::reactor) fn remove_key(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        id: KeyId,
    ) -> Result<(), CommandError> {
        not_left(cluster)?;
        self.keyring.remove(id)?;
        log::info!(target: "nodosum::node", key:% = id; "gossip key removed, and all older ones");
        self.on_keyring_changed(now);
        Ok(())
    }

    fn on_keyring_changed(&mut self, now: Instant) {
        *self.shared.context.keyring_digest.lock() = self.keyring.digest().to_vec();
        self.has_new_keys = true;
        self.rekey.handle_changed(now, &self.keyring);
    }

    /// Returns the frames for all members that are connected, once after each change of the keys.
    /// Each adds the keys to its own. The exchange ends when all have the same.
    pub(in crate::reactor) fn take_announcement(&mut self) -> Option<[Control; 2]> {
        std::mem::take(&mut self.has_new_keys)
            .then(|| [Control::Keyring(self.encode_keys()), self.keys_held()])
    }

    /// Forgets which keys a member has confirmed, because it may have restarted without them. It
    /// reports its keys on each new connection.
    pub(in crate::reactor) fn forget_confirmations(&mut self, node: &NodeId) {
        self.keyring.forget(node);
    }

    /// Schedules a rotation, because this node has stopped trusting somebody who may know the key.
    pub(in crate::reactor) fn request_rekey(&mut self, now: Instant) {
        self.rekey.request(now, &self.keyring);
    }

    pub(super) fn rekey_if_due(&mut self, now: Instant, cluster: &Cluster) {
        if self.rekey.poll(now, &self.keyring)
            && let Err(error) = self.rotate_key(now, cluster)
        {
            log::warn!(target: "nodosum::node", error:%;
                "no new gossip key after certificates were denied");
        }
    }

    /// Returns the frame that tells a peer which gossip keys this node has.
    pub(in crate::reactor) fn keys_held(&self) -> Control {
        Control::KeysHeld(self.keyring.ids().iter().flat_map(|id| id.0).collect())
    }

    /// Chooses the key with which this node encrypts gossip: the newest key that all connected
    /// members say they have. Disconnected members do not count, because they get the key when they
    /// connect again.
    pub(super) fn select_key(&mut self, cluster: &Cluster) {
        let Cluster { swim, mesh, .. } = cluster;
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
        if !self.keyring.is_empty() {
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

/// Returns the alive and suspect members, except this node and its guests.
pub(super) fn living_others(cluster: &Cluster) -> impl Iterator<Item = &NodeId> {
    let me = &cluster.swim.me().record.node;
    cluster
        .swim
        .members_without_guests()
        .filter(|member| member.status.is_here())
        .map(|member| &member.record.record.node)
        .filter(move |node| *node != me)
}
