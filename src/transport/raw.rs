//! A raw stream, on which an application sends and receives plain bytes.
//!
//! When an application writes, its bytes go into the connection's outbox. If the outbox has no
//! room, the application waits. QUIC stores received bytes until the application reads them. If too
//! many bytes are unread, QUIC makes the peer wait. So a slow reader also slows down the sender.
//!
//! If only one thread waits for bytes or for a reply, it reads the connection's socket itself. If
//! several threads wait, the connection's worker thread reads the socket for all of them.

use std::{
    io,
    sync::{Arc, Weak},
    time::Instant,
};

use parking_lot::Mutex;

use crate::{
    delivery::stream::{Given, Pipe},
    names::NodeId,
    transport::{
        connection::{Connection, Guard, RECHECK_INTERVAL, State, clock},
        role::must_not_wait,
        session::{Phase, RawRead, Session},
        slot::Slot,
    },
};

/// This node's end of a raw stream, on which applications exchange plain bytes.
///
/// An application can keep a stream for longer than its node runs. So the reference to the connection is weak.
/// Otherwise, the connection's socket would still occupy the node's port.
pub(crate) struct RawPipe {
    connection: Weak<Connection>,
    state: Arc<Mutex<State>>,
    id: u64,
    peer: NodeId,
}

impl RawPipe {
    pub(super) fn new(connection: &Connection, id: u64) -> Self {
        Self {
            connection: connection.weak(),
            state: Arc::clone(&connection.state),
            id,
            peer: connection.peer_name(),
        }
    }

    fn lock(&self) -> io::Result<Guard<'_>> {
        State::enter(&self.state).ok_or_else(Self::late)
    }

    fn connection(&self) -> io::Result<Arc<Connection>> {
        match self.connection.upgrade() {
            Some(connection) => Ok(connection),
            None => Err(self.ended(self.lock()?.session.end_reason())),
        }
    }

    fn ended(&self, reason: &str) -> io::Error {
        let why = format!("connection to {} ended: {reason}", self.peer);
        io::Error::new(io::ErrorKind::ConnectionAborted, why)
    }

    fn check(&self, session: &Session) -> io::Result<()> {
        match session.phase {
            Phase::Ended => Err(self.ended(session.end_reason())),
            _ => Ok(()),
        }
    }

    /// Reads what arrived before the connection ended.
    fn read_rest(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.lock()?;
        if state.session.phase != Phase::Ended {
            return Err(self.ended("it is ending"));
        }
        // After a panic, the state of QUIC may be wrong, so nothing is read from it.
        if !state.is_broken
            && let RawRead::Done(read) = state.session.read_raw(self.id, buffer)
        {
            return read;
        }
        Err(self.ended(state.session.end_reason()))
    }

    /// Calls `change` with the session and the id of this stream, unless the connection has ended.
    fn change(&self, change: impl FnOnce(&mut Session, u64) + Send + 'static) {
        let id = self.id;
        if let Some(connection) = self.connection.upgrade() {
            connection.change(move |session, _| change(session, id));
        }
    }

    fn late() -> io::Error {
        let why = if must_not_wait() {
            "this thread cannot wait here, because it reads what peers send"
        } else {
            "the peer took too long"
        };
        io::Error::new(io::ErrorKind::TimedOut, why)
    }
}

impl Pipe for RawPipe {
    fn peer(&self) -> &NodeId {
        &self.peer
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let Some(connection) = self.connection.upgrade() else {
            return self.read_rest(buffer);
        };

        let mut read = None;
        loop {
            if read.is_none() {
                read = connection.with_session(|session, _| session.read_raw(self.id, buffer));
            }

            let slot = match read.take() {
                Some(RawRead::Done(read)) => return read,
                Some(RawRead::Wait(slot)) => slot,
                None => return self.read_rest(buffer),
            };
            if clock() >= deadline || must_not_wait() {
                return Err(Self::late());
            }

            // The closure reads the new bytes before this node sends the ACK for them. Reading raises the
            // flow-control limit, and the new limit can then go out in the same datagram as the ACK.
            connection.send_and_wait(self.lock()?, &slot, deadline, |session| {
                read = Some(session.read_raw(self.id, buffer));
            });
            if read.is_none() && !slot.is_done() {
                return Err(Self::late());
            }
        }
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        let connection = self.connection()?;
        let mut state = self.lock()?;
        loop {
            self.check(&state.session)?;
            if let Some(count) = state.session.outbox.write_raw(self.id, bytes)? {
                connection.send_written(state, count);
                return Ok(count);
            }

            let now = clock();
            if now >= deadline || must_not_wait() {
                return Err(Self::late());
            }

            let slot = Arc::new(Slot::default());
            state.session.outbox.writers.push(Arc::clone(&slot));
            connection.send_and_wait(state, &slot, deadline.min(now + RECHECK_INTERVAL), |_| ());
            state = self.lock()?;
            let writers = &mut state.session.outbox.writers;
            writers.retain(|other| !Arc::ptr_eq(other, &slot));
        }
    }

    fn flush(&self, deadline: Instant) -> io::Result<()> {
        let connection = self.connection()?;
        let outcome = connection.await_session(deadline, |session| match self.check(session) {
            Ok(()) => session.outbox.is_written(self.id).then_some(Ok(())),
            error => Some(error),
        });
        outcome.ok_or_else(Self::late)?.0
    }

    fn release(&self) {
        self.change(|session, id| session.outbox.give_back_raw(id));
    }

    fn finish(&self) {
        self.change(|session, id| session.outbox.finish_raw(id));
    }

    fn reset(&self, code: u64) {
        self.change(move |session, id| session.outbox.abort(id, code));
    }

    fn stop(&self) {
        self.change(Session::stop_raw);
        if self.connection.strong_count() == 0
            && let Ok(mut state) = self.lock()
        {
            state.session.forget_raw(self.id);
        }
    }
}
