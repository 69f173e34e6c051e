//! Fetches the data for one update of the screen, and computes rates from two updates.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    ConnectionState, MemberStatus, NodeId,
    crossbeam_channel::{Receiver, RecvTimeoutError, bounded},
    unversioned::{
        cpu_time,
        json::{Connection, Event, Member, Status},
    },
};

use super::streams::{self, App};
use crate::{
    admin::client,
    args::Admin,
    node_commands::members::status_word,
    print::{Deadline, Failure, cannot, clock},
};

/// A node answers within milliseconds, unless it is stopped, hangs, or gets no CPU time.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);

/// A sample that another thread takes, so that a node that hangs freezes neither screen nor keys.
pub(super) struct Pending {
    outcome: Receiver<Result<Sample, Failure>>,
    deadline: Deadline,
}

impl Pending {
    pub(super) fn start(
        admin: &Admin,
        with_events: bool,
        previous: &Arc<Sample>,
    ) -> Result<Self, Failure> {
        let (sender, outcome) = bounded(1);
        let admin = admin.clone();
        let previous = Arc::clone(previous);
        thread::Builder::new()
            .spawn(move || {
                // The user may have quit meanwhile.
                let _ = sender.send(Sample::take(&admin, with_events, Some(&previous)));
            })
            .map_err(cannot("start a thread"))?;

        Ok(Self {
            outcome,
            deadline: Deadline::after(OVERDUE_AFTER),
        })
    }

    /// Returns `None` if the node has not answered within `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> Option<Result<Sample, Failure>> {
        match self.outcome.recv_timeout(timeout) {
            Ok(outcome) => Some(outcome),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => panic!("taking a sample has panicked"),
        }
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.deadline.is_over()
    }
}

pub(super) struct Sample {
    pub(super) taken_at: Instant,
    pub(super) status: Status,
    /// The CPU time that the node has used since its start.
    pub(super) cpu_time: Option<Duration>,
    /// The share of one CPU that the node has used since the previous sample.
    pub(super) cpu_share: Option<f64>,
    pub(super) peers: Vec<Peer>,
    pub(super) apps: Vec<App>,
    pub(super) events: Vec<Event>,
}

/// One row of the table.
pub(super) struct Peer {
    /// `-` until a handshake has proven the name.
    pub(super) name: String,
    pub(super) status: Option<MemberStatus>,
    pub(super) status_word: Option<&'static str>,
    /// `None` for a member to which the node connects only on demand.
    pub(super) connection: Option<Connection>,
    /// Bytes per second. `None` for a connection that the previous sample lacks.
    pub(super) in_rate: Option<f64>,
    pub(super) out_rate: Option<f64>,
}

impl Sample {
    pub(super) fn take(
        admin: &Admin,
        with_events: bool,
        previous: Option<&Self>,
    ) -> Result<Self, Failure> {
        let status = client::status(admin)?;
        let members = client::members(admin)?.members;
        let connections = client::conns(admin)?.connections;
        let events = if with_events {
            client::events(admin)?
        } else {
            Vec::new()
        };

        let earlier_peers = previous.map_or(&[][..], |previous| &previous.peers);
        let mut sample = Self {
            taken_at: clock::now(),
            cpu_time: cpu_time(&status.pid.to_string()),
            cpu_share: None,
            apps: streams::apps(&status, previous.map(|previous| &previous.status)),
            status,
            peers: peers(&members, &connections, earlier_peers),
            events,
        };
        sample.cpu_share = previous.and_then(|previous| sample.cpu_share_since(previous));
        Ok(sample)
    }

    fn cpu_share_since(&self, previous: &Self) -> Option<f64> {
        let elapsed = self
            .status
            .uptime_seconds
            .0
            .checked_sub(previous.status.uptime_seconds.0)?;
        if elapsed.is_zero() {
            return previous.cpu_share;
        }
        let used = self.cpu_time?.checked_sub(previous.cpu_time?)?;
        Some(used.div_duration_f64(elapsed))
    }
}

/// Returns a row for each connection, and one for each other member that has not left.
pub(super) fn peers(
    members: &[Member],
    connections: &[Connection],
    previous: &[Peer],
) -> Vec<Peer> {
    let by_name: BTreeMap<&NodeId, &Member> = members
        .iter()
        .map(|member| (&member.node, member))
        .collect();

    let mut peers = Vec::new();
    for connection in connections {
        let name = connection.peer.as_ref();
        let member = name.and_then(|name| by_name.get(name));
        let earlier = previous.iter().find(|peer| peer.has(connection));
        peers.push(Peer {
            name: name.map_or("-", NodeId::as_str).to_owned(),
            status: member.map(|it| it.status),
            status_word: member.copied().map(status_word),
            connection: Some(connection.clone()),
            in_rate: earlier.and_then(|peer| {
                peer.rate_until(connection, peer.in_rate, |conn| conn.received_bytes)
            }),
            out_rate: earlier.and_then(|peer| {
                peer.rate_until(connection, peer.out_rate, |conn| conn.sent_bytes)
            }),
        });
    }

    let listed: BTreeSet<&NodeId> = connections
        .iter()
        .filter_map(|conn| conn.peer.as_ref())
        .collect();
    for member in members {
        if member.is_self || member.status == MemberStatus::Left || listed.contains(&member.node) {
            continue;
        }
        peers.push(Peer {
            name: member.node.to_string(),
            status: Some(member.status),
            status_word: Some(status_word(member)),
            connection: None,
            in_rate: None,
            out_rate: None,
        });
    }
    peers
}

impl Peer {
    /// Returns true if `later` describes the connection of this row.
    fn has(&self, later: &Connection) -> bool {
        self.connection.as_ref().is_some_and(|own| {
            own.peer == later.peer && own.addr == later.addr && own.side == later.side
        })
    }

    /// Returns the growth of `counter` per second, from this row to `later`. The node updates its
    /// counters only now and then. Until it does, `rate` still holds.
    fn rate_until(
        &self,
        later: &Connection,
        rate: Option<f64>,
        counter: fn(&Connection) -> u64,
    ) -> Option<f64> {
        let earlier = self.connection.as_ref()?;
        let elapsed = later.up_seconds?.0.checked_sub(earlier.up_seconds?.0)?;
        if elapsed.is_zero() {
            return rate;
        }
        let growth = counter(later).checked_sub(counter(earlier))?;
        Some(growth as f64 / elapsed.as_secs_f64())
    }

    /// Returns a value of the connection, if there is one.
    pub(super) fn get<T>(&self, value: fn(&Connection) -> Option<T>) -> Option<T> {
        self.connection.as_ref().and_then(value)
    }

    pub(super) fn established(&self) -> Option<&Connection> {
        self.connection
            .as_ref()
            .filter(|conn| conn.state == ConnectionState::Established)
    }

    /// Returns true if the node has no connection to this member, and needs none.
    pub(super) fn is_on_demand(&self) -> bool {
        self.connection.is_none() && self.status != Some(MemberStatus::Dead)
    }

    pub(super) fn is_healthy(&self) -> bool {
        !matches!(
            self.status,
            Some(MemberStatus::Suspect | MemberStatus::Dead)
        )
    }

    pub(super) fn state(&self) -> &'static str {
        match &self.connection {
            Some(connection) => connection.state.as_str(),
            None if self.is_on_demand() => "on demand",
            None => "down",
        }
    }
}
