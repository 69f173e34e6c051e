//! Stores the data that waits to be sent on one connection, and this node's requests that wait for a reply.
//!
//! Any thread can add data. The thread that sends next gives all waiting data to QUIC, so one packet can contain the
//! data of many threads.
//!
//! A *unit* is one message, request or reply of an application. Control frames and sync frames are units too. A
//! connection has these outgoing streams:
//!
//! - one control stream for the protocol between the nodes, for example for health pings
//! - up to three streams for each application: one for messages, one for requests and one for replies
//! - one stream for each sync
//! - the *raw* streams, on which applications send plain bytes
//! - separate streams for some large requests and replies, so that small ones do not wait for them
//!
//! A large message has no stream of its own, because the messages of an application must stay in order.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    abort::Abort,
    pace::MIN_ROOM_BYTES,
    send_buffer::SendBuffer,
    send_stream::{
        Confirmation, MAX_QUEUED_BYTES, MAX_SMALL_BYTES, SendStream, Unit, fits_process,
    },
    withdrawal::Withdrawal,
};
use crate::{
    delivery::{inbox::MAX_APPS, stream::Given},
    transport::{
        buffers,
        calls::Awaited,
        quic::{DATAGRAM_QUEUE, Quic},
        slot::Slot,
    },
    wire::{
        control::{Control, Window},
        framing::{self, StreamKind},
    },
};

/// The maximum number of raw streams that the applications of one node may open on a connection. The
/// [`connection_window`](crate::transport::Config::connection_window) must have room for the unread bytes of all these
/// streams.
pub(crate) const MAX_RAW_STREAMS: usize = 64;

/// The maximum number of this node's raw streams that may wait for the peer to allow more streams. A dropped stream no
/// longer counts towards [`MAX_RAW_STREAMS`], but it stays in the outbox until QUIC takes it. Without this limit, such
/// streams would pile up while the peer is slow, and each of them makes every turn of the connection longer.
const MAX_WAITING_RAW_STREAMS: usize = MAX_RAW_STREAMS;

/// If the send queue for replies is full, a handler thread waits for room. But if the peer has accepted no replies for
/// this long, the thread drops its reply. The thread can then handle the requests of other peers.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// If a stream's send queue is full, a sending thread waits. The thread is woken when this many bytes of the queue are
/// free. Waking it for less room would waste time.
const ROOM_WORTH_WAKING_FOR: usize = MAX_QUEUED_BYTES / 4;

/// The maximum number of bytes that may wait on the control stream, which carries for example health pings.
/// If more bytes wait, this node closes the connection, because the peer probably does not read them.
pub(crate) const MAX_CONTROL_QUEUED_BYTES: usize = 256 << 10;

/// The maximum number of streams that one node may use for applications on a connection. Each application has one
/// stream for messages, one for requests and one for replies. The library's three internal applications need five more
/// streams: two of these applications use requests and replies, and one uses only messages.
pub(crate) const MAX_APP_STREAMS: usize = 3 * MAX_APPS + 5;

/// The maximum number of *refusals* that this node remembers for a connection. A refusal means that the peer has
/// rejected an application's stream of messages, because the peer does not have that application.
///
/// Beyond this limit, this node forgets the oldest refusal. The limit is far above [`MAX_APPS`], so the oldest refusal
/// is probably for an application that this node has removed.
pub(crate) const MAX_REFUSALS: usize = 16 * MAX_APPS;

/// A request or reply with more bytes than this is *large*: it does not fit into one frame. It can
/// get its own stream, so that it does not delay smaller ones.
const MAX_IN_LINE_BYTES: usize = framing::MAX_FRAME_BYTES;

/// The maximum number of large requests that have their own streams at the same time. A request is
/// large if it needs more than one frame. Further ones use the application's usual request stream.
///
/// The total size of the requests on their own streams is at most `max_message_bytes`. This bounds
/// the peer's memory for incomplete requests. The same two limits apply to large replies.
pub(crate) const MAX_LARGE_STREAMS: usize = 8;

/// If more bytes than this wait on the control stream, this node sends no `Withdrawn` frames. These frames are
/// optional: they only save the peer some work, by telling it that a caller no longer waits for a reply.
pub(super) const MAX_BYTES_FOR_OPTIONAL: usize = MAX_CONTROL_QUEUED_BYTES / 4;

/// The id of the control stream, which carries the protocol between the nodes. This is always the first stream of the
/// node that has opened the connection (RFC 9000 §2.1).
pub(crate) const CONTROL: u64 = 0;

/// The QUIC priority of all streams. The outbox itself serves urgent streams first; see `urgency`.
///
/// With different QUIC priorities, quiche 0.30 can stall. If data is declared lost but is then
/// acknowledged, its stream stays in quiche's send queue with nothing to send. That stream blocks
/// all streams of lower priority until it gets new data.
pub(super) const PRIORITY: u8 = 127;

