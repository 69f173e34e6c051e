//! Lets a node without a majority learn from its peers that members which it misses are gone.
//!
//! While a node is cut off, members can leave or die, and the others can forget them. After its
//! return, that node would go on counting them, and might never have a majority again. So it names
//! them in each sync, and the peer answers with those that it knows to be gone.
//!
//! It proves nothing that a peer does not know a member, or has only heard of its death. That peer
//! may have joined the smaller side of a partition.
//!
//! A member may have restarted before it went, so that the two know different processes of it. A
//! peer with a majority then answers with the last one that it knows. The node believes that unless
//! it has seen the member return after that process.

use std::time::Instant;

use crate::{
    cluster::Cluster,
    names::{BootId, ConnectionId, NodeId},
    wire::control::{Control, MAX_PROCESSES, Process, Processes},
};

/// How many members a node names in one sync. Others move up when those are settled.
const MAX_NAMED: usize = 16 * MAX_PROCESSES;

impl Cluster {
    /// Names the members that keep this node from a majority.
    pub(in crate::cluster) fn ask_about_missing(&mut self, connection: ConnectionId) {
        let losses = &self.contact.losses;
        if losses.has_majority() {
            return;
        }

        let mut missing = Vec::new();
        for node in losses.counted().iter().take(MAX_NAMED) {
            if let Some(boot) = self.roster.last_process(node) {
                missing.push(process(node, boot));
            }
        }

        for list in missing.chunks(MAX_PROCESSES) {
            let list = list.to_vec();
            self.queue(connection, vec![Control::Missing(Processes { list })]);
        }
    }

    pub(in crate::cluster) fn on_missing(&mut self, connection: ConnectionId, missing: &Processes) {
        let list: Vec<Process> = missing
            .list
            .iter()
            .take(MAX_PROCESSES)
            .filter_map(Process::parse)
            .filter_map(|(node, boot)| Some(process(&node, self.vouch_for(&node, boot)?)))
            .collect();

        if !list.is_empty() {
            self.queue(connection, vec![Control::Gone(Processes { list })]);
        }
    }

    /// Returns the process whose end this node reports to a peer that misses the process `asked`.
    fn vouch_for(&self, node: &NodeId, asked: BootId) -> Option<BootId> {
        let losses = &self.contact.losses;
        if losses.counted().contains(node) {
            return None;
        }

        let gone = self.swim.gone_processes(node);
        if gone.contains(&asked) {
            return Some(asked);
        }
        if !losses.has_majority() {
            return None;
        }
        gone.last().copied()
    }

    pub(in crate::cluster) fn on_gone(&mut self, now: Instant, gone: &Processes) {
        for (node, boot) in gone
            .list
            .iter()
            .take(MAX_PROCESSES)
            .filter_map(Process::parse)
        {
            let is_outdated = self.roster.last_process(&node) != Some(boot)
                && (self.mesh.is_superseded(&node, boot) || self.swim.is_retired(&node, boot));
            if !is_outdated {
                self.stop_counting(now, &node);
            }
        }
    }
}

fn process(node: &NodeId, boot: BootId) -> Process {
    Process {
        node: node.to_string(),
        boot: boot.0.to_vec(),
    }
}
