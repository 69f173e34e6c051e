//! Widens the denial of a certificate to its key.
//!
//! A node can hold any number of certificates for one key, and issuers renew each of them. A
//! deny-list has only the hash of one. If this node knows the certificate behind that hash, it
//! notes the key. It keeps the note, because it forgets a denied certificate.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    names::Fingerprint,
    trust::{self, DenyList, MAX_DENIED},
    wire::denials::ListSummary,
};

/// A deny-list, and the keys of the certificates that have been on it.
#[derive(Debug, Clone, Default)]
pub struct Denials {
    listed: BTreeSet<Fingerprint>,
    /// A note stays while its certificate is not listed, because a program may set its list only
    /// after the start.
    keys: BTreeMap<Fingerprint, Fingerprint>,
    /// The keys that a guest refuses because the members do.
    followed: BTreeSet<Fingerprint>,
    /// The entries that orders deny.
    ordered: BTreeSet<Fingerprint>,
}

impl Denials {
    /// Reads the notes that [`notes`](Self::notes) has written. Skips damaged lines.
    pub fn from_notes(text: &str) -> Self {
        let keys = text
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter_map(|(certificate, key)| Some((certificate.parse().ok()?, key.parse().ok()?)))
            .collect();
        Self {
            keys,
            ..Self::default()
        }
    }

    /// Returns a line for each certificate: its fingerprint and that of its key.
    pub fn notes(&self) -> String {
        self.keys
            .iter()
            .map(|(certificate, key)| format!("{certificate} {key}\n"))
            .collect()
    }

    /// Returns the list as it was given.
    pub fn listed(&self) -> &BTreeSet<Fingerprint> {
        &self.listed
    }

    /// Replaces the list. `known` are certificates in DER. Returns the keys that this call has
    /// learned.
    pub fn replace<'a>(
        &mut self,
        listed: BTreeSet<Fingerprint>,
        known: impl Iterator<Item = &'a [u8]>,
    ) -> Vec<Fingerprint> {
        self.listed = listed;
        if self.listed.is_empty() {
            return Vec::new();
        }

        let mut learned = Vec::new();
        for der in known {
            let entry = Fingerprint(trust::fingerprint(der));
            if self.listed.contains(&entry)
                && let Some(ids) = trust::ids_of(der)
                && self.keys.insert(entry, ids.key).is_none()
            {
                learned.push(ids.key);
            }
        }

        if self.keys.len() > MAX_DENIED {
            self.keys.retain(|entry, _| self.listed.contains(entry));
        }
        learned
    }

    /// Replaces the keys that a guest refuses because the members do.
    pub fn set_followed(&mut self, keys: BTreeSet<Fingerprint>) {
        self.followed = keys;
    }

    /// Replaces the entries that orders deny. Returns false if they are the same.
    pub fn set_ordered(&mut self, entries: BTreeSet<Fingerprint>) -> bool {
        std::mem::replace(&mut self.ordered, entries) != self.ordered
    }

    /// Returns all that the node denies, together with the keys of the listed certificates.
    pub fn all(&self) -> DenyList {
        let keys = self.listed.iter().filter_map(|entry| self.keys.get(entry));
        let all = self.listed.iter().chain(keys).chain(&self.followed);
        Arc::new(all.chain(&self.ordered).copied().collect())
    }

    /// Returns what members compare. It leaves out the keys of certificates, because those depend
    /// on whom a node has met.
    pub fn summary(&self) -> ListSummary {
        let entries: Vec<&[u8]> = self
            .listed
            .union(&self.ordered)
            .map(|entry| &entry.0[..])
            .collect();
        if entries.is_empty() {
            return ListSummary::default();
        }
        let [a, b, c, d, e, f, g, h, ..] = trust::sha256(&entries);
        ListSummary {
            digest: u64::from_le_bytes([a, b, c, d, e, f, g, h]),
            entries: entries.len() as u32,
        }
    }
}
