//! Seals and opens gossip datagrams. To seal a datagram means to encrypt and authenticate it
//! (AEAD).
//!
//! ```text
//! offset  bytes
//!  0      1    version, 0x01 (no QUIC packet begins with this byte)
//!  1      8    id of the gossip key
//!  9      1    n, length of the sender's node id
//! 10      n    sender's node id
//! 10+n    16   sender's boot id
//! 26+n    8    counter, big-endian
//! 34+n    …    AES-256-GCM of the payload, and 16 bytes of tag
//! ```
//!
//! A *boot id* identifies one process of a node. After a restart, the node has a new boot id.
//!
//! **Receiver.** All members share a secret, the *gossip key*. Without it, nobody can compute the
//! authentication tag at the end of a datagram. Besides the payload, the tag covers associated
//! data: the unencrypted header, and the node id and the boot id of the receiver. So if an attacker
//! captures a datagram and sends it to another process, that process cannot open it.
//!
//! **Keys.** No process seals datagrams with the gossip key itself. Each process derives its own
//! key with HKDF-SHA256 from the gossip key, the cluster, the node id and the boot id. AES-GCM
//! needs a number, the *nonce*, that is never used twice with the same key. The nonce is the
//! counter of the datagram. As each process has its own key, it can start its counter at zero.
//!
//! **Opening.** The caller first parses the header, which needs no cryptography. The header names
//! the sender, and the caller looks up the sender's current boot id. The caller passes the datagram
//! to an `Opener`, which checks the boot id, the gossip key, the counter and the tag, in this
//! order. A forged datagram changes no state. So a forger can neither fill the opener's table of
//! senders nor make real datagrams look like replays.
//!
//! **Stolen keys.** An attacker with a stolen gossip key can seal datagrams in the name of any
//! node. If the attacker uses a high counter, the sender's real datagrams look too old. So the
//! opener remembers the counters separately for each gossip key. After a rotation, which creates a
//! new key, the opener accepts the sender's datagrams again.

use std::collections::BTreeMap;

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf,
};

use super::{
    MAX_MEMBERS,
    keyring::{GroupKey, Keyring},
};
use crate::names::{BootId, ClusterName, KeyId, MAX_LABEL_BYTES, NodeId};

const VERSION: u8 = 0x01;
const TAG_BYTES: usize = 16;
const SALT: &[u8] = b"nodosum gossip v1";

/// Returns the number of bytes that an encrypted datagram has in addition to its payload.
/// `node_len` is the length of the sender's node id.
pub const fn overhead(node_len: usize) -> usize {
    header_len(node_len) + TAG_BYTES
}

const fn header_len(node_len: usize) -> usize {
    1 + 8 + 1 + node_len + 16 + 8
}

/// The size of the replay window. A receiver accepts this many of a sender's latest datagrams in
/// any order, and refuses all older ones. The size is enough, because even the busiest node needs
/// seconds to send so many datagrams.
const WINDOW: u64 = 1_024;

/// The reason why this node cannot open a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The datagram is too short, or the sender's node id is not valid.
    #[error("datagram is malformed")]
    Malformed,
    /// This version of the library does not know the version of the datagram.
    #[error("datagram version {0:#04x} is not known")]
    Version(u8),
    /// This node's [`Keyring`] does not contain the gossip key of the datagram.
    #[error("datagram is sealed under unknown key {0}")]
    UnknownKey(KeyId),
    /// The boot id in the datagram differs from the one in the sender's record. Usually, the sender
    /// has restarted.
    #[error("datagram is from boot {0}, which is not the sender's current one")]
    WrongBoot(BootId),
    /// This node has already opened the datagram, or the datagram is too old.
    #[error("datagram {0} was seen before or is too old")]
    Replay(u64),
    /// The datagram is forged or damaged, or it was encrypted for another receiver.
    #[error("datagram does not authenticate")]
    Forged,
    /// The datagram comes from a new sender, but the table of senders is full.
    #[error("too many senders")]
    Full,
}

/// The unencrypted part of a datagram. The header names the sender, but is not authenticated until
/// [`Opener::open`] succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header<'a> {
    /// The id of the gossip key.
    pub key: KeyId,
    /// The sender's node id. [`Header::parse`] checks only that this text has 1 to 63 bytes. The
    /// caller must refuse the datagram unless a member has this id.
    pub node: &'a str,
    /// The boot id, which identifies the sender's process. A node gets a new boot id each time it
    /// starts.
    pub boot: BootId,
    /// The number of the datagram. The sender's process never uses a number twice.
    pub counter: u64,
}

