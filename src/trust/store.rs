//! Saves the certificates that a node gets from issuers, and finds them again after a restart.
//!
//! A renewal keeps the key, so only one file changes, and a rename replaces it atomically. That
//! file is the one from which the node has read its certificate. If it is read-only, the node uses
//! `node.pem` in its state directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use boring::x509::X509;

use super::{
    Bundle, Identity,
    load::{belongs_to, certificates, read_file},
    wipe,
};
use crate::{
    sys::{
        files::{self, LockError},
        text_file,
    },
    wire::{orders::decode_file, record::Signed},
};

const CERTIFICATE: &str = "node.pem";

/// The intermediate CAs of the members. Without them, a node could not verify its roster after a
/// restart.
pub(crate) const INTERMEDIATES: &str = "intermediates.pem";

/// The orders, in the state directory and beside the certificate.
const ORDERS: &str = "orders";

/// A node holds no more orders than fit into half of this.
const MAX_ORDERS_BYTES: u64 = 32 << 20;

/// Exists while a process writes a first identity.
const LOCK: &str = "node.lock";

/// Why a renewed certificate is not saved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unsaved {
    /// The certificate has no file that the node may replace.
    #[error("the node has neither a certificate file of its own nor a state directory")]
    NoPlace,
    /// Writing has failed.
    #[error("cannot write {}: {why}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error from the operating system.
        why: String,
    },
}

/// Returns the renewed certificate in a state directory, if it has a readable one.
pub fn read_renewed(state_dir: &Path) -> Option<Bundle> {
    Bundle::from_pem(&read_file(&state_dir.join(CERTIFICATE), false).ok()?).ok()
}

/// Returns the orders in a state directory, and those beside the certificate of `identity`. If a
/// file is unreadable, the members bring them again.
pub fn read_orders(identity: Option<&Identity>, state_dir: Option<&Path>) -> Vec<Signed> {
    let beside = identity.and_then(|it| it.dir_outside(state_dir));
    let mut orders = Vec::new();
    for dir in [state_dir, beside].into_iter().flatten() {
        let read = fs::File::open(dir.join(ORDERS))
            .and_then(|file| text_file::read_bytes(file, MAX_ORDERS_BYTES));
        orders.extend(decode_file(&read.unwrap_or_default()));
    }
    orders
}

/// Returns the intermediate CAs in a state directory, in DER. If the file is damaged, the members
/// bring them again.
pub(crate) fn read_intermediates(state_dir: &Path) -> Vec<Vec<u8>> {
    let pem = read_file(&state_dir.join(INTERMEDIATES), false).unwrap_or_default();
    let cas = X509::stack_from_pem(&pem).unwrap_or_default();
    cas.iter().filter_map(|ca| ca.to_der().ok()).collect()
}

pub(crate) fn save_intermediates(state_dir: &Path, cas: &[Vec<u8>]) -> io::Result<()> {
    let cas: Vec<X509> = cas
        .iter()
        .map(|der| X509::from_der(der))
        .collect::<Result<_, _>>()?;
    files::replace(&state_dir.join(INTERMEDIATES), &to_pem(&cas)?)
}

impl Identity {
    /// Writes a first identity to `dir`: `node.key`, `node.pem`, and `cas` as `ca.pem`. Returns it
    /// with that home.
    ///
    /// Fails with `AlreadyExists` if another process writes an identity there, or has done so.
    #[doc(hidden)]
    pub fn save_in(&self, dir: &Path, cas: Option<&Bundle>) -> io::Result<Self> {
        files::create_private_dir(dir)?;
        let _lock = files::lock(&dir.join(LOCK)).map_err(|error| match error {
            LockError::Held => io::ErrorKind::AlreadyExists.into(),
            LockError::Open(error) | LockError::Lock(error) => error,
        })?;

        let path = dir.join(CERTIFICATE);
        let written = if path.exists() {
            Err(io::ErrorKind::AlreadyExists.into())
        } else {
            self.write_files(dir, cas)
        };
        // From now on, the certificate keeps other processes from writing.
        if path.exists() {
            let _ = fs::remove_file(dir.join(LOCK));
        }
        written.map(|()| self.read_from(&path))
    }

