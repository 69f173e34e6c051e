//! Private files on Windows. The access control list of the directory decides who else can use
//! them.

#![expect(
    clippy::unnecessary_wraps,
    reason = "the functions have the signatures of those for Unix"
)]

use std::{
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::windows::fs::OpenOptionsExt as _,
    path::Path,
};

use super::LockError;

/// Opens a symbolic link itself, and not its target.
const FILE_FLAG_OPEN_REPARSE_POINT: u32 = 0x0020_0000;

const ERROR_SHARING_VIOLATION: i32 = 32;

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

pub(crate) fn ensure_private_dir(
    _path: &Path,
    _dir: &Metadata,
    _marker: &str,
) -> Result<(), String> {
    Ok(())
}

pub(crate) fn explain_denial(_dir: &Path, _file: &Path) -> Option<String> {
    None
}

pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    File::create_new(path)
}

pub(crate) fn open_without_links(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(FILE_FLAG_OPEN_REPARSE_POINT)
        .open(path)
}

/// The lock on a file. It ends when this value is dropped.
pub(crate) type Lock = File;

/// Opens the file without sharing it, so that nobody else can open it until it is closed.
pub(crate) fn lock(path: &Path) -> Result<Lock, LockError> {
    let opened = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .share_mode(0)
        .custom_flags(FILE_FLAG_OPEN_REPARSE_POINT)
        .open(path);

    opened.map_err(|error| match error.raw_os_error() {
        Some(ERROR_SHARING_VIOLATION) => LockError::Held,
        _ => LockError::Open(error),
    })
}

/// Does nothing. NTFS journals renames, so a crash leaves either the old file or the new one.
pub(crate) fn sync_dir(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Returns 0, because Windows has no permission bits.
pub(crate) fn mode(_file: &Metadata) -> u32 {
    0
}

/// Returns `None`. Owners are not checked.
pub(crate) fn foreign_owner(_file: &Metadata, _user: Option<u32>) -> Option<u32> {
    None
}

/// Returns false, because files have no group.
pub(crate) fn is_open_only_to_group(_file: &Metadata, _user: Option<u32>) -> bool {
    false
}

/// Does nothing, because files have no group.
pub(crate) fn make_private(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Returns true. Access control lists are not checked.
pub fn is_secret(_file: &Metadata) -> bool {
    true
}