/// Returns the urgency of a stream. A lower number is more urgent: the outbox gives QUIC that stream's data first.
fn urgency(kind: StreamKind) -> u8 {
    match kind {
        StreamKind::Control => 0,
        StreamKind::Requests | StreamKind::Replies => 64,
        StreamKind::Sync => 96,
        // Streams with the same urgency take turns. So a large request or reply does not hold up messages.
        StreamKind::Messages | StreamKind::LargeRequest | StreamKind::LargeReply => 127,
        StreamKind::Raw => 192,
    }
}

/// The largest capacity that `Outbox::requests` keeps when it becomes empty.
const MAX_SPARE_REQUESTS: usize = 64;

/// Why a raw stream cannot be opened now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoRoomForRaw {
    /// The applications of this node already use [`MAX_RAW_STREAMS`] streams.
    TooMany,
    /// Earlier streams still wait for the peer; see [`MAX_WAITING_RAW_STREAMS`].
    MustWait,
}

/// A request that has a stream of its own.
pub(super) struct LargeRequest {
    pub(super) stream: u64,
    bytes: usize,
}

/// The place of a stream in the order in which the outbox serves the streams. The fields are compared from first to
/// last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    urgency: u8,
    /// True if the stream has had its turn in this round.
    was_served: bool,
    id: u64,
}

/// The data that waits to be sent on a connection, and this node's requests that wait for a reply.
#[derive(Default)]
pub(crate) struct Outbox {
    is_dialer: bool,
    next_uni: u64,
    next_bidi: u64,
    /// The streams on which this node sends, sorted by id. They are usually few, so a list is faster than a map.
    pub(super) streams: Vec<SendStream>,
    /// The unanswered large requests that have their own streams. The key is the id of the request.
    pub(super) large: BTreeMap<u64, LargeRequest>,
    max_message_bytes: usize,
    /// The aborts of streams that QUIC has not taken yet.
    pub(super) aborts: Vec<Abort>,
    /// Datagrams that applications want to send.
    pub(crate) datagrams: VecDeque<Vec<u8>>,
    /// The size of the largest datagram that fits into one packet on this network path.
    pub(crate) max_datagram: usize,
    /// The number of messages that the peer has refused, and that no `SendStream` counts any more. A
    /// message moves here when its refusal is reported to the application, or its stream is removed.
    /// `Outbox::unacknowledged` includes this number.
    refused: u64,
    /// True if each direction of a raw stream ends with an extra byte that the application does not see; see
    /// [`Hello::marks_ends`](crate::wire::control::Hello::marks_ends).
    pub(super) marks_ends: bool,
    /// See [`Hello::aborts_in_band`](crate::wire::control::Hello::aborts_in_band).
    pub(super) aborts_in_band: bool,
    /// The reference count of this `Arc` shows whether a finished raw stream has unacknowledged data.
    /// The last buffer of each finished stream holds a clone. QUIC drops that buffer when the peer
    /// acknowledges it.
    ending: Arc<()>,
    send_buffer: SendBuffer,
    /// The window of every stream while the peer throttles this node; see [`windows`](super::windows).
    pub(super) throttled_window: Option<u64>,
    /// The id of the stream that last gave data to QUIC. Streams are served round robin, beginning after this id.
    last_served: u64,
    /// A scratch buffer in which [`write`](Self::write) sorts the streams. Reusing it saves an allocation per call.
    order: Vec<Rank>,
    /// The number of raw streams that applications of this node have opened and still use.
    open_raws: usize,
    /// True if the connection has ever had a raw stream.
    pub(crate) had_raws: bool,
    /// This node's requests that wait for a reply. The peer normally answers the oldest ones first.
    pub(crate) requests: VecDeque<Awaited>,
    /// The earliest deadline in `requests`. Blocking requests are left out, because their callers
    /// handle the timeout themselves.
    pub(crate) next_expiry: Option<Instant>,
    /// Counts the peer's requests that an *inline* handler has yet to answer. An inline handler runs on the thread that
    /// has read the request.
    pub(crate) answering: usize,
    /// The ids of the peer's requests that this node has not answered yet. Requests for inline
    /// handlers are not in this set; `answering` counts those.
    pub(crate) asked: BTreeSet<u64>,
    /// How many replies this node still expects from the peer, as last reported to the peer. `Some`
    /// only if the peer is leaving the cluster. This node then sends it no new requests.
    pub(crate) reported_unanswered: Option<usize>,
    /// The number of replies that the peer still expects from this node. The peer reports this number while this node
    /// is leaving the cluster. `None` if the peer has not reported it.
    pub(crate) peer_awaits: Option<u64>,
    /// Threads that wait for room to write plain bytes to a stream. Filling a slot wakes its thread.
    pub(crate) writers: Vec<Arc<Slot<()>>>,
    /// True if the outbox or the session's phase has changed. Threads that wait for such a change must then be woken.
    pub(crate) has_changed: bool,
    /// True if a stream may have room again, so that the threads in `writers` must try again.
    pub(crate) has_room: bool,
}

