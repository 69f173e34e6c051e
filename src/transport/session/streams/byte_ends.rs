//! Handles the beginning and the end of byte streams: it accepts or refuses those of the peer,
//! takes the peer's control frames about them, and reports those that are lost.

use std::time::{Duration, Instant};

use super::{byte_read::Reset, incoming::Incoming};
use crate::{
    delivery::stream::DROPPED_UNREAD,
    error::StreamError,
    observe::counts::DropReason,
    schedule::buffers::STREAM_BYTES,
    transport::{
        common::notice::Notice,
        session::{Cycle, Host, Refusal, Session, outbox::byte_table::ByteStream, refusal},
    },
    wire::{
        close::{CloseCode, CloseReason},
        control::{Aborted, Control, Done, StreamRefusal},
        framing::StreamKind,
    },
};

/// Refused streams are reported at most this often, so that their events do not crowd out others.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// About the memory that an ended connection keeps for as long as one of its streams is left.
const ENDED_CONNECTION_BYTES: usize = 128 << 10;

impl Session {
    /// Gives the peer's new byte stream to the application `app`, or refuses it.
    #[cold]
    pub(super) fn open_byte_stream_of_peer(
        &mut self,
        cycle: &mut Cycle<'_>,
        id: u64,
        incoming: &mut Incoming,
        app: &str,
    ) {
        let taken = if self.outbox.byte_streams().peer_may_open(app) {
            cycle.host.take_stream(app, id)
        } else {
            cycle.host.count_dropped(app, DropReason::InboxFull, 1);
            Err(StreamRefusal::Overloaded)
        };

        let Err(refusal) = taken else {
            self.outbox.adopt_byte_stream(id, app);
            self.note_new_stream();
            return;
        };

        incoming.refused = true;
        self.outbox.push_control(Control::Done(Done {
            stream: id,
            refusal: refusal as u32,
            ..Done::default()
        }));
        // The peer may be waiting for bytes from this node.
        self.outbox.abort_unadopted(id);
    }

    /// Ends both directions of a stream that the application has dropped. With a code, the sending
    /// one is aborted.
    pub(crate) fn drop_byte_stream(&mut self, id: u64, abort: Option<u64>) {
        self.outbox.byte_streams_mut().begin_release(id);
        self.stop_byte_stream(id, None);

        let byte_stream = self.outbox.byte_streams().get(id);
        let has_ignored_bytes = byte_stream.is_some_and(ByteStream::has_ignored_bytes);
        match abort {
            Some(code) => self.outbox.abort_byte_stream(id, code),
            None if has_ignored_bytes => self.outbox.abort_byte_stream(id, DROPPED_UNREAD),
            None => self.outbox.finish_byte_stream(id),
        }
        self.outbox.release_byte_stream(id);
    }

    /// Handles the frame `Refused`: the peer wants no more messages on a stream.
    #[cold]
    pub(crate) fn on_refused(&mut self, host: &dyn Host, stream: u64) {
        if let Some(refused) = self.outbox.messages_in_flight(stream) {
            host.count_refused(&refused);
        }
        self.on_done(Done {
            stream,
            ..Done::default()
        });
    }

    /// Handles the frame `Done`: the peer reads no more of a byte stream.
    #[cold]
    pub(crate) fn on_done(&mut self, done: Done) {
        if self.outbox.byte_streams().get(done.stream).is_none() && self.is_yet_to_open(done.stream)
        {
            self.outbox.byte_streams_mut().note_early(done);
        }
        self.outbox.note_done(done);
        self.path.pace.must_send = true;
    }

    /// Handles the frame `Aborted`: the peer has aborted its direction of a byte stream.
    #[cold]
    pub(crate) fn on_aborted(&mut self, aborted: &Aborted) -> Result<(), Refusal> {
        let id = aborted.stream;
        if self.is_yet_to_open(id) {
            // The peer announces an abort only after QUIC has allowed the stream. So an honest peer
            // stays within QUIC's limit.
            let unopened = self
                .incoming()
                .filter(|(_, it)| !it.is(StreamKind::ByteStream) && it.reset.is_some())
                .count();
            if unopened as u64 >= self.config.max_bidi_streams {
                return Err(refusal(CloseCode::Protocol));
            }

            let place = self.inbound.streams.entry(id).or_default();
            place.get_or_insert_with(Incoming::unopened);
        }

        if let Some(Some(incoming)) = self.inbound.streams.get_mut(&id) {
            incoming.reset = Some(Reset::Code(aborted.code));
            incoming.wake_readers();
            self.discard_aborted(id);
        }
        Ok(())
    }

    /// Returns true if the peer has opened the stream, but its preamble has not been handled yet. A
    /// control frame about a stream can overtake the stream's first bytes.
    fn is_yet_to_open(&mut self, id: u64) -> bool {
        if !self.is_theirs(id) {
            return false;
        }
        match self.inbound.streams.get(&id) {
            Some(Some(incoming)) => !incoming.is(StreamKind::ByteStream),
            Some(None) => false,
            None => !self.has_received_all(id),
        }
    }

    /// Returns when the streams that the peer has refused must be reported.
    pub(crate) fn refusals_due(&self) -> Option<Instant> {
        if !self.outbox.byte_streams().has_refusals() {
            return None;
        }
        self.inbound
            .refusals_reported_at
            .map(|at| at + REPORT_INTERVAL)
    }

    /// Reports the streams that the peer has refused, if it is time for that.
    #[cold]
    pub(crate) fn report_refusals_if_due(&mut self, now: Instant) {
        if self.refusals_due().is_none_or(|at| now >= at) {
            self.inbound.refusals_reported_at = Some(now);
            self.report_refusals();
        }
    }

    fn report_refusals(&mut self) {
        for ((app, refusal), streams) in self.outbox.byte_streams_mut().take_refusals() {
            let cause = StreamError::refused(refusal, &app);
            self.notices.push_back(Notice::StreamsLost {
                app,
                streams,
                cause,
            });
        }
    }

    /// Reports the streams that the end of the connection cuts off, and charges the inboxes for
    /// those that stay readable.
    #[cold]
    pub(crate) fn end_byte_streams(&mut self, host: &mut dyn Host, reason: &CloseReason) {
        self.report_refusals();
        let Some(peer) = self.peer.clone() else {
            return;
        };

        let is_own_shutdown = *reason == CloseReason::Local(CloseCode::Shutdown);
        for (app, streams) in self.outbox.byte_streams().incomplete(is_own_shutdown) {
            let cause = StreamError::Disconnected {
                peer: peer.clone(),
                reason: reason.clone(),
            };
            self.notices.push_back(Notice::StreamsLost {
                app,
                streams,
                cause,
            });
        }

        let held = self.outbox.byte_streams().held_of_peer();
        for id in &held {
            let leftover = self.incoming_at(*id).map_or(0, |it| it.leftover.len());
            let unread = leftover + self.quic.stream_readable_len(*id, usize::MAX);
            let bytes = unread + STREAM_BYTES + ENDED_CONNECTION_BYTES / held.len();
            self.outbox
                .byte_streams_mut()
                .charge_leftover(*id, |app| host.keep_stream(app, bytes));
        }
    }
}
