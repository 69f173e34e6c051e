//! Reads certificates and private keys from PEM text and from files.

use std::{
    cmp::Reverse,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use boring::{
    error::ErrorStack,
    pkey::{PKey, Private},
    x509::X509,
};

use super::{
    Identity,
    chain::{longest_chain, not_after},
    pem,
};
use crate::{
    error::IdentityError,
    sys::{files, text_file},
};

/// The maximum size of a PEM file. Normal files are much smaller. The limit protects the memory if
/// a path leads to a huge file by mistake.
const MAX_PEM_BYTES: u64 = 256 * 1024;

/// The maximum number of certificates in one PEM input. Each verification tries all of them, so too
/// many certificates would make it slow.
pub(super) const MAX_PEM_CERTIFICATES: usize = 16;

/// The files of an identity in a directory.
#[derive(Debug, Clone)]
pub struct IdentityFiles {
    /// `node.pem` or `tls.crt`.
    pub certificate: PathBuf,
    /// `node.key` or `tls.key`.
    pub key: PathBuf,
    /// `ca.pem` or `ca.crt`.
    pub authority: PathBuf,
}

impl IdentityFiles {
    /// Returns the files in `dir`. They have the names of a Kubernetes secret only if ours are
    /// missing.
    pub fn in_dir(dir: &Path) -> Self {
        let has = |name| dir.join(name).exists();
        let is_of_kubernetes = !has("node.pem") && has("tls.crt");
        if !is_of_kubernetes {
            return Self {
                certificate: dir.join("node.pem"),
                key: dir.join("node.key"),
                authority: dir.join("ca.pem"),
            };
        }
        Self {
            certificate: dir.join("tls.crt"),
            key: dir.join("tls.key"),
            authority: dir.join(if has("ca.pem") { "ca.pem" } else { "ca.crt" }),
        }
    }

    /// Reads an identity that a node has saved in `dir`. The files there must belong to root or to
    /// `user`, which by default is the user of this process. A file elsewhere is the operator's.
    ///
    /// # Errors
    ///
    /// [`IdentityError::ForeignOwner`], and the errors of [`Identity::from_files`].
    pub fn load_own(&self, dir: &Path, user: Option<u32>) -> Result<Identity, IdentityError> {
        self.load(|path, is_key| {
            if path.starts_with(dir) {
                read_own_file(path, is_key, user)
            } else {
                read_file(path, is_key)
            }
        })
    }

    /// Reads the identity with a function like [`read_file`].
    pub(super) fn load(
        &self,
        read: impl Fn(&Path, bool) -> Result<Vec<u8>, IdentityError>,
    ) -> Result<Identity, IdentityError> {
        let identity = Identity::from_pem(
            &read(&self.certificate, false)?,
            &read(&self.key, true)?,
            &read(&self.authority, false)?,
        );
        let (what, why) = match identity {
            Ok(identity) if self.certificate == self.authority => return Ok(identity),
            Ok(identity) => return Ok(identity.read_from(&self.certificate)),
            Err(IdentityError::Malformed { what, why }) => (what, why),
            Err(error) => return Err(error),
        };

        let path = match what {
            "certificate" => &self.certificate,
            "key" => &self.key,
            _ => &self.authority,
        };
        let why = format!("{}: {why}", path.display());
        Err(IdentityError::Malformed { what, why })
    }
}

/// A PEM input that is unusable.
pub(crate) struct Malformed {
    /// `certificate`, `key` or `authority`.
    pub(crate) what: &'static str,
    pub(crate) why: String,
}

impl Malformed {
    pub(super) fn new(what: &'static str, why: impl Into<String>) -> Self {
        Self {
            what,
            why: why.into(),
        }
    }

    pub(super) fn into_error(self) -> IdentityError {
        IdentityError::Malformed {
            what: self.what,
            why: self.why,
        }
    }
}

/// Reads certificates and a key. The certificate that belongs to the key comes first in the
/// returned list, wherever it is in the PEM. Of several, it is the one that is usable longest for
/// those who trust `trusted`.
pub(crate) fn certificates_and_key(
    pem: &[u8],
    key: &[u8],
    trusted: &[X509],
) -> Result<(Vec<X509>, PKey<Private>), Malformed> {
    let mut found = certificates("certificate", pem)?;
    let key = private_key(key).map_err(|why| Malformed::new("key", why))?;

    let mut own: Vec<usize> = (0..found.len())
        .filter(|index| belongs_to(&key, &found[*index]))
        .collect();
    own.sort_by_cached_key(|index| {
        let expires_at = not_after(&found[*index]);
        let usable_until = longest_chain(trusted, &found[*index], &found, None)
            .ok()
            .map(|chain| chain.expires_at().unwrap_or(expires_at).min(expires_at));
        Reverse((usable_until, expires_at))
    });
    if let Some(&own) = own.first() {
        found.swap(0, own);
    }
    Ok((found, key))
}

pub(super) fn unusable_key(error: impl ToString) -> IdentityError {
    Malformed::new("key", error.to_string()).into_error()
}

pub(crate) fn belongs_to(key: &PKey<Private>, certificate: &X509) -> bool {
    certificate
        .public_key()
        .is_ok_and(|public| key.public_eq(&public))
}

fn private_key(text: &[u8]) -> Result<PKey<Private>, String> {
    let mut strict = pem::normalize(text)?.into_bytes();
    let key = PKey::private_key_from_pem(&strict).map_err(|why| unreadable(&why));
    super::wipe(&mut strict);
    key
}

pub(super) fn certificates(what: &'static str, text: &[u8]) -> Result<Vec<X509>, Malformed> {
    let strict = pem::normalize(text).map_err(|why| Malformed::new(what, why))?;
    let found = X509::stack_from_pem(strict.as_bytes())
        .map_err(|error| Malformed::new(what, unreadable(&error)))?;

    if found.is_empty() {
        let why = "no PEM certificate in it; 'openssl x509 -inform der' converts one in DER";
        return Err(Malformed::new(what, why));
    }
    if found.len() > MAX_PEM_CERTIFICATES {
        let why = format!(
            "{} certificates, more than {MAX_PEM_CERTIFICATES}",
            found.len()
        );
        return Err(Malformed::new(what, why));
    }
    Ok(found)
}

/// Describes a PEM error. The text is for the user who must repair the file.
fn unreadable(error: &ErrorStack) -> String {
    let reason = error.errors().first().and_then(|error| error.reason());
    match reason.unwrap_or_default() {
        "NO_START_LINE" => {
            "no PEM key in it; 'openssl pkey -inform der' converts one in DER".into()
        }
        "BAD_PASSWORD_READ" => "it has a passphrase; 'openssl pkey' writes it without one".into(),
        reason => format!("it is damaged or cut off ({reason})"),
    }
}

/// Reads the bytes of a PEM file, for `pem::normalize`. If `is_key` is true, refuses a file that
/// other users can read.
///
/// # Errors
///
/// Returns [`IdentityError::Read`] or [`IdentityError::KeyReadable`].
pub fn read_file(path: &Path, is_key: bool) -> Result<Vec<u8>, IdentityError> {
    let file = File::open(path).map_err(read_error(path))?;
    read_open_file(file, path, is_key)
}

/// Like [`read_file`], for a file that a node keeps for itself. Whoever may write to a directory
/// above it can replace it, but cannot make the new file belong to root or to the node's `user`. By
/// default, that is the user of this process.
///
/// Kubernetes opens all files of a volume to the pod's `fsGroup` at each mount. So the node takes
/// that access to its own key away again. A call with a `user` only checks, and changes nothing.
///
/// # Errors
///
/// Also returns [`IdentityError::ForeignOwner`].
pub fn read_own_file(
    path: &Path,
    is_key: bool,
    user: Option<u32>,
) -> Result<Vec<u8>, IdentityError> {
    let file = File::open(path).map_err(read_error(path))?;

    let opened = file.metadata().map_err(read_error(path))?;
    let named = fs::symlink_metadata(path).map_err(read_error(path))?;

    // A link counts too, because anybody can make one to a file of root.
    for metadata in [&opened, &named] {
        if let Some(owner) = files::foreign_owner(metadata, user) {
            let path = path.display().to_string();
            return Err(IdentityError::ForeignOwner { path, owner });
        }
    }

    if is_key && !files::is_secret(&opened) && files::is_open_only_to_group(&named, user) {
        if user.is_some() {
            return read_open_file(file, path, false);
        }
        // After a failure, the key is refused below.
        if files::make_private(&file).is_ok() {
            log::info!(target: "nodosum::node", file:% = path.display(); "the group could read the key; access removed");
        }
    }
    read_open_file(file, path, is_key)
}

fn read_open_file(file: File, path: &Path, is_key: bool) -> Result<Vec<u8>, IdentityError> {
    // Reads the permissions from the open file, not by its path. Someone may have replaced the file
    // since `open`.
    let metadata = file.metadata().map_err(read_error(path))?;
    if is_key && !files::is_secret(&metadata) {
        return Err(IdentityError::KeyReadable {
            path: path.display().to_string(),
            mode: files::mode(&metadata),
        });
    }

    text_file::read_bytes(file, MAX_PEM_BYTES).map_err(read_error(path))
}

fn read_error(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    |source| IdentityError::Read {
        path: path.display().to_string(),
        source,
    }
}
