//! Checks that each node does its own part in keeping the cluster connected.
//!
//! Agreement at the end of a run rarely shows that. If one node fails to dial, its peer or a seed
//! usually makes up for it.
//!
//! 1. In a small cluster, each peer that a node knows is connected, or is being dialled, or has a
//!    dial planned.
//! 2. A living member is dialled at the address in its record.
//! 3. The dial of a dead member takes none of the slots that are kept for living ones.
//! 4. A node closes its connections to a peer's earlier process when it meets the next one.
//! 5. A node keeps trying its seeds, because they can lead to a part of the cluster that it does
//!    not know.

use std::{collections::BTreeSet, time::Duration};

use nodosum::{
    MemberStatus,
    unversioned::{ConnectionId, mesh},
};

use super::Verdict;
use crate::worlds::cluster::{
    connections::{Connection, EndId, Phase, Role},
    node::{Process, index_of, name_of},
    simulation::Simulation,
};

/// The time for one attempt to reach a seed, and for the backoff of a node without peers.
const SEED_ATTEMPT: Duration = Duration::from_secs(20);

/// What the rules must remember about one process.
#[derive(Default)]
pub(crate) struct MeshHistory {
    seed_tried_at: Option<Duration>,
    /// The connections that the node has asked to end. That takes a moment.
    ending: BTreeSet<ConnectionId>,
}

impl MeshHistory {
    pub(crate) fn note(&mut self, now: Duration, action: &mesh::Action) {
        match action {
            mesh::Action::Resolve { .. } => self.seed_tried_at = Some(now),
            mesh::Action::Drain { connection } | mesh::Action::Close { connection, .. } => {
                self.ending.insert(*connection);
            }
            _ => {}
        }
    }

    pub(super) fn is_ending(&self, connection: ConnectionId) -> bool {
        self.ending.contains(&connection)
    }
}

impl Simulation {
    pub(super) fn check_mesh(&self, node: usize) -> Verdict {
        let process = self.observed(node);
        if process.is_stopping() {
            return Ok(());
        }

        let mut dialled = BTreeSet::new();
        for &end in &process.open_ends {
            match self.connections[end].phase {
                Phase::Up => self.check_link(process, end)?,
                Phase::Handshaking if end.role == Role::Dialer => {
                    let connection = &self.connections[end.connection];
                    dialled.extend(connection.expected.as_ref().and_then(index_of));
                    check_dial(process, connection)?;
                }
                Phase::Handshaking | Phase::Closed => {}
            }
        }

        if self.nodes.len() < self.config.mesh.max_connections {
            for peer in (0..self.nodes.len()).filter(|peer| !dialled.contains(peer)) {
                check_plan(process, peer)?;
            }
        }
        self.check_seeds(node, process)
    }

    fn check_link(&self, process: &Process, end: EndId) -> Verdict {
        let id = self.connections[end].id;
        if self.is_current(end.other()) || process.observer.mesh.is_ending(id) {
            return Ok(());
        }

        let other = &self.connections[end.other()];
        let name = name_of(other.node);
        let boot = self.truth.boot_of(other.node, other.life);
        if process
            .cluster
            .mesh
            .life(&name)
            .is_some_and(|met| met != boot)
        {
            return Err(format!("keeps {id} to an earlier process of {name}"));
        }
        Ok(())
    }

    fn check_seeds(&self, node: usize, process: &Process) -> Verdict {
        let (Some(tried_at), Some(calm_since)) =
            (process.observer.mesh.seed_tried_at, self.calm_since(node))
        else {
            return Ok(());
        };
        let longest_pause = 2 * mesh::SEED_INTERVAL * (self.nodes.len() as u32 + 1);
        if self.now() > tried_at.max(calm_since) + longest_pause + SEED_ATTEMPT {
            return Err("no longer tries its seeds".to_owned());
        }
        Ok(())
    }
}

fn check_dial(process: &Process, connection: &Connection) -> Verdict {
    let mesh = &process.cluster.mesh;
    let id = connection.dialer.id;
    let Some(name) = mesh.dial_target(id) else {
        return Ok(());
    };

    if let Some(member) = process.cluster.swim.member(name)
        && member.status == MemberStatus::Alive
        && member.record.record.quic_addr != connection.addr
    {
        let addr = member.record.record.quic_addr;
        return Err(format!(
            "dials {name} with {id} at {}, but it is at {addr}",
            connection.addr
        ));
    }

    let dead_since = index_of(name).and_then(|peer| process.observer.members.dead_since(peer));
    if dead_since.is_some_and(|since| since < connection.started_at) && !mesh.is_long_shot(id) {
        return Err(format!("dials the dead {name} like a living member"));
    }
    Ok(())
}

fn check_plan(process: &Process, peer: usize) -> Verdict {
    let mesh = &process.cluster.mesh;
    let name = name_of(peer);
    if mesh.links(&name).is_empty()
        && mesh
            .peer(&name)
            .is_some_and(|view| view.is_kept && view.next_dial.is_none())
    {
        return Err(format!("knows {name}, and will never dial it"));
    }
    Ok(())
}
