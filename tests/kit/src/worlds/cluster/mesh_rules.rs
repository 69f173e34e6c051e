//! Checks that each node does its own part in keeping the cluster connected.
//!
//! Agreement at the end of a run rarely shows that. If one node fails to dial, its peer or a seed usually makes up for it.
//!
//! 1. In a small cluster, each peer that a node knows is connected, or is being dialled, or has a dial planned.
//! 2. A living member is dialled at the address in its record.
//! 3. The dial of a dead member takes none of the slots that are kept for living ones.
//! 4. A node closes its connections to a peer's earlier process when it meets the next one.
//! 5. A node keeps trying its seeds, because they can lead to a part of the cluster that it does not know.

use std::collections::BTreeSet;

use nodosum::{
    MemberStatus,
    unversioned::{ConnectionId, mesh},
};

use super::{
    check::index_of,
    connections::{Conn, Phase},
    world::{Process, SEC, World, name_of},
};

/// The time for one attempt to reach a seed, and for the backoff of a node without peers.
const SEED_ATTEMPT: u64 = 20 * SEC;

/// What the rules must remember about one process.
#[derive(Default)]
pub(crate) struct MeshHistory {
    seed_tried_at: Option<u64>,
    /// The connections that the node has asked to end. That takes a moment.
    ending: BTreeSet<ConnectionId>,
}

impl MeshHistory {
    pub(super) fn note(&mut self, now: u64, action: &mesh::Action) {
        match action {
            mesh::Action::Resolve { .. } => self.seed_tried_at = Some(now),
            mesh::Action::Drain { connection } | mesh::Action::Close { connection, .. } => {
                self.ending.insert(*connection);
            }
            _ => {}
        }
    }
}

impl World {
    pub(super) fn check_mesh(&self, node: usize) -> Result<(), String> {
        let Some(process) = self.process(node) else {
            return Ok(());
        };
        if process.exiting || process.leaving {
            return Ok(());
        }

        let mut dialled = BTreeSet::new();
        for &(conn, end) in &process.open {
            let conn = &self.conns[conn];
            match conn.ends[end].phase {
                Phase::Up => self.check_link(process, conn, end)?,
                Phase::Handshaking if end == 0 => {
                    dialled.extend(conn.expected.as_ref().and_then(index_of));
                    check_dial(process, conn)?;
                }
                Phase::None | Phase::Handshaking | Phase::Over => {}
            }
        }

        if self.nodes.len() < self.options.mesh.max_connections {
            for peer in (0..self.nodes.len()).filter(|peer| !dialled.contains(peer)) {
                check_plan(process, peer)?;
            }
        }
        self.check_seeds(node, process)
    }

    fn check_link(&self, process: &Process, conn: &Conn, end: usize) -> Result<(), String> {
        let id = conn.ends[end].id;
        let other = &conn.ends[1 - end];
        if self.life(other.node) == Some(other.life) || process.observer.mesh.ending.contains(&id) {
            return Ok(());
        }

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

    fn check_seeds(&self, node: usize, process: &Process) -> Result<(), String> {
        let (Some(tried_at), Some(calm_since)) =
            (process.observer.mesh.seed_tried_at, self.calm_since(node))
        else {
            return Ok(());
        };
        let longest_pause =
            2 * mesh::SEED_INTERVAL.as_nanos() as u64 * (self.nodes.len() as u64 + 1);
        if self.now > tried_at.max(calm_since) + longest_pause + SEED_ATTEMPT {
            return Err("no longer tries its seeds".to_owned());
        }
        Ok(())
    }
}

fn check_dial(process: &Process, conn: &Conn) -> Result<(), String> {
    let mesh = &process.cluster.mesh;
    let id = conn.ends[0].id;
    let Some(name) = mesh.dial_target(id) else {
        return Ok(());
    };

    if let Some(member) = process.cluster.swim.member(name)
        && member.status == MemberStatus::Alive
        && member.record.record.quic_addr != conn.addr
    {
        let addr = member.record.record.quic_addr;
        return Err(format!(
            "dials {name} with {id} at {}, but it is at {addr}",
            conn.addr
        ));
    }

    let dead_since = index_of(name).and_then(|peer| process.observer.dead_since(peer));
    if dead_since.is_some_and(|since| since < conn.started_at) && !mesh.is_long_shot(id) {
        return Err(format!("dials the dead {name} like a living member"));
    }
    Ok(())
}

fn check_plan(process: &Process, peer: usize) -> Result<(), String> {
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
