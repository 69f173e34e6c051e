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
};

/// A deny-list, and the keys of the certificates that have been on it.
#[derive(Debug, Clone, Default)]
pub struct Denials {
    listed: BTreeSet<Fingerprint>,
    /// A note stays while its certificate is not listed, because a program may set its list only
    /// after the start.
    keys: BTreeMap<Fingerprint, Fingerprint>,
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
            listed: BTreeSet::new(),
            keys,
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

    /// Returns the list together with the keys of its certificates.
    pub fn all(&self) -> DenyList {
        let keys = self.listed.iter().filter_map(|entry| self.keys.get(entry));
        Arc::new(self.listed.iter().chain(keys).copied().collect())
    }
}
