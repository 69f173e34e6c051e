//! Dials from the address of `bind`, and falls back to the address that the system chooses.
//!
//! Firewalls admit the address of `bind`, and the system may choose one that moves to another host.
//! But a peer on another network may have no route to the address of `bind`. Only trying tells, and
//! a dial that fails first would take 5 s.
//!
//! So if the two addresses differ, and the *first* attempt gets no answer within [`FALLBACK_AFTER`]
//! or fails, a *second* one starts from the system's address. The attempt that comes up first
//! stays. The dial has failed when the second attempt has, unless the first has got an answer by
//! then. The mesh knows only one of the two as its dial.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::Connections;
use crate::{
    cluster::Cluster,
    names::{ConnectionId, NodeId},
    observe::rows::Side,
    wire::close::{CloseCode, CloseReason},
};

/// How long the first attempt runs alone without an answer. RFC 8305 recommends this time.
const FALLBACK_AFTER: Duration = Duration::from_millis(250);

/// The dials in progress that have a second source, by their first attempt. The mesh limits the
/// number of dials.
#[derive(Default)]
pub(super) struct Fallbacks(BTreeMap<ConnectionId, Fallback>);

struct Fallback {
    node: Option<NodeId>,
    addr: SocketAddr,
    second: Second,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Second {
    DueAt(Instant),
    /// The first attempt has got an answer, so the second starts only if that one fails.
    InReserve,
    Running(ConnectionId),
}

impl Fallbacks {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_due().map(|(at, _)| at)
    }

    fn next_due(&self) -> Option<(Instant, ConnectionId)> {
        self.0
            .iter()
            .filter_map(|(first, fallback)| match fallback.second {
                Second::DueAt(at) => Some((at, *first)),
                Second::InReserve | Second::Running(_) => None,
            })
            .min()
    }

    /// Removes the dial whose second attempt is `second`, and returns its first attempt.
    fn take_first_of(&mut self, second: ConnectionId) -> Option<ConnectionId> {
        let (&first, _) = self
            .0
            .iter()
            .find(|(_, fallback)| fallback.second == Second::Running(second))?;
        self.0.remove(&first);
        Some(first)
    }
}

impl Connections {
    /// Starts a dial of the mesh.
    pub(super) fn dial(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connection: ConnectionId,
        node: Option<NodeId>,
        addr: SocketAddr,
    ) {
        let seed = cluster.mesh.seed_of(connection);
        log::debug!(target: "nodosum::mesh", connection:%, addr:%,
            node = node.as_ref().map_or("unknown", NodeId::as_str),
            seed = seed.as_deref().unwrap_or("none"); "dialling");

        let has_second_source = match self
            .endpoint
            .dial_from_bind(connection, node.as_ref(), addr)
        {
            Ok(has_second_source) => has_second_source,
            Err(why) => {
                log::debug!(target: "nodosum::mesh", addr:%, error = why.as_str(); "cannot dial");
                let reason = CloseReason::Io(why);
                self.count_down(Side::Dialed, false, &reason);
                self.count_fault(&reason);
                cluster.handle_down(now, connection, &reason);
                return;
            }
        };

        self.publish_dial(connection);
        if has_second_source {
            let second = Second::DueAt(now + cluster.swim.lag().longer(FALLBACK_AFTER));
            let fallback = Fallback { node, addr, second };
            self.fallbacks.0.insert(connection, fallback);
        }
    }

    pub(super) fn start_fallbacks(&mut self, now: Instant, cluster: &mut Cluster) {
        while let Some((at, first)) = self.fallbacks.next_due()
            && at <= now
        {
            let mut fallback = self.fallbacks.0.remove(&first).expect("it is due");
            fallback.second = Second::InReserve;
            if !self.has_got_answer(first)
                && let Some(second) = self.start_second(cluster, &fallback)
            {
                fallback.second = Second::Running(second);
            }
            self.fallbacks.0.insert(first, fallback);
        }
    }

    /// Closes the other attempt, if `winner` is one of two. Call this before the mesh hears that
    /// `winner` is up.
    pub(super) fn end_race_with_winner(&mut self, cluster: &mut Cluster, winner: ConnectionId) {
        match self.fallbacks.take_first_of(winner) {
            Some(first) => cluster.hand_over_dial(first, winner),
            None => self.cancel_fallback(cluster, winner),
        }
    }

    /// Decides whether a dial goes on without the attempt `failed`. Call this before the mesh hears
    /// of the failure.
    pub(super) fn end_race_with_failure(
        &mut self,
        cluster: &mut Cluster,
        failed: ConnectionId,
        reason: &CloseReason,
    ) {
        if let Some(first) = self.fallbacks.take_first_of(failed) {
            if !self.has_got_answer(first) {
                cluster.hand_over_dial(first, failed);
            }
            return;
        }
        if !may_depend_on_source(reason) {
            self.cancel_fallback(cluster, failed);
            return;
        }

        let Some(fallback) = self.fallbacks.0.remove(&failed) else {
            return;
        };
        let second = match fallback.second {
            Second::Running(second) => Some(second),
            Second::DueAt(_) | Second::InReserve => self.start_second(cluster, &fallback),
        };
        if let Some(second) = second {
            cluster.hand_over_dial(failed, second);
        }
    }

    /// Gives up the second attempt of the dial `first`, if it has one.
    pub(super) fn cancel_fallback(&mut self, cluster: &mut Cluster, first: ConnectionId) {
        if let Some(fallback) = self.fallbacks.0.remove(&first)
            && let Second::Running(second) = fallback.second
        {
            // Through the mesh, which then ignores the attempt if it comes up at this very moment.
            cluster.mesh.close(second, CloseCode::Duplicate);
        }
    }

    fn start_second(&mut self, cluster: &mut Cluster, fallback: &Fallback) -> Option<ConnectionId> {
        let connection = cluster.mesh.allocate();
        let addr = fallback.addr;
        log::debug!(target: "nodosum::mesh", connection:%, addr:%; "dialling from the system's address");
        if let Err(why) = self.endpoint.dial(connection, fallback.node.as_ref(), addr) {
            log::debug!(target: "nodosum::mesh", addr:%, error = why.as_str(); "cannot dial");
            return None;
        }
        self.publish_dial(connection);
        Some(connection)
    }

    fn publish_dial(&self, connection: ConnectionId) {
        if let Some(link) = self.endpoint.connection(connection) {
            self.shared.snapshot.add_link(link);
        }
    }

    fn has_got_answer(&self, attempt: ConnectionId) -> bool {
        self.endpoint
            .connection(attempt)
            .is_some_and(|link| link.info().received_bytes > 0)
    }
}

/// Returns true if the network may have ended an attempt, and not the decision of a node.
fn may_depend_on_source(reason: &CloseReason) -> bool {
    match reason {
        CloseReason::Idle
        | CloseReason::HandshakeTimeout(_)
        | CloseReason::Refused
        | CloseReason::Reset
        | CloseReason::Io(_) => true,
        CloseReason::Local(_)
        | CloseReason::Peer(_)
        | CloseReason::Tls { .. }
        | CloseReason::WrongIdentity(_)
        | CloseReason::Transport { .. } => false,
    }
}