impl Outbox {
    pub(crate) fn new(is_dialer: bool, max_message_bytes: usize) -> Self {
        Self {
            is_dialer,
            // The dialling node (the QUIC client) opens streams with even ids, and the other node with odd ids.
            // Unidirectional ids have bit 1 set (RFC 9000 §2.1). The dialling node's bidirectional ids start at 4 here,
            // because the control stream has the id 0.
            next_uni: if is_dialer { 2 } else { 3 },
            next_bidi: if is_dialer { 4 } else { 1 },
            max_message_bytes,
            max_datagram: MIN_ROOM_BYTES,
            ..Self::default()
        }
    }

    /// Returns true if this node has opened the stream. Bit 0 of the id says so (RFC 9000 §2.1).
    fn is_ours(&self, id: u64) -> bool {
        (id & 1 == 0) == self.is_dialer
    }

    pub(super) fn get(&self, id: u64) -> Option<&SendStream> {
        self.streams.get(index(&self.streams, id).ok()?)
    }

    fn remove(&mut self, id: u64) -> Option<SendStream> {
        Some(self.streams.remove(index(&self.streams, id).ok()?))
    }

    /// Returns the stream `id`. If it is missing, adds it with an empty application name.
    fn find_or_add(&mut self, id: u64, kind: StreamKind) -> &mut SendStream {
        let at = index(&self.streams, id).unwrap_or_else(|_| {
            if self.is_ours(id) {
                self.add(SendStream::open(id, kind, &Arc::default()))
            } else {
                self.add(SendStream::answer(id, kind, &Arc::default()))
            }
        });
        &mut self.streams[at]
    }

    /// Adds a stream, and returns its index.
    fn add(&mut self, stream: SendStream) -> usize {
        let (Ok(at) | Err(at)) = index(&self.streams, stream.id);
        self.streams.insert(at, stream);
        at
    }

    /// Queues a frame on the control stream.
    pub(crate) fn push_control(&mut self, frame: Control) {
        let stream = self.find_or_add(CONTROL, StreamKind::Control);
        framing::encode_unit(&[], &frame.encode_to_vec(), |frame| stream.push(frame));
    }

    pub(super) fn control_bytes(&self) -> usize {
        self.get(CONTROL).map_or(0, |control| control.queued_bytes)
    }

    /// Returns whether the connection must close, because the peer does not read its control frames.
    pub(crate) fn is_flooded(&self) -> bool {
        self.control_bytes() > MAX_CONTROL_QUEUED_BYTES
    }

    /// If the peer is leaving the cluster, tells it how many replies this node still expects. The peer
    /// delays its leave until it has sent them, up to a time limit. Sends nothing if the number has not
    /// changed.
    pub(crate) fn report_unanswered(&mut self) {
        let count = self.requests.len();
        if self
            .reported_unanswered
            .is_some_and(|reported| reported != count)
        {
            self.reported_unanswered = Some(count);
            let requests = count as u64;
            self.push_control(Control::Unanswered(requests));
        }
    }

    fn existing(&mut self, kind: StreamKind, app: &Arc<str>) -> Option<&mut SendStream> {
        self.streams.iter_mut().find(|it| it.is_of(kind, app))
    }

    /// Returns the stream on which the application sends data of this kind. Creates the stream if there is
    /// none.
    fn app(&mut self, kind: StreamKind, app: &Arc<str>) -> &mut SendStream {
        let known = self.streams.iter().position(|it| it.is_of(kind, app));
        let at = known.unwrap_or_else(|| {
            // Opens the stream even if that exceeds `MAX_APP_STREAMS`. `make_place` can fail to make
            // room while a closed application still has busy streams.
            self.make_place();
            let id = take_id(&mut self.next_uni);
            self.add(SendStream::open(id, kind, app))
        });
        &mut self.streams[at]
    }

    /// Makes room for one more application stream. If there are already `MAX_APP_STREAMS`, ends the oldest idle one.
    /// Returns `false` if there is no room and no stream is idle.
    #[cold]
    fn make_place(&mut self) -> bool {
        use StreamKind::{Messages, Replies, Requests};
        let live: Vec<&mut SendStream> = self
            .streams
            .iter_mut()
            .filter(|stream| {
                let is_of_app = matches!(stream.kind, Messages | Requests | Replies);
                is_of_app && !stream.fin && stream.stopped.is_none()
            })
            .collect();
        if live.len() < MAX_APP_STREAMS {
            return true;
        }

        let Some(idle) = live.into_iter().find(|stream| stream.is_settled()) else {
            return false;
        };

        idle.fin = true;
        true
    }

