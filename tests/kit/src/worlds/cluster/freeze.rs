//! Simulates processes that get no CPU time.
//!
//! A frozen process receives nothing. Everything that arrives must wait, and a full socket buffer
//! drops further datagrams. When the process continues, it reads its datagrams first, then its
//! connections, and then the clock.

use std::{collections::BTreeMap, mem, time::Duration};

use super::{connections::Phase, event::Event, script::Kind, simulation::Simulation};

/// The number of datagrams that a socket's buffer holds while nobody reads. Linux gives the buffer
/// 208 KiB, and a datagram takes about 600 bytes.
const SOCKET_DATAGRAMS: usize = 350;

/// How long a node on a busy host can run before it must wait again.
const BUSY_RUN: Duration = Duration::from_millis(20);

/// What an act freezes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Process,
    /// Only the thread that makes the node's decisions. QUIC still acknowledges packets.
    Reactor,
}

/// What keeps one process frozen, and what waits for it. The next process runs, whatever froze this
/// one.
#[derive(Default)]
pub(super) struct Freezer {
    /// By act.
    holds: BTreeMap<usize, Scope>,
    datagrams: Vec<Event>,
    other_events: Vec<Event>,
    frozen_at: Option<Duration>,
}

impl Freezer {
    pub(super) fn is_frozen(&self) -> bool {
        !self.holds.is_empty()
    }

    pub(super) fn is_whole_process_frozen(&self) -> bool {
        self.holds.values().any(|scope| *scope == Scope::Process)
    }
}

/// How an act freezes a node again and again.
struct Cycle {
    node: usize,
    still: Duration,
    run: Duration,
}

impl Simulation {
    pub(super) fn freeze(&mut self, node: usize, act: usize, scope: Scope) {
        let now = self.now();
        if let Some(process) = self.process_mut(node) {
            process.freezer.holds.insert(act, scope);
            process.freezer.frozen_at.get_or_insert(now);
        }
    }

    /// Keeps an event until the frozen process of `node` continues.
    pub(super) fn defer(&mut self, node: usize, event: Event) {
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let freezer = &mut process.freezer;

        match event {
            // When the process continues, it checks its timers anyway.
            Event::Timer(_) => process.timer_at = None,
            Event::Datagram(_) if freezer.datagrams.len() >= SOCKET_DATAGRAMS => {
                self.tally.fault("socket_full")
            }
            Event::Datagram(_) => freezer.datagrams.push(event),
            _ => freezer.other_events.push(event),
        }
    }

    /// Ends the hold of one act. The process continues if there is no other.
    pub(super) fn thaw(&mut self, node: usize, act: usize) {
        let now = self.now();
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let was_held = process.freezer.holds.remove(&act).is_some();
        if !was_held || process.is_frozen() {
            return;
        }
        let waiting = mem::take(&mut process.freezer);

        // A frozen process cannot begin a sync, so that time does not count.
        if let Some(owed) = &mut process.owed_sync
            && let Some(frozen_at) = waiting.frozen_at
        {
            owed.since += now - frozen_at.max(owed.since);
        }

        // The peers kept sending while this process was frozen. So its connections must not end
        // because of silence.
        for end in self.open_ends(node) {
            if self
                .connections
                .get(end.other())
                .is_some_and(|other| other.phase != Phase::Closed)
            {
                self.connections[end].heard_at = self.now();
            }
        }

        for event in waiting.datagrams.into_iter().chain(waiting.other_events) {
            self.handle(event);
        }
        self.run_timers(node);
    }

    /// Ends a sleep, of which the host's clock shows nothing.
    pub(super) fn wake_host(&mut self, node: usize, act: usize) {
        let now = self.now();
        let slot = &mut self.nodes[node];
        if let Some(process) = &mut slot.process
            && process.freezer.holds.contains_key(&act)
            && let Some(frozen_at) = &mut process.freezer.frozen_at
        {
            slot.drift.slept += now - *frozen_at;
            *frozen_at = now;
            process.freezer.datagrams.clear();
            process.owed_sync = None;
            process.timer_at = None;
        }
        self.thaw(node, act);
    }

    pub(super) fn on_freeze(&mut self, act: usize) {
        if let Some(cycle) = self.cycle_of(act) {
            self.freeze(cycle.node, act, Scope::Process);
            self.clock.schedule_after(cycle.still, Event::Thaw { act });
        }
    }

    pub(super) fn on_thaw(&mut self, act: usize) {
        if let Some(cycle) = self.cycle_of(act) {
            self.thaw(cycle.node, act);
            self.clock.schedule_after(cycle.run, Event::Freeze { act });
        }
    }

    /// Returns `None` if the act is over.
    fn cycle_of(&self, act: usize) -> Option<Cycle> {
        let act = &self.script.acts[act];
        if act.until.is_some_and(|until| self.now() >= until) {
            return None;
        }

        match act.kind {
            Kind::Stress { node, still, run } => Some(Cycle { node, still, run }),
            Kind::Busy { node, still } => Some(Cycle {
                node,
                still,
                run: BUSY_RUN,
            }),
            _ => None,
        }
    }
}
