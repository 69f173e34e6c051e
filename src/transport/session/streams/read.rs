//! Reads the streams on which the peer sends data.
//!
//! This module decodes the received bytes into *units*. A unit is one message, request or reply of
//! an application. The frames that nodes exchange for their own work are units too. If an
//! application's inbox is full, the unit waits in this module. Meanwhile, this node does not read
//! more from the stream. So QUIC's flow control slows the peer down.
//!
//! On a *byte stream*, applications exchange plain bytes instead of units. Applications read these
//! bytes themselves; see [`byte_read`](super::byte_read).

use std::{borrow::Cow, collections::BTreeMap};

use super::incoming::{Incoming, Reading};
use crate::{
    observe::rows::Side,
    transport::{
        common::notice::Notice,
        quic::Quic,
        session::{
            Cycle, Host, MAX_KEPT_NOTICES, Phase, Refusal, Session, Taken, outbox::CONTROL,
            protocol, refusal,
        },
    },
    wire::{
        close::CloseCode,
        framing::{self, FramingError, Preamble, StreamKind},
    },
};

/// The maximum memory for the unfinished units of one application on one connection, as a multiple
/// of the maximum message size. A unit is unfinished if it has arrived only partly, or if its inbox
/// has no room for it. Above this limit, this node closes the connection. An honest peer stays
/// below: it can have a message, a request and a reply unfinished, and as much again on the streams
/// for large requests and for large replies.
const MAX_PARTIAL_UNITS: usize = 6;

/// quiche lists a byte stream as readable for as long as its application leaves bytes unread. If it
/// lists more streams than this, the session clears the list, so that each cycle need not visit
/// them all again.
const MAX_UNREAD_LISTED: usize = 16;

pub(super) fn is_bidirectional(stream: u64) -> bool {
    stream & 2 == 0
}

impl Session {
    /// Returns the streams on which the peer sends data. The result lacks the stream that `visit`
    /// is reading right now, because `visit` temporarily takes it out of `self.inbound.streams`.
    pub(crate) fn incoming(&self) -> impl Iterator<Item = (u64, &Incoming)> {
        self.inbound
            .streams
            .iter()
            .filter_map(|(id, stream)| Some((*id, stream.as_deref()?)))
    }

    pub(crate) fn incoming_at(&self, id: u64) -> Option<&Incoming> {
        self.inbound.streams.get(&id)?.as_deref()
    }

    /// Returns true if the peer has opened the stream and both nodes may send on it. Bit 0 of the
    /// id shows which node has opened the stream (RFC 9000 §2.1).
    pub(super) fn is_theirs(&self, stream: u64) -> bool {
        is_bidirectional(stream) && (stream & 1 == 0) != (self.side == Side::Dialed)
    }

    /// Prepares to receive data on a stream that this node opens. On such a stream, the peer's data
    /// does not begin with a [`Preamble`]. So the caller must name the kind of the stream and the
    /// application.
    #[cold]
    pub(crate) fn expect(&mut self, id: u64, kind: StreamKind, app: &str, max_unit_bytes: usize) {
        let app = app.to_owned();
        let mut incoming = Incoming::new(max_unit_bytes);
        incoming.preamble = Some(Preamble { kind, app });
        self.inbound.streams.insert(id, Some(Box::new(incoming)));
    }

    pub(crate) fn read_streams(&mut self, cycle: &mut Cycle<'_>) {
        if matches!(self.phase, Phase::Handshaking { .. }) {
            return;
        }

        let readable = self.quic.readable();
        if readable.len() > 0 {
            self.path.acks.note_data();
        }
        if readable.len() > MAX_UNREAD_LISTED && self.may_deliver() {
            // quiche lists a stream again when it was read empty and gets new bytes.
            while self.quic.stream_readable_next().is_some() {}
        }

        let mut stalled = Vec::new();
        if !self.inbound.stalled.is_empty() {
            stalled = self.take_stalled();
        }

        let news = readable.filter(|id| !stalled.contains(id));
        // Takes the buffer out of `cycle`, because decoded units borrow the buffer while other
        // functions change `cycle`.
        let piece = std::mem::take(&mut cycle.piece);
        for id in news.chain(stalled.iter().copied()) {
            if let Err(Refusal { code, reason }) = self.visit(cycle, piece, id) {
                self.close_for(code, reason);
                return;
            }
        }

        if self.is_stalled() {
            self.wake_for_oldest_request();
        }
    }