impl<'a> Header<'a> {
    /// Reads the header of a datagram.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::Malformed`] or [`OpenError::Version`].
    pub fn parse(datagram: &'a [u8]) -> Result<Self, OpenError> {
        match datagram.split_first() {
            Some((&VERSION, fields)) => Self::parse_fields(fields).ok_or(OpenError::Malformed),
            Some((&version, _)) => Err(OpenError::Version(version)),
            None => Err(OpenError::Malformed),
        }
    }

    fn parse_fields(fields: &'a [u8]) -> Option<Self> {
        let (key, rest) = fields.split_first_chunk()?;
        let (&node_len, rest) = rest.split_first()?;
        let (node, rest) = rest.split_at_checked(usize::from(node_len))?;
        let (boot, rest) = rest.split_first_chunk()?;
        let (counter, sealed) = rest.split_first_chunk()?;
        if node.is_empty() || node.len() > MAX_LABEL_BYTES || sealed.len() < TAG_BYTES {
            return None;
        }

        Some(Self {
            key: KeyId(*key),
            node: std::str::from_utf8(node).ok()?,
            boot: BootId(*boot),
            counter: u64::from_be_bytes(*counter),
        })
    }
}

/// Encrypts the datagrams that a node sends. If a program runs several nodes, each has its own boot
/// id and its own sealer.
#[derive(Debug)]
pub struct Sealer {
    cluster: ClusterName,
    sender: Vec<u8>,
    counter: u64,
}

impl Sealer {
    /// Creates a sealer for `node`, whose current process has the boot id `boot`. There must be
    /// only one sealer for each pair of `node` and `boot`. Two sealers would use the same nonces
    /// with the same key, which breaks the encryption.
    pub fn new(cluster: &ClusterName, node: &NodeId, boot: BootId) -> Self {
        Self {
            cluster: cluster.clone(),
            sender: process(node.as_str(), boot),
            counter: 0,
        }
    }

    /// Encrypts `payload` with `key`. `to` contains the node id and the boot id of the receiver. No
    /// other process accepts the datagram.
    pub fn seal(&mut self, key: &GroupKey, to: (&NodeId, BootId), payload: &[u8]) -> Vec<u8> {
        let counter = self.counter;
        self.counter = counter
            .checked_add(1)
            .expect("2^64 datagrams take longer than any process runs");

        let header = [
            &[VERSION][..],
            &key.id().0,
            &self.sender,
            &counter.to_be_bytes(),
        ]
        .concat();
        let (node, boot) = to;
        let associated = [&header[..], &process(node.as_str(), boot)].concat();

        let mut sealed = payload.to_vec();
        sub_key(key, &self.cluster, &self.sender)
            .seal_in_place_append_tag(nonce(counter), Aad::from(associated), &mut sealed)
            .expect("AES-GCM takes up to 64 GiB, more than a datagram");
        [header, sealed].concat()
    }
}

/// The replay windows of one sender. A *replay window* remembers which of the sender's datagrams
/// this node has already accepted. There is one window for each process of the sender and each
/// gossip key. When the opener adds a window, it deletes the windows of earlier processes and of
/// removed keys.
type Windows = Vec<((BootId, KeyId), ReplayWindow)>;

/// Checks and decrypts the datagrams that this process receives.
#[derive(Debug)]
pub struct Opener {
    cluster: ClusterName,
    receiver: Vec<u8>,
    senders: BTreeMap<NodeId, Windows>,
}

impl Opener {
    /// Creates an opener for the datagrams that `node` receives. `boot` identifies the current
    /// process of the node.
    pub fn new(cluster: &ClusterName, node: &NodeId, boot: BootId) -> Self {
        Self {
            cluster: cluster.clone(),
            receiver: process(node.as_str(), boot),
            senders: BTreeMap::new(),
        }
    }

