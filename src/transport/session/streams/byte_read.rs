//! Reads *byte streams*, on which applications exchange plain bytes.
//!
//! The bytes stay in quiche until the application reads them. An end counts only if the writer has
//! finished: the last byte of the stream says so, and the application does not see that byte. Any
//! other end is an [abort](crate::transport::session::outbox::abort), and every later read of the
//! stream fails.

use std::{io, sync::Arc};

use super::{
    incoming::{Incoming, Reading},
    read::read_quic,
};
use crate::{
    delivery::stream::DROPPED_UNREAD,
    error::StreamError,
    sys::slot::Slot,
    transport::session::{
        Session,
        outbox::{NOBODY_TAKES_IT, byte_table::ByteStream},
    },
    wire::{
        control::{Done, StreamRefusal},
        framing::{END_FINISHED, MAX_FRAME_BYTES, StreamKind},
    },
};

/// The maximum number of threads that may read one stream at the same time. An application that
/// uses more than one or two threads probably has a bug.
const MAX_READERS: usize = 16;

/// The result of reading a byte stream.
pub(crate) enum ByteRead {
    /// The read has finished, with the number of bytes read or an error. 0 means the end of the
    /// stream.
    Done(io::Result<usize>),
    /// The stream has no bytes now. The caller can block on this `Slot`, which wakes it when new
    /// bytes arrive or the stream ends.
    Wait(Arc<Slot<()>>),
}

/// What the reader knows about an abort by the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reset {
    /// The stream has ended without the byte that marks a finished stream.
    WithoutCode,
    Code(u64),
}

impl Incoming {
    pub(crate) fn wake_readers(&mut self) {
        self.readers.drain(..).for_each(|reader| reader.fill(()));
    }

    pub(crate) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    /// Drops what is unread at the end of the connection, so that every later read fails.
    pub(crate) fn cut_off(&mut self) {
        self.leftover = Vec::new();
        self.reset.get_or_insert(Reset::WithoutCode);
    }

    /// Returns true for a byte stream that can still bring data. An aborted stream that has ended
    /// stays in the session only to repeat its error.
    pub(crate) fn is_open_byte_stream(&self) -> bool {
        let is_over = self.fin && self.reset.is_some();
        self.is(StreamKind::ByteStream) && !is_over
    }

    /// Judges the byte that has come with the FIN. `None` if the FIN has come alone.
    pub(super) fn take_end_mark(&mut self, mark: Option<u8>) {
        if mark != Some(END_FINISHED) {
            self.reset.get_or_insert(Reset::WithoutCode);
        }
    }

    /// Registers the calling thread as waiting for new bytes, and returns the slot on which it must
    /// wait. Does not block. Returns an error if too many threads already wait.
    fn wait(&mut self) -> ByteRead {
        // Removes the readers that have stopped waiting. A waiting thread holds a second `Arc` of
        // its slot.
        self.readers.retain(|other| Arc::strong_count(other) > 1);
        if self.readers.len() >= MAX_READERS {
            let why = "too many threads read this stream";
            return ByteRead::Done(Err(io::Error::other(why)));
        }

        let reader = Arc::new(Slot::default());
        self.readers.push(Arc::clone(&reader));
        ByteRead::Wait(reader)
    }
}

impl Session {
    /// Drops the bytes that have arrived on an aborted byte stream, so that the writer gets room
    /// for the stream's end.
    #[cold]
    pub(super) fn discard_aborted(&mut self, id: u64) {
        let Some(Some(incoming)) = self.inbound.streams.get(&id) else {
            return;
        };
        if !incoming.is_open_byte_stream() || incoming.reset.is_none() || incoming.refused {
            return;
        }

        let has_ended = self.discard(id) != Reading::Waiting;
        if let Some(Some(incoming)) = self.inbound.streams.get_mut(&id) {
            incoming.leftover = Vec::new();
            incoming.fin = has_ended;
        }
    }

    /// Reads bytes from the byte stream `id` into `buffer`, for an application.
    pub(crate) fn read_byte_stream(&mut self, id: u64, buffer: &mut [u8]) -> ByteRead {
        let read = self.take_arrived(id, buffer);
        if matches!(read, ByteRead::Done(Ok(0))) {
            self.end_reading(id, None);
            if self.incoming_at(id).is_some_and(|it| !it.refused) {
                self.inbound.streams.remove(&id);
            }
        }
        self.count_read(id, read)
    }