    /// Returns the stream of the application's messages, but only if the peer has refused that stream. The peer does so
    /// if it has no such application.
    fn refused(&mut self, app: &Arc<str>) -> Option<&mut SendStream> {
        self.existing(StreamKind::Messages, app)
            .filter(|stream| stream.stopped.is_some())
    }

    /// Forgets that the peer has refused the message stream of the local application `app`. The next
    /// message then opens a new stream. Returns how many refused messages `app` has not been told about
    /// yet, or `None` if the peer has not refused the stream.
    pub(crate) fn take_refusal(&mut self, app: &Arc<str>) -> Option<u64> {
        let id = self.refused(app)?.id;
        let unreported = self.remove(id)?.unacknowledged();
        self.refused += unreported;
        Some(unreported)
    }

    /// Returns how many messages of the local application `app` the peer has refused. The caller must
    /// report them to `app`, because the next call does not count them again. Returns `None` if the
    /// peer has not refused the message stream of `app`.
    #[cold]
    pub(crate) fn report_refused(&mut self, app: &Arc<str>) -> Option<u64> {
        let stream = self.refused(app)?;
        let messages = stream.unacknowledged();
        stream.sent = stream.acknowledged;
        self.refused += messages;
        Some(messages)
    }

    /// Marks one message of `app` that the peer has refused as reported to `app`. If it was the last
    /// unreported one, removes the refused stream, so that the next message opens a new stream.
    #[cold]
    pub(crate) fn report_one_refused(&mut self, app: &Arc<str>) {
        let Some(stream) = self.refused(app) else {
            return;
        };
        let unreported = stream.unacknowledged();
        if unreported > 0 {
            stream.sent -= 1;
            self.refused += 1;
        }
        if unreported <= 1 {
            self.take_refusal(app);
        }
    }

    /// Returns how many messages of the application the peer has acknowledged, and how many this node has sent.
    pub(crate) fn messages_of(&mut self, app: &Arc<str>) -> (u64, u64) {
        self.existing(StreamKind::Messages, app)
            .map_or((0, 0), |stream| (stream.acknowledged, stream.sent))
    }

    /// Registers `slot` to receive the outcome of the application's last queued message, for example that the peer has
    /// received or refused it.
    #[cold]
    pub(crate) fn confirm(&mut self, app: &Arc<str>, slot: &Arc<Slot<Confirmation>>) {
        if let Some(stream) = self.existing(StreamKind::Messages, app) {
            let last = (stream.sent, Arc::clone(slot));
            stream.confirmations.push(last);
        }
    }

    /// Notes that the first `count` messages of a stream have reached the application's inbox at the peer.
    pub(crate) fn acknowledge(&mut self, id: u64, count: u64) {
        if let Some(stream) = find(&mut self.streams, id) {
            // A faulty peer can acknowledge more messages than this node has sent. The excess does not count.
            stream.acknowledged = stream.acknowledged.max(count.min(stream.sent));
            stream.confirm(stream.acknowledged, Confirmation::Received);
            self.has_changed = true;
        }
    }

    /// Handles the peer's frame `Window`. The stream may have ended meanwhile.
    pub(super) fn set_window(&mut self, window: &Window) {
        if let Some(stream) = find(&mut self.streams, window.stream) {
            stream.window_end = Some(window.end);
        }
    }

    /// Stops sending on a message stream or a raw stream, because the peer wants no more data on it.
    /// Drops the unsent bytes. Also aborts the stream, so that it no longer counts towards the peer's
    /// limit for open streams. Does nothing for other kinds of streams.
    #[cold]
    pub(crate) fn refuse(&mut self, id: u64, code: u64) {
        let Some(stream) = self.get(id) else {
            return;
        };
        let may_be_refused = matches!(stream.kind, StreamKind::Messages | StreamKind::Raw);
        if may_be_refused && stream.stopped.is_none() {
            self.aborts.push(Abort::after_refusal(id, code));
            self.stop(id, code);
        }
    }

    /// Notes that the peer wants no more data on a stream. If this node has finished writing, removes the stream. If
    /// not, keeps the stream, so that the next write returns an error.
    #[cold]
    fn stop(&mut self, id: u64, code: u64) {
        let Some(stream) = find(&mut self.streams, id) else {
            return;
        };
        stream.clear();
        stream.confirm(1, Confirmation::Refused);
        stream.confirm(u64::MAX, Confirmation::Dropped);
        stream.stopped = Some(code);
        self.has_room = true;
        if stream.fin || stream.kind.is_single() {
            self.remove(id);
        } else {
            self.forget_refused();
        }
    }