    /// Returns the streams whose reading was paused. The oldest request comes first, so that a
    /// series of small ones cannot keep a large one out of the inbox.
    #[cold]
    fn take_stalled(&mut self) -> Vec<u64> {
        // Reading them opens their flow-control windows. QUIC must tell the peer so, even if no
        // packet has arrived.
        self.path.pace.must_send = true;

        let mut stalled = Vec::from_iter(std::mem::take(&mut self.inbound.stalled));
        stalled.sort_by_key(|id| self.inbound.streams.get(id)?.as_ref()?.blocked_request());
        stalled
    }

    /// Returns true if this node must pause reading the stream, because too many notices wait for
    /// the reactor. The control stream and the sync streams cause such notices. They are
    /// bidirectional, so only bidirectional streams pause.
    fn is_crowded(&self, id: u64) -> bool {
        self.notices.len() > MAX_KEPT_NOTICES && is_bidirectional(id)
    }

    /// Returns true if applications may get what the peer sends. That waits for the reactor's
    /// `Command::Deliver`, so that a handler finds its caller among the members, and a connection
    /// on which to answer.
    pub(super) fn may_deliver(&self) -> bool {
        // Once the peer has closed, whatever still waits would be lost.
        (self.phase.is_in_use() || self.phase.is_draining())
            && (self.inbound.is_open || self.quic.peer_error().is_some())
    }

    /// Reads a stream. Does nothing if it is too early to read this stream, for example during the
    /// handshake.
    fn visit(&mut self, cycle: &mut Cycle<'_>, piece: &mut [u8], id: u64) -> Result<(), Refusal> {
        let may_read = match self.phase {
            Phase::Handshaking { .. } | Phase::Ended(_) => false,
            // Until this node knows the peer, it reads only the control stream, on which the peer
            // sends its name.
            Phase::Enrolling { .. }
            | Phase::Hello { .. }
            | Phase::Approving { .. }
            | Phase::Ready { .. } => id == CONTROL,
            // This node reads the control stream and the sync streams, which are bidirectional.
            // Byte streams are bidirectional too, but `Session::open` holds them back.
            Phase::Up | Phase::InUse | Phase::Draining(_) => {
                is_bidirectional(id) || self.may_deliver()
            }
        };

        if !may_read {
            return Ok(());
        }
        if self.is_crowded(id) {
            self.inbound.stalled.insert(id);
            return Ok(());
        }

        let place = self.inbound.streams.entry(id).or_default();
        if let Some(byte_stream) = place
            && byte_stream.is(StreamKind::ByteStream)
            && !byte_stream.refused
        {
            // The bytes stay in the QUIC library until the application reads them.
            byte_stream.wake_readers();
            if byte_stream.reset.is_some() {
                self.discard_aborted(id);
            }

            return Ok(());
        }
        let incoming = place.take();
        if incoming.is_none() && !self.quic.stream_readable(id) {
            // The stream was readable when `read_streams` began, but the application has since read
            // it to its end.
            self.inbound.streams.remove(&id);
            return Ok(());
        }

        let mut incoming = incoming.unwrap_or_else(Incoming::unopened);
        match self.read(cycle, piece, id, &mut incoming)? {
            Reading::Waiting => {
                // The reader of a byte stream is its application.
                if !incoming.is(StreamKind::ByteStream) {
                    incoming.progress.note_caught_up();
                }
                self.put_back(cycle.host, id, incoming)
            }
            Reading::Stalled => {
                self.inbound.stalled.insert(id);
                self.put_back(cycle.host, id, incoming)
            }
            end @ (Reading::Finished | Reading::Reset) => self.end_incoming(id, &incoming, end),
        }
    }

    /// Keeps a stream that has not ended. Fails if the peer has made this node hold too many
    /// incomplete units.
    fn put_back(
        &mut self,
        host: &dyn Host,
        id: u64,
        mut incoming: Box<Incoming>,
    ) -> Result<(), Refusal> {
        incoming.charge_unit(host, self.unit_window());
        let is_large = incoming.partial_bytes() > framing::MAX_FRAME_BYTES;
        self.inbound.streams.insert(id, Some(incoming));
        self.note_read(id);
        if !is_large {
            return Ok(());
        }

        let max = MAX_PARTIAL_UNITS * self.config.max_message_bytes;
        let all: usize = self.incoming().map(|(_, it)| it.partial_bytes()).sum();
        if all > max && self.most_partial_bytes(host) > max {
            return Err(refusal(CloseCode::Overloaded));
        }
        Ok(())
    }

