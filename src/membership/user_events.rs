//! Events of applications: small signed messages that all members deliver.
//!
//! This file decides which events are new, and gossips them. The module `cluster` also pushes them
//! over the connections, which is faster.
//!
//! The *origin* of an event is the node that created the event. If a node restarts, its new process
//! has a new boot id. Each process numbers its events from 1. Each event also has a *Lamport time*,
//! which is a number that orders the events of different nodes. Usually, it is higher than the
//! times of all events that the origin has received before.
//!
//! **At most once.** This node delivers each event at most one time, even if an attacker sends the
//! event again. For this purpose, this node has a [`Window`] for each process. The window stores
//! which of the last [`WINDOW`] event numbers this node has received. This node refuses an event in
//! these cases:
//!
//! - This node has received the same number before.
//! - The number is too old for the window.
//! - The event has a different boot id than the origin's record in the member table.
//! - The origin is dead, has left or is unknown.
//!
//! The caller first calls [`Swim::is_new_event`], and then verifies the signatures of new events.
//! So repeated events cost no verification.
//!
//! **Restarts.** This node keeps windows for two processes of each origin. One window is not enough
//! in this case:
//!
//! 1. The origin restarts. This node delivers some events of the new process.
//! 2. Another member sends a record that the old process signed. If this record has the higher
//!    version number, this node believes it. This node then refuses the events of the new process.
//! 3. The new process signs a record with an even higher version number. This node accepts its
//!    events again.
//!
//! With only one window for each origin, the old process's window could replace the new process's
//! window in step 2. After step 3, this node could then deliver the events from step 1 a second
//! time.
//!
//! **Forgotten processes.** This node cannot keep the windows of all processes forever. From all
//! removed windows together, it keeps only one number: the highest Lamport time of their delivered
//! events. If a process without a window sends an event, this node may have delivered that event
//! before. So this node refuses the event if its Lamport time is not higher than the stored number.
//!
//! Sometimes, this rule also refuses new events. If an origin has missed events of other members,
//! its Lamport times can be too low. This node then refuses the origin's new events, until the
//! origin hears of the missed events.
//!
//! **New members.** This node delivers no events from before it joined, even if another member
//! sends them again. When a peer adds this node to its member table, the peer notes the number of
//! its own last event. The peer sends that number and its Lamport time in a message
//! called [`EventClock`]: at the start of a connection and with each sync. This node refuses the
//! peer's events up to that number. It accepts later events, even if the peer created them before
//! the connection started.
//!
//! Some origins have not sent their [`EventClock`] to this node yet. For these origins, this node
//! uses the Lamport time in the first [`EventClock`] that it has received from any peer. This node
//! refuses their events up to that time.
//!
//! **Repair.** Gossip does not reach every member. In a big cluster where each member sends an
//! event `r` times, a member misses it with a probability of about `exp(-r)`. But members also ask
//! each other for missing records from time to time, in a *sync*. Each sync also contains the
//! events of the last two sync intervals, up to 64 KiB. So a member gets the events that it has
//! missed, even after a short network failure. One sync is not always enough, because the other
//! member can have missed the same event. So the next sync goes to a different member.
//!
//! **The Lamport clock.** Each node has a Lamport clock, which is the highest Lamport time that the
//! node knows. Each received event can advance the clock, but by at most [`MAX_LAMPORT_STEP`]. So a
//! member that sends a false time cannot move the clock to its maximum. If a false time advances
//! the clocks of only some members, the other clocks soon catch up. They follow the times in later
//! events.
//!
//! This node delivers an event even if its time is more than [`MAX_LAMPORT_STEP`] ahead of the
//! clock, because the signature is valid. But this node does not store such a time in the window.
//! Otherwise, a false time could become the number that this node keeps for forgotten processes.
//! This node would then refuse the events of every process without a window.
//!
//! **Spreading.** Events have their own queue. The maximum number of transmissions is the same for
//! an event and for a piece of membership news. The events with the fewest transmissions go first,
//! and among these, the oldest. If membership news is also waiting, each datagram gives the events
//! a credit: a quarter of the datagram's size. An event that is larger than this credit waits until
//! the credits of several datagrams are enough (deficit round robin, Shreedhar and Varghese 1995).
//! Events also get the space that membership news does not use. So neither queue can block the
//! other.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    error::EventError,
    names::{BootId, NodeId},
};

use super::{
    Event, EventClock, Query, SignedEvent, Swim, UserEvent, VerifiedEvent,
    message::{self, MAX_EVENTS},
    replay_window::{ReplayWindow, Sighting, WINDOW},
    spreading::MAX_PASSED_OVER,
};

/// The number of bytes that a signature and its protobuf fields add to an event.
const SIGNATURE_OVERHEAD_BYTES: usize = 72 + 8;

/// Queued events can overtake each other. So the anti-replay window must cover a full queue at the
/// origin plus one at a forwarding member.
const _: () = assert!((MAX_OWN_PENDING + MAX_PENDING_PER_ORIGIN) as u64 <= WINDOW);

/// The maximum number of replay windows for each origin (a node that creates events). Each window
/// detects the repeated events of one process of that node. The paragraph *Restarts* at the top of
/// this file explains why one window is not enough.
const MAX_PROCESSES: usize = 2;

/// The maximum number of this node's own events that wait to be gossiped, and so the largest burst.
/// At this limit, a new event replaces one that gossip has sent `MIN_OWN_TRANSMITS` times, or else
/// is refused. For a high sustained rate, send messages through an [`App`](crate::App) instead.
pub const MAX_OWN_PENDING: usize = 1_024;

/// How often this node gossips an event of its own before a new one may replace it. Those who have
/// it gossip it too. Without replacing, a full burst would block new events for minutes, because
/// all its events finish together.
const MIN_OWN_TRANSMITS: u32 = 2;

/// Replaces [`MAX_OWN_PENDING`] while a live member is older than [`WIDE_WINDOW_VERSION`]. Its
/// anti-replay window covers only 128 numbers, so it would refuse the events of a larger burst that
/// others have overtaken.
const MAX_OWN_PENDING_WITH_OLD_MEMBERS: usize = 64;

/// The first protocol version whose anti-replay window covers [`WINDOW`] numbers.
const WIDE_WINDOW_VERSION: u32 = 3;

/// The maximum number of queued events from one other node. If that node exceeds the limit, the
/// queue drops one of that node's events: the one that has been sent most often.
const MAX_PENDING_PER_ORIGIN: usize = MAX_OWN_PENDING;

/// The maximum number of events in the gossip queue, from all nodes together (at most 2 MiB). If
/// the queue is full, another node's new event replaces a queued one. This node's own events are
/// added even then.
pub const MAX_PENDING: usize = 2 * MAX_PENDING_PER_ORIGIN;

/// The maximum total size of the recent events that this node keeps, in bytes. Each sync sends
/// these events over the control stream of a connection. With this limit, they fill at most a
/// quarter of that stream's send queue.
const MAX_RECENT_BYTES: usize = 64 * 1_024;

/// An estimate of the memory that each recent event needs besides its payload and signature, in
/// bytes.
const RECENT_OVERHEAD_BYTES: usize = 100;

/// Events and membership news compete for room in gossip datagrams. If both are waiting, events get
/// `1 / SHARE` of the bytes on average.
const SHARE: usize = 4;

