//! The roster: the list of members that this node remembers. A node can save its roster, so that
//! the list survives a restart.
//!
//! A member is *gone* if it is dead or has left. The module `membership` forgets a dead member
//! after a day, and forgets all members when the process ends. The roster has a longer memory.
//! It stores which members are gone, and since when. A saved roster also contains all alive and suspect
//! members, and the last version number of this node's own record. The roster helps in three ways:
//!
//! - After a restart, this node immediately gives its own record a higher version number than
//!   before the restart. Otherwise, other members would ignore the new record.
//! - This node finds the other members even if its seeds no longer exist. Seeds are the configured
//!   addresses through which a node joins a cluster.
//! - If the network splits the cluster, both sides continue to dial each other. So they find each
//!   other again after the failure.
//!
//! **An entry is a hint.** It only gives a member's last known address, which this node then dials.
//! The other node becomes a member again only if it answers and sends its own record.
//!
//! If a member has left, the roster also keeps its last signed record. After a restart, this node
//! gives the record to `membership`, which then refuses older records. Otherwise, an older record
//! could make the member look alive.
//!
//! **Retention.** The roster forgets a dead member after a time that the configuration sets. The
//! default is a week. This time counts only while this node runs, because a stopped node learns
//! nothing about the other members. A change of the system clock does not affect the count. A
//! member that has left stays in the roster only until `membership` forgets it.
//!
//! **Saving.** The node saves the roster soon after a change, but waits at least `SAVE_INTERVAL`
//! between two saves. While a member is gone, the node also saves the roster every
//! `REFRESH_INTERVAL`. So after a crash, the node still knows for how long each member has been
//! gone.
//!
//! The type `Roster` uses no disk and no clock. The module `image` defines the format of the roster
//! file, and the module `disk` reads and writes the file.

pub(crate) mod disk;
mod image;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    names::NodeId,
    observe::rows::MemberStatus,
    wire::record::{Record, SignedRecord, VerifiedRecord},
};

pub use image::{Entry, Image, MAX_ENTRIES, MAX_FILE_BYTES};

/// The minimum time between two saves. All changes within this time are saved together.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);

/// While a member is gone, the roster is saved at this interval even if nothing changes. The file
/// stores how long each member has been gone, so after a crash that duration is too short by at
/// most this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The last record of a member that is gone.
#[derive(Debug)]
enum Last {
    /// The record comes from the member table, and shares its allocation with that table. Copies would
    /// need much memory if half of a large cluster failed.
    Heard(Arc<VerifiedRecord>),
    /// The record comes from the roster file, and nobody has verified it.
    Restored(Box<Unverified>),
}

#[derive(Debug)]
struct Unverified {
    record: Record,
    signed: SignedRecord,
}

impl Last {
    fn record(&self) -> &Record {
        match self {
            Self::Heard(verified) => &verified.record,
            Self::Restored(restored) => &restored.record,
        }
    }

    fn signed(&self) -> &SignedRecord {
        match self {
            Self::Heard(verified) => &verified.signed,
            Self::Restored(restored) => &restored.signed,
        }
    }
}

/// A member that is dead or has left.
#[derive(Debug)]
struct Gone {
    last: Last,
    left: bool,
    /// How long the member had already been gone at the time `since`, when this entry was created.
    before: Duration,
    since: Instant,
}

impl Gone {
    fn gone_for(&self, now: Instant) -> Duration {
        let since = now.saturating_duration_since(self.since);
        self.before.saturating_add(since)
    }
}

/// Remembers the members that are dead or have left, and decides when the roster file must be
/// saved. The caller reports each change of a member to the roster. When a save is due, the caller
/// calls [`entries`](Self::entries) and saves the result.
#[derive(Debug)]
pub struct Roster {
    retention: Duration,
    /// The members that are gone, at most [`MAX_ENTRIES`]. If the map is full, the roster drops the
    /// member that has been gone longest.
    gone: BTreeMap<NodeId, Gone>,
    changed: bool,
    /// The earliest time for the next save.
    save_after: Instant,
    /// The time of the next search for members that have been gone longer than `retention`.
    expire_at: Option<Instant>,
    dropped: u64,
}

impl Roster {
    /// Creates an empty roster that remembers members for `retention`. The first save is due
    /// immediately: this node signs a record with a new incarnation at each start, and the file
    /// must contain that incarnation.
    pub fn new(retention: Duration, now: Instant) -> Self {
        Self {
            retention,
            gone: BTreeMap::new(),
            changed: true,
            save_after: now,
            expire_at: None,
            dropped: 0,
        }
    }

