//! The keys that encrypt gossip. This module also selects the key with which a node encrypts its
//! own gossip.
//!
//! The nodes of a cluster create these keys themselves. All keys of a node form its *keyring*. A
//! *rotation* ([`Keyring::rotate`]) creates a new key. Each key has a number, called the
//! *generation*, which each rotation raises by one. Each key also has an id, which is a hash. Of
//! two keys, the *newer* key is the key with the higher generation. If both generations are equal,
//! the key with the higher id counts as newer.
//!
//! **Merging.** Nodes send each other their whole keyrings over authenticated connections. The
//! receiver adds the offered keys to its own keyring. The receiver then keeps only the [`MAX_KEYS`]
//! newest keys.
//!
//! When a node removes a key, it also removes all older keys. The newest removed key is called the
//! *floor* of the keyring. A merge compares the floors of both keyrings and keeps the newer floor.
//! It then drops all keys that are not newer than this floor. So no merge brings a removed key
//! back. The order and the number of merges do not change the result, so all nodes end with the
//! same keyring.
//!
//! **Limits.** Every member may offer keys, so an offer must not cause damage:
//!
//! - A node refuses keys whose generation is above a limit. Without the limit, a single key with
//!   the maximum generation would prevent all later rotations. The limit is
//!   [`MAX_LEAP_GENERATION`], which an honest cluster does not reach. So a node catches up in one
//!   merge, however many rotations it has missed.
//! - Beyond that generation, each offer raises the limit by at most one, however high its keys are.
//! - A merge ignores a floor that would remove all keys.
//! - A new node has an empty keyring until it creates a key or merges the keyring of a peer. An
//!   empty keyring accepts generations up to `MAX_FIRST_GENERATION` (about 16 million).
//!
//! **Sending.** A node can decrypt gossip with every key of its keyring. Members *confirm* the keys
//! that they have: they send the ids of these keys to the node. The node encrypts gossip with the
//! newest key that all connected members have confirmed. The node never returns to an older key.
//! After the first merge into an empty keyring, the node encrypts gossip with the key that the peer
//! uses.

use std::{collections::BTreeMap, fmt};

use prost::Message as _;
use ring::rand::SecureRandom;

use super::{MAX_MEMBERS, sha256, wipe};
use crate::{
    error::CommandError,
    names::{KeyId, NodeId},
};

/// The maximum number of keys in a keyring. During a rotation, a node needs three keys: the
/// previous, the current and the next one. The remaining capacity is for the keys of a second
/// cluster, if two clusters merge. If a keyring has too many keys, the node removes the oldest
/// ones.
const MAX_KEYS: usize = 8;

/// The maximum size of an encoded keyring, in bytes. A full keyring needs less than half of this
/// size. Later versions can use the other half for new fields.
const MAX_KEYRING_BYTES: usize = 1_024;

/// The highest generation that an empty keyring accepts. The generation of a key is the number of
/// the rotation that created it. With one rotation every minute, a cluster reaches this limit after
/// thirty years.
///
/// The limit is far below `u32::MAX`. Otherwise, a peer could give a joining node a key with the
/// highest possible generation, and the node could never rotate its keys.
const MAX_FIRST_GENERATION: u32 = 1 << 24;

/// The highest generation that every keyring accepts at once. With one rotation every minute, a
/// cluster reaches it after eight years.
///
/// It is far below [`MAX_FIRST_GENERATION`], so that a member that leaps here does not lock out all
/// later joiners.
const MAX_LEAP_GENERATION: u32 = 1 << 22;

const ID_LABEL: &[u8] = b"nodosum group key id v1\0";
const DIGEST_LABEL: &[u8] = b"nodosum keyring digest v1\0";

/// The generation and the id of a key. Of two keys, the newer one has the higher rank.
type Rank = (u32, KeyId);

/// A secret key for gossip, which all members of the cluster share. `Debug` does not show the
/// secret, and `Drop` overwrites it.
///
/// Keys are sorted by generation, then by id, and then by secret. In the unlikely case that two
/// keys have the same generation and id, all nodes keep the one with the higher secret.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    generation: u32,
    id: KeyId,
    secret: [u8; 32],
}

impl GroupKey {
    fn new(generation: u32, secret: [u8; 32]) -> Self {
        // The hash also covers the generation. So two keys with the same secret but different
        // generations have different ids.
        let hash = sha256(&[ID_LABEL, &generation.to_be_bytes(), &secret]);
        let mut id = [0; 8];
        id.copy_from_slice(&hash[..8]);
        Self {
            generation,
            id: KeyId(id),
            secret,
        }
    }

