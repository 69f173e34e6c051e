//! Lets a node without a majority learn from its peers that members which it misses are gone.
//!
//! While a node is cut off, members can leave or die, and the others can forget them. After its return, that node would go
//! on counting them, and might never have a majority again. So it names them in each sync, and the peer answers with those
//! that it knows to be gone.
//!
//! It proves nothing that a peer does not know a member, or has only heard of its death. That peer may have joined the
//! smaller side of a partition.

use std::time::Instant;

use crate::{
    cluster::Cluster,
    names::ConnectionId,
    wire::control::{Control, MAX_PROCESSES, Process, Processes},
};

/// How many members a node names in one sync. Others move up when those are settled.
const MAX_NAMED: usize = 16 * MAX_PROCESSES;

impl Cluster {
    /// Names the members that keep this node from a majority.
    pub(in crate::cluster) fn ask_about_missing(&mut self, connection: ConnectionId) {
        let mut missing = Vec::new();
        for node in self.contact.losses.unresolved().take(MAX_NAMED) {
            if let Some(boot) = self.roster.last_process(node) {
                missing.push(Process {
                    node: node.to_string(),
                    boot: boot.0.to_vec(),
                });
            }
        }

        for list in missing.chunks(MAX_PROCESSES) {
            let list = list.to_vec();
            self.queue(connection, vec![Control::Missing(Processes { list })]);
        }
    }

    pub(in crate::cluster) fn on_missing(&mut self, connection: ConnectionId, missing: Processes) {
        let mut list = missing.list;
        list.truncate(MAX_PROCESSES);
        list.retain(|process| {
            process
                .parse()
                .is_some_and(|(node, boot)| self.swim.knows_gone(&node, boot))
        });

        if !list.is_empty() {
            self.queue(connection, vec![Control::Gone(Processes { list })]);
        }
    }

    pub(in crate::cluster) fn on_gone(&mut self, now: Instant, gone: &Processes) {
        for (node, boot) in gone.list.iter().filter_map(Process::parse) {
            if self.roster.last_process(&node) == Some(boot) {
                self.stop_counting(now, &node);
            }
        }
    }
}
