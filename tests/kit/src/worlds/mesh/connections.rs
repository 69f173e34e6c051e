//! The transport: connections that come up and go down at each end at its own time.

use std::time::Duration;

use nodosum::{CloseCode, CloseReason, Side, unversioned::ConnectionId};

use super::{
    Event, Simulation,
    nodes::{Process, addr, name},
};

/// The time that a replaced connection needs to finish its work.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Accepted connections come from the address of this node, which does not exist. So nobody can dial them back.
const NOBODY: usize = 99;

/// A connection as a process knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Handle {
    pub(super) process: Process,
    pub(super) id: ConnectionId,
}

/// One end of a connection, as the simulation knows it.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) connection: usize,
    pub(super) side: Side,
}

impl End {
    pub(super) fn opposite(self) -> Self {
        let side = match self.side {
            Side::Dialed => Side::Accepted,
            Side::Accepted => Side::Dialed,
        };
        Self { side, ..self }
    }
}

pub(super) struct Connection {
    pub(super) dialer: Endpoint,
    pub(super) acceptor: Endpoint,
    /// Whether the network drops everything on this connection.
    pub(super) is_cut: bool,
}

pub(super) struct Endpoint {
    pub(super) handle: Handle,
    /// Stays true after the connection has closed.
    pub(super) has_connected: bool,
    pub(super) is_closed: bool,
    /// Whether USE has arrived during the handshake. The end handles it as soon as the connection is up.
    has_early_use: bool,
    /// The time of the last event that was scheduled for this end.
    last_event_at: Duration,
}

impl Endpoint {
    fn new(handle: Handle) -> Self {
        Self {
            handle,
            has_connected: false,
            is_closed: false,
            has_early_use: false,
            last_event_at: Duration::ZERO,
        }
    }
}

impl Simulation {
    pub(super) fn endpoint(&self, end: End) -> &Endpoint {
        let connection = &self.connections[end.connection];
        match end.side {
            Side::Dialed => &connection.dialer,
            Side::Accepted => &connection.acceptor,
        }
    }

    fn endpoint_mut(&mut self, end: End) -> &mut Endpoint {
        let connection = &mut self.connections[end.connection];
        match end.side {
            Side::Dialed => &mut connection.dialer,
            Side::Accepted => &mut connection.acceptor,
        }
    }

    fn is_listening(&self, end: End) -> bool {
        let endpoint = self.endpoint(end);
        self.is_running(endpoint.handle.process) && !endpoint.is_closed
    }

    /// Draws the time that a packet takes to `end`.
    pub(super) fn latency_to(&mut self, end: End) -> Duration {
        let from = self.endpoint(end.opposite()).handle.process.node;
        let to = self.endpoint(end).handle.process.node;
        self.network.latency(&mut self.rng, from, to)
    }

    /// Schedules an event for one end, but not before those that are already scheduled for it.
    pub(super) fn schedule_in_order(&mut self, end: End, delay: Duration, event: Event) {
        let at = self
            .endpoint(end)
            .last_event_at
            .max(self.clock.now() + delay);
        self.endpoint_mut(end).last_event_at = at;
        self.clock.schedule_at(at, event);
    }

    fn send_to(&mut self, end: End, event: Event) {
        if !self.connections[end.connection].is_cut {
            let latency = self.latency_to(end);
            self.schedule_in_order(end, latency, event);
        }
    }

    pub(super) fn dial(&mut self, dialer: Handle, target: usize) {
        let latency = self
            .network
            .latency(&mut self.rng, dialer.process.node, target);
        if self.nodes[target].mesh.is_none() {
            self.clock
                .schedule_after(latency, Event::DialFailed(dialer, CloseReason::Refused));
            return;
        }
        if self.maybe_lose_dial(dialer) {
            return;
        }

        // A real node chooses this id a little later, when the first datagram arrives. The mesh cannot tell.
        let id = self.mesh(target).allocate();
        let acceptor = self.handle_of(target, id);
        let end = End {
            connection: self.connections.len(),
            side: Side::Dialed,
        };
        self.connections.push(Connection {
            dialer: Endpoint::new(dialer),
            acceptor: Endpoint::new(acceptor),
            is_cut: false,
        });
        self.ends.insert(dialer, end);
        self.ends.insert(acceptor, end.opposite());

        self.schedule_in_order(end, latency, Event::Up(end));
        self.maybe_doom(end, latency);
    }

    pub(super) fn send_use(&mut self, handle: Handle) {
        let remote = self.ends[&handle].opposite();
        self.send_to(remote, Event::Used(remote));
    }

    pub(super) fn drain(&mut self, handle: Handle) {
        self.outcome.tally.count("drained");
        self.clock
            .schedule_after(DRAIN_TIME, Event::Drained(handle));
    }

    pub(super) fn close(&mut self, handle: Handle, code: CloseCode) {
        let reason = CloseReason::Local(code);
        let Some(&local) = self.ends.get(&handle) else {
            self.clock
                .schedule_after(Duration::ZERO, Event::DialFailed(handle, reason));
            return;
        };

        let remote = local.opposite();
        self.schedule_in_order(local, Duration::ZERO, Event::Down(local, reason));
        self.send_to(remote, Event::Down(remote, CloseReason::Peer(code)));
    }

    pub(super) fn handle_up(&mut self, end: End) {
        if !self.is_listening(end) {
            return;
        }
        self.endpoint_mut(end).has_connected = true;

        let now = self.clock.instant();
        let Handle { process, id } = self.endpoint(end).handle;
        let peer = self.endpoint(end.opposite()).handle.process;
        let peer_name = name(peer.node);
        let peer_addr = match end.side {
            Side::Dialed => addr(peer.node),
            Side::Accepted => addr(NOBODY),
        };
        self.mesh(process.node)
            .handle_up(now, id, &peer_name, peer.boot(), end.side, peer_addr);
        self.drive(process.node);

        // The dialer completes the handshake only if it keeps the connection.
        if end.side == Side::Dialed && self.mesh(process.node).links(&peer_name).contains(&id) {
            self.send_to(end.opposite(), Event::Up(end.opposite()));
        }
        if self.endpoint(end).has_early_use {
            self.handle_used(end);
        }
    }

    pub(super) fn handle_used(&mut self, end: End) {
        if !self.is_listening(end) {
            return;
        }
        if !self.endpoint(end).has_connected {
            self.endpoint_mut(end).has_early_use = true;
            return;
        }

        let now = self.clock.instant();
        let Handle { process, id } = self.endpoint(end).handle;
        self.mesh(process.node).handle_used(now, id);
        self.drive(process.node);
    }

    pub(super) fn handle_down(&mut self, end: End, reason: &CloseReason) {
        let endpoint = self.endpoint_mut(end);
        if endpoint.is_closed {
            return;
        }
        endpoint.is_closed = true;

        let handle = endpoint.handle;
        self.report_down(handle, reason);
    }

    pub(super) fn report_down(&mut self, handle: Handle, reason: &CloseReason) {
        if self.is_running(handle.process) {
            let now = self.clock.instant();
            self.mesh(handle.process.node)
                .handle_down(now, handle.id, reason);
            self.drive(handle.process.node);
        }
    }

    pub(super) fn handle_drained(&mut self, handle: Handle) {
        if self.is_running(handle.process) {
            self.close(handle, CloseCode::Duplicate);
        }
    }
}
