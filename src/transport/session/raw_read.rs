//! Reads *raw* streams, on which applications exchange plain bytes.
//!
//! The bytes stay in quiche until the application reads them. An end counts only if the writer has finished: the last
//! byte of the stream says so, and the application does not see that byte. Any other end is an
//! [abort](super::abort), and every later read of the stream fails.

use std::{io, sync::Arc};

use super::{
    Refusal, Session, Turn,
    incoming::{Incoming, Reading, read_quic},
    outbox::MAX_RAW_STREAMS,
    refusal,
};
use crate::{
    delivery::inbox::NOBODY_TAKES_IT,
    transport::slot::Slot,
    wire::{
        close::CloseCode,
        control::Aborted,
        framing::{END_FINISHED, StreamKind},
    },
};

/// The maximum number of threads that may read one stream at the same time. An application that uses more than one or
/// two threads probably has a bug.
const MAX_READERS: usize = 16;

/// The result of reading a raw stream.
pub(crate) enum RawRead {
    /// The read has finished, with the number of bytes read or an error. 0 means the end of the stream.
    Done(io::Result<usize>),
    /// The stream has no bytes now. The caller can block on this `Slot`, which wakes it when new bytes arrive or the
    /// stream ends.
    Wait(Arc<Slot<()>>),
}

/// What the reader knows about an abort by the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reset {
    /// The stream has ended without the byte that marks a finished stream.
    WithoutCode,
    Code(u64),
}

impl Reset {
    fn error(self) -> io::Error {
        let why = match self {
            Self::WithoutCode => "the peer reset the stream".to_owned(),
            Self::Code(code) => format!("the peer reset the stream with code {code}"),
        };
        io::Error::new(io::ErrorKind::ConnectionReset, why)
    }
}

impl Incoming {
    pub(super) fn wake_readers(&mut self) {
        self.readers.drain(..).for_each(|reader| reader.fill(()));
    }

    /// Returns true for a raw stream that can still bring data. An aborted stream that has ended stays in the session
    /// only to repeat its error.
    pub(super) fn is_open_raw(&self) -> bool {
        let is_over = self.fin && self.reset.is_some();
        self.is(StreamKind::Raw) && !is_over
    }

    /// Judges the byte that has come with the FIN. `None` if the FIN has come alone.
    pub(super) fn take_end_mark(&mut self, mark: Option<u8>) {
        if mark != Some(END_FINISHED) {
            self.reset.get_or_insert(Reset::WithoutCode);
        }
    }

    /// Registers the calling thread as waiting for new bytes, and returns the slot on which it must
    /// wait. Does not block. Returns an error if too many threads already wait.
    fn wait(&mut self) -> RawRead {
        // Removes the readers that have stopped waiting. A waiting thread holds a second `Arc` of its slot.
        self.readers.retain(|other| Arc::strong_count(other) > 1);
        if self.readers.len() >= MAX_READERS {
            let why = "too many threads read this stream";
            return RawRead::Done(Err(io::Error::other(why)));
        }

        let reader = Arc::new(Slot::default());
        self.readers.push(Arc::clone(&reader));
        RawRead::Wait(reader)
    }
}

impl Session {
    /// Resets this node's sending half of the peer's stream `id`, because no application accepts it.
    #[cold]
    pub(super) fn reset_half(&mut self, id: u64) {
        self.early_refusals.remove(&id);
        self.outbox.adopt_raw(id, "");
        self.outbox.abort(id, NOBODY_TAKES_IT);
    }

    /// Offers the raw stream `id` to the application `app`. Returns `false` if this node has no application with that
    /// name.
    #[cold]
    pub(super) fn offer_raw(&mut self, turn: &mut Turn<'_>, id: u64, app: &str) -> bool {
        if !turn.host.take_stream(app, id) {
            return false;
        }

        self.outbox.adopt_raw(id, app);
        if self.early_refusals.remove(&id) {
            self.outbox.refuse(id, NOBODY_TAKES_IT);
        }
        true
    }

    /// Handles the frame `Refused`: the peer wants no more data on a stream.
    #[cold]
    pub(super) fn on_refused(&mut self, id: u64) {
        if self.is_yet_to_open(id) && self.early_refusals.len() < MAX_RAW_STREAMS {
            self.early_refusals.insert(id);
        }
        self.outbox.refuse(id, NOBODY_TAKES_IT);
        self.pace.must_send = true;
    }

