//! Decides when a node rotates the gossip key, because somebody whom it no longer trusts may know
//! that key.
//!
//! A rotation follows each new entry of the deny-list, and the removal of a CA. A restart would
//! lose a rotation that is still pending, and no file says whether one was. So each start with a
//! deny-list counts as a new denial.
//!
//! Only those events cause a rotation, never another rotation. A node skips its own if a peer has
//! just made a key, so nodes that start or deny together rotate about once.

use std::time::{Duration, Instant};

use crate::{
    names::KeyId,
    trust::{GroupKey, Keyring},
};

/// The minimum time between denying a certificate and rotating the gossip key. The delay lets the
/// operator deny the certificate on all other nodes first. A node that still accepts it would send
/// the new key to the denied node.
///
/// Each node adds a random delay of up to the same length. So usually only one node makes a new
/// key, and the others receive it while they still wait. A process that crashes sooner makes none.
const REKEY_AFTER: Duration = Duration::from_secs(5);

/// A key that arrives sooner than this after a denial may be older than the denial, so the denied
/// node may know it.
const REKEY_DOUBT: Duration = Duration::from_secs(1);

/// How long after its first keyring a restarted node expects further keys from before its restart.
/// Its first peer may have restarted too. This covers the redials of the others, and ends the
/// rotations that late keys cause.
const LATE_KEYS_TIMEOUT: Duration = Duration::from_secs(120);

/// The rotations of one process.
#[derive(Debug)]
pub struct Rekey {
    delay: Duration,
    pending: Option<Rotation>,
    cluster_keys: ClusterKeys,
}

#[derive(Debug)]
struct Rotation {
    at: Instant,
    denied_at: Instant,
    /// The newest gossip key that a denied node may know. If a peer sends a newer key before the
    /// time `at`, this node skips its own rotation.
    known: Option<KeyId>,
    /// True if this node denied another certificate while this rotation was pending. A second
    /// rotation must then follow. Other nodes may not have denied that certificate yet, so its
    /// owner could get the key of the first rotation from them.
    is_repeated: bool,
}

/// Whether this process has received all gossip keys of a peer yet.
///
/// Keys are not saved, so a restarted node has none, or one that it has made itself. Until it has
/// the cluster's keys, it can neither make a newer one, nor tell an old key from a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClusterKeys {
    Awaited,
    /// This node has stopped trusting somebody who may know the keys. It schedules a rotation when
    /// they arrive.
    AwaitedForRekey,
    /// The rotation is scheduled or done. Until this time, a newer key that is already in use needs
    /// another one.
    Provisional {
        until: Instant,
    },
    Received,
}

impl Rekey {
    /// Begins for a process that has just started. `share` is a random number.
    pub fn new(share: u8, has_deny_list: bool) -> Self {
        Self {
            delay: REKEY_AFTER + REKEY_AFTER * u32::from(share) / 256,
            pending: None,
            cluster_keys: if has_deny_list {
                ClusterKeys::AwaitedForRekey
            } else {
                ClusterKeys::Awaited
            },
        }
    }

    /// Notes that this node has stopped trusting somebody who may know the keys.
    pub fn request(&mut self, now: Instant, keyring: &Keyring) {
        if self.cluster_keys == ClusterKeys::Awaited {
            self.cluster_keys = ClusterKeys::AwaitedForRekey;
        }

        match &mut self.pending {
            Some(rotation) => rotation.is_repeated = true,
            None => self.plan(now, keyring),
        }
    }

    /// Notes that `keyring` has changed.
    pub fn handle_changed(&mut self, now: Instant, keyring: &Keyring) {
        if let Some(rotation) = &mut self.pending
            && now < rotation.denied_at + REKEY_DOUBT
        {
            rotation.known = keyring.newest();
        }
    }

    /// Notes that `keyring` now has all keys of a peer's `offer`. `newest_before` was its newest
    /// key until then.
    pub fn handle_caught_up(
        &mut self,
        now: Instant,
        keyring: &Keyring,
        offer: &Keyring,
        newest_before: Option<KeyId>,
    ) {
        match self.cluster_keys {
            ClusterKeys::AwaitedForRekey => {
                let until = now + LATE_KEYS_TIMEOUT;
                self.cluster_keys = ClusterKeys::Provisional { until };
                self.plan(now, keyring);
            }
            ClusterKeys::Provisional { until } if now < until => {
                // A peer uses a new key only after its connected members have confirmed it. So a
                // key that is already in use when it arrives may be of any age.
                let newest = keyring.newest();
                if newest != newest_before && newest == offer.send_key().map(GroupKey::id) {
                    self.plan(now, keyring);
                }
            }
            ClusterKeys::Awaited | ClusterKeys::Provisional { .. } | ClusterKeys::Received => {
                self.cluster_keys = ClusterKeys::Received;
            }
        }
    }

    /// Returns when to call [`poll`](Self::poll) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.pending.as_ref().map(|rotation| rotation.at)
    }

    /// Returns true if the caller must rotate the key now.
    pub fn poll(&mut self, now: Instant, keyring: &Keyring) -> bool {
        let Some(rotation) = self.pending.take_if(|rotation| rotation.at <= now) else {
            return false;
        };
        if rotation.is_repeated {
            self.plan(now, keyring);
        }
        rotation.known.is_some() && rotation.known == keyring.newest()
    }

    fn plan(&mut self, now: Instant, keyring: &Keyring) {
        self.pending = Some(Rotation {
            at: now + self.delay,
            denied_at: now,
            known: keyring.newest(),
            is_repeated: false,
        });
    }
}
