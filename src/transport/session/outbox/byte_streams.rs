//! Opens, fills and finishes the *byte streams*, on which applications send plain bytes.

use std::{io, sync::Arc};

use super::{
    Outbox, PRIORITY,
    byte_table::{ByteStream, ByteStreams, Opener, Writing},
    content::Content,
    find,
    send_stream::{MAX_SMALL_BYTES, SendStream},
    take_id, takes_turns,
};
use crate::{
    delivery::{
        stream::{Given, MAX_STREAMS, write_after_end},
        wait_list::{Reservation, Turn},
    },
    error::StreamError,
    sys::slot::Slot,
    transport::{quic::Quic, socket::buffers},
    wire::{
        control::{Control, Done},
        framing::{self, StreamKind},
    },
};

/// The error code with which this node aborts a stream that one of the two nodes has refused.
pub(crate) const NOBODY_TAKES_IT: u64 = 1;

impl Outbox {
    pub(crate) fn byte_streams(&self) -> &ByteStreams {
        &self.byte_streams
    }

    /// For the side that reads. What concerns sending, only the outbox can change.
    pub(crate) fn byte_streams_mut(&mut self) -> &mut ByteStreams {
        &mut self.byte_streams
    }

    /// Returns true if the connection has ever had a byte stream.
    pub(crate) fn had_byte_streams(&self) -> bool {
        self.had_byte_streams
    }

    /// Opens a stream on which an application sends plain bytes, and returns its id. If the
    /// application has no place for it now, `reservation` keeps the call's turn.
    pub(crate) fn open_byte_stream(
        &mut self,
        app: &Arc<str>,
        reservation: &Reservation,
    ) -> Result<u64, Turn> {
        self.byte_streams
            .places
            .take(app, MAX_STREAMS, reservation)?;
        let id = take_id(&mut self.next_bidi);
        self.add_byte_stream(
            SendStream::open(id, StreamKind::ByteStream, app, &self.budgets),
            Opener::ThisNode,
        );
        self.give_turn(id);
        Ok(id)
    }

    /// Adds a stream that the peer has opened, so that this node can send on it.
    pub(crate) fn adopt_byte_stream(&mut self, id: u64, app: &str) {
        let stream = SendStream::answer(id, StreamKind::ByteStream, &app.into(), &self.budgets);
        self.add_byte_stream(stream, Opener::Peer);
        if let Some(done) = self.byte_streams.take_early(id) {
            self.note_done(done);
        }
    }

    fn add_byte_stream(&mut self, mut stream: SendStream, opener: Opener) {
        stream.count_in(self.byte_streams.add(stream.id, &stream.app, opener));
        self.had_byte_streams = true;
        self.add(stream);
    }

    /// Aborts this node's direction of a stream that the peer has opened, and that no application
    /// gets.
    pub(crate) fn abort_unadopted(&mut self, id: u64) {
        self.byte_streams.take_early(id);
        self.find_or_add(id, StreamKind::ByteStream);
        self.had_byte_streams = true;
        self.abort(id, NOBODY_TAKES_IT);
    }

    /// Notes that the peer reads no more of a stream, and drops what waits on it.
    pub(crate) fn note_done(&mut self, done: Done) {
        let app = self
            .byte_streams
            .get(done.stream)
            .map(|it| Arc::clone(&it.app));
        self.byte_streams.note_done(done);
        self.refuse(done.stream, NOBODY_TAKES_IT);
        self.has_changed = true;

        if let (Some(app), Some(max)) = (app, self.first_windows.max_streams())
            && let Some(next) = self.byte_streams.last_to_send(&app, max)
        {
            self.resume(next);
        }
    }

    /// Tells the peer that this node reads no more of a stream.
    pub(crate) fn push_done(&mut self, done: Done) {
        let may_wait = self.first_windows.max_streams().is_some();
        if !may_wait || !self.byte_streams.keep_back(done) {
            self.push_control(Control::Done(done));
        }
    }

    /// Opens a stream in QUIC. Returns false if the peer allows no further stream now.
    pub(super) fn open_in_quic(&mut self, quic: &mut Quic, id: u64) -> bool {
        if let Some(max) = self.first_windows.max_streams()
            && !self.byte_streams.may_send(id, max)
        {
            return false;
        }
        if quic.stream_priority(id, PRIORITY, true) == Err(quiche::Error::StreamLimit) {
            if takes_turns(id) {
                self.turns.needs_more_streams = true;
            }
            return false;
        }

        if let Some(done) = self.byte_streams.note_sent(id) {
            self.push_control(Control::Done(done));
        }
        true
    }

    /// Notes that the application has dropped a byte stream.
    pub(crate) fn release_byte_stream(&mut self, id: u64) {
        self.byte_streams.release(id);
    }

    /// Returns true if this node can still send on a byte stream. Also returns true if a finished
    /// byte stream still has unacknowledged data, or would be reported as lost if the connection
    /// ended now.
    pub(crate) fn has_byte_streams(&self) -> bool {
        self.byte_streams.is_ending()
            || self.byte_streams.awaits_done()
            || self
                .streams
                .iter()
                .any(|it| it.kind == StreamKind::ByteStream)
    }

    /// Returns the peer's word that it reads no more of a stream, once that has come.
    pub(crate) fn done_of(&self, id: u64) -> Option<Done> {
        self.byte_streams.get(id)?.peer_done
    }

