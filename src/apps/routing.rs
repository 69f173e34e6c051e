//! Finds the connection on which a call of an application travels. Waits for it if necessary, and
//! asks the reactor to dial on-demand members.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    error::{FromUnsent, SendErrorKind},
    names::{ConnectionId, NodeId},
    snapshot::Snapshot,
    sys::clock::now,
    transport::{Connection, Rejected, is_reactor, must_not_wait},
};

/// A call that waits for a connection repeats its request to the reactor at this interval.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// The error of a call that no connection has accepted, with what the error itself does not tell.
pub(crate) enum Unsent<E> {
    /// The member is stopping or has left. That is no failure of it, and a retry would not help.
    Stopping(E),
    Failed(E),
}

impl<E> Unsent<E> {
    pub(crate) fn into_error(self) -> E {
        match self {
            Self::Stopping(error) | Self::Failed(error) => error,
        }
    }
}

/// Calls `act` with the current connection to the peer `to`. If that connection ends or is
/// replaced before it has accepted what `act` sends, calls `act` again with the next
/// connection.
///
/// If there is no connection, waits for one until `connect_by`. If `connect_by` is `None`, does
/// not wait for one.
pub(crate) fn on_current<T, E: FromUnsent>(
    snapshot: &Snapshot,
    to: &NodeId,
    connect_by: Option<Instant>,
    deadline: Instant,
    act: impl FnMut(&Arc<Connection>) -> Result<T, Rejected<E>>,
) -> Result<T, E> {
    offer_to_current(snapshot, to, connect_by, deadline, act).map_err(Unsent::into_error)
}

/// Does the same as [`on_current`] for a caller that treats a stopping member
/// differently.
pub(crate) fn offer_to_current<T, E: FromUnsent>(
    snapshot: &Snapshot,
    to: &NodeId,
    connect_by: Option<Instant>,
    deadline: Instant,
    mut act: impl FnMut(&Arc<Connection>) -> Result<T, Rejected<E>>,
) -> Result<T, Unsent<E>> {
    let missing = loop {
        // An inline handler must not wait for the connection: its own thread may be needed to
        // establish it.
        let connection = match connect_by {
            Some(connect_by) if !must_not_wait() => await_connection(snapshot, to, connect_by),
            _ => find_connection(snapshot, to),
        };
        let connection = match connection {
            Ok(connection) => connection,
            Err(error) => break error,
        };

        match act(&connection) {
            Ok(value) => return Ok(value),
            Err(Rejected::Failed(error)) => return Err(Unsent::Failed(error)),
            Err(Rejected::Stopping) => {
                let error = SendErrorKind::NotConnected(to.clone());
                return Err(Unsent::Stopping(E::from_unsent(error)));
            }
            Err(Rejected::Gone) => {
                if !await_other(snapshot, to, connection.id, deadline) {
                    break SendErrorKind::NotConnected(to.clone());
                }
            }
        }
    };

    if missing.is_missing_connection() && snapshot.has_withdrawn(to) {
        return Err(Unsent::Stopping(E::from_unsent(missing)));
    }
    Err(Unsent::Failed(E::from_unsent(missing)))
}

/// Waits until this node no longer sends to `node` on the connection `current`. Returns `false`
/// if it still does at `deadline`.
pub(crate) fn await_other(
    snapshot: &Snapshot,
    node: &NodeId,
    current: ConnectionId,
    deadline: Instant,
) -> bool {
    snapshot.await_condition(deadline, || {
        snapshot.peer(node).is_none_or(|it| it.id != current)
    })
}

/// Returns the connection on which this node sends to `to`, or the reason why there is none. If
/// `to` is an on-demand member without a connection, also asks the reactor to dial it.
pub(crate) fn find_connection(
    snapshot: &Snapshot,
    to: &NodeId,
) -> Result<Arc<Connection>, SendErrorKind> {
    if let Some(connection) = snapshot.peer(to) {
        return Ok(connection);
    }
    if snapshot.is_stopped() {
        return Err(SendErrorKind::Stopped);
    }
    if let Some(connection) = snapshot.just_established(to) {
        return Ok(connection);
    }

    snapshot.ask(to, Duration::ZERO);
    Err(snapshot.missing_connection(to))
}

/// Does the same as [`find_connection`]. But if `to` has no connection and its
/// status is alive or suspect, this function waits for a connection until `deadline`.
pub(crate) fn await_connection(
    snapshot: &Snapshot,
    to: &NodeId,
    deadline: Instant,
) -> Result<Arc<Connection>, SendErrorKind> {
    if let Some(connection) = snapshot.peer(to) {
        return Ok(connection);
    }
    // A logger can send from the reactor's thread, which would have to make the connection or
    // give the peer up.
    if is_reactor() {
        return find_connection(snapshot, to);
    }

    let mut ask_at = now();
    let mut found = None;
    snapshot.await_condition(deadline, || {
        found = snapshot.peer(to);
        found.is_some() || !may_come(snapshot, to, deadline, &mut ask_at)
    });

    match found {
        Some(connection) => Ok(connection),
        None => find_connection(snapshot, to),
    }
}

/// Returns true if this node may still get a connection to `to` before `deadline`.
///
/// Also asks the reactor to dial `to`, once every `ASK_INTERVAL`. `ask_at` stores when to ask
/// next. One dial may not be enough, because a node with too many connections can close the new
/// connection again.
pub(crate) fn may_come(
    snapshot: &Snapshot,
    to: &NodeId,
    deadline: Instant,
    ask_at: &mut Instant,
) -> bool {
    let now = now();
    if now >= *ask_at && now < deadline {
        snapshot.ask_and_hasten(to, deadline - now);
        *ask_at = now + ASK_INTERVAL;
    }
    now < deadline && snapshot.may_connect(to)
}
