//! Decides what becomes of a stream that the peer has opened, once its preamble has arrived.

use super::{incoming::Incoming, read::is_bidirectional};
use crate::{
    transport::{
        common::config::MAX_LARGE_STREAMS,
        session::{
            Cycle, Phase, Refusal, Session,
            life::drain::Drain,
            outbox::{self, CONTROL},
            protocol,
        },
    },
    wire::{
        control::{MAX_CONTROL_BYTES, MAX_HELLO_BYTES},
        framing::{self, FramingError, Preamble, StreamKind},
    },
};

impl Session {
    /// Handles the preamble of an incoming stream: the first bytes, which name the stream's kind
    /// and application. Returns `false` if the stream cannot be opened yet, so the caller must
    /// retry later.
    #[cold]
    pub(super) fn open(
        &mut self,
        cycle: &mut Cycle<'_>,
        id: u64,
        incoming: &mut Incoming,
        preamble: &Preamble,
    ) -> Result<bool, Refusal> {
        let max_message = self.config.max_message_bytes;
        let kind = preamble.kind;
        let (fits, max_unit) = match kind {
            StreamKind::Control if matches!(self.phase, Phase::Enrolling { .. }) => {
                (id == CONTROL, MAX_CONTROL_BYTES)
            }
            StreamKind::Control => (id == CONTROL, MAX_HELLO_BYTES),
            StreamKind::Sync => (id != CONTROL && is_bidirectional(id), MAX_CONTROL_BYTES),
            StreamKind::ByteStream => (id != CONTROL && self.is_theirs(id), 0),
            StreamKind::Messages => (!is_bidirectional(id), max_message),
            // Requests and replies. The limit allows for a request header, which is longer than a
            // reply header.
            _ => (
                !is_bidirectional(id),
                max_message + framing::REQUEST_HEAD_BYTES,
            ),
        };

        if !fits {
            return Err(protocol(FramingError::Preamble));
        }

        incoming.decoder.set_max_unit_bytes(max_unit);
        if kind == StreamKind::ByteStream {
            if !self.may_deliver() {
                return Ok(false);
            }
            self.open_byte_stream_of_peer(cycle, id, incoming, &preamble.app);
        } else if kind.is_single() {
            // If the peer already has too many streams for large requests or replies, the new
            // stream waits. This is no protocol error: the peer may have ended an older stream,
            // whose last packet is still in flight.
            return Ok(self.may_open(kind));
        } else if !self.may_open(kind) {
            return Err(protocol(FramingError::Preamble));
        } else if kind == StreamKind::Messages && self.phase.is_parked() {
            incoming.drop_rest();
        } else if kind == StreamKind::Messages {
            incoming.order = cycle.host.open_messages(&preamble.app);
            if incoming.order.is_none() {
                incoming.refuse(id, &mut self.outbox);
            }
        }
        Ok(true)
    }

    /// Returns true if the peer may open another stream of this kind. Refused streams do not count,
    /// because they need no memory.
    ///
    /// The peer limits itself to `MAX_APP_STREAMS` streams for messages, requests and replies
    /// together. This node accepts twice as many, because the start of a new stream can arrive
    /// before the end of an old one.
    fn may_open(&self, kind: StreamKind) -> bool {
        use StreamKind::{ByteStream, LargeReply, LargeRequest, Messages, Replies, Requests};
        let (same, max): (&[StreamKind], _) = match kind {
            StreamKind::Control | StreamKind::Sync | ByteStream => return true,
            LargeRequest => (&[LargeRequest], MAX_LARGE_STREAMS),
            LargeReply => (&[LargeReply], MAX_LARGE_STREAMS),
            _ => (&[Messages, Requests, Replies], 2 * outbox::MAX_APP_STREAMS),
        };
        let live = self
            .incoming()
            .filter(|(_, stream)| same.iter().any(|kind| stream.is(*kind)) && !stream.refused);
        live.count() < max
    }

    /// Gives applications the byte streams that wait for the reactor, because the connection is
    /// about to end. QUIC has acknowledged their bytes, so the peer may take them for delivered.
    #[cold]
    pub(crate) fn open_waiting_byte_streams(&mut self, cycle: &mut Cycle<'_>) {
        self.inbound.is_open = true;
        let waiting: Vec<u64> = self
            .incoming()
            .filter(|(_, it)| {
                it.is_waiting
                    && it
                        .preamble
                        .as_ref()
                        .is_some_and(|it| it.kind == StreamKind::ByteStream)
            })
            .map(|(id, _)| id)
            .collect();

        for id in waiting {
            self.phase = Phase::Draining(Drain::default());
            if let Some(mut incoming) = self.inbound.streams.remove(&id).flatten() {
                let leftover = std::mem::take(&mut incoming.leftover);
                if self.decode(cycle, id, &mut incoming, &leftover).is_ok() {
                    self.inbound.streams.insert(id, Some(incoming));
                }
            }
        }
    }
}