    /// Returns why the peer has refused a stream, if it has.
    pub(crate) fn refusal_of(&self, id: u64) -> Option<StreamError> {
        self.byte_streams.get(id).and_then(ByteStream::refusal)
    }

    /// Queues the first part of `bytes`: as many bytes as there is room for, but at most 64 KiB.
    /// Returns the length of that part, or `None` if there is no room now.
    pub(crate) fn write_byte_stream(
        &mut self,
        id: u64,
        bytes: Given<'_>,
    ) -> io::Result<Option<usize>> {
        let stream = find(&mut self.streams, id).filter(|it| !it.fin);
        let (Some(stream), Some(byte_stream)) = (stream, self.byte_streams.get_mut(id)) else {
            return Err(write_after_end());
        };
        if stream.stopped.is_some() {
            return Err(byte_stream
                .refusal()
                .unwrap_or(StreamError::NotRead)
                .of_write());
        }

        let wanted = bytes.as_ref().len().min(framing::MAX_FRAME_BYTES);
        let room = match bytes {
            Given::Repeated(_) => wanted,
            Given::Borrowed(_) | Given::Shared(_) => {
                wanted.min(stream.limit().saturating_sub(stream.queued_bytes))
            }
        };
        if room == 0 {
            return Ok(None);
        }

        match bytes {
            Given::Shared(bytes) if room > MAX_SMALL_BYTES => {
                stream.push(buffers::lent(bytes.slice(..room)));
            }
            bytes => stream.push_bytes(&bytes.as_ref()[..room]),
        }
        byte_stream.written_bytes += room as u64;
        self.give_turn(id);
        Ok(Some(room))
    }

    /// Notes that a thread begins to wait for a stream.
    pub(crate) fn block_writer(&mut self) {
        self.blocked_writers += 1;
    }

    pub(crate) fn unblock_writer(&mut self) {
        debug_assert!(self.blocked_writers > 0, "`block_writer` has counted it");
        self.blocked_writers -= 1;
    }

    pub(crate) fn has_blocked_writers(&self) -> bool {
        self.blocked_writers > 0
    }

    pub(crate) fn note_flushed(&mut self, id: u64) {
        if let Some(stream) = find(&mut self.streams, id)
            && let Content::Bytes(bytes) = &mut stream.content
        {
            bytes.flushed_end = stream.offset + stream.queued_bytes as u64;
        }
    }

    /// Returns a slot that is filled when a write to the stream is worth another try. Each stream
    /// wakes only its own writers, because a thousand others may wait too.
    pub(crate) fn await_byte_stream_room(&mut self, id: u64) -> Arc<Slot<()>> {
        let slot = Arc::new(Slot::default());
        match find(&mut self.streams, id) {
            Some(SendStream {
                content: Content::Bytes(bytes),
                is_awaited,
                ..
            }) => {
                // A thread that still waits holds a second `Arc` of its slot.
                bytes.writers.retain(|it| Arc::strong_count(it) > 1);
                bytes.writers.push(Arc::clone(&slot));
                *is_awaited = true;
            }
            _ => slot.fill(()),
        }
        slot
    }

    /// Ends this node's direction of a byte stream. The bytes that are already queued are still
    /// sent.
    pub(crate) fn finish_byte_stream(&mut self, id: u64) {
        let Some(byte_stream) = self.byte_streams.get_mut(id) else {
            return;
        };
        if !matches!(byte_stream.writing, Writing::Open) {
            return;
        }

        let in_flight = Arc::new(());
        match find(&mut self.streams, id) {
            Some(stream) if stream.stopped.is_none() => {
                stream.push(buffers::end(&[framing::END_FINISHED], &in_flight));
                stream.fin = true;
                stream.wake_writers();
                byte_stream.writing = Writing::Finished(in_flight);
                self.give_turn(id);
            }
            // The peer wants no more, so `refuse` has already aborted this stream.
            Some(_) | None => {
                byte_stream.writing = Writing::Finished(in_flight);
                self.remove(id);
            }
        }
    }

    /// Aborts this node's direction of a byte stream, unless QUIC has taken its end.
    pub(crate) fn abort_byte_stream(&mut self, id: u64, code: u64) {
        if self.get(id).is_some()
            && let Some(byte_stream) = self.byte_streams.get_mut(id)
        {
            byte_stream.writing = Writing::Aborted;
            byte_stream.wake_confirmers();
        }
        self.abort(id, code);
    }

    /// Tells whether the peer has read all of a finished stream. Returns `None` while that is not
    /// known yet.
    pub(crate) fn confirmation_of(&self, id: u64) -> Option<io::Result<()>> {
        let byte_stream = self.byte_streams.get(id)?;
        if matches!(byte_stream.writing, Writing::Aborted) {
            return Some(Err(write_after_end()));
        }

        let done = byte_stream.peer_done?;
        Some(match byte_stream.refusal() {
            Some(refusal) => Err(refusal.of_write()),
            None if done.read_bytes < byte_stream.written_bytes => {
                Err(StreamError::NotRead.of_write())
            }
            None => Ok(()),
        })
    }

    /// Returns a slot that is filled when [`confirmation_of`](Self::confirmation_of) may know more.
    pub(crate) fn await_confirmation(&mut self, id: u64) -> Arc<Slot<()>> {
        let slot = Arc::new(Slot::default());
        if let Some(byte_stream) = self.byte_streams.get_mut(id) {
            byte_stream
                .confirmers
                .retain(|it| Arc::strong_count(it) > 1);
            byte_stream.confirmers.push(Arc::clone(&slot));
        }
        slot
    }
}
