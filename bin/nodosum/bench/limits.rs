//! Finds out whether a run has reached the system's limit on file descriptors or on threads.
//!
//! A node reports neither as an error: it dials again later, or leaves a connection on a shared
//! thread. So whenever a run has to wait or has failed, this module tries to get a few of each.
//! Unlike an estimate, that also sees the limits of a container, and what other processes use of
//! them.

#![expect(
    clippy::disallowed_methods,
    reason = "a cluster forms against the real clock"
)]

use std::{
    fmt::Display,
    fs::File,
    io,
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use nodosum::unversioned::group;
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};

use crate::print::Failure;

/// How long an attempt of [`retry`] should block at most.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

// A node or a connection that fails to start returns what it had got until then. So a few are free
// even at the limit.
const SPARE_DESCRIPTORS: usize = 16;
const SPARE_THREADS: usize = 4;

/// Repeats `attempt` until it succeeds. Returns its error at the timeout, or as soon as a limit is
/// reached.
pub(super) fn retry<T, E: Display>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if reached().is_some() || Instant::now() > deadline => {
                return Err(error.to_string());
            }
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
    }
}

/// Adds the limit that is reached to an error, with its cure.
pub(super) fn explain(error: String) -> Failure {
    match reached() {
        None => Failure::failed(error),
        Some(Limit::Descriptors) => {
            let limit = show(getrlimit(Resource::Nofile).current);
            Failure::failed(format!(
                "the limit of {limit} file descriptors is reached: {error}"
            ))
            .hint("measure fewer --peers, or raise the hard limit (`ulimit -Hn`), which needs root")
        }
        Some(Limit::Threads) => {
            let user = show(getrlimit(Resource::Nproc).current);
            let group = show(group::limit("pids", "pids.max"));
            Failure::failed(format!("the limit on threads is reached: {error}")).hint(format!(
                "measure fewer --peers, or raise `ulimit -u` (now {user}) or the cgroup's pids.max (now {group})"
            ))
        }
    }
}

fn show(limit: Option<u64>) -> String {
    limit.map_or_else(|| "unlimited".to_owned(), |limit| limit.to_string())
}

#[derive(Clone, Copy)]
enum Limit {
    Descriptors,
    Threads,
}

/// Remembers what it finds, because failing connections can free enough to hide the limit a moment
/// later.
fn reached() -> Option<Limit> {
    static REACHED: OnceLock<Limit> = OnceLock::new();

    if lacks_descriptors() {
        REACHED.get_or_init(|| Limit::Descriptors);
    } else if !can_start_threads(SPARE_THREADS) {
        REACHED.get_or_init(|| Limit::Threads);
    }
    REACHED.get().copied()
}

fn lacks_descriptors() -> bool {
    let files: io::Result<Vec<File>> = (0..SPARE_DESCRIPTORS)
        .map(|_| File::open("/dev/null"))
        .collect();
    files.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::MFILE))
}

/// Lets each thread start the next and wait for it, so that all exist at once.
fn can_start_threads(count: usize) -> bool {
    if count == 0 {
        return true;
    }
    thread::Builder::new()
        .spawn(move || can_start_threads(count - 1))
        .is_ok_and(|thread| thread.join().unwrap_or(false))
}