    /// Checks and decrypts a datagram, and returns its payload. `header` is the parsed header of
    /// the datagram.
    ///
    /// `expected_boot` is the boot id in the sender's verified record. If the caller has no record
    /// of the sender, the caller must refuse the datagram instead of calling this function.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`]. The opener does not change in this case.
    pub fn open(
        &mut self,
        ring: &Keyring,
        header: &Header<'_>,
        datagram: &[u8],
        expected_boot: BootId,
    ) -> Result<Vec<u8>, OpenError> {
        if header.boot != expected_boot {
            return Err(OpenError::WrongBoot(header.boot));
        }
        let key = ring
            .get(header.key)
            .ok_or(OpenError::UnknownKey(header.key))?;

        let source = (header.boot, header.key);
        if let Some(windows) = self.senders.get(header.node)
            && windows
                .iter()
                .any(|(of, window)| *of == source && !window.is_fresh(header.counter))
        {
            return Err(OpenError::Replay(header.counter));
        }

        let (head, sealed) = datagram
            .split_at_checked(header_len(header.node.len()))
            .ok_or(OpenError::Malformed)?;
        let associated = [head, &self.receiver].concat();
        let mut payload = sealed.to_vec();
        let length = sub_key(key, &self.cluster, &process(header.node, header.boot))
            .open_in_place(nonce(header.counter), Aad::from(associated), &mut payload)
            .map_err(|_| OpenError::Forged)?
            .len();
        payload.truncate(length);

        self.note(ring, header)?;
        Ok(payload)
    }

    /// Forgets which datagrams this node has accepted from `node`. Call this only if `node` will
    /// never be a member again with the same boot id. Otherwise, this node would accept replays of
    /// its old datagrams.
    pub fn forget(&mut self, node: &NodeId) {
        self.senders.remove(node);
    }

    /// Marks the datagram's counter as seen in the sender's replay window. The caller must have
    /// authenticated the datagram.
    fn note(&mut self, ring: &Keyring, header: &Header<'_>) -> Result<(), OpenError> {
        if self.senders.len() >= MAX_MEMBERS && !self.senders.contains_key(header.node) {
            return Err(OpenError::Full);
        }
        let node = NodeId::new(header.node).map_err(|_| OpenError::Malformed)?;
        let windows = self.senders.entry(node).or_default();
        let source = (header.boot, header.key);
        if let Some((_, window)) = windows.iter_mut().find(|(of, _)| *of == source) {
            window.mark(header.counter);
            return Ok(());
        }

        // Deletes the replay windows that belong to an earlier process of the sender, or to a
        // removed key. This node never again accepts datagrams from that process or with that key.
        windows.retain(|((boot, key), _)| *boot == header.boot && ring.get(*key).is_some());
        let mut window = ReplayWindow::default();
        window.mark(header.counter);
        windows.push((source, window));
        Ok(())
    }
}

const WORDS: usize = WINDOW as usize / 64;

/// Remembers which of the last [`WINDOW`] datagrams have arrived. The bits of `seen` form a ring:
/// the datagram with the counter `n` uses the bit `n % WINDOW` (RFC 6479).
#[derive(Debug, Default)]
struct ReplayWindow {
    /// The highest counter that has arrived. 0 before the first datagram.
    highest: u64,
    seen: [u64; WORDS],
}

impl ReplayWindow {
    fn is_fresh(&self, counter: u64) -> bool {
        if counter > self.highest {
            return true;
        }
        let (word, bit) = Self::place(counter);
        self.highest - counter < WINDOW && self.seen[word] & bit == 0
    }

    fn mark(&mut self, counter: u64) {
        if counter > self.highest {
            // `seen` is a ring buffer, so the bits of the skipped counters may still be set from
            // older counters. They must be cleared.
            for skipped in (self.highest + 1..=counter).take(WINDOW as usize) {
                let (word, bit) = Self::place(skipped);
                self.seen[word] &= !bit;
            }
            self.highest = counter;
        }
        let (word, bit) = Self::place(counter);
        self.seen[word] |= bit;
    }

    fn place(counter: u64) -> (usize, u64) {
        let position = (counter % WINDOW) as usize;
        (position / 64, 1 << (position % 64))
    }
}

/// Encodes the identity of a process: the node id with a length prefix, then the boot id.
fn process(node: &str, boot: BootId) -> Vec<u8> {
    [prefixed(node), boot.0.to_vec()].concat()
}

/// Returns `name` with a one-byte length prefix.
fn prefixed(name: &str) -> Vec<u8> {
    let length = u8::try_from(name.len()).expect("a label has at most 63 bytes");
    [&[length], name.as_bytes()].concat()
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Derives the key with which one process encrypts its datagrams. The key is not cached, because
/// deriving it takes only a few microseconds, which is less than it takes to send a datagram.
fn sub_key(key: &GroupKey, cluster: &ClusterName, sender: &[u8]) -> LessSafeKey {
    let sub_key = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT)
        .extract(key.secret())
        .expand(&[&prefixed(cluster.as_str()), sender], &AES_256_GCM)
        .map(UnboundKey::from)
        .expect("a key of 32 bytes is within HKDF-SHA256's 8,160");
    LessSafeKey::new(sub_key)
}

