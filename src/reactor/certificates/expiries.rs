//! Drives [`Expiries`](crate::credentials::Expiries): closes the connection of a guest certificate
//! that has expired.

use std::time::{Instant, SystemTime};

use super::Certificates;
use crate::{
    cluster::Cluster,
    names::{BootId, ConnectionId, NodeId},
    reactor::connections::Connections,
    sys::clock::deadline_after,
    transport::Command as WorkerCommand,
    wire::close::CloseCode,
};

impl Certificates {
    /// Gives a new connection its deadline, if `certificate` is a guest certificate.
    pub(in crate::reactor) fn watch_expiry(
        &mut self,
        cluster: &Cluster,
        connection: ConnectionId,
        peer: &NodeId,
        boot: BootId,
        certificate: &[u8],
    ) {
        let Some(terms) = self.verifier.certificates.guest_terms(certificate) else {
            return;
        };
        self.expiries.handle_up(peer, connection, boot, terms);

        // The guest may have renewed during the handshake.
        self.postpone_expiry(cluster, peer);
    }

    /// Moves the deadlines of a guest whose record shows a renewal.
    pub(in crate::reactor) fn postpone_expiry(&mut self, cluster: &Cluster, node: &NodeId) {
        let certificates = &self.verifier.certificates;
        if let Some(member) = cluster.swim.member(node)
            && let record = &member.record.record
            && record.guest
            && let Some(terms) = certificates.guest_terms(&member.record.certificate)
        {
            self.expiries.handle_record(node, record.boot, &terms);
        }
    }

    /// Returns when a certificate expires next. The reactor also wakes each minute to look for
    /// problems, and so notices a clock that has been set.
    pub(in crate::reactor) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        let check_at = self.expiries.poll_timeout()?;
        let remaining = check_at.duration_since(SystemTime::now());
        Some(deadline_after(now, remaining.unwrap_or_default()))
    }

    pub(in crate::reactor) fn close_expired(&mut self, connections: &Connections) {
        for connection in self.expiries.poll(SystemTime::now()) {
            let close = WorkerCommand::Close(CloseCode::EXPIRED);
            connections.command(connection, close);
        }
    }
}
