//! A byte stream, on which an application sends and receives plain bytes.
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

use crate::{
    delivery::stream::{Given, Pipe, Stream},
    error::StreamError,
    guest_filter::GuestFilter,
    names::NodeId,
    sys::{clock, lock::Mutex, slot::Slot},
    transport::{
        common::role::must_not_wait,
        connection::{Connection, Guard, Locked},
        session::{ByteRead, Phase, Session, outbox::Outbox},
    },
    wire::{
        close::{CloseCode, CloseReason},
        control::{Done, StreamRefusal},
    },
};

type Read = fn(&mut Session, u64, &mut [u8]) -> ByteRead;

/// This node's end of a byte stream, on which applications exchange plain bytes.
///
/// An application can keep a stream for longer than its node runs. So the reference to the
/// connection is weak. Otherwise, the connection's socket would still occupy the node's port.
pub(crate) struct RemotePipe {
    connection: Weak<Connection>,
    state: Arc<Mutex<Locked>>,
    id: u64,
    peer: NodeId,
    guest_filter: Option<Arc<GuestFilter>>,
}

impl Connection {
    /// Returns the application's end of a stream that the peer has opened.
    pub(in crate::transport) fn stream_of_peer(&self, id: u64) -> Stream {
        Stream::new(Arc::new(RemotePipe::new(self, id)))
    }
}

impl RemotePipe {
    pub(in crate::transport) fn new(connection: &Connection, id: u64) -> Self {
        Self {
            connection: connection.weak(),
            state: Arc::clone(&connection.state),
            id,
            peer: connection.peer_name(),
            guest_filter: connection.guest_filter().cloned(),
        }
    }