    /// Adds an entry from a roster file. `record` is the decoded record of the entry, whose signature nobody has
    /// verified yet. Returns `false` if the roster does not remember the member, because the member has been gone for
    /// too long or the roster is full.
    pub fn restore(&mut self, now: Instant, record: &Record, entry: &Entry) -> bool {
        if entry.gone_for >= self.retention {
            return false;
        }

        let last = Last::Restored(Box::new(Unverified {
            record: record.clone(),
            signed: entry.record.clone(),
        }));
        let left = entry.status == MemberStatus::Left;
        self.insert(now, last, left, entry.gone_for)
    }

    /// Adds a member that died or left.
    pub fn handle_gone(&mut self, now: Instant, record: &Arc<VerifiedRecord>, left: bool) {
        let known = self.gone.get(&record.record.node);
        let before = known.map_or(Duration::ZERO, |known| known.gone_for(now));
        self.insert(now, Last::Heard(Arc::clone(record)), left, before);
    }

    /// Notes that a member is alive again: removes it from the members that are gone.
    pub fn handle_up(&mut self, node: &NodeId) {
        self.gone.remove(node);
        self.changed = true;
    }

    /// Removes the members whose certificate is on the deny-list, and returns their names. `is_denied`
    /// gets the fingerprint of a member's certificate.
    pub fn expel(&mut self, is_denied: impl Fn(&[u8; 32]) -> bool) -> Vec<NodeId> {
        self.remove_where(|gone| is_denied(&gone.last.record().certificate))
    }

    /// Handles a member that `membership` has forgotten. If this node should continue to dial the
    /// member, returns its last address and how long it has been gone.
    pub fn handle_forgotten(
        &mut self,
        now: Instant,
        node: &NodeId,
    ) -> Option<(SocketAddr, Duration)> {
        self.changed = true;
        if self.gone.get(node).is_some_and(|gone| gone.left) {
            self.gone.remove(node);
        }
        let gone = self.gone.get(node)?;
        Some((gone.last.record().quic_addr, gone.gone_for(now)))
    }

    /// Requests a save, because a member's record or this node's own record has changed.
    pub fn handle_changed(&mut self) {
        self.changed = true;
    }

    /// Returns the dead members, in the order of their names. Members that left are not included.
    pub fn missed(&self) -> impl Iterator<Item = &NodeId> {
        self.gone
            .iter()
            .filter(|(_, gone)| !gone.left)
            .map(|(node, _)| node)
    }