    /// Returns the number of the rotation that created the key. The first key of a cluster has the
    /// number 1.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the id of the key. Each gossip datagram contains the id of its key.
    pub fn id(&self) -> KeyId {
        self.id
    }

    pub(super) fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    fn rank(&self) -> Rank {
        (self.generation, self.id)
    }

    /// Returns true if the key is newer than the newest removed key, or if no key was removed.
    fn is_above(&self, floor: Option<Rank>) -> bool {
        floor.is_none_or(|floor| self.rank() > floor)
    }
}

impl fmt::Debug for GroupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupKey({}:{})", self.generation, self.id)
    }
}

impl Drop for GroupKey {
    fn drop(&mut self) {
        wipe(&mut self.secret);
    }
}

/// The result of merging a peer's keyring into this node's keyring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Merged {
    /// True if the keyring has changed. The node must then send its keyring to the other nodes.
    pub changed: bool,
    /// True if this node refused one of the peer's keys, because its generation is above the limit.
    pub ahead: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyringWire {
    #[prost(message, repeated, tag = "1")]
    keys: Vec<KeyWire>,
    #[prost(uint32, tag = "2")]
    floor_generation: u32,
    #[prost(bytes = "vec", tag = "3")]
    floor_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    send: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyWire {
    #[prost(uint32, tag = "1")]
    generation: u32,
    #[prost(bytes = "vec", tag = "2")]
    secret: Vec<u8>,
}

impl Drop for KeyringWire {
    fn drop(&mut self) {
        for key in &mut self.keys {
            wipe(&mut key.secret);
        }
    }
}

/// The keys of a node.
#[derive(Debug, Default)]
pub struct Keyring {
    /// The keys from the oldest to the newest, without duplicates. There are at most [`MAX_KEYS`]
    /// keys.
    keys: Vec<GroupKey>,
    /// The newest removed key. All keys in the keyring are newer. `None` if no key was removed.
    floor: Option<Rank>,
    /// The id of the key with which this node encrypts gossip. `None` while `keys` is empty.
    send: Option<KeyId>,
    /// The highest generation that this node has seen, as far as [`limit`](Self::limit) allowed it.
    seen_generation: u32,
    confirmed: BTreeMap<NodeId, Vec<KeyId>>,
}

impl Keyring {
    /// Creates an empty keyring. A new node has an empty keyring until it creates a key or merges
    /// the keyring of a peer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a random key, which is newer than all other keys. If the keyring is full, drops the
    /// oldest key. The node encrypts gossip with the new key after all connected members have
    /// confirmed that they have it.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::Keys`] if the newest key has the highest possible generation, or if
    /// the system gives no random numbers.
    pub fn rotate(&mut self, random: &dyn SecureRandom) -> Result<KeyId, CommandError> {
        let Some(generation) = self.highest_generation().unwrap_or(0).checked_add(1) else {
            return Err(CommandError::Keys(
                "generations of gossip keys are used up".to_owned(),
            ));
        };
        let mut secret = [0; 32];
        if random.fill(&mut secret).is_err() {
            return Err(CommandError::Keys(
                "the system's random generator failed".to_owned(),
            ));
        }

        let key = GroupKey::new(generation, secret);
        let id = key.id;
        self.seen_generation = self.seen_generation.max(generation);
        self.keys.push(key);
        self.drop_excess_keys();
        self.replace_lost_send_key(None);
        Ok(id)
    }

    /// Permanently removes a key and all older keys. Other nodes also remove these keys when they
    /// merge this keyring.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::UnknownKey`] or [`CommandError::KeyInUse`].
    pub fn remove(&mut self, id: KeyId) -> Result<(), CommandError> {
        let removed = self.get(id).ok_or(CommandError::UnknownKey(id))?.rank();
        if let Some(send) = self.send_key()
            && send.rank() <= removed
        {
            return Err(CommandError::KeyInUse(send.id));
        }
        self.floor = Some(removed);
        self.keys.retain(|key| key.rank() > removed);
        Ok(())
    }

    /// Decodes a keyring that a peer has offered. [`merge`](Self::merge) decides which of its keys
    /// the node accepts.
    ///
    /// # Errors
    ///
    /// Returns the reason if the bytes are not a valid encoded keyring.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        if bytes.len() > MAX_KEYRING_BYTES {
            return Err("too large");
        }
        let wire = KeyringWire::decode(bytes).map_err(|_| "not protobuf")?;
        if wire.keys.len() > MAX_KEYS {
            return Err("too many keys");
        }

        let mut keys = Vec::with_capacity(wire.keys.len());
        for key in &wire.keys {
            let secret = key.secret.as_slice().try_into().map_err(|_| "key size")?;
            keys.push(GroupKey::new(key.generation, secret));
        }
        sort(&mut keys);

        let floor = decode_id(&wire.floor_id, "floor")?.map(|id| (wire.floor_generation, id));
        let send = decode_id(&wire.send, "send key")?;

        // The floor is the newest removed key. If there is a floor, the keyring must not be empty,
        // and all its keys must be newer than the floor.
        if floor.is_some() && !keys.first().is_some_and(|oldest| oldest.is_above(floor)) {
            return Err("no key above the floor");
        }
        if send.is_some_and(|id| keys.iter().all(|key| key.id != id)) {
            return Err("send key is not in it");
        }
        Ok(Self {
            keys,
            floor,
            send,
            ..Self::default()
        })
    }

    /// Returns true if `ring.merge(self)` might change the keys, the floor or the `seen_generation`
    /// of `ring`.
    ///
    /// If the result is true, the caller must rate-limit the merge. Without a rate limit, a member
    /// could keep all nodes busy with new keyrings. The member could also raise the generation to
    /// its maximum, which would prevent all later rotations.
    pub fn moves(&self, ring: &Self) -> bool {
        if self.highest_generation() > Some(ring.seen_generation) || self.floor > ring.floor {
            return true;
        }
        self.keys
            .iter()
            .any(|key| key.is_above(ring.floor) && !ring.keys.contains(key))
    }

    /// Returns the id of the newest key.
    pub fn newest(&self) -> Option<KeyId> {
        self.keys.last().map(GroupKey::id)
    }

    fn highest_generation(&self) -> Option<u32> {
        self.keys.last().map(GroupKey::generation)
    }

    /// Merges a keyring that an authenticated peer has offered. The documentation of this module
    /// explains the rules.
    pub fn merge(&mut self, offer: &Self) -> Merged {
        let limit = self.limit();
        let before = self.digest();
        let was_empty = self.keys.is_empty();

        let accepted = offer.keys.iter().filter(|key| key.generation <= limit);
        self.keys.extend(accepted.cloned());
        sort(&mut self.keys);

        if self
            .keys
            .last()
            .is_some_and(|newest| newest.is_above(offer.floor))
        {
            self.floor = self.floor.max(offer.floor);
        }
        self.keys.retain(|key| key.is_above(self.floor));
        self.drop_excess_keys();

        let offered = offer.highest_generation();
        // A key whose generation is above `limit` was refused, but it still raises
        // `seen_generation` to `limit`. If the keyring was empty, only accepted keys count, because
        // `limit` is then the very high `MAX_FIRST_GENERATION`.
        let seen = if was_empty {
            self.highest_generation()
        } else {
            offered.min(Some(limit))
        };
        self.seen_generation = self.seen_generation.max(seen.unwrap_or(0));
        self.replace_lost_send_key(offer.send);

        Merged {
            changed: self.digest() != before,
            ahead: offered > Some(limit),
        }
    }

    /// Stores `ids` as the keys that the member `node` has confirmed, and forgets its earlier list.
    /// A member confirms that it has a key by sending the key's id to this node.
    pub fn confirm(&mut self, node: &NodeId, ids: &[KeyId]) {
        // If `confirmed` is full, a new member gets no entry and counts as having no keys. That is
        // safe: it can only delay the switch to a new key.
        if self.confirmed.len() < MAX_MEMBERS || self.confirmed.contains_key(node) {
            let ids = ids.iter().copied().take(MAX_KEYS).collect();
            self.confirmed.insert(node.clone(), ids);
        }
    }

    /// Notes that the member `node` has the keys `ids`, because it has sent them in a keyring. The
    /// member's earlier confirmations still count, because that keyring may be old and delayed.
    pub fn confirm_also(&mut self, node: &NodeId, ids: &[KeyId]) {
        let known = self
            .confirmed_by(node)
            .iter()
            .filter(|id| !ids.contains(id));
        // The newest keys come first, because `confirm` cuts off the end of a long list.
        let all: Vec<KeyId> = ids.iter().rev().chain(known).copied().collect();
        self.confirm(node, &all);
    }

    /// Forgets which keys a member has confirmed. The member may be gone, or it may have restarted
    /// with an empty keyring.
    pub fn forget(&mut self, node: &NodeId) {
        self.confirmed.remove(node);
    }

    /// Switches the encryption of gossip to the newest key that all members in `alive` have
    /// confirmed. Returns the id of that key, or `None` if the key does not change. `alive`
    /// contains all connected members except this node.
    pub fn select<'a>(&mut self, mut alive: impl Iterator<Item = &'a NodeId>) -> Option<KeyId> {
        let current = self.send_key()?.rank();
        let mut candidates: Vec<KeyId> = self
            .keys
            .iter()
            .filter(|key| key.rank() > current)
            .map(GroupKey::id)
            .collect();

        // The loop does not read `alive` unless there is a newer key. This keeps the function
        // cheap, which matters because the reactor calls it whenever it has handled events.
        while !candidates.is_empty()
            && let Some(node) = alive.next()
        {
            candidates.retain(|id| self.has_confirmed(node, *id));
        }

        let highest = candidates.last().copied()?;
        self.send = Some(highest);
        Some(highest)
    }

    /// Returns whether the member `node` has confirmed that it has the key `id`.
    pub fn has_confirmed(&self, node: &NodeId, id: KeyId) -> bool {
        self.confirmed_by(node).contains(&id)
    }

    /// Returns whether the member `node` has confirmed that it has exactly the keys of this
    /// keyring.
    pub(crate) fn is_in_step(&self, node: &NodeId) -> bool {
        self.keys.iter().all(|key| self.has_confirmed(node, key.id)) && !self.has_other_keys(node)
    }

    /// Returns whether the member `node` may still have a key that this keyring has removed.
    pub(crate) fn may_have_removed_key(&self, node: &NodeId) -> bool {
        self.floor.is_some() && (self.confirmed_by(node).is_empty() || self.has_other_keys(node))
    }

    fn has_other_keys(&self, node: &NodeId) -> bool {
        self.confirmed_by(node)
            .iter()
            .any(|id| self.get(*id).is_none())
    }

    /// Returns the ids of the keys in `offer` that this keyring has not removed.
    pub(crate) fn unremoved_ids(&self, offer: &Self) -> Vec<KeyId> {
        offer
            .keys
            .iter()
            .filter(|key| key.is_above(self.floor))
            .map(GroupKey::id)
            .collect()
    }

    fn confirmed_by(&self, node: &NodeId) -> &[KeyId] {
        self.confirmed.get(node).map_or(&[], Vec::as_slice)
    }

    /// Returns the key with which this node encrypts gossip. Returns `None` if the keyring is
    /// empty.
    pub fn send_key(&self) -> Option<&GroupKey> {
        self.send.and_then(|id| self.get(id))
    }

    /// Returns the key with this id.
    pub fn get(&self, id: KeyId) -> Option<&GroupKey> {
        self.keys.iter().rev().find(|key| key.id == id)
    }

    /// Returns all keys, from the oldest to the newest.
    pub fn keys(&self) -> &[GroupKey] {
        &self.keys
    }

    /// Returns the ids of all keys. This node sends the ids to tell other nodes which keys it has.
    pub fn ids(&self) -> Vec<KeyId> {
        self.keys.iter().map(GroupKey::id).collect()
    }

    /// Returns whether the keyring contains no key.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns a hash of the keys and of the newest removed key (the floor). Two keyrings have the
    /// same hash only if they have the same keys and the same floor.
    pub fn digest(&self) -> [u8; 32] {
        let mut listed = Vec::new();
        for (generation, id) in self
            .floor
            .into_iter()
            .chain(self.keys.iter().map(GroupKey::rank))
        {
            listed.extend_from_slice(&generation.to_be_bytes());
            listed.extend_from_slice(&id.0);
        }

        // The last byte shows whether `listed` begins with the floor (the newest removed key).
        // Without this byte, a keyring that has removed a key could have the same hash as a keyring
        // that still has the key.
        sha256(&[DIGEST_LABEL, &listed, &[u8::from(self.floor.is_some())]])
    }

    /// Encodes the keyring and its secrets for a peer. The connection must be authenticated, and
    /// the peer's certificate must not be on the deny-list.
    pub fn encode(&self) -> Vec<u8> {
        let mut wire = KeyringWire::default();
        for key in &self.keys {
            wire.keys.push(KeyWire {
                generation: key.generation,
                secret: key.secret.to_vec(),
            });
        }
        if let Some((generation, id)) = self.floor {
            wire.floor_generation = generation;
            wire.floor_id = id.0.to_vec();
        }
        if let Some(id) = self.send {
            wire.send = id.0.to_vec();
        }
        wire.encode_to_vec()
    }

    /// Returns the highest generation that the next merge accepts. The generation of a key is the
    /// number of the rotation that created it.
    fn limit(&self) -> u32 {
        if self.keys.is_empty() {
            MAX_FIRST_GENERATION
        } else {
            MAX_LEAP_GENERATION.max(self.seen_generation.saturating_add(1))
        }
    }

    fn drop_excess_keys(&mut self) {
        let excess = self.keys.len().saturating_sub(MAX_KEYS);
        self.keys.drain(..excess);
    }

    /// Selects another key for encryption if the keyring no longer contains the current one. The
    /// first choice is `offered`, the key that the peer uses, if the keyring contains it. The
    /// second choice is the oldest key, because most members have that key.
    fn replace_lost_send_key(&mut self, offered: Option<KeyId>) {
        if self.send_key().is_none() {
            let offered = offered.filter(|id| self.get(*id).is_some());
            self.send = offered.or_else(|| self.keys.first().map(GroupKey::id));
        }
    }
}

