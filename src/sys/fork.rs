//! Keeps a forked child away from the nodes of its parent.
//!
//! A child has copies of their sockets, keys and locks, but none of their threads. What it sent
//! would pass for the parent's, and a lock that one of those threads held stays locked for ever.
//! That includes locks of the whole process, inside TLS and `parking_lot`, so a new node could hang
//! there too.
//!
//! So no node works in the child of a process that had one, and a single flag says so. Each handle
//! asks [`refuses`] before it touches what it shares with its node, and [`is_child`] before it
//! cleans up.

use std::{
    fmt,
    mem::ManuallyDrop,
    ops::{Deref, DerefMut},
    sync::{
        OnceLock,
        atomic::{
            AtomicBool, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use crossbeam_channel::Receiver;

use super::{clock::now, threads};

pub(crate) const EXPLANATION: &str = "this process was forked from one that runs a node, and no node works here; \
     fork before you set a handler or start a node";

/// Enough for a thread to start and write a line on a busy host.
const LOG_TIMEOUT: Duration = Duration::from_millis(100);

static CLAIMS: AtomicUsize = AtomicUsize::new(0);
static IS_CHILD: AtomicBool = AtomicBool::new(false);

/// Says that threads of a node run in this process, until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim(());

impl Claim {
    pub(crate) fn new() -> Self {
        watch_forks();
        CLAIMS.fetch_add(1, SeqCst);
        Self(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        CLAIMS.fetch_sub(1, SeqCst);
    }
}

#[cfg(unix)]
#[expect(unsafe_code, reason = "this function has no safe wrapper")]
fn watch_forks() {
    static REGISTER: std::sync::Once = std::sync::Once::new();

    extern "C" fn in_child() {
        if CLAIMS.load(SeqCst) > 0 {
            IS_CHILD.store(true, Relaxed);
        }
    }

    REGISTER.call_once(|| {
        // SAFETY: The handler touches only atomics, which is allowed in the child of a process with
        // several threads.
        let code = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        assert_eq!(code, 0, "there is no memory for a handler of `fork`");
    });
}

#[cfg(not(unix))]
fn watch_forks() {}

/// Returns true if this process, or an ancestor with the same program, was forked while a [`Claim`]
/// existed.
#[inline]
pub(crate) fn is_child() -> bool {
    IS_CHILD.load(Relaxed)
}

/// Does the same as [`is_child`], for a call of the program. The log reports the first one that is
/// refused.
#[inline]
pub(crate) fn refuses() -> bool {
    if !is_child() {
        return false;
    }
    log_once();
    true
}

#[cold]
fn log_once() {
    static IS_LOGGED: AtomicBool = AtomicBool::new(false);
    if IS_LOGGED.swap(true, Relaxed) || log::max_level() < log::Level::Error {
        return;
    }

    // A thread of the parent may have held the logger's lock. Only this thread then hangs.
    let logger = threads::spawn(
        "nd-fork",
        || log::error!(target: "nodosum::node", "{EXPLANATION}"),
    );
    if let Ok(logger) = logger {
        threads::join_by(logger, now() + LOG_TIMEOUT);
    }
}

/// Returns `usual`, the text of an error about a node that has stopped, unless a fork is the
/// reason.
pub(crate) fn explain_or(usual: &'static str) -> &'static str {
    if is_child() { EXPLANATION } else { usual }
}

/// Ends a child that returns from a handler. It would otherwise go on with the work of its parent's
/// thread.
#[cfg(unix)]
#[cold]
#[expect(unsafe_code, reason = "this function has no safe wrapper")]
pub(super) fn exit_child(code: i32) -> ! {
    // SAFETY: `_exit` has no preconditions. Unlike `exit`, it runs no code that could need a lock
    // of the parent's threads.
    unsafe { libc::_exit(code) }
}

#[cfg(not(unix))]
pub(super) fn exit_child(_code: i32) -> ! {
    unreachable!("only Unix can fork")
}

/// A value that a [child](is_child) never drops.
pub(crate) struct ParentOwned<T>(ManuallyDrop<T>);

impl<T> ParentOwned<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(ManuallyDrop::new(value))
    }

    /// Returns the value, or `None` in a child.
    #[expect(unsafe_code, reason = "a type with `Drop` cannot give up a field")]
    pub(crate) fn into_inner(self) -> Option<T> {
        if refuses() {
            return None;
        }
        let mut this = ManuallyDrop::new(self);
        // SAFETY: `this` is neither used nor dropped afterwards.
        Some(unsafe { ManuallyDrop::take(&mut this.0) })
    }
}

impl<T> Deref for ParentOwned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for ParentOwned<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T> Drop for ParentOwned<T> {
    #[expect(unsafe_code, reason = "an `Option` would cost a check at each use")]
    fn drop(&mut self) {
        if !is_child() {
            // SAFETY: The value is dropped only here, and is not used afterwards.
            unsafe { ManuallyDrop::drop(&mut self.0) }
        }
    }
}

/// The channel of a handle. A [child](is_child) gets a disconnected one in its place, because it
/// has no sender, and what waits in the channel is the parent's.
pub(crate) struct ParentReceiver<T> {
    receiver: ParentOwned<Receiver<T>>,
    disconnected: OnceLock<Receiver<T>>,
}

impl<T> From<Receiver<T>> for ParentReceiver<T> {
    fn from(receiver: Receiver<T>) -> Self {
        Self {
            receiver: ParentOwned::new(receiver),
            disconnected: OnceLock::new(),
        }
    }
}

impl<T> Deref for ParentReceiver<T> {
    type Target = Receiver<T>;

    fn deref(&self) -> &Receiver<T> {
        if refuses() {
            return self
                .disconnected
                .get_or_init(|| crossbeam_channel::bounded(0).1);
        }
        &self.receiver
    }
}

impl<T> fmt::Debug for ParentReceiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.receiver.fmt(f)
    }
}
