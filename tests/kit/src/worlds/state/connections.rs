//! Connections, which deliver frames in order until they break. Their two ends are numbered 0
//! and 1.

use std::{collections::VecDeque, time::Duration};

use nodosum::{
    BootId, NodeId,
    unversioned::{
        ConnectionId,
        wire::{control::Control, state::StateFrame},
    },
};

use super::{Event, Simulation, Verdict};

/// Each end notices within this time that a connection is broken.
const DETECTION_TIME: Duration = Duration::from_secs(5);

const REDIAL_TIME: Duration = Duration::from_secs(3);

pub(super) enum Item {
    Up,
    Frame(Vec<u8>),
    Down,
}

#[derive(Clone, Copy)]
pub(super) enum Owner {
    Process { host: usize, boot: BootId },
    Liar,
}

pub(super) struct End {
    owner: Owner,
    /// What is on its way to this end.
    arriving: VecDeque<Item>,
    /// The frames that this end has sent, and for which it has got no acknowledgement.
    pub(super) in_flight: u32,
}

impl End {
    fn new(owner: Owner) -> Self {
        Self {
            owner,
            arriving: VecDeque::new(),
            in_flight: 0,
        }
    }

    fn host(&self) -> Option<usize> {
        match self.owner {
            Owner::Process { host, .. } => Some(host),
            Owner::Liar => None,
        }
    }
}

pub(super) struct Connection {
    pub(super) ends: [End; 2],
    is_kept: bool,
    pub(super) is_broken: bool,
    pub(super) stalled_until: Duration,
}

impl Connection {
    /// A liar has no host.
    pub(super) fn hosts(&self) -> [Option<usize>; 2] {
        self.ends.each_ref().map(End::host)
    }

    pub(super) fn end_of(&self, host: usize) -> usize {
        if self.ends[0].host() == Some(host) {
            0
        } else {
            1
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.ends.iter().any(|end| !end.arriving.is_empty())
    }
}

impl Simulation {
    pub(super) fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        self.connections
            .get_mut(&id)
            .expect("connections are never removed")
    }

    pub(super) fn owner(&self, host: usize) -> Owner {
        let boot = self.hosts[host].running().boot;
        Owner::Process { host, boot }
    }

    pub(super) fn dial(&mut self, low: usize, high: usize) {
        let is_connected = self.connections.values().any(|connection| {
            connection.is_kept
                && !connection.is_broken
                && connection.hosts() == [Some(low), Some(high)]
        });
        if self.pairs.contains(&(low, high)) && self.reaches(low, high) && !is_connected {
            self.connect([self.owner(low), self.owner(high)], true);
        }
    }

    pub(super) fn connect(&mut self, owners: [Owner; 2], is_kept: bool) {
        let id = ConnectionId(self.connections.len() as u64);
        let connection = Connection {
            ends: owners.map(End::new),
            is_kept,
            is_broken: false,
            stalled_until: Duration::ZERO,
        };
        self.log(format_args!("{id:?} connects {:?}", connection.hosts()));

        self.connections.insert(id, connection);
        for end in 0..2 {
            self.enqueue(id, end, Item::Up);
        }
    }

    /// Loses what is in flight. Each end notices after its own time.
    pub(super) fn break_connection(&mut self, id: ConnectionId) {
        let connection = self.connection(id);
        if connection.is_broken {
            return;
        }
        connection.is_broken = true;
        for end in &mut connection.ends {
            end.arriving = [Item::Down].into();
        }

        let hosts = connection.hosts();
        for end in 0..2 {
            self.schedule_within(DETECTION_TIME, Event::Arrival { id, end });
        }
        if let [Some(low), Some(high)] = hosts {
            self.schedule_within(REDIAL_TIME, Event::Dial { low, high });
        }
        self.log(format_args!("{id:?} breaks"));
    }

    pub(super) fn send(&mut self, id: ConnectionId, to: usize, frame: StateFrame) {
        self.last_frame_at = self.clock.now();
        if !self.connections[&id].is_broken {
            let bytes = Control::State(Box::new(frame)).encode_to_vec();
            self.enqueue(id, to, Item::Frame(bytes));
        }
    }

    /// An arrival delivers the oldest item, whichever item it was scheduled for. So jitter does not
    /// reorder them.
    fn enqueue(&mut self, id: ConnectionId, end: usize, item: Item) {
        let connection = self.connection(id);
        connection.ends[end].arriving.push_back(item);

        // For the network, the liars are one more host.
        let hosts = connection
            .hosts()
            .map(|host| host.unwrap_or(self.hosts.len()));
        let latency = self
            .network
            .latency(&mut self.rng, hosts[1 - end], hosts[end]);
        self.clock
            .schedule_after(latency, Event::Arrival { id, end });
    }

    pub(super) fn deliver(&mut self, id: ConnectionId, end: usize) -> Verdict {
        let Owner::Process { host, boot } = self.connections[&id].ends[end].owner else {
            return self.deliver_to_liar(id, end);
        };
        let frozen_until = match &self.hosts[host].process {
            Some(process) if process.boot == boot => process.frozen_until,
            Some(_) | None => return Ok(()),
        };

        let resumes_at = self.connections[&id].stalled_until.max(frozen_until);
        if self.clock.now() < resumes_at {
            self.clock
                .schedule_at(resumes_at, Event::Arrival { id, end });
            return Ok(());
        }

        let Some(item) = self.connection(id).ends[end].arriving.pop_front() else {
            return Ok(());
        };
        self.receive(host, id, end, item)?;
        self.drive(host)
    }

    fn receive(&mut self, host: usize, id: ConnectionId, end: usize, item: Item) -> Verdict {
        let now = self.clock.instant();
        match item {
            Item::Up => {
                let connection = &self.connections[&id];
                let peer = match connection.ends[1 - end].owner {
                    Owner::Process { host, .. } => self.hosts[host].name.clone(),
                    Owner::Liar => NodeId::new("liar").expect("a valid name"),
                };

                let core = &mut self.hosts[host].running_mut().core;
                core.handle_up(id, peer);
                core.handle_kept(id, connection.is_kept);
            }
            Item::Frame(bytes) => {
                let frame = decode(&bytes)?;
                let end = &mut self.connection(id).ends[end];
                end.in_flight = end.in_flight.saturating_sub(frame.acknowledged);

                let process = self.hosts[host].running_mut();
                process.core.handle_frame(now, &mut process.view, id, frame);
            }
            Item::Down => {
                let process = self.hosts[host].running_mut();
                process.core.handle_down(now, &process.view, id);
            }
        }
        Ok(())
    }

    fn deliver_to_liar(&mut self, id: ConnectionId, end: usize) -> Verdict {
        if let Some(Item::Frame(bytes)) = self.connection(id).ends[end].arriving.pop_front() {
            self.lie(id, 1 - end, &decode(&bytes)?);
        }
        Ok(())
    }
}

/// Decodes a frame as the transport does, which also checks its size.
fn decode(bytes: &[u8]) -> Result<StateFrame, String> {
    match Control::decode(bytes) {
        Ok(Some(Control::State(frame))) => Ok(*frame),
        other => Err(format!("a frame decodes as {other:?}")),
    }
}
