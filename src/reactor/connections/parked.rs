//! Keeps the connections of which only streams are left, because their peer was silent; see
//! [`Builder::keep_streams_for`](crate::Builder::keep_streams_for).
//!
//! The cluster has forgotten such a *parked* connection, as if it had ended. So this module must
//! close it when the process for which its streams wait cannot come back.

use super::Connections;
use crate::{
    cluster::Cluster,
    names::{BootId, ConnectionId, NodeId},
    observe::rows::MemberStatus,
    transport::Command,
    wire::close::{CloseCode, CloseReason},
};

/// The most parked connections to one peer. Each outage can add one, which then stays for as long
/// as one of its streams does. Above the limit, this node closes the oldest.
const MAX_PARKED: usize = 16;

pub(super) struct Parked {
    node: NodeId,
    boot: BootId,
}

impl Connections {
    pub(in crate::reactor) fn on_parked(
        &mut self,
        cluster: &Cluster,
        connection: ConnectionId,
        boot: BootId,
        reason: &CloseReason,
    ) {
        let link = self.endpoint.connection(connection);
        let Some(node) = link.and_then(|link| link.peer().cloned()) else {
            return;
        };
        log::debug!(target: "nodosum::transport", peer:% = node, reason:%; "only streams wait for the peer");

        let earlier = self.parked_of(&node, |_| true);
        if earlier.len() >= MAX_PARKED {
            self.endpoint
                .command(earlier[0], Command::Close(CloseCode::Duplicate));
        }
        self.parked.insert(
            connection,
            Parked {
                node: node.clone(),
                boot,
            },
        );
        self.end_streams_if_restarted(cluster, &node);

        // A replaced connection is parked only at its idle timeout, and an operator can be quicker
        // than that.
        if let Some(member) = cluster.swim.member(&node)
            && member.status == MemberStatus::Left
            && !member.record.record.left
        {
            self.end_streams_of(&node);
        }
    }

    /// Ends the streams that wait for another process than the one in the member's record.
    pub(super) fn end_streams_if_restarted(&self, cluster: &Cluster, node: &NodeId) {
        if let Some(member) = cluster.swim.member(node) {
            self.end_streams_of_other_processes(node, member.record.record.boot);
        }
    }

    /// Ends the streams that wait for another process of `node` than `boot`.
    pub(super) fn end_streams_of_other_processes(&self, node: &NodeId, boot: BootId) {
        for connection in self.parked_of(node, |other| other != boot) {
            self.endpoint
                .command(connection, Command::Close(CloseCode::Superseded));
        }
    }

    /// Ends the streams that wait for a member that an operator has removed.
    pub(super) fn end_streams_of(&self, node: &NodeId) {
        for connection in self.parked_of(node, |_| true) {
            self.endpoint
                .command(connection, Command::Close(CloseCode::SILENT));
        }
    }

    /// Returns the parked connections to the chosen processes of `node`, the oldest first.
    fn parked_of(&self, node: &NodeId, is_chosen: impl Fn(BootId) -> bool) -> Vec<ConnectionId> {
        self.parked
            .iter()
            .filter(|(_, it)| it.node == *node && is_chosen(it.boot))
            .map(|(connection, _)| *connection)
            .collect()
    }
}
