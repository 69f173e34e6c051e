//! What a connection must know about earlier connections to the same peer: which of them still have
//! messages in flight, and which messages they have lost.
//!
//! The connections that the reactor chooses form a chain, and applications send only on the last
//! one. The peer relies on that: it [drops](crate::delivery::order) the messages of a connection
//! once another one has brought some.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::Ordering::{Acquire, Release},
    },
    time::Instant,
};

use parking_lot::Mutex;

use crate::{
    observe::rows::ConnectionState,
    transport::{
        Connection,
        session::outbox::{MAX_REFUSALS, Undelivered},
    },
};

/// Counts the lost messages to one peer, by application name. If the map grows beyond
/// [`MAX_REFUSALS`] entries, it keeps only the applications that are registered on this node.
pub(crate) type Losses = Arc<Mutex<BTreeMap<Arc<str>, Loss>>>;

/// The number of lost messages from one application to one peer. The application learns about a
/// loss when it calls `flush`. `reported` is the number of lost messages that `flush` has already
/// reported.
///
/// If several threads are waiting in `flush` when messages are lost, each call reports the loss. If
/// no call is waiting, the next call reports the loss.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    pub(in crate::transport) messages: u64,
    pub(in crate::transport) reported: u64,
    /// True if the most recent loss happened because the peer had no such application.
    pub(in crate::transport) was_refused: bool,
}

/// The information that a new connection needs about earlier connections to the same peer.
#[derive(Default, Clone)]
pub(crate) struct History {
    /// Counts the lost messages. A message is lost if the peer refuses it, or if its connection
    /// ends before the peer has acknowledged it. Later connections to the same peer share this map.
    losses: Losses,
    /// Earlier connections to the same peer that may not have ended yet. Messages on these
    /// connections must arrive before messages on this connection. The weak references do not keep
    /// the connections alive.
    pub(super) replaced: Vec<Weak<Connection>>,
}

/// The maximum length of `History::replaced`. Beyond it, this node forgets the oldest connection.
/// New messages could then overtake that connection's messages, but so old a connection rarely
/// still carries messages.
const MAX_REPLACED: usize = 16;

impl History {
    /// Returns true if all messages of `app` on the earlier connections are acknowledged, or
    /// reported as lost. Waits until `deadline` for the connections that are still draining.
    pub(crate) fn is_flushed(&self, app: &Arc<str>, deadline: Instant) -> bool {
        let mut replaced = self.replaced.iter().filter_map(Weak::upgrade);
        if !replaced.all(|connection| connection.await_acknowledged(deadline)) {
            return false;
        }

        let losses = self.losses.lock();
        losses
            .get(app)
            .is_none_or(|loss| loss.reported == loss.messages)
    }
}

impl Connection {
    /// Waits until the peer has acknowledged all messages, or the connection has ended and counted
    /// its losses. Returns false at `deadline`.
    fn await_acknowledged(&self, deadline: Instant) -> bool {
        self.await_condition(deadline, |session| {
            session.phase.has_ended() || session.outbox.unacknowledged() == 0
        })
    }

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

        // What the peer has already sent can be delivered now.
        self.wake();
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

    pub(super) fn losses(&self) -> Losses {
        Arc::clone(&self.history.lock().losses)
    }

    #[cold]
    pub(in crate::transport) fn add_loss(&self, lost: Undelivered) {
        if lost.messages == 0 {
            return;
        }

        let losses = self.losses();
        let mut losses = losses.lock();
        let loss = losses.entry(lost.app).or_default();
        loss.messages += lost.messages;
        loss.was_refused = lost.was_refused;

        if losses.len() > MAX_REFUSALS {
            // Forgets the lost messages of applications that are not registered, because nobody can
            // ask for them with `flush`. The event about the end of the connection still includes
            // their number.
            losses.retain(|app, _| self.context.registry.get(app).is_some());
        }
    }
}