    /// If the peer has refused more than [`MAX_REFUSALS`] message streams, forgets the oldest of them.
    #[cold]
    fn forget_refused(&mut self) {
        let refused: Vec<&SendStream> = self
            .streams
            .iter()
            .filter(|it| it.kind == StreamKind::Messages && it.stopped.is_some() && !it.fin)
            .collect();
        if refused.len() > MAX_REFUSALS {
            let oldest = Arc::clone(&refused[0].app);
            self.take_refusal(&oldest);
        }
    }

    /// Queues a message, request or reply of an application. `request` is the id, if it is a request.
    ///
    /// Returns `false` if the stream's queue is full, or if the process has reached its memory limit for all send
    /// queues. The caller must then try again. It is woken when this stream has room again, but not when another
    /// connection frees memory. So the caller must also retry periodically.
    pub(crate) fn offer(
        &mut self,
        kind: StreamKind,
        app: &Arc<str>,
        unit: &Unit<'_>,
        request: Option<u64>,
    ) -> bool {
        let bytes = unit.bytes();
        let fits = fits_process(bytes);
        if self.goes_alone(kind, bytes) {
            if fits {
                self.push_alone(app, unit, request);
            }

            return fits;
        }
        let stream = self.app(kind, app);
        let has_room = fits && stream.has_room(bytes);
        if has_room {
            stream.push_unit(unit, request);
        } else {
            stream.is_awaited = true;
        }
        has_room
    }

    /// Queues a short reply that the node itself has written, for example an error. Ignores the limit for
    /// waiting bytes.
    pub(crate) fn push_reply(&mut self, app: &Arc<str>, unit: &Unit<'_>) {
        self.app(StreamKind::Replies, app).push_unit(unit, None);
    }

    /// Returns true if the send queue has room for more replies of `app`. While it has none, this node
    /// must not read more requests for `app`.
    pub(crate) fn takes_replies(&mut self, app: &Arc<str>) -> bool {
        let Some(stream) = self.existing(StreamKind::Replies, app) else {
            return true;
        };
        let has_room = stream.queued_bytes <= MAX_QUEUED_BYTES && fits_process(0);
        if !has_room {
            stream.is_awaited = true;
        }
        has_room
    }

    /// Returns whether a handler thread may keep waiting to queue its reply. The thread must give up if the peer has
    /// accepted no replies for [`STUCK_AFTER`].
    #[cold]
    pub(crate) fn may_wait_for_room(&mut self, app: &Arc<str>, now: Instant) -> bool {
        let stream = self.app(StreamKind::Replies, app);
        // `STUCK_AFTER` applies only if this stream's own queue is full. If the reply waits only because the process is
        // at its memory limit, the peer is not to blame.
        stream.queued_bytes <= MAX_QUEUED_BYTES
            || now < *stream.stuck_since.get_or_insert(now) + STUCK_AFTER
    }

    /// Returns whether the send queue has room for a `NoHandler` reply, which tells the peer that this
    /// node has no handler for `app`.
    ///
    /// Even if the process is at its memory limit, the queue may hold 1/16 of `MAX_QUEUED_BYTES`. So
    /// this peer still gets an answer when other peers have used up the memory.
    #[cold]
    pub(crate) fn has_room_for_no_handler(&mut self, app: &Arc<str>, bytes: usize) -> bool {
        let max = if fits_process(bytes) {
            MAX_QUEUED_BYTES
        } else {
            MAX_QUEUED_BYTES / 16
        };
        match self.existing(StreamKind::Replies, app) {
            Some(stream) => stream.queued_bytes + bytes <= max,
            None => self.make_place(),
        }
    }

    /// Returns whether a request or reply of this size gets its own stream. Only a large one does, and
    /// only while the number and the total size of such streams stay within their limits.
    fn goes_alone(&self, kind: StreamKind, unit_bytes: usize) -> bool {
        if unit_bytes <= MAX_IN_LINE_BYTES {
            return false;
        }

        let (count, bytes) = match kind {
            StreamKind::Requests => {
                let sizes = self.large.values().map(|request| request.bytes);
                (self.large.len(), sizes.sum::<usize>())
            }
            StreamKind::Replies => {
                let replies = self
                    .streams
                    .iter()
                    .filter(|it| it.kind == StreamKind::LargeReply);
                let sizes = replies.clone().map(|stream| stream.unit_bytes);
                (replies.count(), sizes.sum())
            }
            _ => return false,
        };
        count == 0 || (count < MAX_LARGE_STREAMS && bytes + unit_bytes <= self.max_message_bytes)
    }