/// Decodes an optional id. `field` is the error if the length is wrong.
fn decode_id(bytes: &[u8], field: &'static str) -> Result<Option<KeyId>, &'static str> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| field)?;
    Ok(Some(KeyId(id)))
}

/// Sorts the keys and removes duplicates. Of two keys with the same generation and id, keeps the
/// one with the higher secret, so that all nodes make the same choice.
fn sort(keys: &mut Vec<GroupKey>) {
    keys.sort_by(|one, other| other.cmp(one));
    keys.dedup_by_key(|key| key.rank());
    keys.reverse();
}

#[cfg(test)]
#[cfg(feature = "ca")]
mod tests {
    use ring::rand::SystemRandom;

    use super::*;
    use crate::{
        rng::Rng,
        trust::testing::{mutate, node},
    };

    fn random() -> SystemRandom {
        SystemRandom::new()
    }

    fn created() -> Keyring {
        let mut ring = Keyring::new();
        ring.rotate(&random()).unwrap();
        ring
    }

    fn offer(ring: &Keyring) -> Keyring {
        Keyring::decode(&ring.encode()).unwrap()
    }

    fn merge(ring: &mut Keyring, other: &Keyring) -> Merged {
        ring.merge(&offer(other))
    }

    fn ring_of(keys: &[GroupKey]) -> Keyring {
        Keyring {
            send: keys.first().map(GroupKey::id),
            seen_generation: keys.last().map_or(0, GroupKey::generation),
            keys: keys.to_vec(),
            ..Keyring::new()
        }
    }