/// The maximum step by which one received Lamport time can advance this node's clock. No real
/// cluster sends so many events that a clock needs a larger step. A malicious member would have to
/// send a billion forged timestamps to move the clock to [`MAX_LAMPORT`].
const MAX_LAMPORT_STEP: u64 = 1 << 32;

/// The maximum value of the Lamport clock. The value is so low that additions to the clock never
/// overflow.
const MAX_LAMPORT: u64 = 1 << 62;

/// Shows whether an event is new, or why this node refuses the event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    New,
    /// The event is a duplicate: the anti-replay window has marked its number as seen. Events from
    /// shortly before this node joined count as seen too.
    Duplicate,
    /// This node cannot rule out that the event is a replay, for one of these reasons:
    ///
    /// - The event's number is too old for the anti-replay `Window`.
    /// - The event's Lamport time is at most `Window::floor`.
    /// - The event's boot id differs from the one in the record of its origin.
    Stale,
    /// The origin of the event is not a live member.
    Stranger,
}

/// Shows which events of one process this node refuses.
#[derive(Debug)]
struct Window {
    boot: BootId,
    /// The events that this node has received, or that are from before it joined.
    numbers: ReplayWindow,
    /// The highest Lamport time of the delivered events of the process `boot`. A time that was more
    /// than `MAX_LAMPORT_STEP` ahead of this node's Lamport clock does not count.
    delivered: u64,
    /// The window refuses events up to this Lamport time. They may be from before this node joined,
    /// or duplicates from a window that this node has removed.
    floor: u64,
}

impl Window {
    /// Creates a window for the process `boot`, which numbers its events from 1. The window refuses
    /// the events 1 to `highest`, and all events whose Lamport time is at most `floor`.
    fn new(boot: BootId, highest: u64, floor: u64) -> Self {
        Self {
            boot,
            numbers: ReplayWindow::new(highest),
            delivered: 0,
            floor,
        }
    }

    fn classify(&self, event: &UserEvent) -> Class {
        if event.lamport <= self.floor {
            return Class::Stale;
        }
        match self.numbers.check(event.number) {
            Sighting::New => Class::New,
            Sighting::Seen => Class::Duplicate,
            Sighting::Unknown => Class::Stale,
        }
    }
}

/// An event in the queue.
#[derive(Debug)]
struct Piece {
    origin: NodeId,
    encoded: Vec<u8>,
}

/// The sort key of an event in `EventQueue`. This node sends the lowest rank first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    transmits: u32,
    serial: u64,
}

/// The events that this node is going to send.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    pieces: BTreeMap<Rank, Piece>,
    serial: u64,
    /// How many bytes of events may go into the next datagram ahead of membership news. Unused
    /// credit carries over to later datagrams.
    credit: usize,
}

impl EventQueue {
    fn count_of(&self, origin: &NodeId) -> usize {
        self.pieces
            .values()
            .filter(|piece| piece.origin == *origin)
            .count()
    }

    /// Returns how often this node has sent the most sent of the queued events of `origin`.
    fn most_transmits(&self, origin: &NodeId) -> u32 {
        self.pieces
            .iter()
            .rfind(|(_, piece)| piece.origin == *origin)
            .map_or(0, |(rank, _)| rank.transmits)
    }

    fn push(&mut self, origin: NodeId, encoded: Vec<u8>) {
        self.serial += 1;
        let piece = Piece { origin, encoded };
        self.pieces.insert(
            Rank {
                transmits: 0,
                serial: self.serial,
            },
            piece,
        );
    }

    /// Makes room in the queue for a new event of `origin`. Removes and returns an older event if
    /// the queue is full or has too many events of `origin`. Otherwise returns `None`.
    fn make_room(&mut self, origin: &NodeId, me: &NodeId) -> Option<Piece> {
        let crowded = if self.count_of(origin) >= MAX_PENDING_PER_ORIGIN {
            origin.clone()
        } else if origin != me && self.pieces.len() >= MAX_PENDING {
            self.busiest_but(me)?
        } else {
            return None;
        };

        let most_sent = self
            .pieces
            .iter()
            .filter(|(_, piece)| piece.origin == crowded)
            .map(|(rank, _)| *rank)
            .max_by_key(|rank| (rank.transmits, Reverse(rank.serial)))?;
        self.pieces.remove(&most_sent)
    }

    /// Returns the origin with the most events in the queue. Never returns this node, `me`.
    fn busiest_but(&self, me: &NodeId) -> Option<NodeId> {
        let mut counts = BTreeMap::<&NodeId, usize>::new();
        for piece in self.pieces.values().filter(|piece| piece.origin != *me) {
            *counts.entry(&piece.origin).or_default() += 1;
        }
        counts
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(origin, _)| origin.clone())
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.pieces
            .keys()
            .next()
            .is_some_and(|rank| rank.transmits == 0)
    }

    pub(super) fn clear(&mut self) {
        self.pieces.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Appends events and membership news to a datagram. Calls `others` to append the membership
    /// news.
    pub(super) fn fill_around(
        &mut self,
        out: &mut Vec<u8>,
        max_bytes: usize,
        max_transmits: u32,
        others: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut sent = Vec::new();
        // Events may use `credit` bytes before the membership news is added. Each datagram adds to
        // the credit. The cap of one datagram keeps events from saving up credit and then filling
        // several datagrams in a row.
        self.credit = (self.credit + max_bytes / SHARE).min(max_bytes);
        self.credit -= self.fill(out, max_bytes, self.credit, &mut sent);
        others(out);
        self.fill(out, max_bytes, max_bytes, &mut sent);
        for (mut rank, piece) in sent {
            rank.transmits += 1;
            if rank.transmits < max_transmits {
                self.pieces.insert(rank, piece);
            }
        }

        if self.is_empty() {
            self.credit = 0;
        }
    }

    /// Moves events from the queue to `sent`, and appends them to the datagram `out`. Adds at most
    /// `budget` bytes, and never makes the datagram larger than `max_bytes`. Returns the number of
    /// added bytes.
    fn fill(
        &mut self,
        out: &mut Vec<u8>,
        max_bytes: usize,
        budget: usize,
        sent: &mut Vec<(Rank, Piece)>,
    ) -> usize {
        let before = out.len();
        let mut passed_over = 0;
        let mut taken = Vec::new();
        for (rank, piece) in &self.pieces {
            let bytes = piece.encoded.len();
            let is_full = sent.len() + taken.len() == MAX_EVENTS || passed_over == MAX_PASSED_OVER;
            // Stops at the first event that exceeds `budget`. If smaller events could overtake it,
            // they would use up the budget in each datagram, and the large event might wait
            // forever.
            if is_full || out.len() - before + bytes > budget {
                break;
            }
            if out.len() + bytes > max_bytes {
                passed_over += 1;
                continue;
            }
            out.extend_from_slice(&piece.encoded);
            taken.push(*rank);
        }

        for rank in taken {
            sent.extend(self.pieces.remove_entry(&rank));
        }
        out.len() - before
    }
}