    fn lock(&self) -> io::Result<Guard<'_>> {
        Locked::enter(&self.state).ok_or_else(Self::late)
    }

    fn connection(&self) -> io::Result<Arc<Connection>> {
        match self.connection.upgrade() {
            Some(connection) => Ok(connection),
            None => Err(self.ended(&self.lock()?.session)),
        }
    }

    /// Returns the error for a stream whose connection has ended.
    fn ended(&self, session: &Session) -> io::Error {
        let peer = self.peer.clone();
        // A connection that was dropped without a reason has gone with its node.
        let reason = session
            .phase
            .reason()
            .cloned()
            .unwrap_or(CloseReason::Local(CloseCode::Shutdown));
        StreamError::Disconnected { peer, reason }.of_write()
    }

    fn check(&self, session: &Session) -> io::Result<()> {
        match session.phase {
            Phase::Ended(_) => Err(self.ended(session)),
            _ => Ok(()),
        }
    }

    /// Calls `attempt` until it fails or returns a value. In between, waits for the slot that
    /// `subscribe` returns.
    fn await_outbox<T>(
        &self,
        deadline: Instant,
        subscribe: fn(&mut Outbox, u64) -> Arc<Slot<()>>,
        mut attempt: impl FnMut(&mut Session) -> io::Result<Option<T>>,
    ) -> io::Result<(T, Guard<'_>)> {
        let mut state = self.lock()?;
        loop {
            if let Some(value) = attempt(&mut state.session)? {
                return Ok((value, state));
            }
            let Some(connection) = self.connection.upgrade() else {
                return Err(self.ended(&state.session));
            };
            if clock::now() >= deadline || must_not_wait() {
                return Err(Self::late());
            }

            let slot = subscribe(&mut state.session.outbox, self.id);
            state.session.outbox.block_writer();
            connection.send_and_wait(state, &slot, deadline, |_| ());
            drop(connection);
            state = self.lock()?;
            state.session.outbox.unblock_writer();
        }
    }

    /// Waits until `read` has a result. It is one of the session's two ways to read a byte stream.
    fn await_read(&self, read: Read, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let Some(connection) = self.connection.upgrade() else {
            return self.read_rest(read, buffer);
        };

        let mut outcome = None;
        loop {
            if outcome.is_none() {
                outcome = connection.with_session(|session, _| read(session, self.id, buffer));
            }

            let slot = match outcome.take() {
                Some(ByteRead::Done(outcome)) => return outcome,
                Some(ByteRead::Wait(slot)) => slot,
                None => return self.read_rest(read, buffer),
            };
            if clock::now() >= deadline || must_not_wait() {
                return Err(Self::late());
            }

            // The closure reads the new bytes before this node sends the ACK for them. Reading
            // raises the flow-control limit, and the new limit can then go out in the same datagram
            // as the ACK.
            connection.send_and_wait(self.lock()?, &slot, deadline, |session| {
                outcome = Some(read(session, self.id, buffer));
            });
            if outcome.is_none() && !slot.is_done() {
                return Err(Self::late());
            }
        }
    }

    /// Reads what arrived before the connection ended.
    fn read_rest(&self, read: Read, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.lock()?;
        // After a panic, the state of QUIC may be wrong, so nothing is read from it.
        if state.session.phase.has_ended()
            && !state.is_broken
            && let ByteRead::Done(outcome) = read(&mut state.session, self.id, buffer)
        {
            return outcome;
        }
        Err(self.ended(&state.session))
    }

    /// Calls `change` with the session and the id of this stream, unless the connection has ended.
    fn change(&self, change: impl FnOnce(&mut Session, u64) + Send + 'static) {
        let id = self.id;
        if let Some(connection) = self.connection.upgrade() {
            connection.change(move |session, _| change(session, id));
        }
    }

    /// Frees what an ended connection still keeps of this stream.
    fn forget_if_ended(&self) {
        if let Ok(mut state) = self.lock()
            && state.session.phase.has_ended()
        {
            state.session.forget_byte_stream(self.id);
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

/// What a relay needs besides the calls of any stream.
impl RemotePipe {
    /// Returns what the peer may do, or `None` unless it has a guest certificate.
    pub(crate) fn guest_filter(&self) -> Option<&GuestFilter> {
        self.guest_filter.as_deref()
    }

    /// Reads, but leaves it to [`stop_as`](Self::stop_as) to confirm the end.
    pub(crate) fn read_unconfirmed(
        &self,
        buffer: &mut [u8],
        deadline: Instant,
    ) -> io::Result<usize> {
        self.await_read(Session::read_byte_stream_unconfirmed, buffer, deadline)
    }

    /// Waits until the peer reads no more, and returns what it has said about that.
    pub(crate) fn await_done(&self, deadline: Instant) -> io::Result<Done> {
        let awaited = self.await_outbox(deadline, Outbox::await_confirmation, |session| {
            let done = session.outbox.done_of(self.id);
            if done.is_none() {
                self.check(session)?;
            }
            Ok(done)
        });
        awaited.map(|(done, _)| done)
    }

    /// Ends the receiving direction, and tells the peer what another reader has said.
    pub(crate) fn stop_as(&self, done: Done) {
        self.change(move |session, stream| session.stop_byte_stream_as(Done { stream, ..done }));
    }
}

impl Pipe for RemotePipe {
    fn peer(&self) -> &NodeId {
        &self.peer
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        self.await_read(Session::read_byte_stream, buffer, deadline)
    }

    fn peek(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        self.await_read(Session::peek_byte_stream, buffer, deadline)
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        let connection = self.connection()?;
        let (count, state) =
            self.await_outbox(deadline, Outbox::await_byte_stream_room, |session| {
                self.check(session)?;
                session.outbox.write_byte_stream(self.id, bytes)
            })?;
        connection.send_written(state, count);
        Ok(count)
    }

    fn flush(&self) -> io::Result<()> {
        let session = &mut self.lock()?.session;
        session.outbox.note_flushed(self.id);
        if let Some(refusal) = session.outbox.refusal_of(self.id) {
            return Err(refusal.of_write());
        }
        self.check(session)
    }

    fn check_not_cut(&self) -> io::Result<()> {
        match self.peek(&mut [0], clock::now()) {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => return Err(error),
            Ok(_) | Err(_) => {}
        }

        let mut state = self.lock()?;
        if state.session.phase.has_ended() && !state.is_broken && !state.session.is_whole(self.id) {
            return Err(self.ended(&state.session));
        }
        Ok(())
    }

    fn confirm(&self, deadline: Instant) -> io::Result<()> {
        let confirmed = self.await_outbox(deadline, Outbox::await_confirmation, |session| {
            if let Some(outcome) = session.outbox.confirmation_of(self.id) {
                return outcome.map(Some);
            }
            self.check(session)?;
            Ok(None)
        });
        confirmed.map(drop)
    }

    fn finish(&self) {
        self.change(|session, id| session.outbox.finish_byte_stream(id));
    }

    fn reset(&self, code: u64) {
        self.change(move |session, id| session.outbox.abort_byte_stream(id, code));
    }

    fn stop(&self) {
        self.change(|session, id| session.stop_byte_stream(id, None));
        self.forget_if_ended();
    }

    fn refuse(&self, refusal: StreamRefusal) {
        self.change(move |session, id| session.refuse_byte_stream(id, refusal));
    }

    fn release(&self, abort: Option<u64>) {
        self.change(move |session, id| session.drop_byte_stream(id, abort));
        self.forget_if_ended();
    }
}