    #[cold]
    fn push_alone(&mut self, app: &Arc<str>, unit: &Unit<'_>, request: Option<u64>) {
        let id = take_id(&mut self.next_uni);
        let kind = if let Some(request) = request {
            self.large.insert(
                request,
                LargeRequest {
                    stream: id,
                    bytes: unit.bytes(),
                },
            );
            StreamKind::LargeRequest
        } else {
            StreamKind::LargeReply
        };

        let mut stream = SendStream::open(id, kind, app);
        stream.unit_bytes = unit.bytes();
        stream.push_unit(unit, request);
        stream.fin = true;
        self.add(stream);
    }

    /// Notes who waits for the reply to a request.
    pub(crate) fn expect_reply(&mut self, awaited: Awaited) {
        let expiries = [self.next_expiry, awaited.waiter.expires_at()];
        self.next_expiry = expiries.into_iter().flatten().min();
        self.requests.push_back(awaited);
    }

    /// Removes a request whose reply has arrived. Returns the caller that waits for the reply.
    pub(crate) fn answered(&mut self, request: u64) -> Option<Awaited> {
        self.large.remove(&request);
        let at = self.requests.iter().position(|it| it.id == request)?;
        let awaited = self.requests.remove(at);
        if self.requests.is_empty() {
            self.requests.shrink_to(MAX_SPARE_REQUESTS);
        }
        awaited
    }

    /// Starts a sync. Queues this node's `frames` on a new stream, and returns the id of the stream.
    #[cold]
    pub(crate) fn start_sync(&mut self, frames: &[Vec<u8>]) -> u64 {
        let id = take_id(&mut self.next_bidi);
        self.finish_sync(id, frames);
        id
    }

    /// Queues `frames` on the sync stream `id`, and ends this node's direction of the stream after them.
    #[cold]
    pub(crate) fn finish_sync(&mut self, id: u64, frames: &[Vec<u8>]) {
        let stream = self.find_or_add(id, StreamKind::Sync);
        for frame in frames {
            framing::encode_unit(&[], frame, |frame| stream.push(frame));
        }
        stream.fin = true;
    }