/// This node's state for events of applications: the Lamport clock, the anti-replay windows, the
/// events to send, and the recent events.
#[derive(Debug, Default)]
pub(super) struct UserEvents {
    lamport: u64,
    /// The number of this node's last own event.
    number: u64,
    /// The Lamport time in the first [`EventClock`] that this node received. Events up to this time
    /// may date from before this node joined. This node refuses such an event, unless `windows`
    /// already has a duplicate filter for the process that created it.
    floor: Option<u64>,
    /// The highest Lamport time that this node delivered from the processes that it has removed
    /// from `windows`. Events up to this time may be duplicates. So this node refuses them, unless
    /// `windows` has an entry for the process that created them. Never higher than `lamport`.
    forgotten: u64,
    /// The duplicate filters (*windows*) that record which events have arrived. Each node that
    /// creates events has one window per process: at most [`MAX_PROCESSES`] windows, the oldest
    /// first.
    windows: BTreeMap<NodeId, Vec<Window>>,
    /// For each member, the number of this node's last event at the time when the member joined or
    /// restarted. The member delivers only later events of this node. A missing entry means 0.
    came_after: BTreeMap<NodeId, u64>,
    pub(super) queue: EventQueue,
    /// The latest events, the oldest first.
    recent: VecDeque<Recent>,
}

impl UserEvents {
    pub(super) fn new(me: NodeId, boot: BootId) -> Self {
        Self {
            windows: BTreeMap::from([(me, vec![Window::new(boot, 0, 0)])]),
            ..Self::default()
        }
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        for window in self.windows.remove(node).unwrap_or_default() {
            self.forgotten = self.forgotten.max(window.delivered);
        }
        self.came_after.remove(node);
    }

    /// Returns the duplicate filter (*window*) for one process of the node `origin`. The argument
    /// `new` is a fresh window with that process's boot id. If the process has no window yet,
    /// stores `new`. If `origin` then has too many windows, removes the oldest one.
    fn window_or(&mut self, origin: &NodeId, new: Window) -> &mut Window {
        let windows = self.windows.entry(origin.clone()).or_default();
        if let Some(place) = windows.iter().position(|window| window.boot == new.boot) {
            return &mut windows[place];
        }

        if windows.len() == MAX_PROCESSES {
            let oldest = windows.remove(0);
            self.forgotten = self.forgotten.max(oldest.delivered);
        }
        let place = windows.len();
        windows.push(new);
        &mut windows[place]
    }

    /// Notes that the member `node` has just joined or restarted. Stores the number of this node's
    /// last event, so that the member's new process gets only later events.
    pub(super) fn on_came(&mut self, node: &NodeId) {
        if self.number == 0 {
            self.came_after.remove(node);
        } else {
            self.came_after.insert(node.clone(), self.number);
        }
    }

    /// Returns the Lamport time up to which this node refuses the events of a process that has sent
    /// no [`EventClock`].
    fn floor_without_clock(&self) -> u64 {
        self.floor.unwrap_or(0).max(self.forgotten)
    }

    fn remember(&mut self, now: Instant, event: VerifiedEvent) {
        self.recent.push_back(Recent {
            arrived_at: now,
            event,
        });
        while self.recent.iter().map(Recent::bytes).sum::<usize>() > MAX_RECENT_BYTES {
            self.recent.pop_front();
        }
    }

    /// Advances this node's clock to the Lamport time of another node, but by at most
    /// [`MAX_LAMPORT_STEP`]. Returns false if the other time is further ahead than this step.
    fn witness(&mut self, lamport: u64) -> bool {
        let reach = (self.lamport + MAX_LAMPORT_STEP).min(MAX_LAMPORT);
        self.lamport = self.lamport.max(lamport.min(reach));
        lamport <= reach
    }
}

#[derive(Debug)]
struct Recent {
    arrived_at: Instant,
    event: VerifiedEvent,
}

impl Recent {
    fn bytes(&self) -> usize {
        self.event.signed.payload.len() + self.event.signed.signature.len() + RECENT_OVERHEAD_BYTES
    }
}

impl Swim {
    /// Creates the next event of this node. The caller signs the event and passes it to
    /// [`handle_user_event`](Self::handle_user_event). The caller can also drop the event. The
    /// event's number then stays unused, which does no harm.
    ///
    /// # Errors
    ///
    /// Returns [`EventError`] if the event exceeds a limit or if this node is leaving. Also returns
    /// an error if too many events of this node are waiting.
    pub fn prepare_event(
        &mut self,
        name: &str,
        payload: Vec<u8>,
        query: Option<Query>,
    ) -> Result<UserEvent, EventError> {
        let own = &self.own.record;
        let mut event = UserEvent {
            origin: self.id.clone(),
            boot: own.boot,
            number: self.user_events.number + 1,
            lamport: (self.user_events.lamport + 1).min(MAX_LAMPORT),
            name: name.to_owned(),
            payload,
            query,
        };
        event.check()?;
        if own.left || self.desired.left {
            return Err(EventError::Left);
        }

        let pending = self.user_events.queue.count_of(&self.id);
        if self.is_queue_full(pending) {
            return Err(EventError::QueueFull(pending));
        }

        let bytes = event.encode().len() + SIGNATURE_OVERHEAD_BYTES;
        let max = self.config.max_payload_bytes;
        if bytes > max {
            return Err(EventError::TooLarge { bytes, max });
        }

        // Rounds the timeout down to whole milliseconds, because the encoded event contains only
        // milliseconds. Otherwise this node would use a different timeout than the other nodes.
        if let Some(query) = &mut event.query {
            let ms = u64::try_from(query.timeout.as_millis()).unwrap_or(u64::MAX);
            query.timeout = Duration::from_millis(ms);
        }

        self.user_events.number = event.number;
        self.user_events.lamport = event.lamport;
        Ok(event)
    }

    /// Returns whether this node must create no event while `pending` of its own events wait.
    fn is_queue_full(&self, pending: usize) -> bool {
        if pending < MAX_OWN_PENDING_WITH_OLD_MEMBERS {
            return false;
        }
        let has_old_member = self.members.iter().any(|member| {
            member.is_live() && member.record.record.protocol.1 < WIDE_WINDOW_VERSION
        });
        has_old_member
            || (pending >= MAX_OWN_PENDING
                && self.user_events.queue.most_transmits(&self.id) < MIN_OWN_TRANSMITS)
    }

    /// Returns whether this node would deliver the event if its signature is valid. The function
    /// does not verify the signature, so a call is cheap. Counts each refused event.
    pub fn is_new_event(&mut self, event: &UserEvent) -> bool {
        match self.classify(event) {
            Class::New => return true,
            Class::Duplicate => self.counters.events_copies += 1,
            Class::Stale => self.counters.events_stale += 1,
            Class::Stranger => self.counters.events_strangers += 1,
        }
        false
    }

    /// Delivers an event to this node's applications and sends it to other members. The caller has
    /// verified or created the signature. Does nothing and returns false if the event is not
    /// [new](Self::is_new_event).
    pub fn handle_user_event(&mut self, now: Instant, verified: VerifiedEvent) -> bool {
        if self.classify(&verified.event) != Class::New {
            return false;
        }

        let event = verified.event.clone();
        let is_own = event.origin == self.id;
        let events = &mut self.user_events;
        let is_plausible = is_own || events.witness(event.lamport);
        let new = Window::new(event.boot, 0, events.floor_without_clock());
        let window = events.window_or(&event.origin, new);
        window.numbers.mark(event.number);

        // Does not store a Lamport time that is too far ahead of this node's clock. Otherwise, one
        // false time could later make this node refuse valid events as too old.
        if is_plausible {
            window.delivered = window.delivered.max(event.lamport);
        }

        if is_own {
            self.counters.events_emitted += 1;
        } else {
            self.counters.events_received += 1;
        }

        if !is_plausible {
            self.counters.implausible += 1;
        }
        self.spread_event(now, &event.origin, &verified.signed);
        self.user_events.remember(now, verified);
        self.events.push_back(Event::User(Arc::new(event)));
        true
    }