    const QUIET: Merged = Merged {
        changed: false,
        ahead: false,
    };
    const CHANGED: Merged = Merged {
        changed: true,
        ahead: false,
    };

    #[test]
    fn a_joiner_adopts_the_ring_and_the_key_its_provider_sends_under() {
        let mut provider = created();
        let used = provider.send_key().unwrap().id();
        let newer = provider.rotate(&random()).unwrap();
        let mut joiner = Keyring::new();
        assert!(joiner.is_empty() && joiner.send_key().is_none());
        assert_eq!(merge(&mut joiner, &provider), CHANGED);
        assert_eq!(joiner.ids(), [used, newer]);
        assert_eq!(joiner.send_key().unwrap().id(), used);
        assert_eq!(joiner.digest(), provider.digest());
        assert_eq!(merge(&mut joiner, &provider), QUIET);
        assert_eq!(merge(&mut joiner, &Keyring::new()), QUIET);
    }

    #[test]
    fn the_send_key_moves_up_when_every_live_member_confirmed_it_and_never_down() {
        let mut ring = created();
        let first = ring.send_key().unwrap().id();
        let second = ring.rotate(&random()).unwrap();
        let third = ring.rotate(&random()).unwrap();
        let (n2, n3) = (node("n2"), node("n3"));
        let alive = [n2.clone(), n3.clone()];
        assert_eq!(ring.select(alive.iter()), None, "nobody confirmed anything");
        ring.confirm(&n2, &[first, second, third]);
        assert_eq!(ring.select(alive.iter()), None, "n3 did not");
        ring.confirm(&n3, &[first, second]);
        assert_eq!(ring.select(alive.iter()), Some(second));
        ring.forget(&n3);
        ring.confirm(&n2, &[]);
        assert_eq!(ring.select(alive.iter()), None);
        assert_eq!(ring.send_key().unwrap().id(), second, "it does not go back");
        assert_eq!(
            ring.select([].iter()),
            Some(third),
            "alone, everyone has the highest"
        );
    }

