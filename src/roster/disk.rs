//! Reads and writes the state directory, in which a node keeps its roster. The roster is the list
//! of members that the node remembers.
//!
//! Only one process can use a directory at a time, because the process locks a file in the
//! directory. The system releases the lock when the process ends, even after a crash. The node
//! never changes the roster file in place. Instead, it writes a new file, calls `fsync`, and
//! renames the new file over the old one. So after a crash, the directory contains either the old
//! file or the new file.
//!
//! A user who can write to the directory could give the node a false roster. So the node refuses a
//! directory that other users can write to. There is one exception: a group can have write access
//! if the directory has the `setgid` bit. The bit shows that somebody gave the directory to the
//! group on purpose, as Kubernetes does with the volume of a pod (`fsGroup`).
//!
//! The users in such a group can replace the roster. So they can give the node false addresses, or
//! prevent its start. A false roster adds no members, because each member must prove its identity.
//! A node that has joined by token can keep its trusted CAs here too, and refuses that file if
//! another user owns it. The node follows no symbolic links, and it does not write to files that
//! another user has created.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use crate::{
    error::StartError,
    names::{ClusterName, NodeId},
    roster::{Image, MAX_FILE_BYTES},
    sys::files::{self, LockError},
};

pub(crate) const ROSTER: &str = "roster";
const TEMPORARY: &str = "roster.tmp";
const LOCK: &str = "lock";

/// A state directory that this process has locked. When this value is dropped, the lock ends.
#[derive(Debug)]
pub(crate) struct StateDir {
    path: PathBuf,
    _lock: files::Lock,
}

impl StateDir {
    /// Opens and locks the state directory. Creates the directory if it does not exist.
    ///
    /// # Errors
    ///
    /// [`StartError::StateDir`] if the node cannot use the directory, or if another process uses
    /// it.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        files::create_private_dir(path)
            .map_err(|error| refuse(path, format!("cannot create it: {error}")))?;
        let metadata = fs::metadata(path)
            .map_err(|error| refuse(path, format!("cannot read its metadata: {error}")))?;
        files::ensure_private_dir(path, &metadata, LOCK).map_err(|why| refuse(path, why))?;

        let lock = files::lock(&path.join(LOCK)).map_err(|error| match error {
            LockError::Open(error) => {
                let error = files::describe_error(path, LOCK, &error);
                refuse(path, format!("cannot open its lock {error}"))
            }
            LockError::Held => refuse(path, "another process uses it; each node needs its own"),
            LockError::Lock(error) => {
                let error = files::describe_error(path, LOCK, &error);
                refuse(path, format!("cannot lock {error}"))
            }
        })?;

        // The program may change its working directory later.
        let path = std::path::absolute(path)
            .map_err(|error| refuse(path, format!("cannot make it absolute: {error}")))?;
        Ok(Self { path, _lock: lock })
    }

    /// Reads the roster of this node. Returns `None` if there is no roster, or if this node cannot
    /// decode it. In both cases, the node can start without a roster.
    ///
    /// # Errors
    ///
    /// [`StartError::StateDir`] if the system cannot read the roster, or if the roster belongs to
    /// another node.
    pub(crate) fn load(
        &self,
        cluster: &ClusterName,
        node: &NodeId,
    ) -> Result<Option<Image>, StartError> {
        load(&self.path, cluster, node)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the roster file.
    pub(crate) fn store(&self, image: &Image) -> io::Result<()> {
        let temporary = self.path.join(TEMPORARY);
        // Removes the temporary file of an earlier write that a crash has interrupted. If this file
        // exists, `create_private` fails.
        let _ = fs::remove_file(&temporary);
        let written = self.write_and_rename(&temporary, &image.encode());
        if written.is_err() {
            // Removes the incomplete file to free its space, because the disk may be full.
            let _ = fs::remove_file(&temporary);
        }
        written
    }

    fn write_and_rename(&self, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut file = files::create_private(temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        drop(file);

        fs::rename(temporary, self.path.join(ROSTER))?;
        // The rename survives a crash only after an `fsync` of the directory.
        files::sync_dir(&self.path)
    }
}

/// Returns the roster in `dir`, whichever node it belongs to, if it is readable. Needs no lock.
pub(crate) fn peek(dir: &Path) -> Option<Image> {
    Image::decode(&read_roster(&dir.join(ROSTER)).ok()?).ok()
}

fn load(dir: &Path, cluster: &ClusterName, node: &NodeId) -> Result<Option<Image>, StartError> {
    let path = dir.join(ROSTER);
    let bytes = match read_roster(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            let error = files::describe_error(dir, ROSTER, &error);
            return Err(refuse(dir, format!("cannot read {error}")));
        }
    };

    let image = match Image::decode(&bytes) {
        Ok(image) => image,
        Err(error) => {
            log::warn!(target: "nodosum::node", path:% = path.display(), error:%;
                    "the roster cannot be used; starting without it");
            return Ok(None);
        }
    };

    if image.cluster != *cluster || image.node != *node {
        let why = format!(
            "it belongs to node {} of cluster {}, and this is node {node} of cluster {cluster}",
            image.node, image.cluster
        );
        return Err(refuse(dir, why));
    }
    Ok(Some(image))
}

