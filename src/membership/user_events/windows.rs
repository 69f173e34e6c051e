//! Decides which events are new to this node.
//!
//! **At most once.** This node delivers each event at most one time, even if an attacker sends the
//! event again. For this purpose, this node has a [`Window`] for each process. The window stores
//! which of the last [`WINDOW`](super::WINDOW) event numbers this node has received. This node
//! refuses an event in these cases:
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

use crate::{
    membership::{
        EventClock, Swim, UserEvent,
        replay_window::{ReplayWindow, Sighting},
    },
    names::{BootId, NodeId},
};

use super::UserEvents;

/// The maximum number of replay windows for each origin (a node that creates events). Each window
/// detects the repeated events of one process of that node. The paragraph *Restarts* at the top of
/// this file explains why one window is not enough.
pub(super) const MAX_PROCESSES: usize = 2;

/// Shows whether an event is new, or why this node refuses the event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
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
pub(super) struct Window {
    boot: BootId,
    /// The events that this node has received, or that are from before it joined.
    pub(super) numbers: ReplayWindow,
    /// The highest Lamport time of the delivered events of the process `boot`. A time that was more
    /// than `MAX_LAMPORT_STEP` ahead of this node's Lamport clock does not count.
    pub(super) delivered: u64,
    /// The window refuses events up to this Lamport time. They may be from before this node joined,
    /// or duplicates from a window that this node has removed.
    floor: u64,
}

impl Window {
    /// Creates a window for the process `boot`, which numbers its events from 1. The window refuses
    /// the events 1 to `highest`, and all events whose Lamport time is at most `floor`.
    pub(super) fn new(boot: BootId, highest: u64, floor: u64) -> Self {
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

impl UserEvents {
    pub(in crate::membership) fn forget(&mut self, node: &NodeId) {
        for window in self.windows.remove(node).unwrap_or_default() {
            self.forgotten = self.forgotten.max(window.delivered);
        }
        self.came_after.remove(node);
    }

    /// Returns the duplicate filter (*window*) for one process of the node `origin`. The argument
    /// `new` is a fresh window with that process's boot id. If the process has no window yet,
    /// stores `new`. If `origin` then has too many windows, removes the oldest one.
    pub(super) fn window_or(&mut self, origin: &NodeId, new: Window) -> &mut Window {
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
    pub(in crate::membership) fn on_came(&mut self, node: &NodeId) {
        if self.number == 0 {
            self.came_after.remove(node);
        } else {
            self.came_after.insert(node.clone(), self.number);
        }
    }

    /// Returns the Lamport time up to which this node refuses the events of a process that has sent
    /// no [`EventClock`].
    pub(super) fn floor_without_clock(&self) -> u64 {
        self.floor.unwrap_or(0).max(self.forgotten)
    }
}

impl Swim {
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

    pub(super) fn classify(&self, event: &UserEvent) -> Class {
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
}