    #[test]
    fn clusters_that_meet_end_with_the_same_ring() {
        let (mut one, mut two) = (created(), created());
        assert_eq!(merge(&mut one, &two), CHANGED);
        assert_eq!(merge(&mut two, &one), CHANGED);
        assert_eq!(one.digest(), two.digest());
        assert_eq!(one.keys().len(), 2);
        let highest = one.keys().last().unwrap().id();
        for ring in [&mut one, &mut two] {
            ring.confirm(&node("peer"), &ring.ids());
            ring.select([node("peer")].iter());
            assert_eq!(ring.send_key().unwrap().id(), highest);
        }
    }

    #[test]
    fn a_removed_key_is_not_merged_back() {
        let mut ring = created();
        let removed = ring.send_key().unwrap().id();
        let stale = ring_of(ring.keys());
        let kept = ring.rotate(&random()).unwrap();
        assert_eq!(ring.remove(removed), Err(CommandError::KeyInUse(removed)));
        assert_eq!(ring.select([].iter()), Some(kept));
        ring.remove(removed).unwrap();
        assert_eq!(merge(&mut ring, &stale), QUIET);
        assert_eq!(ring.ids(), [kept]);
        let mut stale = stale;
        assert_eq!(merge(&mut stale, &ring), CHANGED);
        assert_eq!(stale.digest(), ring.digest());
        assert_eq!(
            stale.send_key().unwrap().id(),
            kept,
            "the one it used is gone"
        );
        assert_eq!(ring.remove(removed), Err(CommandError::UnknownKey(removed)));
        assert_eq!(ring.remove(kept), Err(CommandError::KeyInUse(kept)));
    }

