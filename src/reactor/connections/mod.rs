//! Makes room for new connections in a cluster that is larger than `max_connections`.

pub(super) mod detours;
pub(super) mod fallback;
pub(super) mod gaps;
pub(super) mod parked;

use std::{sync::atomic::Ordering::Relaxed, time::Instant};

use crate::{
    names::ConnectionId, reactor::Reactor, snapshot::ConnectionLimits, transport::Command,
};

impl Reactor {
    /// Tries to evict the least recently used of the connections that the mesh does not need. A new
    /// connection counts as just used.
    pub(super) fn make_room(&mut self) {
        let mut oldest: Option<(u64, ConnectionId)> = None;
        for connection in self.cluster.mesh.spare() {
            let Some(link) = self.endpoint.connection(connection) else {
                continue;
            };
            let age = link.unused_for.fetch_add(1, Relaxed);
            if oldest.is_none_or(|(highest, _)| age > highest) {
                oldest = Some((age, connection));
            }
        }

        if let Some((_, connection)) = oldest {
            self.cluster.mesh.propose_eviction(connection);
            self.endpoint.command(connection, Command::Evict);
        }
    }

    /// Handles the outcome of [`Command::Evict`].
    pub(super) fn on_eviction(&mut self, now: Instant, connection: ConnectionId, is_agreed: bool) {
        if is_agreed {
            self.cluster.evict_link(now, connection);
            return;
        }

        if let Some(link) = self.endpoint.connection(connection) {
            link.note_use();
        }
        self.cluster.mesh.handle_busy(now, connection);
    }

    /// Tells handshakes and applications whether this node has reached its hard limit of
    /// connections.
    pub(super) fn publish_limits(&self) {
        let mesh = &self.cluster.mesh;
        let admitted = mesh.admitted_peers();
        self.shared.snapshot.set_limits(ConnectionLimits {
            max_connections: mesh.max_connections(),
            hard_limit: mesh.hard_limit(),
            is_at_hard_limit: admitted.is_some(),
        });
        *self.shared.context.admitted.lock() = admitted;
    }
}
