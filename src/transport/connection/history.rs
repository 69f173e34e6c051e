//! What a connection must know about earlier connections to the same peer: which of them still have
//! messages in flight.
//!
//! The connections that the reactor chooses form a chain, and applications send only on the last
//! one. The peer relies on that: it [drops](crate::delivery::order) the messages of a connection
//! once another one has brought some.

use std::sync::{
    Weak,
    atomic::Ordering::{Acquire, Release},
};

use super::Connection;
use crate::observe::rows::ConnectionState;

/// The information that a new connection needs about earlier connections to the same peer.
#[derive(Default, Clone)]
pub(crate) struct History {
    /// Earlier connections to the same peer that may not have ended yet. Messages on these
    /// connections must arrive before messages on this connection. The weak references do not keep
    /// the connections alive.
    pub(in crate::transport) replaced: Vec<Weak<Connection>>,
}

/// The maximum length of `History::replaced`. Beyond it, this node forgets the oldest connection.
/// New messages could then overtake that connection's messages, but so old a connection rarely
/// still carries messages.
const MAX_REPLACED: usize = 16;

impl History {
    /// Returns true if no earlier connection can still carry messages.
    pub(crate) fn is_empty(&self) -> bool {
        self.replaced.is_empty()
    }
}

impl Connection {
    /// Returns the `History` that the next connection to the same peer inherits. Its list
    /// `replaced` contains the earlier connections and, unless it is down, this one. They may still
    /// carry messages, which must arrive before those on the next connection.
    #[cold]
    pub(crate) fn history(&self) -> History {
        self.forget_gone();
        let mut history = self.history.lock().clone();
        if self.last_info().state != ConnectionState::Down {
            history.replaced.push(self.weak());
        }
        let excess = history.replaced.len().saturating_sub(MAX_REPLACED);
        history.replaced.drain(..excess);
        history
    }

    /// Makes this the connection on which applications send, in place of the earlier ones in
    /// `history`.
    #[cold]
    pub(crate) fn take_over(&self, history: History) {
        // Their workers may not have begun to drain them yet, and a caller may have looked one up
        // just now.
        for earlier in history.replaced.iter().filter_map(Weak::upgrade) {
            earlier.is_replaced.store(true, Release);
        }
        *self.history.lock() = history;
        self.was_chosen.store(true, Release);
    }

    /// Returns true once the connection has [taken over](Self::take_over).
    pub(crate) fn was_chosen(&self) -> bool {
        self.was_chosen.load(Acquire)
    }

    /// Returns true once a later connection has taken over. A sender must ask while it holds the
    /// connection's lock. Then a sender on the later connection sees all that is ever queued here,
    /// and can wait for it.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Acquire)
    }

    /// Removes dropped connections from `History::replaced`. This frees their memory, which stays
    /// allocated as long as a weak reference exists.
    pub(in crate::transport) fn forget_gone(&self) {
        let replaced = &mut self.history.lock().replaced;
        replaced.retain(|connection| connection.strong_count() > 0);
    }
}