    /// Returns the bytes in unfinished units of the application that has the most. All names that
    /// are not registered count as one application, so that a peer gains nothing by inventing them.
    #[cold]
    fn most_partial_bytes(&self, host: &dyn Host) -> usize {
        let mut by_app: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, stream) in self
            .incoming()
            .filter(|(_, it)| !it.is(StreamKind::ByteStream))
        {
            let app = if host.has_app(stream.app()) {
                stream.app()
            } else {
                ""
            };
            *by_app.entry(app).or_default() += stream.partial_bytes();
        }
        by_app.into_values().max().unwrap_or(0)
    }

    /// Forgets a stream that the peer has finished or reset.
    fn end_incoming(&mut self, id: u64, incoming: &Incoming, end: Reading) -> Result<(), Refusal> {
        self.inbound.streams.remove(&id);
        if id == CONTROL && end == Reading::Finished {
            // The peer must not end the control stream before the connection ends.
            return Err(protocol(FramingError::Short));
        }
        if incoming.preamble.is_none() && self.is_theirs(id) {
            // The peer has ended the stream before its preamble (the header that names the kind of
            // stream) was complete. This node must end its own direction too, or the stream would
            // stay open.
            self.outbox.abort_unadopted(id);
        }

        if incoming.is(StreamKind::LargeRequest) && incoming.frames == 0 {
            self.count(|counts| counts.requests_withdrawn += 1);
        }
        if incoming.is(StreamKind::Sync) {
            // The reactor must know that the sync has ended, even if the sync has failed.
            self.notices.push_back(Notice::SyncEnd {
                stream: id,
                is_whole: end == Reading::Finished,
            });
        }

        self.path.pace.must_send = true;
        Ok(())
    }

    fn read(
        &mut self,
        cycle: &mut Cycle<'_>,
        piece: &mut [u8],
        id: u64,
        incoming: &mut Incoming,
    ) -> Result<Reading, Refusal> {
        if let Some(unit) = incoming.blocked.take()
            && self.deliver(cycle, id, incoming, Cow::Owned(unit))?
        {
            return Ok(Reading::Stalled);
        }

        let leftover = std::mem::take(&mut incoming.leftover);
        if self.decode(cycle, id, incoming, &leftover)? {
            return Ok(Reading::Stalled);
        }

        loop {
            if incoming.is(StreamKind::ByteStream) && !incoming.refused {
                return Ok(Reading::Waiting);
            }
            if incoming.refused && !incoming.fin {
                return Ok(self.discard(id));
            }
            if incoming.fin {
                return incoming.judge_end(id);
            }

            if self.is_crowded(id) || self.throttle_partial_unit(cycle, id, incoming)? {
                return Ok(Reading::Stalled);
            }

            let length = match read_quic(&mut self.quic, id, piece) {
                Ok((length, fin)) => {
                    incoming.fin = fin;
                    incoming.progress.note_taken(length);
                    length
                }
                Err(quiche::Error::Done) => return Ok(Reading::Waiting),
                // The peer has reset the stream, or the stream no longer exists.
                Err(_) => return Ok(Reading::Reset),
            };

            if self.decode(cycle, id, incoming, &piece[..length])? {
                return Ok(Reading::Stalled);
            }

            // A short read means that quiche has no more bytes of this stream, so another call is
            // unnecessary.
            if length < piece.len() && !incoming.fin && !incoming.refused {
                return Ok(Reading::Waiting);
            }
        }
    }

    /// Decodes the bytes into messages, requests and replies, and delivers them. Returns `true` if
    /// this node must stop reading the stream for now.
    pub(super) fn decode(
        &mut self,
        cycle: &mut Cycle<'_>,
        id: u64,
        incoming: &mut Incoming,
        mut input: &[u8],
    ) -> Result<bool, Refusal> {
        if incoming.refused || (input.is_empty() && !incoming.is_waiting) {
            return Ok(false);
        }

        if incoming.preamble.is_none() {
            incoming.preamble = incoming.decoder.preamble(&mut input).map_err(protocol)?;
            incoming.is_waiting = true;
        }
        if incoming.is_waiting {
            let Some(preamble) = incoming.preamble.clone() else {
                return Ok(false);
            };

            incoming.is_waiting = !self.open(cycle, id, incoming, &preamble)?;
            if incoming.is_waiting || preamble.kind == StreamKind::ByteStream {
                incoming.leftover = input.to_vec();
                if incoming.fin && !incoming.is_waiting {
                    let mark = incoming.leftover.pop();
                    incoming.take_end_mark(mark);
                }
                return Ok(incoming.is_waiting);
            }
        }

        while !incoming.refused
            && let Some(unit) = incoming.decoder.unit(&mut input).map_err(protocol)?
        {
            incoming.frames += 1;
            if input.is_empty() {
                self.path.acks.note_unit(unit.len());
            }

            if incoming.frames > 1 && incoming.kind().is_some_and(StreamKind::is_single) {
                return Err(protocol(FramingError::TooLarge));
            }

            if self.deliver(cycle, id, incoming, unit)? {
                incoming.leftover = input.to_vec();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Delivers a unit: a message, a request, a reply, a control frame or a sync frame. Returns
    /// `true` if the application has no room for it now, so that the stream must wait. Refuses the
    /// stream if no application wants it.
    fn deliver(
        &mut self,
        cycle: &mut Cycle<'_>,
        id: u64,
        incoming: &mut Incoming,
        unit: Cow<'_, [u8]>,
    ) -> Result<bool, Refusal> {
        let bytes = unit.len();
        match self.hand_over(cycle, id, incoming, unit)? {
            Taken::Yes => incoming.assembly = None,
            Taken::Late(inbox, ticket) => {
                incoming.assembly = None;
                incoming.hold_confirmation(inbox, ticket);
            }
            Taken::Later(unit) => incoming.blocked = Some(unit),
            Taken::Unwanted => incoming.refuse(id, &mut self.outbox),
        }
        if incoming.blocked.is_some() {
            return Ok(true);
        }
        self.note_freed(bytes);
        Ok(false)
    }

    /// Drops all bytes that have arrived on a stream. Returns the new state of the stream.
    #[cold]
    pub(super) fn discard(&mut self, id: u64) -> Reading {
        self.path.pace.must_send = true;
        loop {
            match self.quic.stream_discard(id, framing::MAX_FRAME_BYTES) {
                Ok((_, true)) => return Reading::Finished,
                Ok((0, false)) | Err(quiche::Error::Done) if self.quic.stream_finished(id) => {
                    return Reading::Finished;
                }
                Ok((0, false)) | Err(quiche::Error::Done) => return Reading::Waiting,
                // quiche does not know the stream yet, because neither node has sent anything on
                // it.
                Err(quiche::Error::InvalidStreamState(_)) if !self.quic.stream_closed(id) => {
                    return Reading::Waiting;
                }
                Ok((bytes, false)) => {
                    if let Some(memory) = &mut self.guest_memory {
                        memory.note_discarded(id, bytes);
                    }
                }
                Err(_) => return Reading::Reset,
            }
        }
    }

    /// Finds streams whose end has arrived but was not reported by quiche. That happens to some
    /// FINs (see [`read_quic`]), and to a reset that follows a FIN. Adds the streams to `stalled`,
    /// so that the next call of `read_streams` reads them.
    #[cold]
    pub(crate) fn find_missed_ends(&mut self) {
        let open: Vec<u64> = self
            .incoming()
            .filter(|(_, stream)| !stream.fin)
            .map(|(id, _)| id)
            .collect();
        for id in open {
            if self.has_received_all(id) {
                self.inbound.stalled.insert(id);
            }
        }
    }

    /// Returns true if quiche has nothing more to give on this stream, and never will.
    pub(super) fn has_received_all(&mut self, id: u64) -> bool {
        // `stream_finished` is also true for a stream that quiche does not know yet.
        match self.quic.stream_capacity(id) {
            Err(quiche::Error::InvalidStreamState(_)) => self.quic.stream_closed(id),
            _ => self.quic.stream_finished(id),
        }
    }
}

/// Reads a stream. Returns the number of bytes, and whether the stream has ended.
///
/// `stream_recv` of quiche 0.30.0 misses a FIN that comes with a retransmission of bytes that have
/// already arrived. So this function also asks `stream_finished`.
pub(super) fn read_quic(
    quic: &mut Quic,
    id: u64,
    buffer: &mut [u8],
) -> quiche::Result<(usize, bool)> {
    match quic.stream_recv(id, buffer) {
        Ok((0, false)) | Err(quiche::Error::Done) if quic.stream_finished(id) => Ok((0, true)),
        Ok((0, false)) => Err(quiche::Error::Done),
        received => received,
    }
}