    /// Does the same as [`read_byte_stream`](Self::read_byte_stream), but does not tell the peer
    /// when it has reached the end.
    pub(crate) fn read_byte_stream_unconfirmed(&mut self, id: u64, buffer: &mut [u8]) -> ByteRead {
        let read = self.take_arrived(id, buffer);
        self.count_read(id, read)
    }

    #[inline]
    fn count_read(&mut self, id: u64, read: ByteRead) -> ByteRead {
        if let ByteRead::Done(Ok(count @ 1..)) = read {
            self.note_freed(count);
            self.limit_guest_memory_if_due();
            if self.outbox.byte_streams_mut().note_read(id, count) == count as u64 {
                self.note_first_read();
            }
        }

        self.note_read(id);
        read
    }

    /// Does the same as [`read_byte_stream`](Self::read_byte_stream), but the next read gets the
    /// bytes again.
    pub(crate) fn peek_byte_stream(&mut self, id: u64, buffer: &mut [u8]) -> ByteRead {
        let read = self.take_arrived(id, buffer);
        if let ByteRead::Done(Ok(count)) = read
            && let Some(Some(incoming)) = self.inbound.streams.get_mut(&id)
        {
            incoming
                .leftover
                .splice(..0, buffer[..count].iter().copied());
        }

        self.note_read(id);
        read
    }

    /// Returns true if the rest of a byte stream has arrived, up to a clean end. quiche tells that
    /// only to a reader, so the rest moves out of it. Call this only after the end of the
    /// connection, because that would widen the window.
    #[cold]
    pub(crate) fn is_whole(&mut self, id: u64) -> bool {
        debug_assert!(self.phase.has_ended());
        if let Some(incoming) = self.incoming_at(id).filter(|it| it.fin) {
            return incoming.reset.is_none();
        }

        let mut rest = Vec::new();
        let mut piece = vec![0; MAX_FRAME_BYTES];
        let is_whole = loop {
            match self.take_bytes(id, &mut piece) {
                ByteRead::Done(Ok(0)) => break true,
                ByteRead::Done(Ok(count)) => rest.extend_from_slice(&piece[..count]),
                ByteRead::Done(Err(_)) | ByteRead::Wait(_) => break false,
            }
        };
        if let Some(Some(incoming)) = self.inbound.streams.get_mut(&id) {
            rest.shrink_to_fit();
            incoming.leftover = rest;
        }
        is_whole
    }

    /// Fills `buffer` as far as bytes have arrived. Those of an earlier peek come by themselves, so
    /// this may take two steps.
    fn take_arrived(&mut self, id: u64, buffer: &mut [u8]) -> ByteRead {
        let has_leftover = self
            .incoming_at(id)
            .is_some_and(|it| !it.leftover.is_empty());
        let mut read = self.take_bytes(id, buffer);
        if has_leftover
            && let ByteRead::Done(Ok(count)) = &mut read
            && *count < buffer.len()
            && let ByteRead::Done(Ok(more)) = self.take_bytes(id, &mut buffer[*count..])
        {
            *count += more;
        }
        read
    }

