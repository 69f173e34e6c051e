//! Private files on Unix.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{
        DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
    },
    path::Path,
};

use rustix::{
    fs::{FlockOperation, OFlags, flock},
    io::Errno,
    process::{Gid, getegid, geteuid, getgroups},
};

use super::LockError;

/// `O_NOFOLLOW`: with this flag, `open` fails if the file is a symbolic link.
const NO_LINKS: i32 = OFlags::NOFOLLOW.bits().cast_signed();

const SETGID: u32 = 0o2000;
const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const GROUP_MAY_WRITE: u32 = 0o020;
const OTHERS_MAY_WRITE: u32 = 0o002;

/// Creates a directory and its missing parents, for this user alone.
pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes sure that no other user can replace the files in a directory. The error gives the reason
/// why one can. `marker` names a file that the directory has if a node has run there.
pub(crate) fn ensure_private_dir(path: &Path, dir: &Metadata, marker: &str) -> Result<(), String> {
    // Volumes often belong to root. This is no additional risk, because root can write to every
    // directory.
    if dir.uid() != 0 && dir.uid() != geteuid().as_raw() {
        let advice = explain_denial(path, &path.join(marker));
        return Err(advice.unwrap_or_else(|| format!("it belongs to user {}", dir.uid())));
    }

    // The `setgid` bit shows that somebody gave the directory to the group on purpose.
    let forbidden = if dir.mode() & SETGID == 0 {
        GROUP_MAY_WRITE | OTHERS_MAY_WRITE
    } else {
        OTHERS_MAY_WRITE
    };
    let mode = mode(dir);
    match mode & forbidden {
        0 => Ok(()),
        GROUP_MAY_WRITE if restrict_if_empty(path, mode).unwrap_or(false) => Ok(()),
        _ => Err(format!(
            "it can be written by others (mode {mode:04o}); run: chmod go-w {}",
            path.display()
        )),
    }
}

/// Returns the owner and the remedy, if this process may not open a node's `file` in `dir` because
/// it is another user's. Advises nothing for a directory without that file, which could be one like
/// `/var/lib`.
pub(crate) fn explain_denial(dir: &Path, file: &Path) -> Option<String> {
    let owner = match fs::symlink_metadata(file) {
        Ok(found) => found.uid(),
        // A directory that a node has created hides its files from other users.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            fs::metadata(dir).ok()?.uid()
        }
        Err(_) => return None,
    };
    let user = geteuid().as_raw();
    if owner == user {
        return None;
    }

    // Without the final slash, `chown -R` would not follow a symbolic link to the directory.
    let quoted = dir.join("").display().to_string().replace('\'', r"'\''");

    // A hidden directory may also be somebody's home, so the advice has a condition.
    Some(format!(
        "it belongs to user {owner}; start the node as that user, or if the directory holds nothing but this node's files, \
         run: chown -R {user} '{quoted}'"
    ))
}

/// Takes write access to an empty directory from its group, and returns whether it did. A plain
/// `mkdir` gives that access under umask 002, which is usual on Ubuntu. A directory with files
/// stays as it is, because others may have written them.
fn restrict_if_empty(path: &Path, mode: u32) -> io::Result<bool> {
    if !is_empty(path)? {
        return Ok(false);
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_MAY_WRITE))?;

    // If somebody has added a file meanwhile, the next start must refuse the directory too.
    if !is_empty(path)? {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        return Ok(false);
    }
    Ok(true)
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(dir)?.next().is_none())
}

/// Creates a file for this user alone. Fails if the file exists.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(path)
}

/// Opens a file for reading. Fails if it is a symbolic link.
pub(crate) fn open_without_links(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(NO_LINKS)
        .open(path)
}

/// The lock on a file. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread spawns has a copy of the descriptor
        // until its `exec`.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Locks a file without waiting, and creates it if necessary.
pub(crate) fn lock(path: &Path) -> Result<Lock, LockError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .custom_flags(NO_LINKS)
        .open(path)
        .map_err(LockError::Open)?;

    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Lock(file)),
        Err(Errno::WOULDBLOCK) => Err(LockError::Held),
        Err(error) => Err(LockError::Lock(error.into())),
    }
}

/// Makes the renames in a directory survive a crash.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the permission bits of a file, as `chmod` takes them.
pub(crate) fn mode(file: &Metadata) -> u32 {
    file.mode() & 0o7777
}

/// Returns the owner of a file, unless that is root or `user`, which by default is the user of this
/// process.
pub(crate) fn foreign_owner(file: &Metadata, user: Option<u32>) -> Option<u32> {
    let user = user.unwrap_or_else(|| geteuid().as_raw());
    Some(file.uid()).filter(|owner| ![0, user].contains(owner))
}

/// Returns true if the permissions of a file keep it secret. Normally, only the owner may have
/// access.
///
/// The file's group may also have read access, if both of these conditions hold:
///
/// - Root owns the file.
/// - The group is root's group or a group of this process.
///
/// systemd and Kubernetes use such permissions to give keys to a service.
pub fn is_secret(file: &Metadata) -> bool {
    let group = Gid::from_raw(file.gid());
    let group_may_read = file.uid() == 0 && (group.is_root() || is_own(group));
    file.mode() & forbidden_for_secrets(group_may_read) == 0
}

/// Returns whether a file belongs to `user`, by default the user of this process, and is open to
/// nobody else but its group.
pub(crate) fn is_open_only_to_group(file: &Metadata, user: Option<u32>) -> bool {
    let user = user.unwrap_or_else(|| geteuid().as_raw());
    file.is_file() && file.uid() == user && file.mode() & OTHERS == 0
}

/// Takes all access to a file from its group.
pub(crate) fn make_private(file: &File) -> io::Result<()> {
    let mode = mode(&file.metadata()?);
    file.set_permissions(Permissions::from_mode(mode & !GROUP))
}

fn is_own(group: Gid) -> bool {
    getegid() == group || getgroups().is_ok_and(|own| own.contains(&group))
}

fn forbidden_for_secrets(group_may_read: bool) -> u32 {
    if group_may_read { 0o037 } else { 0o077 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_may_read_a_key_of_root_and_nobody_else_may() {
        let secret = |group_may_read| {
            [0o600, 0o440, 0o640, 0o660, 0o644]
                .map(|mode| mode & forbidden_for_secrets(group_may_read) == 0)
        };
        assert_eq!(secret(true), [true, true, true, false, false]);
        assert_eq!(secret(false), [true, false, false, false, false]);
    }
}
