//! What `batch.rs` does, for the libraries before 0.2.0.

use std::time::Duration;

use nodosum::{App, NodeId, SendErrorKind};

/// Sends `count` messages, and then waits until all have arrived or one has failed.
pub(crate) fn send_batch(
    app: &App,
    to: &NodeId,
    payload: &str,
    count: usize,
    timeout: Duration,
) -> Result<(), SendErrorKind> {
    for _ in 0..count {
        app.send(to, payload, timeout).map_err(|it| it.kind)?;
    }
    app.flush(to, timeout)
}
