//! Opens, fills and finishes the *raw* streams, on which applications send plain bytes.

use std::{io, sync::Arc};

use super::{Outbox, find, take_id};
use crate::{
    delivery::stream::Given,
    transport::{
        buffers,
        session::send_stream::{
            MAX_QUEUED_BYTES, MAX_SMALL_BYTES, SendStream, fits_process, flow_of,
        },
    },
    wire::framing::{self, StreamKind},
};

/// The maximum number of raw streams that the applications of one node may open on a connection. The
/// [`connection_window`](crate::transport::Config::connection_window) must have room for the unread bytes of all these
/// streams.
pub(crate) const MAX_RAW_STREAMS: usize = 64;

/// The maximum number of this node's raw streams that may wait for the peer to allow more streams. A dropped stream no
/// longer counts towards [`MAX_RAW_STREAMS`], but it stays in the outbox until QUIC takes it. Without this limit, such
/// streams would pile up while the peer is slow, and each of them makes every turn of the connection longer.
const MAX_WAITING_RAW_STREAMS: usize = MAX_RAW_STREAMS;

/// Why a raw stream cannot be opened now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoRoomForRaw {
    /// The applications of this node already use [`MAX_RAW_STREAMS`] streams.
    TooMany,
    /// Earlier streams still wait for the peer; see [`MAX_WAITING_RAW_STREAMS`].
    MustWait,
}

impl Outbox {
    /// Opens a stream on which an application sends plain bytes, and returns its id.
    pub(crate) fn open_raw(&mut self, app: &Arc<str>) -> Result<u64, NoRoomForRaw> {
        if self.open_raws >= MAX_RAW_STREAMS {
            return Err(NoRoomForRaw::TooMany);
        }
        if self.waiting_raws() >= MAX_WAITING_RAW_STREAMS {
            return Err(NoRoomForRaw::MustWait);
        }

        self.open_raws += 1;
        self.had_raws = true;
        let id = take_id(&mut self.next_bidi);
        self.add(SendStream::open(id, StreamKind::Raw, app));
        Ok(id)
    }

    /// Returns how many of this node's raw streams, or aborts of its streams, QUIC has not taken yet.
    fn waiting_raws(&self) -> usize {
        let unopened = self
            .streams
            .iter()
            .filter(|it| it.kind == StreamKind::Raw && !it.opened)
            .map(|it| it.id);
        let aborted = self.aborts.iter().map(|it| it.id);
        unopened
            .chain(aborted)
            .filter(|id| self.is_ours(*id))
            .count()
    }

    /// Notes that the application has dropped a raw stream, which then no longer counts towards `MAX_RAW_STREAMS`.
    pub(crate) fn give_back_raw(&mut self, id: u64) {
        if self.is_ours(id) {
            self.open_raws = self.open_raws.saturating_sub(1);
        }
    }

    /// Returns true if this node can still send on a raw stream. Also returns true if a finished raw stream still has
    /// unacknowledged data.
    pub(crate) fn has_raws(&self) -> bool {
        self.is_ending() || self.streams.iter().any(|it| it.kind == StreamKind::Raw)
    }

    /// Adds a stream that the peer has opened, so that this node can send on it.
    pub(crate) fn adopt_raw(&mut self, id: u64, app: &str) {
        self.find_or_add(id, StreamKind::Raw).flow = flow_of(StreamKind::Raw, app);
        self.had_raws = true;
    }

    /// Queues the first part of `bytes`: as many bytes as there is room for, but at most 64 KiB. Returns the length of
    /// that part, or `None` if there is no room now.
    pub(crate) fn write_raw(&mut self, id: u64, bytes: Given<'_>) -> io::Result<Option<usize>> {
        let broken = |why: String| io::Error::new(io::ErrorKind::BrokenPipe, why);
        let Some(stream) = find(&mut self.streams, id).filter(|it| !it.fin) else {
            return Err(broken("this end of the stream is finished".to_owned()));
        };
        if let Some(code) = stream.stopped {
            let why = format!("the peer wants no more of the stream (code {code})");
            return Err(broken(why));
        }

        let room = MAX_QUEUED_BYTES
            .saturating_sub(stream.queued_bytes)
            .min(framing::MAX_FRAME_BYTES)
            .min(bytes.as_ref().len());
        if (room == 0 && !bytes.as_ref().is_empty()) || !fits_process(room) {
            stream.is_awaited = true;
            return Ok(None);
        }

        if room > 0 {
            match bytes {
                Given::Shared(bytes) if room > MAX_SMALL_BYTES => {
                    stream.push(buffers::lent(bytes.slice(..room)));
                }
                bytes => stream.push_bytes(&bytes.as_ref()[..room]),
            }
        }
        Ok(Some(room))
    }

    /// Ends this node's direction of a raw stream. The bytes that are already queued are still sent.
    pub(crate) fn finish_raw(&mut self, id: u64) {
        if self.get(id).is_some_and(|stream| stream.stopped.is_some()) {
            // `refuse` has already aborted this stream.
            self.remove(id);
        } else if let Some(stream) = find(&mut self.streams, id).filter(|it| !it.fin) {
            let last: &[u8] = if self.marks_ends {
                &[framing::END_FINISHED]
            } else {
                &[]
            };
            stream.push(buffers::end(last, &self.ending));
            stream.fin = true;
        }
        self.has_room = true;
    }

    /// Returns true if this node has finished writing to some raw stream, and the peer has not yet
    /// acknowledged all of its data. The stream's last buffer holds a clone of `ending` until then.
    ///
    /// In protocol version 1, that buffer is empty, so there is nothing to acknowledge. Any bulk data
    /// that quiche still holds counts instead.
    pub(crate) fn is_ending(&self) -> bool {
        if !self.marks_ends && self.had_raws && !self.send_buffer.is_empty() {
            return true;
        }
        Arc::strong_count(&self.ending) > 1
    }
}