    /// Returns the members that are dead or have left, those first that have been gone for the shortest time.
    pub fn latest_first(&self, now: Instant) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.gone.keys().cloned().collect();
        nodes.sort_by_cached_key(|node| self.gone[node].gone_for(now));
        nodes
    }

    /// Returns true if the roster remembers `node` as dead.
    pub fn is_dead(&self, node: &NodeId) -> bool {
        self.gone.get(node).is_some_and(|gone| !gone.left)
    }

    /// Forgets a member that is gone.
    pub fn forget(&mut self, node: &NodeId) {
        self.gone.remove(node);
        self.changed = true;
    }

    /// Returns how many members the roster could not remember or save because it was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Returns when the next save is due or when the roster must forget a member, whichever is
    /// earlier.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.next_save().into_iter().chain(self.expire_at).min()
    }

    /// Returns true if a save is due.
    pub fn is_due(&self, now: Instant) -> bool {
        self.next_save().is_some_and(|at| at <= now)
    }

    /// Returns true if something has changed after the last save.
    pub fn is_changed(&self) -> bool {
        self.changed
    }

    fn next_save(&self) -> Option<Instant> {
        if self.changed {
            return Some(self.save_after);
        }
        if self.gone.is_empty() {
            return None;
        }
        Some(self.save_after + (REFRESH_INTERVAL - SAVE_INTERVAL))
    }

    /// Forgets the members that have been gone longer than `retention`, and returns them.
    pub fn take_expired(&mut self, now: Instant) -> Vec<NodeId> {
        if self.expire_at.is_none_or(|at| now < at) {
            return Vec::new();
        }

        let retention = self.retention;
        let expired = self.remove_where(|gone| gone.gone_for(now) >= retention);

        let longest = self.gone.values().map(|gone| gone.gone_for(now)).max();
        self.expire_at =
            longest.and_then(|longest| now.checked_add(retention.saturating_sub(longest)));
        expired
    }

    fn remove_where(&mut self, matches: impl Fn(&Gone) -> bool) -> Vec<NodeId> {
        let removed: Vec<NodeId> = self
            .gone
            .iter()
            .filter(|(_, gone)| matches(gone))
            .map(|(node, _)| node.clone())
            .collect();
        for node in &removed {
            self.gone.remove(node);
            self.changed = true;
        }
        removed
    }

    /// Returns the entries for a roster file: all members in `here`, and all members that are dead
    /// or have left. `here` must contain all members that are alive or suspect, except this node.
    /// `certificate` must return the certificate with the given fingerprint.
    ///
    /// A dead member for which `may_be_alive` returns true is saved as suspect, so that a restart does not make a node
    /// forget that it is cut off.
    pub fn entries<'a>(
        &mut self,
        now: Instant,
        here: impl Iterator<Item = (&'a VerifiedRecord, MemberStatus)>,
        certificate: impl Fn(&[u8; 32]) -> Arc<[u8]>,
        may_be_alive: impl Fn(&NodeId) -> bool,
    ) -> Vec<Entry> {
        self.handle_saved(now);

        let here = here.map(|(record, status)| Entry {
            record: record.signed.clone(),
            certificate: certificate(&record.record.certificate),
            status,
            gone_for: Duration::ZERO,
        });
        let gone = self.gone.iter().map(|(node, gone)| Entry {
            record: gone.last.signed().clone(),
            certificate: certificate(&gone.last.record().certificate),
            status: if gone.left {
                MemberStatus::Left
            } else if may_be_alive(node) {
                MemberStatus::Suspect
            } else {
                MemberStatus::Dead
            },
            gone_for: gone.gone_for(now),
        });

        let mut entries: Vec<Entry> = here.chain(gone).collect();
        if entries.len() > MAX_ENTRIES {
            self.dropped += (entries.len() - MAX_ENTRIES) as u64;
            entries.sort_by_key(|entry| entry.gone_for);
            entries.truncate(MAX_ENTRIES);
        }
        entries
    }

    /// Marks all changes as saved. The caller must call this function whenever a save is due, even on a node that has
    /// no roster file. Otherwise, the save stays due forever.
    pub fn handle_saved(&mut self, now: Instant) {
        self.changed = false;
        self.save_after = now + SAVE_INTERVAL;
    }

    /// Adds a member that is dead or has left. `before` is how long it has already been gone. If the
    /// roster is full, removes the member that has been gone longest. If none has been gone longer than
    /// the new member, adds nothing and returns `false`.
    fn insert(&mut self, now: Instant, last: Last, left: bool, before: Duration) -> bool {
        let node = last.record().node.clone();
        if !self.gone.contains_key(&node) && self.gone.len() >= MAX_ENTRIES {
            self.dropped += 1;
            // Drops the member that has been gone for the longest time. A member that this node
            // lost recently is more likely to come back.
            let longest = self
                .gone
                .iter()
                .max_by_key(|(_, gone)| gone.gone_for(now))
                .filter(|(_, gone)| gone.gone_for(now) > before)
                .map(|(node, _)| node.clone());
            let Some(longest) = longest else {
                return false;
            };
            self.gone.remove(&longest);
        }

        if let Some(expires) = now.checked_add(self.retention.saturating_sub(before)) {
            // `expire_at` is the earliest time at which an entry of `gone` expires. It is not updated when a
            // member comes back. The timer may then fire and find nothing to remove.
            self.expire_at = Some(self.expire_at.map_or(expires, |at| at.min(expires)));
        }

        self.changed = true;
        let gone = Gone {
            last,
            left,
            before,
            since: now,
        };
        self.gone.insert(node, gone);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::BootId;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
    const HOUR: Duration = Duration::from_secs(60 * 60);

    #[expect(clippy::disallowed_methods, reason = "only differences matter")]
    fn start() -> Instant {
        Instant::now()
    }

    fn record(name: &str) -> Arc<VerifiedRecord> {
        let addr: SocketAddr = "127.0.0.1:4000".parse().unwrap();
        let record = Record {
            cluster: "test".parse().unwrap(),
            node: name.parse().unwrap(),
            incarnation: 4,
            boot: BootId([1; 16]),
            quic_addr: addr,
            gossip_addr: addr,
            tags: BTreeMap::new(),
            left: false,
            protocol: (1, 1),
            version: "0.1.0".into(),
            certificate: [0; 32],
            apps: None,
            state_version: None,
        };
        let signed = SignedRecord {
            payload: record.encode(),
            signature: vec![7; 70],
        };
        Arc::new(VerifiedRecord {
            record,
            signed,
            certificate: Arc::default(),
        })
    }

    fn entry(name: &str, status: MemberStatus, gone_for: Duration) -> Entry {
        Entry {
            record: record(name).signed.clone(),
            certificate: Arc::from([5; 500]),
            status,
            gone_for,
        }
    }

    fn saved(roster: &mut Roster, now: Instant) -> Vec<Entry> {
        let none = std::iter::empty();
        roster.entries(now, none, |_| Arc::from([5; 500]), |_| false)
    }

    #[test]
    fn who_is_gone_is_remembered_for_the_retention_across_restarts() {
        let now = start();
        let mut roster = Roster::new(WEEK, now);
        let lost = record("n2");
        roster.handle_gone(now, &lost, false);
        let later = now + WEEK / 2;
        assert_eq!(saved(&mut roster, later)[0].gone_for, WEEK / 2);

        let entry = saved(&mut roster, later).remove(0);
        let mut next = Roster::new(WEEK, now);
        assert!(next.restore(now, &lost.record, &entry));
        assert_eq!(
            next.handle_forgotten(now, &lost.record.node),
            Some((lost.record.quic_addr, WEEK / 2))
        );
        assert_eq!(next.take_expired(now + WEEK / 2 - HOUR), []);
        assert_eq!(next.missed().count(), 1);
        let over = now + WEEK / 2;
        assert!(next.poll_timeout().is_some_and(|at| at <= over));
        assert_eq!(
            next.take_expired(over),
            std::slice::from_ref(&lost.record.node)
        );
        assert!(next.gone.is_empty());

        let mut entry = entry;
        entry.gone_for = WEEK;
        assert!(!next.restore(now, &lost.record, &entry), "it is forgotten");
    }

    #[test]
    fn who_left_is_saved_but_not_missed_until_its_tombstone_ends() {
        let now = start();
        let mut roster = Roster::new(WEEK, now);
        let leaver = record("n2");
        roster.handle_gone(now, &leaver, true);
        assert_eq!(roster.missed().count(), 0);
        let entry = saved(&mut roster, now).remove(0);
        assert_eq!(entry.status, MemberStatus::Left);
        let mut roster = Roster::new(WEEK, now);
        assert!(roster.restore(now, &leaver.record, &entry));
        assert_eq!((roster.gone.len(), roster.missed().count()), (1, 0));
        assert_eq!(roster.handle_forgotten(now, &leaver.record.node), None);
        assert!(
            roster.gone.is_empty(),
            "kept as long as the tombstone, not longer"
        );
    }

    #[test]
    fn who_died_before_it_left_is_not_missed_and_who_is_back_is_not_gone() {
        let now = start();
        let mut roster = Roster::new(WEEK, now);
        let (n2, n3) = (record("n2"), record("n3"));
        roster.handle_gone(now, &n2, false);
        roster.handle_gone(now, &n3, false);
        roster.handle_gone(now + HOUR, &n2, true);
        roster.handle_up(&n3.record.node);
        assert_eq!(roster.missed().count(), 0);
        let entries = saved(&mut roster, now + HOUR);
        assert_eq!(entries.len(), 1);
        assert_eq!(entries[0].gone_for, HOUR, "since its death");
    }

    #[test]
    fn it_is_saved_at_once_then_after_changes_with_a_pause_and_rarely_while_somebody_is_gone() {
        let now = start();
        let mut roster = Roster::new(WEEK, now);
        assert!(roster.is_due(now));
        saved(&mut roster, now);
        assert!(!roster.is_due(now + WEEK) && roster.poll_timeout().is_none());
        roster.handle_changed();
        assert!(!roster.is_due(now + SAVE_INTERVAL / 2));
        assert!(roster.is_due(now + SAVE_INTERVAL));
        let later = now + SAVE_INTERVAL;
        roster.handle_gone(later, &record("n2"), false);
        saved(&mut roster, later);
        assert!(!roster.is_due(later + REFRESH_INTERVAL / 2));
        assert!(roster.is_due(later + REFRESH_INTERVAL), "the count goes on");
        assert_eq!(roster.poll_timeout(), Some(later + REFRESH_INTERVAL));
    }

    #[test]
    fn when_it_is_full_the_longest_gone_makes_room() {
        let now = start();
        let mut roster = Roster::new(WEEK, now);
        roster.handle_gone(now, &record("first"), false);
        for i in 0..MAX_ENTRIES {
            let lost = record(&format!("n{i}"));
            roster.handle_gone(now + HOUR, &lost, false);
        }
        assert!(roster.missed().all(|node| node.as_str() != "first"));
        let old = entry("old", MemberStatus::Dead, HOUR * 24);
        assert!(!roster.restore(now + HOUR * 2, &record("old").record, &old));
        assert_eq!((roster.gone.len(), roster.dropped()), (MAX_ENTRIES, 2));
    }
}