    /// Returns the recent events, which this node sends again in each sync. The oldest event comes
    /// first.
    pub fn recent_events(&mut self, now: Instant) -> impl Iterator<Item = &VerifiedEvent> {
        let keep = self.config.sync_every(self.members.live()) * 2;
        let events = &mut self.user_events;
        while events
            .recent
            .front()
            .is_some_and(|recent| now >= recent.arrived_at + keep)
        {
            events.recent.pop_front();
        }
        events.recent.iter().map(|recent| &recent.event)
    }

    /// Returns the event clock to send to `peer`. It tells the peer which of this node's events to
    /// ignore, because they were created before the peer joined.
    ///
    /// `boot` is the peer's boot id. If no live member has this name and boot id, the peer must
    /// ignore all events that this node has created so far.
    pub fn event_clock(&self, peer: &NodeId, boot: Option<BootId>) -> EventClock {
        let events = &self.user_events;
        let is_known = self
            .members
            .get_live(peer)
            .is_some_and(|member| Some(member.record.record.boot) == boot);
        let number = if is_known {
            events.came_after.get(peer).copied().unwrap_or(0)
        } else {
            events.number
        };
        EventClock {
            boot: self.own.record.boot.0.to_vec(),
            lamport: events.lamport,
            number,
        }
    }

    /// Handles an `EventClock` from the peer `from`. The clock says which events the peer created
    /// before this node joined. The clock must come from an authenticated connection. Call this
    /// function before you handle any event from that connection.
    pub fn handle_event_clock(&mut self, from: &NodeId, clock: &EventClock) {
        if *from == self.id {
            return;
        }
        let Some(member) = self.members.get(from) else {
            return;
        };

        // Creates the duplicate filter (window) for the peer's process. Events up to `clock.number`
        // count as seen, because they date from before this node joined. Skips this step if the
        // process already has a window, or if its boot id differs from the stored record's.
        let boot = member.record.record.boot;
        let events = &mut self.user_events;
        if boot.0[..] == clock.boot {
            let new = Window::new(boot, clock.number, events.forgotten);
            events.window_or(from, new);
        }

        if events.witness(clock.lamport) {
            events.floor.get_or_insert(clock.lamport);
        } else {
            self.counters.implausible += 1;
        }
    }

    /// Returns the number of events that this node is going to send.
    #[cfg(feature = "testing")]
    pub fn pending_events(&self) -> usize {
        self.user_events.queue.pieces.len()
    }

    fn classify(&self, event: &UserEvent) -> Class {
        let Some(member) = self.members.get_live(&event.origin) else {
            return Class::Stranger;
        };
        if member.record.record.boot != event.boot {
            return Class::Stale;
        }
        let events = &self.user_events;
        if let Some(windows) = events.windows.get(&event.origin)
            && let Some(window) = windows.iter().find(|window| window.boot == event.boot)
        {
            return window.classify(event);
        }
        Window::new(event.boot, 0, events.floor_without_clock()).classify(event)
    }

    fn spread_event(&mut self, now: Instant, origin: &NodeId, signed: &SignedEvent) {
        // Drops the event if this node is alone. Members that join later do not get earlier events.
        if self.members.live() <= 1 {
            return;
        }

        let encoded = message::encode_event(signed);
        if encoded.len() > self.config.max_payload_bytes {
            self.counters.events_dropped += 1;
            return;
        }

        let queue = &mut self.user_events.queue;
        if queue.make_room(origin, &self.id).is_some() {
            self.counters.events_dropped += 1;
        }
        queue.push(origin.clone(), encoded);
        self.wake_gossip(now);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{
        membership::{
            Action, Body, Config, MAX_EVENT_BYTES, MAX_FILTER_BYTES, MAX_QUERY_TIMEOUT,
            MAX_SIGNED_EVENT_BYTES, Message, QueryFilter, SyncEntry,
        },
        observe::rows::MemberStatus,
        rng::Rng,
        wire::{
            DecodeError,
            framing::MAX_NAME_BYTES,
            record::{Record, SignedRecord, VerifiedRecord, encode_addr},
        },
    };

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn own_record(node: NodeId, boot: u8, incarnation: u64) -> Arc<VerifiedRecord> {
        let port = 1_000 + node.as_str().bytes().map(u16::from).sum::<u16>();
        let addr = std::net::SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!(encode_addr(addr).len(), 6);
        let record = Record {
            cluster: "test".parse().unwrap(),
            node,
            incarnation,
            boot: BootId([boot; 16]),
            quic_addr: addr,
            gossip_addr: addr,
            tags: BTreeMap::new(),
            left: false,
            protocol: (1, WIDE_WINDOW_VERSION),
            version: "0".into(),
            certificate: [0; 32],
            apps: None,
            state_version: None,
            stopping: false,
        };
        sign(record)
    }

    fn sign(record: Record) -> Arc<VerifiedRecord> {
        let payload = record.encode();
        let signature = vec![0; 72];
        Arc::new(VerifiedRecord {
            record,
            signed: SignedRecord { payload, signature },
            certificate: Arc::default(),
        })
    }

    fn verified(event: UserEvent) -> VerifiedEvent {
        let signed = SignedEvent {
            payload: event.encode(),
            signature: vec![9; 72],
        };
        VerifiedEvent { event, signed }
    }

    fn event(origin: &str, boot: u8, number: u64, lamport: u64) -> VerifiedEvent {
        verified(UserEvent {
            origin: id(origin),
            boot: BootId([boot; 16]),
            number,
            lamport,
            name: "deploy".into(),
            payload: b"v2".to_vec(),
            query: None,
        })
    }

    /// Several nodes that know each other, and a clock that the test controls.
    struct Net {
        cores: BTreeMap<NodeId, Swim>,
        now: Instant,
        rng: Rng,
        loss_percent: u64,
        heard: BTreeMap<NodeId, Vec<Arc<UserEvent>>>,
    }

    impl Net {
        #[expect(
            clippy::disallowed_methods,
            reason = "a starting point in time; nothing is measured"
        )]
        fn new(names: &[String]) -> Self {
            let now = Instant::now();
            let mut net = Self {
                cores: BTreeMap::new(),
                now,
                rng: Rng::new(3),
                loss_percent: 0,
                heard: BTreeMap::new(),
            };
            for name in names {
                let record = own_record(id(name), 1, 1);
                let seed = net.rng.u64();
                let core = Swim::new(Config::lan(), record, seed, now);
                net.cores.insert(id(name), core);
            }
            let records: Vec<_> = net.cores.values().map(|core| core.me().clone()).collect();
            for core in net.cores.values_mut() {
                for record in &records {
                    let (node, boot) = (record.record.node.clone(), record.record.boot);
                    core.handle_record(now, record.clone());
                    let (lamport, number) = (0, 0);
                    let clock = EventClock {
                        boot: boot.0.to_vec(),
                        lamport,
                        number,
                    };
                    core.handle_event_clock(&node, &clock);
                }
            }
            net
        }

