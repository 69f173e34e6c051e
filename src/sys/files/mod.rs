//! Files that other users must not read or replace: keys, and the state directory.
//!
//! On Unix, this module sets and checks owners and modes. On Windows, files inherit the access control list of their
//! directory, and nothing is checked.

use std::io;

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

pub use system::is_secret;
pub(crate) use system::{
    check_private_dir, create_private, create_private_dir, lock, mode, open_without_links, sync_dir,
};

/// Why [`lock`] has failed.
#[derive(Debug)]
pub(crate) enum LockError {
    /// The file cannot be opened or created.
    Open(io::Error),
    /// Somebody else holds the lock.
    Held,
    /// The file system refuses locks.
    #[cfg_attr(windows, expect(dead_code, reason = "opening the file locks it"))]
    Lock(io::Error),
}