    fn take_bytes(&mut self, id: u64, buffer: &mut [u8]) -> ByteRead {
        let Some(Some(incoming)) = self.inbound.streams.get_mut(&id) else {
            return ByteRead::Done(Ok(0));
        };
        if incoming.refused {
            return ByteRead::Done(Ok(0));
        }

        match incoming.reset {
            // The frame with the code is on its way.
            Some(Reset::WithoutCode) => return incoming.wait(),
            Some(Reset::Code(code)) => {
                let reset = StreamError::Reset { code: Some(code) };
                let error = self.outbox.refusal_of(id).unwrap_or(reset);
                return ByteRead::Done(Err(error.of_read()));
            }
            None => {}
        }

        if !incoming.leftover.is_empty() {
            let count = incoming.leftover.len().min(buffer.len());
            buffer[..count].copy_from_slice(&incoming.leftover[..count]);
            incoming.leftover.drain(..count);
            if incoming.leftover.is_empty() {
                // An idle stream must not keep a buffer.
                incoming.leftover = Vec::new();
            }
            return ByteRead::Done(Ok(count));
        }

        if incoming.fin {
            // The peer could not reset the stream if the unread bytes were still on their way.
            if self
                .outbox
                .byte_streams()
                .get(id)
                .is_some_and(ByteStream::is_ignored_by_peer)
            {
                let code = Some(DROPPED_UNREAD);
                return ByteRead::Done(Err(StreamError::Reset { code }.of_read()));
            }
            return ByteRead::Done(Ok(0));
        }

        match read_quic(&mut self.quic, id, buffer) {
            Ok((count, false)) => {
                incoming.progress.note_taken(count);
                if count < buffer.len() {
                    incoming.progress.note_caught_up();
                }
                self.path.pace.note_read(count, self.config.stream_window);
                return ByteRead::Done(Ok(count));
            }
            Ok((mut count, true)) => {
                self.path.pace.must_send = true;
                incoming.fin = true;
                incoming.take_end_mark(buffer[..count].last().copied());
                count = count.saturating_sub(1);
                if count > 0 && incoming.reset.is_none() {
                    return ByteRead::Done(Ok(count));
                }
            }
            Err(quiche::Error::Done) => {
                self.path.pace.note_read_all();
                incoming.progress.note_caught_up();
                return incoming.wait();
            }
            // This node has opened the stream, but has not sent anything on it yet. So QUIC does
            // not know the stream yet, and the peer cannot have sent data.
            Err(quiche::Error::InvalidStreamState(_)) if !self.quic.stream_closed(id) => {
                return incoming.wait();
            }
            Err(quiche::Error::StreamReset(code)) => {
                incoming.fin = true;
                incoming.reset = Some(Reset::Code(code));
            }
            // quiche has freed the stream, although this node has not read its end.
            Err(_) => {
                incoming.fin = true;
                incoming.reset = Some(Reset::WithoutCode);
            }
        }

        // The stream has ended just now. The checks above tell how.
        self.take_bytes(id, buffer)
    }

    /// Stops reading a byte stream, because the application wants no more bytes from it.
    pub(crate) fn stop_byte_stream(&mut self, id: u64, refusal: Option<StreamRefusal>) {
        if let ByteRead::Done(Ok(1..)) = self.take_bytes(id, &mut [0]) {
            self.outbox.byte_streams_mut().note_left_unread(id);
        }

        self.end_reading(id, refusal);
        let Some(Some(incoming)) = self.inbound.streams.get_mut(&id) else {
            return;
        };
        incoming.wake_readers();

        let mut is_over = incoming.fin;
        if !is_over && !incoming.refused {
            incoming.leftover = Vec::new();
            incoming.refused = true;
            is_over = self.discard(id) != Reading::Waiting;
        }
        if is_over {
            self.inbound.streams.remove(&id);
        }
    }

    /// Stops reading a byte stream, and tells the peer `done` in place of what this node has read.
    pub(crate) fn stop_byte_stream_as(&mut self, done: Done) {
        let own = self
            .outbox
            .byte_streams_mut()
            .end_reading(done.stream, None);
        if own.is_some() {
            self.outbox.push_done(done);
            self.stop_byte_stream(done.stream, None);
        }
    }

    /// Ends both directions of a byte stream that has waited in an inbox, and that no application
    /// has taken.
    pub(crate) fn refuse_byte_stream(&mut self, id: u64, refusal: StreamRefusal) {
        self.stop_byte_stream(id, Some(refusal));
        self.outbox.abort_byte_stream(id, NOBODY_TAKES_IT);
    }

    /// Tells the peer how much the application has read, unless it was told before.
    fn end_reading(&mut self, id: u64, refusal: Option<StreamRefusal>) {
        if let Some(done) = self.outbox.byte_streams_mut().end_reading(id, refusal)
            && !self.phase.has_ended()
        {
            self.outbox.push_done(done);
        }
    }

    /// Drops the state of a byte stream that the application no longer reads. Until this call, the
    /// session keeps that state even after the connection has ended, so that the application can
    /// read the remaining bytes.
    pub(crate) fn forget_byte_stream(&mut self, id: u64) {
        self.inbound.streams.remove(&id);
        self.outbox.byte_streams_mut().free_leftover(id);
    }
}