    #[test]
    fn a_ring_keeps_the_eight_highest() {
        let mut ring = created();
        let ids: Vec<KeyId> = (0..MAX_KEYS)
            .map(|_| ring.rotate(&random()).unwrap())
            .collect();
        assert_eq!(ring.ids(), ids);
        assert_eq!(
            ring.send_key().unwrap().id(),
            ids[0],
            "the key in use was pushed out"
        );
        assert!(ring.encode().len() <= MAX_KEYRING_BYTES / 2);
        assert_eq!(offer(&ring).keys, ring.keys());
        let mut larger = created();
        larger.keys = (0..=MAX_KEYS as u8)
            .map(|i| GroupKey::new(1, [i; 32]))
            .collect();
        let refused = Keyring::decode(&larger.encode()).unwrap_err();
        assert_eq!(refused, "too many keys");
    }

    #[test]
    fn merging_does_not_care_about_order_or_repetition() {
        let mut rng = Rng::new(3);
        // The pool is small, so that the random keyrings have keys in common.
        let pool: Vec<GroupKey> = (0..24)
            .map(|i| GroupKey::new(1 + i % 2, [i as u8; 32]))
            .collect();
        let mut some_ring = || {
            let count = 1 + rng.index(MAX_KEYS);
            let keys: Vec<_> = (0..count).map(|_| pool[rng.index(24)].clone()).collect();
            // `ring_of` does not sort the keys, so the test sorts them here.
            let mut sorted = keys;
            sorted.sort();
            sorted.dedup();
            let mut ring = ring_of(&sorted);
            if ring.keys.len() > 1 && rng.index(3) == 0 {
                let lowest = ring.keys()[0].id();
                ring.send = ring.keys().last().map(GroupKey::id);
                ring.remove(lowest).unwrap();
            }
            ring
        };
        let joined = |one: &Keyring, two: &Keyring| {
            let mut joined = Keyring::new();
            merge(&mut joined, one);
            merge(&mut joined, two);
            joined
        };
        for round in 0..2_000 {
            let (a, b, c) = (some_ring(), some_ring(), some_ring());
            let (ab, ba) = (joined(&a, &b), joined(&b, &a));
            assert_eq!(
                (&ab.keys, ab.floor),
                (&ba.keys, ba.floor),
                "commutes, round {round}"
            );
            let (left, right) = (joined(&ab, &c), joined(&a, &joined(&b, &c)));
            assert_eq!(
                (&left.keys, left.floor),
                (&right.keys, right.floor),
                "associates {round}"
            );
            let again = joined(&ab, &ab);
            assert_eq!(
                (&again.keys, again.floor),
                (&ab.keys, ab.floor),
                "idempotent {round}"
            );
            assert!(ab.keys.len() <= MAX_KEYS && ab.send_key().is_some());
            assert!(ab.keys.iter().all(|key| Some(key.rank()) > ab.floor));
        }
    }

