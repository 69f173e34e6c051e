//! Which cluster a row needs.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub(in crate::chaos) hosts: usize,
    pub(in crate::chaos) profile: &'static str,
    /// The time between two messages to the same peer.
    pub(in crate::chaos) pause: Duration,
    /// The maximum size of the members' QUIC datagrams, if it is not the default.
    pub(in crate::chaos) max_datagram_bytes: Option<usize>,
    /// The nodes that vote about leases. If there are any, the members take turns with some leases.
    pub(in crate::chaos) voters: Option<&'static str>,
    /// True if the row starts the processes itself. Otherwise it begins with a cluster that has
    /// converged.
    pub(in crate::chaos) starts_empty: bool,
}

impl Plan {
    pub(in crate::chaos) const fn of(hosts: usize) -> Self {
        Self {
            hosts,
            profile: "local",
            pause: Duration::from_millis(200),
            max_datagram_bytes: None,
            voters: None,
            starts_empty: false,
        }
    }
}