    /// Handles the frame `Aborted`: the peer has aborted its direction of a raw stream.
    #[cold]
    pub(super) fn on_aborted(&mut self, aborted: &Aborted) -> Result<(), Refusal> {
        let id = aborted.stream;
        if self.is_yet_to_open(id) {
            // The peer announces an abort only after QUIC has allowed the stream. So an honest peer stays within
            // QUIC's limit.
            let unopened = self
                .incoming()
                .filter(|(_, it)| !it.is(StreamKind::Raw) && it.reset.is_some())
                .count();
            if unopened as u64 >= self.config.max_bidi_streams {
                return Err(refusal(CloseCode::Protocol));
            }

            let place = self.streams.entry(id).or_default();
            place.get_or_insert_with(Incoming::unopened);
        }

        if let Some(Some(incoming)) = self.streams.get_mut(&id) {
            incoming.reset = Some(Reset::Code(aborted.code));
            incoming.wake_readers();
            self.discard_aborted(id);
        }
        Ok(())
    }

    /// Returns true if the peer has opened the stream, but its preamble has not been handled yet. A control frame about
    /// a stream can overtake the stream's first bytes.
    fn is_yet_to_open(&mut self, id: u64) -> bool {
        if !self.is_theirs(id) {
            return false;
        }
        match self.streams.get(&id) {
            Some(Some(incoming)) => !incoming.is(StreamKind::Raw),
            Some(None) => false,
            None => !self.has_received_all(id),
        }
    }

    /// Drops the bytes that have arrived on an aborted raw stream, so that the writer gets room for the stream's end.
    #[cold]
    pub(super) fn discard_aborted(&mut self, id: u64) {
        let Some(Some(incoming)) = self.streams.get(&id) else {
            return;
        };
        if !incoming.is_open_raw() || incoming.reset.is_none() || incoming.refused {
            return;
        }

        let has_ended = self.discard(id) != Reading::Waiting;
        if let Some(Some(incoming)) = self.streams.get_mut(&id) {
            incoming.leftover = Vec::new();
            incoming.fin = has_ended;
        }
    }

    /// Reads bytes from the raw stream `id` into `buffer`, for an application.
    pub(crate) fn read_raw(&mut self, id: u64, buffer: &mut [u8]) -> RawRead {
        let Some(Some(incoming)) = self.streams.get_mut(&id) else {
            return RawRead::Done(Ok(0));
        };
        if incoming.refused {
            return RawRead::Done(Ok(0));
        }

        match incoming.reset {
            // The frame with the code is on its way.
            Some(Reset::WithoutCode) if self.outbox.aborts_in_band => return incoming.wait(),
            Some(reset) => return RawRead::Done(Err(reset.error())),
            None => {}
        }

        if !incoming.leftover.is_empty() {
            let count = incoming.leftover.len().min(buffer.len());
            buffer[..count].copy_from_slice(&incoming.leftover[..count]);
            incoming.leftover.drain(..count);
            return RawRead::Done(Ok(count));
        }

        if incoming.fin {
            self.streams.remove(&id);
            return RawRead::Done(Ok(0));
        }

        match read_quic(&mut self.quic, id, buffer) {
            Ok((count, false)) => {
                incoming.progress.read_bytes += count as u64;
                self.read_bytes += count as u64;
                if self.read_bytes >= self.config.stream_window / 4 {
                    self.pace.must_send = true;
                }
                return RawRead::Done(Ok(count));
            }
            Ok((mut count, true)) => {
                self.pace.must_send = true;
                incoming.fin = true;
                if self.outbox.marks_ends {
                    incoming.take_end_mark(buffer[..count].last().copied());
                    count = count.saturating_sub(1);
                }
                if count > 0 && incoming.reset.is_none() {
                    return RawRead::Done(Ok(count));
                }
            }
            Err(quiche::Error::Done) => {
                // The application has read all bytes that have arrived. That has freed room in the
                // flow-control window, and this node must tell the peer.
                if self.read_bytes > 0 {
                    self.pace.must_send = true;
                }
                return incoming.wait();
            }
            // This node has opened the stream, but has not sent anything on it yet. So QUIC does not
            // know the stream yet, and the peer cannot have sent data.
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
        self.read_raw(id, buffer)
    }

    /// Stops reading a raw stream, because the application wants no more bytes from it.
    pub(crate) fn stop_raw(&mut self, id: u64) {
        let Some(Some(incoming)) = self.streams.get_mut(&id) else {
            return;
        };
        incoming.wake_readers();

        let mut is_over = incoming.fin;
        if !is_over && !incoming.refused {
            incoming.leftover = Vec::new();
            incoming.refuse(id, &mut self.outbox);
            is_over = self.discard(id) != Reading::Waiting;
        }
        if is_over {
            self.streams.remove(&id);
        }
    }

    /// Drops the state of a raw stream that the application no longer reads. Until this call, the session keeps that
    /// state even after the connection has ended, so that the application can read the remaining bytes.
    pub(crate) fn forget_raw(&mut self, id: u64) {
        self.streams.remove(&id);
    }
}