    #[test]
    fn a_ring_catches_up_with_years_of_rotations_in_one_merge() {
        let mut ring = created();
        let mut others = ring_of(&[GroupKey::new(1_000_000, [9; 32])]);
        for _ in 0..MAX_KEYS {
            others.rotate(&random()).unwrap();
        }

        assert_eq!(merge(&mut ring, &others), CHANGED);
        assert_eq!(ring.digest(), others.digest());
        assert_eq!(ring.send_key(), others.send_key());
    }

    #[test]
    fn a_member_that_leaps_as_far_as_it_can_stops_neither_rotations_nor_joins() {
        let mut ring = created();
        for _ in 0..1_000 {
            let highest = GroupKey::new(ring.limit(), [9; 32]);
            assert_eq!(merge(&mut ring, &ring_of(&[highest])), CHANGED);
        }

        let newest = ring.rotate(&random()).unwrap();
        let mut joiner = Keyring::new();
        assert_eq!(merge(&mut joiner, &ring), CHANGED);
        assert_eq!(joiner.newest(), Some(newest));
    }

    #[test]
    fn beyond_the_leap_a_generation_gets_ahead_by_one_for_each_offer() {
        let mut ring = created();
        let jump = ring_of(&[GroupKey::new(u32::MAX, [9; 32])]);
        assert_eq!(
            merge(&mut ring, &jump),
            Merged {
                changed: false,
                ahead: true
            }
        );
        assert_eq!(ring.keys().len(), 1);
        // `ring` misses three rotations of `others`. Then `others` removes all keys but the newest.
        let mut ring = ring_of(&[GroupKey::new(MAX_LEAP_GENERATION, [8; 32])]);
        let mut others = ring_of(ring.keys());
        for _ in 0..3 {
            others.rotate(&random()).unwrap();
        }
        others.select([].iter());
        let removed = others.keys()[others.keys().len() - 2].id();
        others.remove(removed).unwrap();
        assert_eq!(
            merge(&mut ring, &others),
            Merged {
                changed: false,
                ahead: true
            }
        );
        assert_eq!(
            merge(&mut ring, &others),
            Merged {
                changed: false,
                ahead: true
            }
        );
        assert_eq!(merge(&mut ring, &others), CHANGED);
        assert_eq!(ring.digest(), others.digest());
        assert_eq!(ring.send_key(), others.send_key());
    }

    #[test]
    fn the_first_ring_ends_no_rotation() {
        let far = GroupKey::new(u32::MAX, [9; 32]);
        let mut joiner = Keyring::new();
        let mut hostile = ring_of(std::slice::from_ref(&far));
        hostile.floor = Some((u32::MAX, KeyId([0; 8])));
        let refused = Merged {
            changed: false,
            ahead: true,
        };
        assert_eq!(merge(&mut joiner, &hostile), refused);
        assert!(joiner.is_empty() && joiner.floor.is_none());
        // The merge accepts only `near`, because `far` is too many rotations ahead.
        let near = GroupKey::new(MAX_FIRST_GENERATION, [8; 32]);
        let taken = Merged {
            changed: true,
            ahead: true,
        };
        assert_eq!(merge(&mut joiner, &ring_of(&[near.clone(), far])), taken);
        assert_eq!(joiner.ids(), [near.id()]);
        assert_eq!(joiner.send_key().unwrap().id(), near.id());
        joiner.rotate(&random()).unwrap();
        assert_eq!(joiner.keys().len(), 2);
    }

    #[test]
    fn an_offer_tells_whether_it_moves_a_ring() {
        let ring = created();
        assert!(!offer(&ring).moves(&ring));
        assert!(!offer(&Keyring::new()).moves(&ring));
        assert!(offer(&ring).moves(&Keyring::new()));
        assert!(offer(&created()).moves(&ring), "another key");
        let mut newer = ring_of(ring.keys());
        newer.rotate(&random()).unwrap();
        assert!(offer(&newer).moves(&ring), "a newer key");
        assert!(!offer(&ring).moves(&newer), "an older ring");
        let mut shorter = ring_of(newer.keys());
        shorter.select([].iter());
        shorter.remove(shorter.ids()[0]).unwrap();
        assert!(offer(&shorter).moves(&newer), "a floor");
        assert!(!offer(&newer).moves(&shorter), "what was removed");
        let far = ring_of(&[GroupKey::new(u32::MAX, [9; 32])]);
        assert!(offer(&far).moves(&ring), "it raises the limit");
    }

