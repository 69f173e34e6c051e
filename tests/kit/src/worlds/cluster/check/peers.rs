//! The rules for what a node reports about its connections, and for what it owes its peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use nodosum::{
    MemberStatus, NodeId,
    unversioned::{ConnectionId, mesh},
};

use super::Verdict;
use crate::worlds::cluster::{
    connections::{MAX_DELAY_BY_LOSS, Phase},
    node::{Process, index_of, name_of},
    script::Kind,
    simulation::Simulation,
};

/// The time in which a node must exchange member lists with somebody after its dial has succeeded.
const SYNC_WITHIN: Duration = Duration::from_secs(10);

/// A node reports `Met` when a connected peer has become a member. If the peer does not become one,
/// the node must wait at least this long before it reports the event anyway. Nodes wait for 2 s,
/// but their clocks may run a little fast.
const MEETING_TIMEOUT: Duration = Duration::from_millis(1_900);

/// A little more than the time for a leave.
const LEAVE_SPAN: Duration = Duration::from_secs(6);

/// What one process has reported about its peers.
#[derive(Default)]
pub(crate) struct Peers {
    /// The peers that have connected since the run last emptied this set.
    pub(crate) connected: BTreeSet<usize>,
    /// When each peer connected for which the node has not reported `Met` yet.
    unmet: BTreeMap<usize, Duration>,
    /// The peers that are connected now, according to the events.
    reported: BTreeSet<NodeId>,
}

impl Peers {
    pub(super) fn is_reported(&self, peer: &NodeId) -> bool {
        self.reported.contains(peer)
    }

    fn check_order(&mut self, event: &mesh::Event) -> Verdict {
        let is_in_order = match event {
            mesh::Event::Connected { node, .. } => self.reported.insert(node.clone()),
            mesh::Event::Replaced { node, .. } => self.reported.contains(node),
            mesh::Event::Unannounced { node, .. } => !self.reported.contains(node),
            mesh::Event::Disconnected { node, .. } => self.reported.remove(node),
            _ => true,
        };
        if !is_in_order {
            return Err(format!("reports {event:?} out of order"));
        }
        Ok(())
    }
}

/// A node has dialled a peer that was not alive in its list, so it must soon exchange member lists
/// with any peer.
#[derive(Clone, Copy)]
pub(crate) struct OwedSync {
    pub(crate) connection: ConnectionId,
    pub(crate) since: Duration,
}

impl Simulation {
    pub(super) fn check_peer_event(&mut self, node: usize, event: &mesh::Event) -> Verdict {
        let now = self.now();
        let peers = &mut self.observed_mut(node).observer.peers;
        peers.check_order(event)?;

        match event {
            mesh::Event::Connected {
                node: name,
                connection,
            } => {
                if let Some(peer) = index_of(name) {
                    peers.unmet.insert(peer, now);
                    peers.connected.insert(peer);
                }
                self.check_identity(node, *connection, name)
            }
            mesh::Event::Replaced {
                node: name,
                connection,
            }
            | mesh::Event::Unannounced {
                node: name,
                connection,
            } => self.check_identity(node, *connection, name),
            mesh::Event::Disconnected { node: name, .. } => {
                if index_of(name).is_some_and(|peer| peers.unmet.contains_key(&peer)) {
                    return Err(format!("loses {name} before it met it"));
                }
                Ok(())
            }

            mesh::Event::SeedReached { .. }
            | mesh::Event::SeedFailed { .. }
            | mesh::Event::JoinRoundOver { .. }
            | mesh::Event::Alone { .. }
            | mesh::Event::SupersededBoot { .. } => Ok(()),
        }
    }

    /// Checks that the node called `name` really is at the other end of a connection.
    fn check_identity(&self, node: usize, id: ConnectionId, name: &NodeId) -> Verdict {
        if index_of(name) == Some(node) {
            return Err("is connected to itself".to_owned());
        }

        let Some(end) = self
            .end_of(node, id)
            .filter(|end| self.connections[*end].phase != Phase::Handshaking)
        else {
            return Err(format!("uses {id}, which is not up"));
        };
        let peer = self.connections.get(end.other());
        if peer.is_none_or(|peer| self.nodes[peer.node].name != *name) {
            return Err(format!("{id} is not with {name}"));
        }
        Ok(())
    }

    /// A node reports `Met` when the peer is a member, when the connection has ended, or after a
    /// timeout.
    pub(super) fn check_meeting(&mut self, node: usize, name: &NodeId) -> Verdict {
        let now = self.now();
        let Process {
            cluster, observer, ..
        } = self.observed_mut(node);
        let Some(connected_at) = index_of(name).and_then(|peer| observer.peers.unmet.remove(&peer))
        else {
            return Err(format!("meets {name}, which did not connect"));
        };

        let is_member = cluster.swim.member(name).is_some_and(|view| {
            let is_living = matches!(view.status, MemberStatus::Alive | MemberStatus::Suspect);
            is_living && Some(view.record.record.boot) == cluster.mesh.life(name)
        });
        if is_member
            || cluster.mesh.current(name).is_none()
            || now >= connected_at + MEETING_TIMEOUT
        {
            return Ok(());
        }
        Err(format!(
            "meets {name}, which is not there as it is connected"
        ))
    }

    pub(crate) fn check_no_sync_is_owed(&mut self, node: usize) {
        if let Some(owed) = self.observed(node).owed_sync
            && self.now() > owed.since + SYNC_WITHIN
        {
            self.violate(node, &format!("begins no sync after {}", owed.connection));
        }
    }

    /// Checks that all healthy peers have confirmed the leave of a node, when the time for it is
    /// over.
    pub(crate) fn check_leave(&mut self, node: usize) {
        if let Some(peer) = self.peer_that_ignores_leave(node) {
            self.violate(
                node,
                &format!("its leave is not confirmed by {}", name_of(peer)),
            );
        }
    }

    fn peer_that_ignores_leave(&self, node: usize) -> Option<usize> {
        // The leave itself is a disturbance of the leaving node, which does not count here.
        let leave_began = self.now().saturating_sub(LEAVE_SPAN);
        if self.was_disturbed(node, leave_began, |kind| matches!(kind, Kind::Leave { .. })) {
            return None;
        }

        let since = leave_began.saturating_sub(MAX_DELAY_BY_LOSS);
        let cluster = self.cluster(node)?;
        cluster
            .leaving()?
            .unconfirmed
            .iter()
            .filter(|name| cluster.mesh.connection_to(name).is_some())
            .filter_map(index_of)
            .find(|&peer| {
                self.is_honest_since(peer, since)
                    && self.calm_since(peer).is_some_and(|at| at < since)
            })
    }
}
