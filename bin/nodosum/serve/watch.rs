//! Notices when files that a running node depends on have changed, and decides when to load them.
//!
//! Files are loaded once they have stayed the same for one check. Otherwise, the node could load a
//! new certificate before its key is written. After a failure,
//! every check tries again, because the cause can pass without a change to the files: a certificate
//! becomes valid, or a file descriptor becomes free.

use std::{fmt::Display, fs, os::unix::fs::MetadataExt as _, path::Path};

use nodosum::unversioned::trust::identity::IdentityFiles;

use crate::{
    args::Run,
    serve::credentials::{authority_file, certificate_dir},
};

/// Identifies one version of a file. The ctime also changes with the owner or the mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    ctime: i64,
    ctime_nanos: i64,
}

impl Stamp {
    fn of(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok()?;
        Some(Self {
            inode: file.ino(),
            bytes: file.size(),
            ctime: file.ctime(),
            ctime_nanos: file.ctime_nsec(),
        })
    }
}

/// The versions of files that belong together. `None` stands for a missing file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stamps(Vec<Option<Stamp>>);

impl Stamps {
    pub(crate) fn of_certificates(run: &Run) -> Self {
        let texts = run.secret_file.iter().chain(&run.token_file);
        let mut stamps: Vec<_> = texts.map(|path| Stamp::of(path)).collect();
        if let Some(dir) = &run.ca {
            stamps.extend(["ca.pem", "ca.key"].map(|name| Stamp::of(&dir.join(name))));
        }
        if let Some(dir) = certificate_dir(run).or_else(|| run.tls_dir.clone()) {
            let files = IdentityFiles::in_dir(&dir);
            stamps.extend(
                [files.certificate, files.key, files.authority].map(|path| Stamp::of(&path)),
            );
        }
        stamps.extend(authority_file(run).map(|path| Stamp::of(&path)));
        Self(stamps)
    }

    pub(crate) fn of_deny_list(run: &Run) -> Self {
        Self(run.denied_file.iter().map(|path| Stamp::of(path)).collect())
    }
}

/// Watches files that belong together.
pub(crate) struct Watch {
    /// The versions at the last check.
    seen: Stamps,
    /// The versions at the last attempt to load the files.
    tried: Stamps,
    /// Why that attempt has failed.
    error: Option<String>,
}

impl Watch {
    fn new(loaded: Stamps) -> Self {
        Self {
            seen: loaded.clone(),
            tried: loaded,
            error: None,
        }
    }

    /// Returns whether the caller should load the files, which have the versions `current`.
    pub(crate) fn is_due(&mut self, current: &Stamps) -> bool {
        if *current != self.seen {
            self.seen = current.clone();
            return false;
        }
        *current != self.tried || self.error.is_some()
    }

    /// Returns why the files are not loaded as they are now.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Notes the result of an attempt to load the versions `tried`. Returns the error, unless the
    /// previous attempt has failed in the same way with the same files.
    pub(crate) fn note<E: Display>(
        &mut self,
        tried: Stamps,
        result: &Result<(), E>,
    ) -> Option<&str> {
        let error = result.as_ref().err().map(ToString::to_string);
        let is_repeated = error == self.error && tried == self.tried;
        self.tried = tried;
        self.error = error;

        if is_repeated {
            return None;
        }
        self.error.as_deref()
    }
}

/// The watches of a node. Create them before the node reads the files, so that no change is missed.
pub(crate) struct Watches {
    pub(crate) certificates: Watch,
    pub(crate) deny_list: Watch,
}

impl Watches {
    pub(crate) fn new(run: &Run) -> Self {
        Self {
            certificates: Watch::new(Stamps::of_certificates(run)),
            // The first check loads it again, which also saves it in the state directory.
            deny_list: Watch {
                seen: Stamps::of_deny_list(run),
                ..Watch::new(Stamps::default())
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(inode: u64) -> Stamps {
        Stamps(vec![Some(Stamp {
            inode,
            bytes: 0,
            ctime: 0,
            ctime_nanos: 0,
        })])
    }

    #[test]
    fn files_are_loaded_when_they_rest_and_again_until_that_succeeds() {
        let mut watch = Watch::new(version(1));
        assert!(!watch.is_due(&version(1)));
        assert!(!watch.is_due(&version(2)));
        assert!(!watch.is_due(&version(3)));
        assert!(watch.is_due(&version(3)));

        assert_eq!(watch.note(version(3), &Err("too early")), Some("too early"));
        assert!(watch.is_due(&version(3)));
        assert_eq!(watch.note(version(3), &Err("too early")), None);

        assert_eq!(watch.note::<&str>(version(3), &Ok(())), None);
        assert!(!watch.is_due(&version(3)));
    }
}