#[cfg(test)]
#[cfg(feature = "ca")]
mod tests {
    use ring::rand::SystemRandom;

    use super::*;
    use crate::{
        rng::Rng,
        trust::testing::{cluster, mutate, node},
    };

    const BOOT: BootId = BootId([5; 16]);
    const PAYLOAD: &[u8] = b"ping, and a little more";

    fn ring() -> Keyring {
        let mut ring = Keyring::new();
        ring.rotate(&SystemRandom::new()).unwrap();
        ring
    }

    const RECEIVER_BOOT: BootId = BootId([8; 16]);

    fn receiver_id() -> &'static NodeId {
        static ID: std::sync::LazyLock<NodeId> = std::sync::LazyLock::new(|| node("n9"));
        &ID
    }

    fn to() -> (&'static NodeId, BootId) {
        (receiver_id(), RECEIVER_BOOT)
    }

    fn opener() -> Opener {
        Opener::new(&cluster(), receiver_id(), RECEIVER_BOOT)
    }

    fn sealer() -> Sealer {
        Sealer::new(&cluster(), &node("n1"), BOOT)
    }

    fn open(opener: &mut Opener, ring: &Keyring, datagram: &[u8]) -> Result<Vec<u8>, OpenError> {
        opener.open(ring, &Header::parse(datagram)?, datagram, BOOT)
    }

    #[test]
    fn what_is_sealed_opens_once() {
        let (ring, mut opener, mut sealer) = (ring(), opener(), sealer());
        for counter in 0..3 {
            let datagram = sealer.seal(ring.send_key().unwrap(), to(), PAYLOAD);
            assert_eq!(datagram.len(), PAYLOAD.len() + overhead("n1".len()));
            assert!(!datagram.windows(4).any(|bytes| bytes == b"ping"));
            let header = Header::parse(&datagram).unwrap();
            assert_eq!(
                (header.node, header.boot, header.counter),
                ("n1", BOOT, counter)
            );
            assert_eq!(header.key, ring.send_key().unwrap().id());
            assert_eq!(open(&mut opener, &ring, &datagram).unwrap(), PAYLOAD);
            assert_eq!(
                open(&mut opener, &ring, &datagram),
                Err(OpenError::Replay(counter))
            );
        }
    }

    #[test]
    fn the_first_byte_cannot_be_mistaken_for_quic() {
        assert_eq!(VERSION & 0x40, 0);
        assert_eq!(Header::parse(&[0x40, 1, 2]), Err(OpenError::Version(0x40)));
        assert_eq!(Header::parse(&[0x02]), Err(OpenError::Version(0x02)));
        assert_eq!(Header::parse(&[]), Err(OpenError::Malformed));
    }

    #[test]
    fn every_changed_bit_is_noticed() {
        let (ring, mut opener) = (ring(), opener());
        let datagram = sealer().seal(ring.send_key().unwrap(), to(), PAYLOAD);
        for bit in 0..datagram.len() * 8 {
            let mut changed = datagram.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&mut opener, &ring, &changed).is_err(), "bit {bit}");
        }
        // Changes the boot id in the datagram, and passes the changed id to `open` as the expected
        // one. The datagram still does not open, because each boot id has its own key.
        let mut changed = datagram.clone();
        changed[12] ^= 1;
        let header = Header::parse(&changed).unwrap();
        let refused = opener.open(&ring, &header, &changed, header.boot);
        assert_eq!(refused, Err(OpenError::Forged));
        assert!(opener.senders.is_empty(), "forgeries leave no trace");
        assert_eq!(open(&mut opener, &ring, &datagram).unwrap(), PAYLOAD);
    }

    #[test]
    fn shortened_and_lengthened_datagrams_are_refused() {
        let (ring, mut opener) = (ring(), opener());
        let mut datagram = sealer().seal(ring.send_key().unwrap(), to(), PAYLOAD);
        for length in 0..datagram.len() {
            assert!(
                open(&mut opener, &ring, &datagram[..length]).is_err(),
                "{length} bytes"
            );
        }
        datagram.push(0);
        assert_eq!(open(&mut opener, &ring, &datagram), Err(OpenError::Forged));
        let header = Header::parse(&datagram).unwrap();
        assert_eq!(
            opener.open(&ring, &header, b"", BOOT),
            Err(OpenError::Malformed)
        );
    }

    #[test]
    fn another_key_cluster_node_or_life_opens_nothing() {
        let (ring, other_ring) = (ring(), ring());
        let key = ring.send_key().unwrap();
        let mut opener = opener();
        let unknown = other_ring.send_key().unwrap();
        let datagram = sealer().seal(unknown, to(), PAYLOAD);
        assert_eq!(
            open(&mut opener, &ring, &datagram),
            Err(OpenError::UnknownKey(unknown.id()))
        );
        let other_boot = BootId([6; 16]);
        let datagram = Sealer::new(&cluster(), &node("n1"), other_boot).seal(key, to(), PAYLOAD);
        assert_eq!(
            open(&mut opener, &ring, &datagram),
            Err(OpenError::WrongBoot(other_boot))
        );
        let other_cluster = ClusterName::new("other").unwrap();
        let datagram = Sealer::new(&other_cluster, &node("n1"), BOOT).seal(key, to(), PAYLOAD);
        assert_eq!(open(&mut opener, &ring, &datagram), Err(OpenError::Forged));
        let mut datagram = Sealer::new(&cluster(), &node("n2"), BOOT).seal(key, to(), PAYLOAD);
        datagram[11] = b'1';
        assert_eq!(Header::parse(&datagram).unwrap().node, "n1");
        assert_eq!(open(&mut opener, &ring, &datagram), Err(OpenError::Forged));
    }

    #[test]
    fn a_new_life_of_a_sender_starts_a_new_window() {
        let (ring, mut opener) = (ring(), opener());
        let key = ring.send_key().unwrap();
        let before = sealer().seal(key, to(), PAYLOAD);
        assert_eq!(open(&mut opener, &ring, &before).unwrap(), PAYLOAD);
        let boot = BootId([6; 16]);
        let after = Sealer::new(&cluster(), &node("n1"), boot).seal(key, to(), PAYLOAD);
        let header = Header::parse(&after).unwrap();
        assert_eq!(opener.open(&ring, &header, &after, boot).unwrap(), PAYLOAD);
        let replayed = opener.open(&ring, &header, &after, boot);
        assert_eq!(replayed, Err(OpenError::Replay(0)));
        let old = Header::parse(&before).unwrap();
        assert_eq!(
            opener.open(&ring, &old, &before, boot),
            Err(OpenError::WrongBoot(BOOT))
        );
    }

    #[test]
    fn each_key_has_a_window() {
        let (mut ring, mut opener, mut sealer) = (ring(), opener(), sealer());
        ring.rotate(&SystemRandom::new()).unwrap();
        ring.rotate(&SystemRandom::new()).unwrap();
        for (counter, key) in (0..).zip([0, 1, 2, 0, 2, 1]) {
            let datagram = sealer.seal(&ring.keys()[key], to(), PAYLOAD);
            assert_eq!(Header::parse(&datagram).unwrap().counter, counter);
            assert_eq!(open(&mut opener, &ring, &datagram).unwrap(), PAYLOAD);
            assert_eq!(
                open(&mut opener, &ring, &datagram),
                Err(OpenError::Replay(counter))
            );
        }
        assert_eq!(opener.senders["n1"].len(), 3);
    }

    #[test]
    fn a_datagram_opens_at_no_other_receiver_and_in_no_other_life_of_it() {
        let (ring, mut sealer) = (ring(), sealer());
        let datagram = sealer.seal(ring.send_key().unwrap(), to(), PAYLOAD);
        let openers = [
            Opener::new(&cluster(), &node("n8"), RECEIVER_BOOT),
            Opener::new(&cluster(), &node("n9"), BootId([9; 16])),
        ];
        for mut other in openers {
            let opened = open(&mut other, &ring, &datagram);
            assert_eq!(opened, Err(OpenError::Forged));
        }
        assert_eq!(open(&mut opener(), &ring, &datagram).unwrap(), PAYLOAD);
    }

    #[test]
    fn a_thief_of_a_key_silences_nobody_beyond_the_next_key() {
        let (mut ring, mut opener, mut sealer) = (ring(), opener(), sealer());
        let stolen = ring.send_key().unwrap().clone();
        let mut thief = self::sealer();
        thief.counter = u64::MAX - 1;
        let forged = thief.seal(&stolen, to(), PAYLOAD);
        open(&mut opener, &ring, &forged).unwrap();
        let silenced = sealer.seal(&stolen, to(), PAYLOAD);
        let old = Err(OpenError::Replay(0));
        assert_eq!(open(&mut opener, &ring, &silenced), old);
        let next = ring.rotate(&SystemRandom::new()).unwrap();
        ring.select(std::iter::empty()).unwrap();
        let heard = sealer.seal(ring.get(next).unwrap(), to(), PAYLOAD);
        assert_eq!(open(&mut opener, &ring, &heard).unwrap(), PAYLOAD);
        // Under the stolen key, the opener still refuses the real sender's datagrams as replays. It
        // forgets the counters of that key only after the key is removed from the keyring.
        assert_eq!(open(&mut opener, &ring, &silenced), old);
        ring.remove(stolen.id()).unwrap();
        let unknown = Err(OpenError::UnknownKey(stolen.id()));
        assert_eq!(open(&mut opener, &ring, &silenced), unknown);
        ring.rotate(&SystemRandom::new()).unwrap();
        let newest = sealer.seal(ring.keys().last().unwrap(), to(), PAYLOAD);
        open(&mut opener, &ring, &newest).unwrap();
        let windows = &opener.senders["n1"];
        assert!(windows.iter().all(|((_, key), _)| *key != stolen.id()));
    }

    #[test]
    fn reordering_within_the_window_is_fine_and_beyond_it_is_not() {
        let (ring, mut opener, mut sealer) = (ring(), opener(), sealer());
        let key = ring.send_key().unwrap();
        let datagrams: Vec<_> = (0..=WINDOW)
            .map(|_| sealer.seal(key, to(), PAYLOAD))
            .collect();
        open(&mut opener, &ring, &datagrams[WINDOW as usize]).unwrap();
        assert_eq!(
            open(&mut opener, &ring, &datagrams[0]),
            Err(OpenError::Replay(0))
        );
        for datagram in datagrams[1..WINDOW as usize].iter().rev() {
            open(&mut opener, &ring, datagram).unwrap();
        }
        for (counter, datagram) in (0..).zip(&datagrams) {
            assert_eq!(
                open(&mut opener, &ring, datagram),
                Err(OpenError::Replay(counter))
            );
        }
    }

    #[test]
    fn the_window_agrees_with_a_plain_set() {
        let mut rng = Rng::new(5);
        for start in [0, u64::MAX - 200_000] {
            let mut window = ReplayWindow::default();
            window.mark(start);
            let mut seen = std::collections::BTreeSet::from([start]);
            let mut highest = start;
            for _ in 0..20_000 {
                let counter = match rng.index(8) {
                    0 => highest.saturating_add(rng.index(3_000) as u64),
                    1 => highest.saturating_add(1),
                    _ => highest.saturating_sub(rng.index(1_200) as u64),
                };
                let fresh = highest.saturating_sub(counter) < WINDOW && !seen.contains(&counter);
                assert_eq!(window.is_fresh(counter), fresh, "{counter} after {highest}");
                if fresh {
                    window.mark(counter);
                    seen.insert(counter);
                    highest = highest.max(counter);
                }
                if highest > u64::MAX - 10_000 {
                    break;
                }
            }
        }
        let mut window = ReplayWindow::default();
        window.mark(u64::MAX);
        assert!(!window.is_fresh(u64::MAX) && window.is_fresh(u64::MAX - 1_023));
        assert!(!window.is_fresh(u64::MAX - 1_024));
    }

    #[test]
    fn senders_are_bounded_and_can_be_forgotten() {
        let (ring, mut opener) = (ring(), opener());
        let key = ring.send_key().unwrap();
        let first = sealer().seal(key, to(), PAYLOAD);
        open(&mut opener, &ring, &first).unwrap();
        for i in 1..MAX_MEMBERS {
            opener.senders.insert(node(&format!("m{i}")), Vec::new());
        }
        let second = Sealer::new(&cluster(), &node("n2"), BOOT).seal(key, to(), PAYLOAD);
        assert_eq!(open(&mut opener, &ring, &second), Err(OpenError::Full));
        opener.forget(&node("n1"));
        open(&mut opener, &ring, &second).unwrap();
    }

    #[test]
    fn random_and_damaged_datagrams_never_panic_nor_open() {
        let (ring, mut opener) = (ring(), opener());
        let good = sealer().seal(ring.send_key().unwrap(), to(), PAYLOAD);
        let mut rng = Rng::new(6);
        for _ in 0..100_000 {
            let bytes = mutate(&mut rng, &good);
            if let Ok(header) = Header::parse(&bytes) {
                let opened = opener.open(&ring, &header, &bytes, header.boot);
                assert!(opened.is_err() || bytes == good);
                opener.forget(&node("n1"));
            }
        }
    }
}
