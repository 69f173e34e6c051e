//! Sends a batch of messages with receipts.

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
    let mut receipts = Vec::new();
    for _ in 0..count {
        receipts.push(app.send_async(to, payload, timeout).map_err(|it| it.kind)?);
    }
    receipts.iter().try_for_each(|it| it.wait(timeout))
}
