//! Makes the denial of a renewed certificate final.
//!
//! A node can collect any number of certificates from the issuers, all for the same key. So a deny-list that names one
//! of them must deny the key. The list has only a hash, but this node usually knows the certificate behind it: as that
//! of a member, or from its roster. It notes the key then, and saves the note in its state directory, because it
//! forgets a denied certificate.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    names::Fingerprint,
    sys::{files, text_file},
    trust::{self, DenyList, MAX_DENIED},
};

const FILE: &str = "denied-keys";

/// The size of a line of the file: two fingerprints, a blank and a line feed.
const LINE_BYTES: u64 = 130;

pub(super) struct Denials {
    /// The list as the application has given it.
    pub(super) listed: BTreeSet<Fingerprint>,
    /// The key of each listed certificate that is known to come from an issuer.
    keys: BTreeMap<Fingerprint, Fingerprint>,
    saved: BTreeMap<Fingerprint, Fingerprint>,
    file: Option<PathBuf>,
}

impl Denials {
    pub(super) fn load(state_dir: Option<&Path>) -> io::Result<Self> {
        let file = state_dir.map(|dir| dir.join(FILE));
        let text = match file.as_deref().map(File::open) {
            Some(Ok(file)) => text_file::read(file, LINE_BYTES * MAX_DENIED as u64)?,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Some(Err(_)) | None => Vec::new(),
        };

        let keys: BTreeMap<_, _> = String::from_utf8_lossy(&text)
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter_map(|(certificate, key)| Some((certificate.parse().ok()?, key.parse().ok()?)))
            .collect();
        Ok(Self {
            listed: BTreeSet::new(),
            saved: keys.clone(),
            keys,
            file,
        })
    }

    /// Replaces the list, and returns it together with the keys that it implies. `known` are certificates in DER.
    pub(super) fn replace<'a>(
        &mut self,
        listed: BTreeSet<Fingerprint>,
        known: impl Iterator<Item = &'a [u8]>,
    ) -> DenyList {
        self.keys.retain(|entry, _| listed.contains(entry));
        if !listed.is_empty() {
            for der in known {
                let entry = Fingerprint(trust::fingerprint(der));
                if listed.contains(&entry)
                    && let Some(key) = trust::renewable_key(der)
                {
                    self.keys.insert(entry, key);
                }
            }
        }

        self.listed = listed;
        let all = self.listed.iter().chain(self.keys.values());
        Arc::new(all.copied().collect())
    }

    /// Saves the keys if they have changed.
    pub(super) fn save(&mut self) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        if self.keys == self.saved {
            return Ok(());
        }

        let mut text = String::new();
        for (certificate, key) in &self.keys {
            text += &format!("{certificate} {key}\n");
        }
        files::replace(file, text.as_bytes())?;
        self.saved = self.keys.clone();
        Ok(())
    }
}

pub(super) fn warn_if_unsaved(saved: io::Result<()>) {
    if let Err(error) = saved {
        log::warn!(target: "node", error:%;
            "cannot save the keys of denied certificates; deny their nodes by name");
    }
}