fn read_roster(path: &Path) -> io::Result<Vec<u8>> {
    // Reads one byte more than the limit. So `decode` can detect a file that is too large.
    let limit = MAX_FILE_BYTES as u64 + 1;
    let mut bytes = Vec::new();
    files::open_without_links(path)?
        .take(limit)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn refuse(path: &Path, why: impl Into<String>) -> StartError {
    StartError::StateDir {
        path: path.to_owned(),
        why: why.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let name = format!("nd-state-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            let _ = fs::remove_dir_all(&path);
            Self(path)
        }

        fn roster(&self) -> PathBuf {
            self.0.join(ROSTER)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn image(incarnation: u64) -> Image {
        Image {
            cluster: "test".parse().unwrap(),
            node: "n1".parse().unwrap(),
            incarnation,
            entries: Vec::new(),
            roll: None,
        }
    }

    fn loaded(dir: &StateDir) -> Option<Image> {
        dir.load(&image(0).cluster, &image(0).node).unwrap()
    }

    fn save(folder: &Folder, incarnation: u64) -> io::Result<()> {
        StateDir::open(&folder.0)
            .unwrap()
            .store(&image(incarnation))
    }

    fn error(result: Result<impl Sized, StartError>) -> String {
        result.map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn what_was_saved_is_loaded_and_only_the_owner_may_read_it() {
        let folder = Folder::new("saved");
        let dir = StateDir::open(&folder.0).unwrap();
        assert_eq!(loaded(&dir), None);
        dir.store(&image(7)).unwrap();
        assert_eq!(loaded(&dir), Some(image(7)));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&folder.0), mode(&folder.roster())), (0o700, 0o600));
        assert!(!folder.0.join(TEMPORARY).exists());
    }

    #[test]
    fn two_nodes_cannot_share_a_directory_and_the_next_one_can_have_it() {
        let folder = Folder::new("lock");
        let first = StateDir::open(&folder.0).unwrap();
        let refused = error(StateDir::open(&folder.0));
        assert!(refused.contains("another process uses it"), "{refused}");
        drop(first);
        StateDir::open(&folder.0).unwrap();
    }

    #[test]
    fn a_damaged_roster_is_ignored_and_replaced() {
        let folder = Folder::new("damaged");
        save(&folder, 7).unwrap();
        let good = fs::read(folder.roster()).unwrap();
        let mut flipped = good.clone();
        flipped[20] ^= 1;
        for bytes in [&good[..good.len() / 2], &flipped, b"", b"something else"] {
            fs::write(folder.roster(), bytes).unwrap();
            assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), None);
        }
        save(&folder, 8).unwrap();
        assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), Some(image(8)));
    }

    #[test]
    fn the_roster_of_another_node_or_cluster_is_refused_and_kept() {
        let folder = Folder::new("foreign");
        save(&folder, 7).unwrap();
        let dir = StateDir::open(&folder.0).unwrap();
        for (cluster, node) in [("test", "n2"), ("other", "n1")] {
            let refused = error(dir.load(&cluster.parse().unwrap(), &node.parse().unwrap()));
            assert!(refused.contains("node n1 of cluster test"), "{refused}");
        }
        assert_eq!(loaded(&dir), Some(image(7)));
    }

    #[test]
    fn a_directory_that_others_can_write_to_is_refused_and_no_link_in_it_followed() {
        let folder = Folder::new("others");
        drop(StateDir::open(&folder.0).unwrap());
        let allow = |mode| fs::set_permissions(&folder.0, fs::Permissions::from_mode(mode));
        for mode in [0o720, 0o702, 0o777, 0o2777] {
            allow(mode).unwrap();
            let why = error(StateDir::open(&folder.0));
            assert!(why.contains("can be written by others"), "{why}");
            assert!(why.contains("run: chmod go-w "), "{why}");
            assert_eq!(files::mode(&fs::metadata(&folder.0).unwrap()), mode);
        }
        allow(0o755).unwrap();
        let lock = folder.0.join(LOCK);
        fs::remove_file(&lock).unwrap();
        std::os::unix::fs::symlink(folder.0.join("elsewhere"), &lock).unwrap();
        let why = error(StateDir::open(&folder.0));
        assert!(why.contains("cannot open its lock"), "{why}");
        assert!(!folder.0.join("elsewhere").exists());
    }

    #[test]
    fn an_empty_directory_from_mkdir_is_made_private_unless_everybody_can_write_to_it() {
        let folder = Folder::new("mkdir");
        fs::create_dir(&folder.0).unwrap();
        let allow = |mode| fs::set_permissions(&folder.0, fs::Permissions::from_mode(mode));
        let mode = || files::mode(&fs::metadata(&folder.0).unwrap());

        allow(0o1777).unwrap();
        assert!(StateDir::open(&folder.0).is_err());
        assert_eq!(mode(), 0o1777);

        allow(0o775).unwrap();
        save(&folder, 7).unwrap();
        assert_eq!(mode(), 0o755);
        assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), Some(image(7)));
    }

    #[test]
    fn a_volume_that_was_given_to_a_group_is_taken_and_nothing_of_others_in_it_is_written_to() {
        let folder = Folder::new("volume");
        save(&folder, 7).unwrap();
        // Simulates Kubernetes: each time it mounts a volume, it makes all files writable for the
        // group `fsGroup`.
        let allow = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
        allow(&folder.0, 0o2770).unwrap();
        for file in [LOCK, ROSTER] {
            allow(&folder.0.join(file), 0o660).unwrap();
        }
        assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), Some(image(7)));
        let other = folder.0.join("of somebody");
        fs::write(&other, "else").unwrap();
        fs::hard_link(&other, folder.0.join(TEMPORARY)).unwrap();
        save(&folder, 8).unwrap();
        assert_eq!(fs::read(&other).unwrap(), b"else");
        assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), Some(image(8)));
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_refused_with_its_name() {
        let folder = Folder::new("file");
        fs::write(&folder.0, "in the way").unwrap();
        let refused = error(StateDir::open(&folder.0.join("state")));
        assert!(refused.contains("nd-state-file"), "{refused}");
        fs::remove_file(&folder.0).unwrap();
    }

    #[test]
    fn a_failed_write_leaves_the_old_roster_alone() {
        let folder = Folder::new("failed");
        save(&folder, 7).unwrap();
        // A directory now occupies the path of the temporary file. So every write fails, even for
        // root.
        fs::create_dir(folder.0.join(TEMPORARY)).unwrap();
        assert!(save(&folder, 8).is_err());
        fs::remove_dir(folder.0.join(TEMPORARY)).unwrap();
        assert_eq!(loaded(&StateDir::open(&folder.0).unwrap()), Some(image(7)));
    }
}