        fn core(&mut self, name: &str) -> &mut Swim {
            self.cores.get_mut(&id(name)).unwrap()
        }

        fn emit(&mut self, name: &str, what: &str) -> Result<(), EventError> {
            let now = self.now;
            let core = self.core(name);
            let event = core.prepare_event(what, b"payload".to_vec(), None)?;
            core.handle_user_event(now, verified(event));
            Ok(())
        }

        /// Moves the clock forward by `time` and fires all timers that become due. Datagrams arrive
        /// immediately.
        fn run(&mut self, time: Duration) {
            let until = self.now + time;
            loop {
                self.drain();
                let next = self.cores.values().filter_map(Swim::poll_timeout).min();
                match next.filter(|at| *at <= until) {
                    Some(at) => self.now = self.now.max(at),
                    None => break,
                }
                let now = self.now;
                let due = |core: &&mut Swim| core.poll_timeout().is_some_and(|at| at <= now);
                let cores = self.cores.values_mut();
                cores
                    .filter(due)
                    .for_each(|core| core.handle_timeout(now, &BTreeSet::new()));
            }
            self.now = until;
        }

        fn drain(&mut self) {
            let names: Vec<_> = self.cores.keys().cloned().collect();
            for name in names {
                let core = self.cores.get_mut(&name).unwrap();
                let mut syncs = Vec::new();
                while let Some(action) = core.poll_action() {
                    match action {
                        Action::Sign(record) => core.handle_signed(self.now, sign(record)),
                        Action::Sync { with } => syncs.push(with),
                        Action::SignForcedLeave(_) | Action::PingOverConnection { .. } => {}
                    }
                }
                for with in syncs {
                    self.sync(&name, &with);
                    self.sync(&with, &name);
                }
                let core = self.cores.get_mut(&name).unwrap();
                while let Some(event) = core.poll_event() {
                    if let Event::User(event) = event {
                        self.heard.entry(name.clone()).or_default().push(event);
                    }
                }
                let sent: Vec<_> = std::iter::from_fn(|| core.poll_transmit()).collect();
                for transmit in sent {
                    assert!(transmit.payload.len() <= Config::lan().max_payload_bytes);
                    if self.rng.below(100) < self.loss_percent {
                        continue;
                    }
                    let Some(target) = self.cores.get_mut(&transmit.to) else {
                        continue;
                    };
                    let message = Message::decode(&name, &transmit.payload).unwrap();
                    let events = message.events.clone();
                    target.handle_message(self.now, &name, message, Vec::new());
                    Self::take(target, self.now, events);
                }
            }
        }

        fn take(core: &mut Swim, now: Instant, events: Vec<SignedEvent>) {
            for signed in events {
                let event = UserEvent::decode(&signed.payload).unwrap();
                if core.is_new_event(&event) {
                    core.handle_user_event(now, VerifiedEvent { event, signed });
                }
            }
        }

        fn sync(&mut self, from: &NodeId, to: &NodeId) {
            let from_core = self.cores.get_mut(from).unwrap();
            let life = Some(BootId([1; 16]));
            let clock = from_core.event_clock(to, life);
            let events: Vec<_> = from_core.recent_events(self.now).cloned().collect();
            let to_core = self.cores.get_mut(to).unwrap();
            to_core.handle_event_clock(from, &clock);
            for event in events {
                to_core.handle_user_event(self.now, event);
            }
        }

