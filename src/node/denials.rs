//! Keeps the notes of [`Denials`] in the state directory.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use crate::{
    credentials::Denials,
    names::Fingerprint,
    sys::{files, text_file},
    trust::{DenyList, MAX_DENIED},
};

const FILE: &str = "denied-keys";

/// The size of a line of the file: two fingerprints, a blank and a line feed.
const LINE_BYTES: u64 = 130;

pub(super) struct StoredDenials {
    denials: Denials,
    file: Option<PathBuf>,
    is_saved: bool,
}

impl StoredDenials {
    pub(super) fn load(state_dir: Option<&Path>) -> io::Result<Self> {
        let file = state_dir.map(|dir| dir.join(FILE));
        let text = match file.as_deref().map(File::open) {
            Some(Ok(file)) => text_file::read(file, LINE_BYTES * MAX_DENIED as u64)?,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Some(Err(_)) | None => Vec::new(),
        };

        Ok(Self {
            denials: Denials::from_notes(&String::from_utf8_lossy(&text)),
            file,
            is_saved: true,
        })
    }

    pub(super) fn listed(&self) -> &BTreeSet<Fingerprint> {
        self.denials.listed()
    }

    pub(super) fn all(&self) -> DenyList {
        self.denials.all()
    }

    /// See [`Denials::replace`].
    pub(super) fn replace<'a>(
        &mut self,
        listed: BTreeSet<Fingerprint>,
        known: impl Iterator<Item = &'a [u8]>,
    ) -> Vec<Fingerprint> {
        let learned = self.denials.replace(listed, known);
        if !learned.is_empty() {
            self.is_saved = false;
        }
        learned
    }

    /// Saves the notes if they have changed.
    pub(super) fn save(&mut self) -> io::Result<()> {
        if let Some(file) = &self.file
            && !self.is_saved
        {
            files::replace(file, self.denials.notes().as_bytes())?;
            self.is_saved = true;
        }
        Ok(())
    }
}

pub(super) fn warn_if_unsaved(saved: io::Result<()>) {
    if let Err(error) = saved {
        log::warn!(target: "node", error:%;
            "cannot save the keys of denied certificates; deny the keys themselves");
    }
}
