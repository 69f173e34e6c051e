//! Decides when a member closes a connection because its guest certificate has expired.
//!
//! TLS checks the dates only in the handshake. So each such connection gets a deadline, at first
//! the expiry of the certificate that it has shown. A guest that has renewed signs a new record,
//! and that moves the deadline without a handshake. The record must be of the same process, and its
//! certificate must have the same grants, because the connection keeps those of its handshake.

use std::{collections::BTreeMap, time::SystemTime};

use crate::{
    names::{BootId, ConnectionId, NodeId},
    trust::GuestTerms,
};

/// The deadlines of the connections that have shown a guest certificate.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    by_guest: BTreeMap<NodeId, Vec<Admitted>>,
    /// No deadline is earlier than this.
    check_at: Option<SystemTime>,
}

#[derive(Debug)]
struct Admitted {
    connection: ConnectionId,
    boot: BootId,
    terms: GuestTerms,
}

impl Expiries {
    /// Notes a connection whose handshake has shown a certificate with these terms.
    pub(crate) fn handle_up(
        &mut self,
        guest: &NodeId,
        connection: ConnectionId,
        boot: BootId,
        terms: GuestTerms,
    ) {
        self.check_at = self.check_at.into_iter().chain([terms.expires_at]).min();
        let connections = self.by_guest.entry(guest.clone()).or_default();
        connections.push(Admitted {
            connection,
            boot,
            terms,
        });
    }

    /// Notes that the process `boot` has signed a record with a certificate that has these terms.
    pub(crate) fn handle_record(&mut self, guest: &NodeId, boot: BootId, signed: &GuestTerms) {
        for admitted in self.by_guest.get_mut(guest).into_iter().flatten() {
            let terms = &mut admitted.terms;
            if admitted.boot == boot && terms.grants == signed.grants {
                terms.expires_at = terms.expires_at.max(signed.expires_at);
            }
        }
    }

    pub(crate) fn handle_down(&mut self, guest: &NodeId, connection: ConnectionId) {
        let Some(connections) = self.by_guest.get_mut(guest) else {
            return;
        };
        connections.retain(|admitted| admitted.connection != connection);
        if connections.is_empty() {
            self.by_guest.remove(guest);
        }
    }

    /// Returns when to call [`poll`](Self::poll) next.
    pub(crate) fn poll_timeout(&self) -> Option<SystemTime> {
        self.check_at
    }

    /// Returns the connections to close, each only once.
    pub(crate) fn poll(&mut self, wall: SystemTime) -> Vec<ConnectionId> {
        let mut expired = Vec::new();
        if self.check_at.is_none_or(|at| wall < at) {
            return expired;
        }

        self.by_guest.retain(|_, connections| {
            let due = connections.extract_if(.., |it| wall >= it.terms.expires_at);
            expired.extend(due.map(|it| it.connection));
            !connections.is_empty()
        });

        let remaining = self.by_guest.values().flatten();
        self.check_at = remaining.map(|it| it.terms.expires_at).min();
        expired
    }
}