    /// Returns the ids of the sync streams on which this node sends.
    pub(crate) fn syncs(&self) -> impl Iterator<Item = u64> + '_ {
        self.streams
            .iter()
            .filter(|stream| stream.kind == StreamKind::Sync)
            .map(|stream| stream.id)
    }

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
    pub(crate) fn adopt_raw(&mut self, id: u64) {
        self.find_or_add(id, StreamKind::Raw);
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

    /// Aborts this node's direction of a raw stream or of a large request. Drops the bytes that wait.
    pub(crate) fn abort(&mut self, id: u64, code: u64) {
        // If the peer has refused the stream, `refuse` has already aborted it.
        if let Some(stream) = self.remove(id)
            && stream.stopped.is_none()
        {
            self.aborts.push(Abort::of(&stream, code));
        }
        self.has_room = true;
    }

    /// Returns true if nothing is left to send on the stream `id`. This includes a stream that is gone,
    /// or that the peer has stopped.
    pub(crate) fn is_written(&self, id: u64) -> bool {
        self.get(id)
            .is_none_or(|stream| stream.is_empty() || stream.stopped.is_some())
    }

    /// Returns whether anything waits to be sent.
    pub(crate) fn has_work(&self) -> bool {
        self.streams.iter().any(SendStream::has_work)
            || !self.aborts.is_empty()
            || !self.datagrams.is_empty()
    }

    /// Queues a datagram of an application. Returns `false` if the queue is full.
    pub(crate) fn push_datagram(&mut self, datagram: Vec<u8>) -> bool {
        let has_room = self.datagrams.len() < DATAGRAM_QUEUE;
        if has_room {
            self.datagrams.push_back(datagram);
        }
        has_room
    }

    /// Gives QUIC as many bytes as QUIC accepts. Urgent streams come first. Streams with the same urgency are served
    /// round robin. Otherwise, one stream could use up the connection's flow-control window, which all streams share.
    ///
    /// Drops datagrams that do not fit into a packet on this network path.
    pub(crate) fn write(&mut self, quic: &mut Quic) -> Written {
        let mut written = Written::default();
        if !self.aborts.is_empty() {
            self.write_aborts(quic, &mut written);
        }

        while let Some(datagram) = self.datagrams.pop_front() {
            if quic.is_dgram_send_queue_full() {
                self.datagrams.push_front(datagram);
                break;
            }

            written.pieces += 1;
            written.bytes += datagram.len();
            written.has_app_data = true;
            if datagram.len() > self.max_datagram || quic.dgram_send_buf(datagram).is_err() {
                // The datagram no longer fits into a packet on this network path.
                written.lost_datagrams += 1;
            }
        }

        self.send_buffer.resize(quic);
        // Streams with the same urgency are served round robin, starting after `last_served`. So none
        // of them starves if QUIC accepts only a little data in each call.
        let mut order = std::mem::take(&mut self.order);
        for stream in self.streams.iter().filter(|it| it.has_work()) {
            order.push(Rank {
                urgency: urgency(stream.kind),
                was_served: stream.id <= self.last_served,
                id: stream.id,
            });
        }

        order.sort_unstable();

        for class in order.chunk_by(|a, b| a.urgency == b.urgency) {
            let mut has_more = true;
            while has_more {
                has_more = false;
                for rank in class {
                    if self.write_frame(quic, rank.id, &mut written) {
                        has_more = true;
                    }
                }
            }
        }

        order.clear();
        self.order = order;
        written
    }

    /// Gives QUIC at most one piece of a stream's data. Returns `true` if QUIC might take more data in another call.
    fn write_frame(&mut self, quic: &mut Quic, id: u64, written: &mut Written) -> bool {
        let Some(stream) = find(&mut self.streams, id).filter(|s| s.has_work()) else {
            return false;
        };
        if !stream.opened {
            // This call opens the stream. It fails if the peer does not allow another stream now. Then the
            // stream must wait.
            if quic.stream_priority(id, PRIORITY, true).is_err() {
                return false;
            }

            stream.opened = true;
        }
        // `stream_send_zc` below consumes the data even if it returns an error. So this code first checks how many
        // bytes QUIC accepts.
        let mut capacity = match quic.stream_capacity(id) {
            Ok(capacity) => capacity,
            Err(quiche::Error::StreamStopped(code)) => {
                self.stop(id, code);
                return true;
            }
            // The peer has refused the stream and ended its own direction. So the stream no longer exists.
            Err(quiche::Error::InvalidStreamState(_)) => {
                self.stop(id, 0);
                return true;
            }
            // Any other error means that the connection has ended. The QUIC library remembers the reason.
            Err(_) => return false,
        };

        // Small amounts skip the limit of the send buffer, so that they do not wait for a bulk transfer.
        let is_control = stream.kind == StreamKind::Control;
        let is_bulk = stream.queued_bytes > MAX_SMALL_BYTES && !is_control;
        if is_bulk && self.send_buffer.is_full() {
            return false;
        }
        if !is_control && let Some(window) = self.throttled_window {
            capacity = capacity.min(stream.room_in(window));
        }

        let mut piece = stream
            .queue
            .pop_front()
            .unwrap_or_else(|| stream.take_tail());
        if piece.len() > capacity {
            stream.queue.push_front(piece.split_off(capacity));
        }
        if piece.is_empty() && !stream.is_empty() {
            return false;
        }

        let bytes = piece.len();
        let fin = stream.fin && stream.is_empty();
        if is_bulk {
            piece = self.send_buffer.count(piece);
        }

        match quic.stream_send_zc(id, piece, fin) {
            Ok((taken, _)) => debug_assert_eq!(taken, bytes, "QUIC has room for the piece"),
            // The piece fits into the stream's `capacity`, so an error means that the connection has ended.
            Err(_) => {
                stream.taken(bytes);
                return false;
            }
        }

        stream.wrote(bytes);
        self.last_served = id;
        written.pieces += 1;
        written.bytes += bytes;
        if !matches!(stream.kind, StreamKind::Control | StreamKind::Sync) {
            written.has_app_data = true;
        }

        // Waiting threads must be woken in two cases: the stream's queue is now empty, or a thread waits to write and
        // the queue has enough room again.
        let is_done = fin || stream.is_empty();
        let has_room = stream.queued_bytes + ROOM_WORTH_WAKING_FOR <= MAX_QUEUED_BYTES;
        if is_done || (stream.is_awaited && has_room) {
            if stream.is_awaited {
                stream.is_awaited = false;
                self.has_room = true;
            }

            self.has_changed = true;
        }
        let has_more = !stream.is_empty();
        if fin {
            self.remove(id);
        }
        has_more
    }

    /// Returns true if no data waits to be sent and the peer has acknowledged all messages. Ignores raw
    /// streams, and the node's own streams: control and syncs.
    pub(crate) fn is_written_out(&self) -> bool {
        use StreamKind::{Control, Raw, Sync};
        self.streams
            .iter()
            .filter(|it| !matches!(it.kind, Raw | Control | Sync))
            .all(SendStream::is_settled)
    }

    /// Returns true if the outbox holds no data of this `kind` for `app`. For messages, the peer must also have
    /// acknowledged them all.
    pub(crate) fn has_written_out(&mut self, kind: StreamKind, app: &Arc<str>) -> bool {
        self.existing(kind, app)
            .is_none_or(|stream| stream.is_settled())
    }

    /// Returns true if all requests in both directions have been answered. Of this node's requests,
    /// only those with an id below `next` count.
    pub(crate) fn has_answered(&self, next: u64) -> bool {
        self.requests.iter().all(|it| it.id >= next)
            && self.answering == 0
            && self.asked.is_empty()
            && self.peer_awaits.is_none_or(|replies| replies == 0)
    }

    /// Returns how many messages the peer has not acknowledged.
    pub(crate) fn unacknowledged(&self) -> u64 {
        let waiting = self.streams.iter().map(SendStream::unacknowledged);
        self.refused + waiting.sum::<u64>()
    }

    /// Returns the unacknowledged messages of each application that has some.
    #[cold]
    pub(crate) fn unacknowledged_by_app(&self) -> impl Iterator<Item = Undelivered> + '_ {
        // The filter need not check the kind of stream, because only streams of messages have a count above 0.
        self.streams
            .iter()
            .filter(|it| it.unacknowledged() > 0)
            .map(|stream| Undelivered {
                app: Arc::clone(&stream.app),
                messages: stream.unacknowledged(),
                was_refused: stream.stopped.is_some(),
            })
    }

    /// Drops all waiting data. Returns the requests that wait for a reply.
    #[cold]
    pub(crate) fn close(&mut self) -> VecDeque<Awaited> {
        self.has_room = true;
        // Drops the waiting data now, because it counts towards the memory limit of the process.
        self.streams = Vec::new();
        self.send_buffer.close();
        self.large.clear();
        self.aborts.clear();
        self.datagrams.clear();
        self.refused = 0;
        std::mem::take(&mut self.requests)
    }

    /// Withdraws the requests that have expired. Ignores a request if a thread blocks on its reply, because that thread
    /// handles the timeout itself.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(Awaited, Withdrawal)> {
        if self.next_expiry.is_none_or(|at| now < at) {
            return Vec::new();
        }

        let ids: Vec<u64> = self
            .requests
            .iter()
            .filter(|it| it.waiter.expires_at().is_some_and(|at| at <= now))
            .map(|awaited| awaited.id)
            .collect();
        let expired = ids.iter().filter_map(|id| self.withdraw(*id)).collect();
        self.next_expiry = self
            .requests
            .iter()
            .filter_map(|it| it.waiter.expires_at())
            .min();
        expired
    }
}

