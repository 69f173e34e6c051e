//! The threads on which a node runs the handlers of applications. This module also manages the
//! thread that sends the requests that wait for an on-demand connection.

use std::{cell::Cell, sync::atomic::Ordering::Relaxed, time::Instant};

use parking_lot::Mutex;

use crate::{
    delivery::inbox::Inbox,
    error::RegisterError,
    sys::{
        fork::Claim,
        threads::{self, Handle, log_safely},
    },
};

thread_local! {
    /// The memory address of the [`Workers`] that started this thread. `None` on all other threads.
    static OWNER: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The `nd-work-N` threads of a node. They end by themselves when the node stops, because the node
/// then closes the channels from which they read.
#[derive(Default)]
pub(crate) struct Workers(Mutex<Running>);

#[derive(Default)]
struct Running {
    threads: Vec<Handle>,
    /// The number of threads that this node has started so far. Each thread gets a name that
    /// contains this number.
    started: usize,
    /// True after the node has stopped. No thread can start after that, because nobody would wait
    /// for its end.
    is_stopped: bool,
    /// Handlers can have threads before their node starts.
    claim: Option<Claim>,
}

impl Workers {
    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(crate) fn start(&self, body: impl FnOnce() + Send + 'static) -> Result<(), RegisterError> {
        let mut running = self.0.lock();
        if running.is_stopped {
            return Err(RegisterError::Stopped);
        }

        // Removes the threads that have already ended, for example because their application was
        // closed.
        running.threads.retain(|thread| !thread.is_finished());
        running.started += 1;
        running.claim.get_or_insert_with(Claim::new);

        let name = format!("nd-work-{}", running.started % 10_000_000);
        let owner = self.address();
        let thread = threads::spawn(&name, move || {
            OWNER.set(Some(owner));
            body();
        })
        .map_err(|error| RegisterError::Thread(error.to_string()))?;
        running.threads.push(thread);
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        let running = self.0.lock();
        running
            .threads
            .iter()
            .filter(|thread| !thread.is_finished())
            .count()
    }

    /// Returns true if a thread other than the calling one still runs.
    pub(crate) fn has_others(&self) -> bool {
        let current = std::thread::current().id();
        self.0
            .lock()
            .threads
            .iter()
            .any(|it| !it.is_finished() && it.thread().id() != current)
    }

    /// Returns true if the calling thread is one of this node's `nd-work-N` threads.
    pub(crate) fn is_here(&self) -> bool {
        OWNER.get() == Some(self.address())
    }

    /// Waits until `deadline` for the end of all threads. Returns the names of the threads that are
    /// still busy then. These threads end when they have finished their current work.
    pub(crate) fn await_end(&self, deadline: Instant) -> Vec<String> {
        let mut running = self.0.lock();
        running.is_stopped = true;
        let threads = std::mem::take(&mut running.threads);
        let _claim = running.claim.take();
        // Releases the lock before the wait, because a handler may need this lock before it can
        // end.
        drop(running);

        threads
            .into_iter()
            .filter_map(|thread| threads::join_by(thread, deadline))
            .collect()
    }
}

/// Runs code of the application. If that code panics, this function logs and counts the panic, and
/// returns `None`.
pub(super) fn catch_panic<T>(inbox: &Inbox, body: impl FnOnce() -> T) -> Option<T> {
    match threads::catch_handler(body) {
        Ok(value) => Some(value),
        Err(why) => {
            inbox.handler_panics.fetch_add(1, Relaxed);
            inbox.stats.handler_panics.fetch_add(1, Relaxed);
            log_safely(|| {
                log::error!(target: "nodosum::node", app = &*inbox.name, panic = why.as_str(); "a handler panicked");
            });
            None
        }
    }
}