        fn names_heard(&self, at: &str) -> Vec<&str> {
            let heard = self.heard.get(&id(at)).into_iter().flatten();
            heard.map(|event| event.name.as_str()).collect()
        }
    }

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|i| format!("n{i}")).collect()
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_largest_event_fits_a_datagram_beside_any_act() {
        let name = |c: &str| -> NodeId { c.repeat(63).parse().unwrap() };
        let filter = QueryFilter::all()
            .node(name("a"))
            .node(name("b"))
            .tag("k".repeat(20), "v".repeat(36));
        assert_eq!(filter.bytes(), MAX_FILTER_BYTES);
        let event = UserEvent {
            origin: name("n"),
            boot: BootId([1; 16]),
            number: u64::MAX,
            lamport: u64::MAX,
            name: "e".repeat(MAX_NAME_BYTES),
            payload: vec![0; MAX_EVENT_BYTES - MAX_NAME_BYTES],
            query: Some(Query {
                filter,
                timeout: MAX_QUERY_TIMEOUT,
            }),
        };
        let content = event.encode();
        assert!(content.len() <= MAX_SIGNED_EVENT_BYTES, "{}", content.len());
        assert_eq!(UserEvent::decode(&content).unwrap(), event);
        let signed = verified(event).signed;
        assert!(message::encode_event(&signed).len() <= content.len() + SIGNATURE_OVERHEAD_BYTES);
        let (seq, target) = (u32::MAX, name("t"));
        let mut datagram = message::encode_body(&Body::Ping { seq, target });
        datagram.extend(message::encode_event(&signed));
        let room = 1_200 - crate::trust::overhead(63);
        assert!(datagram.len() <= room, "{} bytes", datagram.len());
    }

    #[test]
    fn events_outside_their_limits_are_refused_to_the_sender_and_by_the_reader() {
        let mut net = Net::new(&names(2));
        let core = net.core("n0");
        let mut refused = |name: &str, payload: usize, query: Option<Query>| {
            let error = core.prepare_event(name, vec![0; payload], query);
            error.expect_err("outside its limits")
        };
        let invalid = |name: &str| EventError::InvalidName(name.into());
        assert_eq!(refused("", 0, None), invalid(""));
        assert_eq!(refused("a b", 0, None), invalid("a b"));
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        assert_eq!(refused(&long, 0, None), invalid(&long));
        let too_large = |bytes| EventError::TooLarge {
            bytes,
            max: MAX_EVENT_BYTES,
        };
        assert_eq!(
            refused("a", MAX_EVENT_BYTES, None),
            too_large(MAX_EVENT_BYTES + 1)
        );
        let query = |filter, timeout| Some(Query { filter, timeout });
        let wide = QueryFilter::all().tag("k", "v".repeat(MAX_FILTER_BYTES));
        assert!(matches!(
            refused("a", 0, query(wide, SECOND)),
            EventError::FilterTooLarge { .. }
        ));
        for timeout in [Duration::ZERO, MAX_QUERY_TIMEOUT + SECOND] {
            let query = query(QueryFilter::all(), timeout);
            let invalid = EventError::InvalidTimeout(MAX_QUERY_TIMEOUT);
            assert_eq!(refused("a", 0, query), invalid);
        }
        let field = |change: fn(&mut UserEvent)| {
            let mut event = event("a", 1, 1, 1).event;
            change(&mut event);
            UserEvent::decode(&event.encode())
        };
        let limit = |error: EventError| Err(DecodeError(error.to_string()));
        assert_eq!(field(|e| e.name = "ä".into()), limit(invalid("ä")));
        assert_eq!(field(|e| e.payload = vec![0; 600]), limit(too_large(606)));
        let number = DecodeError::field("event", "number");
        assert_eq!(field(|e| e.number = 0), Err(number));
        let huge = UserEvent::decode(&[0; MAX_SIGNED_EVENT_BYTES + 1]);
        let too_large = "event of 901 bytes is larger than 900";
        assert_eq!(huge.unwrap_err().to_string(), too_large);
        assert!(UserEvent::decode(&[]).is_err());
    }

    #[test]
    fn random_and_mutated_events_never_panic() {
        let mut rng = Rng::new(5);
        let valid = event("a", 1, 1, 1).event.encode();
        for _ in 0..20_000 {
            let mut bytes = valid.clone();
            for _ in 0..=rng.index(6) {
                let at = rng.index(bytes.len());
                bytes[at] = rng.u64() as u8;
            }
            bytes.truncate(rng.index(bytes.len() + 1));
            let _ = UserEvent::decode(&bytes);
        }
    }

    #[test]
    fn every_member_hears_every_event_once_whatever_is_lost() {
        let mut net = Net::new(&names(20));
        net.loss_percent = 20;
        net.run(SECOND);
        for i in 0..10 {
            net.emit(&format!("n{i}"), &format!("e{i}")).unwrap();
        }
        net.run(60 * SECOND);
        let all: Vec<_> = (0..10).map(|i| format!("e{i}")).collect();
        for name in names(20) {
            let mut heard = net.names_heard(&name);
            heard.sort_unstable();
            assert_eq!(heard, all, "{name}");
        }
        let core = net.core("n3");
        assert_eq!(core.pending_events(), 0);
        assert_eq!(core.counters().events_emitted, 1);
        assert_eq!(core.counters().events_received, 9);
        assert!(core.counters().events_copies > 0);
    }

    #[test]
    fn an_event_that_gossip_lost_comes_with_the_next_sync() {
        let mut net = Net::new(&names(3));
        net.run(60 * SECOND);
        net.loss_percent = 100;
        net.emit("n0", "e").unwrap();
        net.run(Duration::from_millis(400));
        let (n0, n1) = (id("n0"), id("n1"));
        net.sync(&n0, &n1);
        net.drain();
        assert_eq!(net.names_heard("n1"), ["e"]);
        net.sync(&n0, &n1);
        net.drain();
        assert_eq!(net.names_heard("n1"), ["e"], "once");
        let now = net.now + 61 * SECOND;
        assert_eq!(net.core("n0").recent_events(now).count(), 0);
    }

    #[test]
    fn an_event_that_answers_another_has_a_higher_lamport_time() {
        let mut net = Net::new(&names(3));
        for i in 0..5 {
            net.emit(&format!("n{}", i % 3), "e").unwrap();
            net.run(5 * SECOND);
        }
        let times: Vec<u64> = net.heard[&id("n1")].iter().map(|e| e.lamport).collect();
        assert_eq!(times, [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_copy_and_an_event_too_far_behind_are_not_new() {
        let mut net = Net::new(&names(2));
        let now = net.now;
        let core = net.core("n0");
        for number in [1, 3, 2, 5_000] {
            let event = event("n1", 1, number, number);
            assert!(core.is_new_event(&event.event), "{number}");
            core.handle_user_event(now, event);
        }
        let is_new =
            |core: &mut Swim, number| core.is_new_event(&event("n1", 1, number, number).event);
        assert!(!is_new(core, 5_000));
        assert!(!is_new(core, 3), "too far behind");
        assert!(!is_new(core, 5_000 - WINDOW));
        assert!(is_new(core, 5_000 - WINDOW + 1));
        assert_eq!(core.counters().events_copies, 1);
        assert_eq!(core.counters().events_stale, 2);
        let count = core.counters().events_received;
        core.handle_user_event(now, event("n1", 1, 5_000, 5_000));
        assert_eq!(core.counters().events_received, count);
    }

    #[test]
    fn events_of_strangers_the_dead_and_earlier_lives_are_not_new() {
        let mut net = Net::new(&names(2));
        let now = net.now;
        let core = net.core("n0");
        assert!(!core.is_new_event(&event("stranger", 1, 1, 1).event));
        assert!(!core.is_new_event(&event("n1", 7, 1, 1).event));
        core.handle_user_event(now, event("n1", 1, 1, 1));
        // n1 restarts as process 2. From now on, n0 refuses events of process 1.
        core.handle_record(now, own_record(id("n1"), 2, 5));
        assert!(!core.is_new_event(&event("n1", 1, 2, 2).event));
        assert!(core.is_new_event(&event("n1", 2, 1, 1).event));
        let mut left = own_record(id("n1"), 2, 6).record.clone();
        left.left = true;
        core.handle_record(now, sign(left));
        assert!(!core.is_new_event(&event("n1", 2, 1, 1).event));
        assert_eq!(core.counters().events_strangers, 2);
        assert_eq!(core.counters().events_stale, 2);
        while let Some(event) = core.poll_event() {
            if let Event::User(event) = event {
                assert_eq!((event.boot, event.number), (BootId([1; 16]), 1));
            }
        }
    }

    #[test]
    fn what_was_told_is_not_new_when_its_origin_was_forgotten_and_is_back() {
        let mut net = Net::new(&names(3));
        let mut now = net.now;
        let core = net.core("n0");
        core.handle_user_event(now, event("n1", 1, 1, 5));
        // n0 must not remember the Lamport time `u64::MAX`, which is too far ahead of its own
        // clock. Otherwise, once n0 had forgotten n1, it would refuse every new event of n1 as too
        // old.
        core.handle_user_event(now, event("n1", 1, 2, u64::MAX));
        let mut left = own_record(id("n1"), 1, 2).record.clone();
        left.left = true;
        core.handle_record(now, sign(left));
        now += Config::lan().tombstone;
        core.handle_timeout(now, &BTreeSet::new());
        assert!(core.member(&id("n1")).is_none(), "forgotten");
        core.handle_record(now, own_record(id("n1"), 1, 3));
        let is_new = |core: &mut Swim, origin, number, lamport| {
            core.is_new_event(&event(origin, 1, number, lamport).event)
        };
        assert!(!is_new(core, "n1", 1, 5), "by gossip");
        // n1 does not know that n0 has forgotten it and added it again. So it sends `number: 0`,
        // which tells n0 to skip none of n1's events. n0 must still refuse the event that it has
        // already seen.
        let clock = EventClock {
            boot: vec![1; 16],
            lamport: 5,
            number: 0,
        };
        core.handle_event_clock(&id("n1"), &clock);
        assert!(!is_new(core, "n1", 1, 5), "with a sync");
        assert!(is_new(core, "n1", 3, 6), "emitted since");
        assert!(is_new(core, "n2", 1, 6), "of another");
    }

    #[test]
    fn what_was_told_is_not_new_when_an_earlier_life_of_its_origin_held_in_between() {
        let mut net = Net::new(&names(3));
        let now = net.now;
        let core = net.core("n0");
        let is_new = |core: &mut Swim, origin, boot, number, lamport| {
            core.is_new_event(&event(origin, boot, number, lamport).event)
        };
        // n1 runs with boot id 9. n2 sends n0 a record of an earlier process of n1 (boot id 8). n0
        // accepts it, because its incarnation is higher. Then n1 overrides it with an even higher
        // incarnation.
        core.handle_record(now, own_record(id("n1"), 9, 2));
        core.handle_user_event(now, event("n1", 9, 1, 5));
        core.handle_user_event(now, event("n1", 9, 3, 6));
        let past = SyncEntry {
            record: own_record(id("n1"), 8, 3),
            status: MemberStatus::Alive,
            gone_for: Duration::ZERO,
            forced: None,
        };
        core.handle_sync(now, &id("n2"), vec![past]);
        core.handle_user_event(now, event("n1", 8, 1, 2));
        core.handle_record(now, own_record(id("n1"), 9, 4));
        assert!(!is_new(core, "n1", 9, 1, 5));
        assert!(!is_new(core, "n1", 9, 3, 6));
        assert!(is_new(core, "n1", 9, 2, 6), "it was not heard");
        assert!(is_new(core, "n1", 9, 4, 7), "emitted since");
        // n1 restarts twice. n0 keeps only two replay windows per node, so it drops the one for
        // boot id 9. n0 must still refuse the events of boot id 9 that it has delivered, even after
        // an `EventClock`.
        for (boot, incarnation) in [(10, 5), (11, 6)] {
            core.handle_record(now, own_record(id("n1"), boot, incarnation));
            core.handle_user_event(now, event("n1", boot, 1, 6 + u64::from(boot)));
        }
        core.handle_record(now, own_record(id("n1"), 9, 7));
        let clock = EventClock {
            boot: vec![9; 16],
            lamport: 17,
            number: 0,
        };
        core.handle_event_clock(&id("n1"), &clock);
        assert!(!is_new(core, "n1", 9, 1, 5));
        assert!(!is_new(core, "n1", 9, 3, 6));
        assert!(is_new(core, "n1", 9, 4, 18), "emitted since");
        assert!(is_new(core, "n2", 1, 1, 18), "of another");
        let lives = core.user_events.windows.values().map(Vec::len);
        assert!(lives.max().unwrap() <= MAX_PROCESSES);
    }

    #[test]
    fn who_comes_later_does_not_hear_what_was_said_before() {
        let mut net = Net::new(&names(3));
        for _ in 0..5 {
            net.emit("n0", "old").unwrap();
            net.emit("n1", "old").unwrap();
            net.run(5 * SECOND);
        }
        // `clock.number` is the number of n0's last event before n2 joined with the boot id `life`.
        // It is 0 for boot id 1, a member from the start. It is 5 for boot id 9, which joins only
        // now.
        let of_life = |net: &mut Net, life| {
            let clock = net
                .core("n0")
                .event_clock(&id("n2"), Some(BootId([life; 16])));
            let (lamport, number) = (clock.lamport, clock.number);
            (clock, lamport, number)
        };
        assert_eq!(of_life(&mut net, 1).2, 0);
        let (clock, lamport, number) = of_life(&mut net, 9);
        assert_eq!((lamport, number), (5, 5));
        // n2 restarts with the boot id 9. The new process gets an event clock from n0, but none
        // from n1.
        let now = net.now;
        let mut late = Swim::new(Config::lan(), own_record(id("n2"), 9, 9), 1, now);
        for name in ["n0", "n1"] {
            late.handle_record(now, own_record(id(name), 1, 1));
        }
        late.handle_event_clock(&id("n0"), &clock);
        assert!(!late.is_new_event(&event("n0", 1, 5, 5).event), "replayed");
        assert!(!late.is_new_event(&event("n1", 1, 5, 5).event), "replayed");
        assert!(late.is_new_event(&event("n0", 1, 6, 6).event));
        assert!(late.is_new_event(&event("n1", 1, 6, 6).event));
        let own = late.prepare_event("new", vec![], None).unwrap();
        assert_eq!(own.lamport, 6);
        // A new event of n1 does not open the door for its old ones.
        assert!(late.handle_user_event(now, event("n1", 1, 6, 6)));
        assert!(!late.is_new_event(&event("n1", 1, 5, 5).event), "replayed");
    }

    #[test]
    fn what_is_emitted_before_the_connection_is_up_is_heard() {
        let mut net = Net::new(&names(2));
        net.emit("n0", "before").unwrap();
        net.run(5 * SECOND);
        let now = net.now;
        // n0 knows the new member n9, but n9 has not received anything from n0 yet.
        let life = BootId([9; 16]);
        net.core("n0")
            .handle_record(now, own_record(id("n9"), 9, 1));
        net.emit("n0", "between").unwrap();
        let clock = net.core("n0").event_clock(&id("n9"), Some(life));
        assert_eq!((clock.lamport, clock.number), (2, 1));
        let mut late = Swim::new(Config::lan(), own_record(id("n9"), 9, 1), 1, now);
        late.handle_record(now, own_record(id("n0"), 1, 1));
        late.handle_event_clock(&id("n0"), &clock);
        assert!(!late.is_new_event(&event("n0", 1, 1, 1).event), "before");
        assert!(late.is_new_event(&event("n0", 1, 2, 2).event), "between");
        // n9 restarts, and n0 treats it as a new member. So the new clock tells n9 to refuse both
        // of n0's earlier events.
        net.core("n0")
            .handle_record(now, own_record(id("n9"), 8, 2));
        let clock = net.core("n0").event_clock(&id("n9"), Some(BootId([8; 16])));
        assert_eq!(clock.number, 2);
    }

    #[test]
    fn an_injected_maximum_moves_the_clock_by_a_step_and_silences_nobody() {
        let mut net = Net::new(&names(3));
        let now = net.now;
        let core = net.core("n0");
        core.handle_user_event(now, event("n1", 1, 1, u64::MAX));
        core.handle_event_clock(
            &id("n1"),
            &EventClock {
                boot: vec![1; 16],
                lamport: u64::MAX,
                number: u64::MAX,
            },
        );
        assert_eq!(core.counters().implausible, 2);
        assert_eq!(core.user_events.lamport, 2 * MAX_LAMPORT_STEP);
        assert!(core.is_new_event(&event("n1", 1, 2, 2).event));
        assert!(core.is_new_event(&event("n2", 1, 1, 1).event));
        // n2 sends the highest possible event number, so n0 (`core`) refuses lower numbers from n2
        // as too old. The events of n1 are not affected.
        core.handle_user_event(now, event("n2", 1, u64::MAX, 1));
        assert!(!core.is_new_event(&event("n2", 1, 1, 1).event));
        let ahead = 3 * MAX_LAMPORT_STEP;
        core.handle_user_event(now, event("n1", 1, 3, ahead));
        assert_eq!(core.user_events.lamport, ahead, "this much is believed");
        assert_eq!(core.counters().implausible, 2);
    }

    #[test]
    fn the_clock_of_a_liar_that_is_forgotten_silences_nobody_who_missed_its_lies() {
        let mut net = Net::new(&names(3));
        let now = net.now;
        let core = net.core("n0");
        for lie in 1..=3 {
            core.handle_user_event(now, event("n1", 1, lie, lie * MAX_LAMPORT_STEP));
        }
        core.user_events.forget(&id("n1"));
        assert_eq!(core.user_events.forgotten, 3 * MAX_LAMPORT_STEP);
        let late = event("n2", 1, 1, 1);
        assert!(core.is_new_event(&late.event), "n2 was met before");
        let replayed = event("n1", 1, 2, 2 * MAX_LAMPORT_STEP);
        assert!(!core.is_new_event(&replayed.event));
        // An event whose Lamport time is too far ahead does not raise `forgotten`.
        core.handle_user_event(now, event("n1", 1, 4, MAX_LAMPORT));
        core.user_events.forget(&id("n1"));
        assert_eq!(core.user_events.forgotten, 3 * MAX_LAMPORT_STEP);
        assert_eq!(core.user_events.lamport, 4 * MAX_LAMPORT_STEP);
    }

    #[test]
    fn more_events_than_can_be_passed_on_are_refused_to_who_emits_them() {
        let mut net = Net::new(&names(2));
        for _ in 0..MAX_OWN_PENDING {
            net.emit("n0", "e").unwrap();
        }
        let full = Err(EventError::QueueFull(MAX_OWN_PENDING));
        assert_eq!(net.emit("n0", "e"), full);
        net.run(10 * SECOND);
        assert_eq!(net.emit("n0", "e"), Ok(()));
        assert_eq!(net.core("n0").pending_events(), MAX_OWN_PENDING);
        net.run(SECOND);
        assert_eq!(net.names_heard("n1").len(), MAX_OWN_PENDING + 1);
        assert_eq!(net.names_heard("n0").len(), MAX_OWN_PENDING + 1);
    }

    #[test]
    fn a_burst_is_smaller_while_a_member_has_the_narrow_window() {
        let mut net = Net::new(&names(2));
        let now = net.now;
        let mut old = own_record(id("old"), 1, 1).record.clone();
        old.protocol = (1, 2);
        net.core("n0").handle_record(now, sign(old.clone()));
        for _ in 0..64 {
            net.emit("n0", "e").unwrap();
        }
        assert_eq!(net.emit("n0", "e"), Err(EventError::QueueFull(64)));

        old.left = true;
        old.incarnation += 1;
        net.core("n0").handle_record(now, sign(old));
        assert_eq!(net.emit("n0", "e"), Ok(()));
    }

    #[test]
    fn gossip_alone_delivers_a_whole_burst() {
        let mut net = Net::new(&names(6));
        net.loss_percent = 10;
        for _ in 0..500 {
            net.emit("n0", "e").unwrap();
        }
        net.run(60 * SECOND);
        for name in names(6) {
            assert_eq!(net.names_heard(&name).len(), 500, "{name}");
            assert_eq!(net.core(&name).counters().events_dropped, 0, "{name}");
        }
    }

    #[test]
    fn a_node_alone_tells_itself_and_keeps_nothing_for_others() {
        let mut net = Net::new(&names(1));
        for _ in 0..MAX_OWN_PENDING * 2 {
            net.emit("n0", "e").unwrap();
        }
        net.run(SECOND);
        assert_eq!(net.names_heard("n0").len(), MAX_OWN_PENDING * 2);
        assert_eq!(net.core("n0").pending_events(), 0);
    }

    #[test]
    fn a_node_whose_last_peer_has_left_forgets_what_waited_for_it() {
        let mut net = Net::new(&names(2));
        for _ in 0..MAX_OWN_PENDING {
            net.emit("n0", "e").unwrap();
        }
        let farewell = Record {
            left: true,
            incarnation: 2,
            ..net.core("n1").me().record.clone()
        };
        let now = net.now;
        net.core("n0").handle_record(now, sign(farewell));
        net.run(SECOND);
        assert_eq!(net.core("n0").pending_events(), 0);
        assert_eq!(net.emit("n0", "e"), Ok(()));
    }

    #[test]
    fn a_busy_origin_displaces_its_own_events_before_those_of_others() {
        let mut net = Net::new(&names(8));
        let now = net.now;
        let core = net.core("n0");
        for number in 1..=2_000 {
            core.handle_user_event(now, event("n1", 1, number, number));
        }
        for number in 1..=400 {
            for other in ["n2", "n3", "n4", "n5", "n6"] {
                core.handle_user_event(now, event(other, 1, number, number));
            }
        }
        let queue = &core.user_events.queue;
        assert_eq!(queue.pieces.len(), MAX_PENDING);
        for other in ["n1", "n2", "n3", "n4", "n5", "n6"] {
            let count = queue.count_of(&id(other));
            assert!((340..=MAX_PENDING_PER_ORIGIN).contains(&count), "{count}");
        }
        let received = core.counters().events_received;
        assert_eq!(received, 4_000, "all were delivered here");
        let pending = u64::try_from(MAX_PENDING).unwrap();
        assert_eq!(core.counters().events_dropped, received - pending);
    }

    /// Fills `datagrams` datagrams of 1,000 bytes from a queue of events, each of `event_bytes`
    /// bytes. If `others` is true, other news takes all the room that the events leave. Returns the
    /// total bytes of events and the total bytes of other news.
    fn shares(event_bytes: usize, others: bool, datagrams: usize) -> (usize, usize) {
        let mut events = EventQueue::default();
        for _ in 0..10_000 {
            events.push(id("a"), vec![1; event_bytes]);
        }
        let (mut of_events, mut of_others) = (0, 0);
        for _ in 0..datagrams {
            let mut out = Vec::new();
            events.fill_around(&mut out, 1_000, 9, |out| {
                if others {
                    of_others += 1_000 - out.len();
                    out.resize(1_000, 0);
                }
            });
            assert!(out.len() <= 1_000);
            of_events += out.iter().filter(|byte| **byte == 1).count();
        }
        (of_events, of_others)
    }

    #[test]
    fn events_get_a_quarter_of_the_datagrams_and_no_more_while_other_news_waits() {
        for bytes in [50, 120, 250, 400, 700, 970] {
            let (of_events, of_others) = shares(bytes, true, 1_000);
            let share = of_events * 100 / (of_events + of_others);
            assert!((19..=25).contains(&share), "{share} % with {bytes} bytes");
        }
    }

    #[test]
    fn events_get_all_the_room_that_other_news_leaves() {
        let (of_events, _) = shares(120, false, 100);
        assert_eq!(of_events, 100 * 8 * 120);
        let (of_events, _) = shares(10, false, 1);
        assert_eq!(of_events, 10 * MAX_EVENTS, "what a reader accepts");
    }

    #[test]
    fn a_flood_of_events_does_not_hold_up_membership_and_the_other_way_round() {
        let mut net = Net::new(&names(30));
        for i in 0..30 {
            for _ in 0..8 {
                net.emit(&format!("n{i}"), "flood").unwrap();
            }
        }
        // All nodes change their tags at the same time.
        for core in net.cores.values_mut() {
            let tags = BTreeMap::from([("k".to_owned(), "v".repeat(400))]);
            core.set_tags(tags).unwrap();
        }
        net.run(60 * SECOND);
        for name in names(30) {
            assert_eq!(net.names_heard(&name).len(), 240, "{name}");
            let counters = *net.core(&name).counters();
            assert_eq!(counters.suspicions, 0, "{name}");
        }
    }

    #[test]
    fn a_filter_asks_those_who_meet_every_condition() {
        let tags = BTreeMap::from([("role".to_owned(), "web".to_owned())]);
        let n1 = id("n1");
        assert!(QueryFilter::all().matches(&n1, &tags));
        assert!(QueryFilter::all().node(n1.clone()).matches(&n1, &tags));
        assert!(!QueryFilter::all().node(id("n2")).matches(&n1, &tags));
        let web = QueryFilter::all().tag("role", "web");
        assert!(web.matches(&n1, &tags));
        assert!(!web.clone().tag("zone", "a").matches(&n1, &tags));
        assert!(!web.node(id("n2")).matches(&n1, &tags));
    }

    #[test]
    fn who_has_left_says_nothing_more() {
        let mut net = Net::new(&names(2));
        let now = net.now;
        net.core("n0").leave(now);
        assert_eq!(net.emit("n0", "e"), Err(EventError::Left));
    }
}
