//! The limit on the file descriptors of this process.

use std::io;

/// Raises the soft limit of file descriptors as far as the system allows. Returns the new limit, or
/// `None` if there is none.
///
/// # Errors
///
/// The system's error, if it refuses. The limit then stays as it was.
#[cfg(unix)]
pub fn raise_open_files_limit() -> io::Result<Option<u64>> {
    use rustix::process::{Resource, getrlimit, setrlimit};

    let mut limit = getrlimit(Resource::Nofile);
    // Only macOS reports no hard limit, and it refuses a soft limit above `OPEN_MAX`.
    limit.current = match limit.maximum {
        Some(maximum) => Some(maximum),
        None => limit.current.map(|current| current.max(10_240)),
    };
    setrlimit(Resource::Nofile, limit)?;
    Ok(limit.current)
}

/// Returns the soft limit of file descriptors, or `None` if there is none.
#[cfg(unix)]
pub(crate) fn open_files_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Returns `None`, because Windows has no such limit.
#[cfg(windows)]
pub(crate) fn open_files_limit() -> Option<u64> {
    None
}

/// Returns `None`, because Windows has no such limit.
#[cfg(windows)]
pub fn raise_open_files_limit() -> io::Result<Option<u64>> {
    Ok(None)
}