    fn write_files(&self, dir: &Path, cas: Option<&Bundle>) -> io::Result<()> {
        let mut key = self.private_key().private_key_to_pem_pkcs8()?;
        let written = files::replace(&dir.join("node.key"), &key);
        wipe(&mut key);
        written?;

        if let Some(cas) = cas {
            files::replace(&dir.join("ca.pem"), &to_pem(&cas.0)?)?;
        }
        // This file comes last, because it shows that the directory is complete.
        files::replace(&dir.join(CERTIFICATE), &to_pem(self.chain())?)
    }

    /// Saves a renewed certificate. Returns the file, or `None` if the node has no place and needs
    /// none.
    pub(crate) fn save_renewed(
        &self,
        state_dir: Option<&Path>,
    ) -> Result<Option<PathBuf>, Unsaved> {
        if self.is_ephemeral() && state_dir.is_none() {
            return Ok(None);
        }

        let mut saved = Err(Unsaved::NoPlace);
        if let Some(path) = self.file()
            && self.owns(path)
        {
            saved = self.write_chain(path, replace_keeping_mode);
        }
        if saved.is_err()
            && let Some(dir) = state_dir
        {
            saved = self.write_chain(&dir.join(CERTIFICATE), files::replace);
        }
        saved.map(Some)
    }

    /// Saves the file of orders. A copy goes beside the certificate, because that may be of a CA
    /// which only an order makes trusted.
    pub(crate) fn save_orders(&self, bytes: &[u8], state_dir: Option<&Path>) -> Result<(), String> {
        let write = |dir: &Path| {
            files::replace(&dir.join(ORDERS), bytes)
                .map_err(|error| files::describe_error(dir, ORDERS, &error))
        };

        let mut saved = Err(Unsaved::NoPlace.to_string());
        if let Some(dir) = self.dir_outside(state_dir)
            && self.file().is_some_and(|path| self.owns(path))
        {
            saved = write(dir);
        }
        state_dir.map_or(saved, write)
    }

    /// Returns the directory of the certificate's file, unless that is in the state directory.
    fn dir_outside(&self, state_dir: Option<&Path>) -> Option<&Path> {
        let dir = self.file()?.parent()?;
        let state_dir = state_dir.and_then(|it| std::path::absolute(it).ok());
        state_dir
            .is_none_or(|it| !dir.starts_with(it))
            .then_some(dir)
    }

    /// Writes this certificate over that of `earlier`, which has the same key. Returns this
    /// identity with that home. The state directory is no way out here, because a start takes only
    /// renewals from there.
    pub(crate) fn save_over(&self, earlier: &Self) -> io::Result<Self> {
        if earlier.is_ephemeral() {
            return Ok(self.clone());
        }
        let Some(path) = earlier.file().filter(|path| self.owns(path)) else {
            let why =
                "the old certificate comes from a link, a pipe, or a file that has the key too";
            return Err(io::Error::other(why));
        };

        replace_keeping_mode(path, &to_pem(self.chain())?)?;
        Ok(self.read_from(path))
    }

    fn write_chain(
        &self,
        path: &Path,
        write: fn(&Path, &[u8]) -> io::Result<()>,
    ) -> Result<PathBuf, Unsaved> {
        let path = path.to_owned();
        match to_pem(self.chain()).and_then(|pem| write(&path, &pem)) {
            Ok(()) => Ok(path),
            Err(error) => Err(Unsaved::Write {
                path,
                why: error.to_string(),
            }),
        }
    }

    /// Returns whether replacing the file at `path` destroys nothing but an earlier certificate of
    /// this key.
    fn owns(&self, path: &Path) -> bool {
        // A link belongs to whoever manages its target, such as Kubernetes.
        let is_plain = fs::symlink_metadata(path).is_ok_and(|file| file.is_file());
        let Ok(text) = read_file(path, false) else {
            return false;
        };
        let has_key = super::pem::decode_joined(&text).contains("PRIVATE KEY");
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

pub(super) fn to_pem(certificates: &[X509]) -> io::Result<Vec<u8>> {
    let mut pem = Vec::new();
    for certificate in certificates {
        pem.extend(certificate.to_pem()?);
    }
    Ok(pem)
}
