//! Tells whether a call into the library may block the current thread. That depends on the thread's
//! *role*: what the thread is doing for the library at the moment.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) enum ThreadRole {
    /// The thread may block. It belongs to the application, or it runs a handler that is not
    /// inline.
    Free,
    /// The thread runs an inline handler, or other code that must not wait. If a connection has
    /// called the handler, the value is the serial number of that `Connection`.
    Inline(Option<u64>),
    /// The thread holds the lock of a connection. Only two kinds of application code can run now: a
    /// logger that quiche calls, and the `Drop` of a buffer that the application gave to a stream.
    Locked,
}

thread_local! {
    static ROLE: Cell<ThreadRole> = const { Cell::new(ThreadRole::Free) };
    static IS_REACTOR: Cell<bool> = const { Cell::new(false) };
}

impl ThreadRole {
    pub(in crate::transport) fn current() -> Self {
        ROLE.get()
    }

    /// Runs `act` in this role. The thread gets its earlier role back, even after a panic.
    pub(in crate::transport) fn play<T>(self, act: impl FnOnce() -> T) -> T {
        let _earlier = Earlier(ROLE.replace(self));
        act()
    }
}

struct Earlier(ThreadRole);

impl Drop for Earlier {
    fn drop(&mut self) {
        ROLE.set(self.0);
    }
}

/// Returns true if this thread runs an inline handler or holds the lock of a connection. Such a
/// thread must not wait for a peer, because it may be the thread that has to read the peer's
/// answer.
pub(crate) fn must_not_wait() -> bool {
    ThreadRole::current() != ThreadRole::Free
}

/// Returns true if this thread holds the lock of a connection. Application code can run in this
/// state, for example a logger that quiche has called.
pub(crate) fn holds_lock() -> bool {
    ThreadRole::current() == ThreadRole::Locked
}

/// Runs `act` like an inline handler: `must_not_wait` returns true while `act` runs. So no call
/// inside `act` waits for a peer.
pub(crate) fn run_inline(act: impl FnOnce()) {
    match ThreadRole::current() {
        ThreadRole::Free => ThreadRole::Inline(None).play(act),
        ThreadRole::Inline(_) | ThreadRole::Locked => act(),
    }
}

/// Notes that the current thread is a reactor for the rest of its life, whatever roles it plays.
pub(crate) fn become_reactor() {
    IS_REACTOR.set(true);
}

/// Returns true on the thread of a reactor. The program's logger can call the library there, and
/// must not wait for what only this thread could do.
pub(crate) fn is_reactor() -> bool {
    IS_REACTOR.get()
}
