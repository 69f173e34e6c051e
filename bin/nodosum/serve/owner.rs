//! Finds the user as which a node runs, so that root can check its files.
//!
//! No setting names that user. But a node makes its state directory private, so its user is the
//! directory's owner. On a volume that belongs to root, it is the owner of the node's lock.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The user and the group that own one of the node's files.
pub(crate) struct Owner {
    pub(crate) path: PathBuf,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Owner {
    /// Returns the user of the node that has this state directory.
    pub(crate) fn of_state(dir: &Path) -> Option<Self> {
        let owner = Self::of(dir)?;
        if owner.uid != 0 {
            return Some(owner);
        }
        Self::of(&dir.join("lock")).or(Some(owner))
    }

    pub(crate) fn of(path: &Path) -> Option<Self> {
        let found = fs::metadata(path).ok()?;
        Some(Self {
            path: path.to_owned(),
            uid: found.uid(),
            gid: found.gid(),
        })
    }
}