/// Messages of one application that have not reached the peer's inbox.
pub(crate) struct Undelivered {
    pub(crate) app: Arc<str>,
    pub(crate) messages: u64,
    /// True if the peer has no such application.
    pub(crate) was_refused: bool,
}

/// Describes the data that [`Outbox::write`] has given to QUIC.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Written {
    /// The number of bytes that QUIC has taken.
    pub(crate) bytes: usize,
    /// The number of datagrams and chunks of stream data that QUIC has taken.
    pub(crate) pieces: usize,
    /// True if some of the data came from an application.
    pub(crate) has_app_data: bool,
    /// The number of datagrams that were dropped because they no longer fit into a packet on this
    /// network path.
    pub(crate) lost_datagrams: u64,
}

/// Returns the stream `id`. This is not a method of [`Outbox`], because callers use other fields of
/// the outbox while they borrow the stream.
fn find(streams: &mut [SendStream], id: u64) -> Option<&mut SendStream> {
    streams.get_mut(index(streams, id).ok()?)
}

fn index(streams: &[SendStream], id: u64) -> Result<usize, usize> {
    streams.binary_search_by_key(&id, |it| it.id)
}

/// Returns the id for a new stream, and advances `next`. The ids of one type differ by 4 (RFC 9000 §2.1).
fn take_id(next: &mut u64) -> u64 {
    let id = *next;
    *next += 4;
    id
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "some time is as good as another")]

    use super::*;

    #[test]
    fn a_peer_that_takes_no_replies_is_waited_for_once_and_one_that_others_crowd_out_always() {
        let app: Arc<str> = "app".into();
        let mut outbox = Outbox::new(true, 16 << 20);
        assert!(outbox.takes_replies(&app) && outbox.is_written_out());
        let now = Instant::now();
        let later = now + STUCK_AFTER;
        assert!([now, later].map(|at| outbox.may_wait_for_room(&app, at)) == [true; 2]);
        let reply = [7; 60_000];
        let unit = Unit::new(&[], &reply);
        while outbox.offer(StreamKind::Replies, &app, &unit, None) {}
        assert!(!outbox.takes_replies(&app));
        assert!([now, later].map(|at| outbox.may_wait_for_room(&app, at)) == [true, false]);
    }
}
