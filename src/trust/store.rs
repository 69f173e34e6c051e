//! Saves the certificates that a node gets from issuers, and finds them again after a restart.
//!
//! A renewal keeps the key, so only one file changes, and a rename replaces it atomically. That file is the one from
//! which the node has read its certificate. If it is read-only, the node uses `node.pem` in its state directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use boring::x509::X509;

use super::{
    Identity,
    load::{belongs_to, certificates, read_file},
    wipe,
};
use crate::sys::files;

const CERTIFICATE: &str = "node.pem";

impl Identity {
    /// Writes `node.key`, `node.pem` and, unless it exists, `ca.pem` to `dir`. Returns the identity as
    /// [`from_dir`](Self::from_dir) reads it.
    #[doc(hidden)]
    pub fn save_in(&self, dir: &Path) -> io::Result<Self> {
        files::create_private_dir(dir)?;
        let mut key = self.private_key().private_key_to_pem_pkcs8()?;
        let written = files::replace(&dir.join("node.key"), &key);
        wipe(&mut key);
        written?;

        let authority = dir.join("ca.pem");
        if !authority.exists() {
            files::replace(&authority, &to_pem(self.authority())?)?;
        }
        // This file comes last, because it shows that the directory is complete.
        files::replace(&dir.join(CERTIFICATE), &to_pem(self.chain())?)?;
        Self::from_dir(dir).map_err(io::Error::other)
    }

    /// Returns this identity with the renewed certificate from the state directory, if that one is newer.
    #[doc(hidden)]
    pub fn or_saved_in(&self, state_dir: &Path) -> Self {
        match read_chain(&state_dir.join(CERTIFICATE)) {
            Some(chain) => self.or_renewed(&chain),
            None => self.clone(),
        }
    }

    /// Saves a renewed certificate. Returns the file, or `None` if the node has no place for one.
    pub(crate) fn save_renewed(&self, state_dir: Option<&Path>) -> io::Result<Option<PathBuf>> {
        let pem = to_pem(self.chain())?;

        let mut saved = Ok(None);
        if let Some(path) = self.file()
            && self.owns(path)
        {
            saved = replace_keeping_mode(path, &pem).map(|()| Some(path.to_owned()));
        }
        if !matches!(saved, Ok(Some(_)))
            && let Some(dir) = state_dir
        {
            let path = dir.join(CERTIFICATE);
            saved = files::replace(&path, &pem).map(|()| Some(path));
        }
        saved
    }

    /// Returns whether replacing the file at `path` destroys nothing but an earlier certificate of this key.
    fn owns(&self, path: &Path) -> bool {
        // A link belongs to whoever manages its target, such as Kubernetes.
        let is_plain = fs::symlink_metadata(path).is_ok_and(|file| file.is_file());
        let Ok(text) = read_file(path, false) else {
            return false;
        };
        let has_key = super::pem::ascii_of(&text).contains("PRIVATE KEY");
        let is_own = certificates("certificate", &text)
            .is_ok_and(|found| found.iter().any(|it| belongs_to(self.private_key(), it)));
        is_plain && is_own && !has_key
    }
}

/// Others may need to read a certificate, for example to monitor its expiry.
fn replace_keeping_mode(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let permissions = fs::metadata(path)?.permissions();
    files::replace(path, bytes)?;
    fs::set_permissions(path, permissions)
}

fn read_chain(path: &Path) -> Option<Vec<X509>> {
    certificates("certificate", &read_file(path, false).ok()?).ok()
}

fn to_pem(certificates: &[X509]) -> io::Result<Vec<u8>> {
    let mut pem = Vec::new();
    for certificate in certificates {
        pem.extend(certificate.to_pem()?);
    }
    Ok(pem)
}
