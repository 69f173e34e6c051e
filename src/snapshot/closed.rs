//! The connections and handshakes that have closed most recently.

use std::collections::VecDeque;

use super::Snapshot;
use crate::observe::rows::{ClosedConnection, Side};

/// The maximum number of closed connections that this node remembers. At this limit, a new entry
/// replaces the oldest one.
const MAX_CLOSED: usize = 64;

/// The closed connections, the oldest first.
#[derive(Default)]
pub(super) struct ClosedLog(VecDeque<ClosedConnection>);

impl ClosedLog {
    fn push(&mut self, mut closed: ClosedConnection) {
        // Failed handshakes with the same peer and the same reason share one row. Otherwise, they
        // would soon replace all other rows.
        if let Some(index) = self.0.iter().position(|it| is_same_failure(it, &closed)) {
            closed.count += self.0[index].count;
            self.0.remove(index);
        }

        if self.0.len() == MAX_CLOSED {
            self.0.pop_front();
        }
        self.0.push_back(closed);
    }
}

/// Returns true if both are handshakes with the same peer that have failed for the same reason.
fn is_same_failure(a: &ClosedConnection, b: &ClosedConnection) -> bool {
    if a.up.is_some() || b.up.is_some() {
        return false;
    }
    // The port counts only if this node dialled. Incoming handshakes come from a new port each
    // time.
    if a.side == Side::Dialed && a.addr.port() != b.addr.port() {
        return false;
    }
    a.peer == b.peer
        && a.kind == b.kind
        && a.is_fault == b.is_fault
        && a.side == b.side
        && a.addr.ip() == b.addr.ip()
}

impl Snapshot {
    /// Remembers how a connection or a handshake ended.
    pub(crate) fn note_closed(&self, closed: ClosedConnection) {
        self.closed.lock().push(closed);
    }

    /// Returns the connections that closed recently, the oldest first.
    pub(crate) fn closed(&self) -> Vec<ClosedConnection> {
        self.closed.lock().0.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::names::NodeId;

    fn id(i: usize) -> NodeId {
        NodeId::new(&format!("n{i}")).unwrap()
    }

    #[test]
    fn handshakes_that_fail_for_one_reason_are_one_row_and_rows_are_bounded() {
        let snapshot = Snapshot::default();
        let closed = |i: usize, up: Option<u64>| ClosedConnection {
            peer: Some(id(i)),
            addr: "127.0.0.1:1".parse().unwrap(),
            side: Side::Dialed,
            at: std::time::SystemTime::UNIX_EPOCH,
            kind: "refused",
            reason: "refused".to_owned(),
            up: up.map(Duration::from_secs),
            sent_bytes: 0,
            received_bytes: 0,
            unacknowledged: 0,
            count: 1,
            is_fault: true,
        };
        snapshot.note_closed(closed(1, Some(5)));
        for _ in 0..1_000 {
            snapshot.note_closed(closed(2, None));
        }
        snapshot.note_closed(closed(1, Some(6)));
        let rows: Vec<_> = snapshot
            .closed()
            .into_iter()
            .map(|c| (c.peer, c.count))
            .collect();
        assert_eq!(
            rows,
            [(Some(id(1)), 1), (Some(id(2)), 1_000), (Some(id(1)), 1)]
        );
        for i in 0..2 * MAX_CLOSED {
            snapshot.note_closed(closed(i, Some(1)));
        }
        let rows = snapshot.closed();
        assert_eq!(rows.len(), MAX_CLOSED);
        assert_eq!(rows[0].peer, Some(id(MAX_CLOSED)));
    }
}