    #[test]
    fn an_offer_tells_whether_it_is_ahead_and_whether_it_is_the_same_ring() {
        let ring = ring_of(&[GroupKey::new(MAX_LEAP_GENERATION, [8; 32])]);
        let mut newer = ring_of(ring.keys());
        newer.rotate(&random()).unwrap();
        assert_eq!(offer(&ring).digest(), ring.digest());
        assert_ne!(offer(&newer).digest(), ring.digest());
        let is_ahead = |newer: &Keyring| merge(&mut ring_of(ring.keys()), newer).ahead;
        assert!(!is_ahead(&newer), "one above is taken");
        newer.rotate(&random()).unwrap();
        assert!(is_ahead(&newer));
        assert!(!merge(&mut Keyring::new(), &newer).ahead);
        newer.select([].iter());
        let mut removed = ring_of(newer.keys());
        removed.select([].iter());
        removed.remove(removed.ids()[0]).unwrap();
        assert_ne!(offer(&removed).digest(), newer.digest());
    }

    #[test]
    fn a_floor_that_would_leave_no_key_is_not_believed() {
        let mut ring = created();
        let id = ring.send_key().unwrap().id();
        let mut hostile = ring_of(&[GroupKey::new(u32::MAX, [9; 32])]);
        hostile.floor = Some((u32::MAX - 1, KeyId([0xff; 8])));
        assert_eq!(
            merge(&mut ring, &hostile),
            Merged {
                changed: false,
                ahead: true
            }
        );
        assert_eq!((ring.ids(), ring.floor), (vec![id], None));
    }

    #[test]
    fn rotation_ends_with_an_error_when_generations_do() {
        let mut ring = ring_of(&[GroupKey::new(u32::MAX, [1; 32])]);
        let error = ring.rotate(&random()).unwrap_err();
        assert_eq!(error.to_string(), "generations of gossip keys are used up");
    }

    #[test]
    fn an_offer_confirms_its_keys_and_takes_nothing_back() {
        let mut ring = created();
        let n2 = node("n2");
        let offer = Keyring::decode(&ring.encode()).unwrap();
        let second = ring.rotate(&random()).unwrap();
        ring.confirm(&n2, &[second]);
        ring.confirm_also(&n2, &offer.ids());
        assert_eq!(ring.confirmed[&n2].len(), 2);
        assert_eq!(ring.select([n2].iter()), Some(second));
    }

    #[test]
    fn what_members_confirm_is_bounded() {
        let mut ring = created();
        ring.confirm(&node("n2"), &[KeyId([0; 8]); 100]);
        assert_eq!(ring.confirmed[&node("n2")].len(), MAX_KEYS);
        for i in 0..MAX_MEMBERS + 10 {
            ring.confirm(&node(&format!("m{i}")), &[]);
        }
        assert_eq!(ring.confirmed.len(), MAX_MEMBERS);
    }

    #[test]
    fn debug_shows_no_secret() {
        let ring = ring_of(&[GroupKey::new(1, [0xab; 32])]);
        let shown = format!("{ring:?}");
        assert!(
            shown.contains("GroupKey(1:") && !shown.contains("171"),
            "{shown}"
        );
    }

    #[test]
    fn inconsistent_offers_are_malformed() {
        let mut ring = created();
        let rank = ring.keys()[0].rank();
        let refused = |ring: &Keyring| Keyring::decode(&ring.encode()).unwrap_err();
        ring.floor = Some(rank);
        assert_eq!(refused(&ring), "no key above the floor");
        ring.keys.clear();
        ring.send = None;
        assert_eq!(refused(&ring), "no key above the floor");
        ring.floor = None;
        ring.send = Some(rank.1);
        assert_eq!(refused(&ring), "send key is not in it");
        let large = Keyring::decode(&[0; MAX_KEYRING_BYTES + 1]).unwrap_err();
        assert_eq!(large, "too large");
    }

    #[test]
    fn random_and_damaged_offers_never_panic() {
        let mut ring = created();
        for _ in 0..3 {
            ring.rotate(&random()).unwrap();
        }
        ring.select([].iter());
        ring.remove(ring.ids()[1]).unwrap();
        let good = ring.encode();
        let mut rng = Rng::new(4);
        let mut victim = created();
        for _ in 0..100_000 {
            if let Ok(offer) = Keyring::decode(&mutate(&mut rng, &good)) {
                victim.merge(&offer);
                assert!(!victim.keys.is_empty() && victim.keys.len() <= MAX_KEYS);
                assert!(victim.send_key().is_some());
            }
        }
    }
}
