//! Carries `nodosum reload` from the admin socket to the main thread, and its result back.

use std::{sync::OnceLock, time::Duration};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::{
    admin::process::Reloaded,
    print::{Deadline, Failure},
};

/// Unset in a process whose nodes have no settings, such as the demo.
static REQUESTS: OnceLock<Sender<Sender<Reloaded>>> = OnceLock::new();

/// Returns the requests, each with the channel for its result. A process calls this once.
pub(crate) fn listen() -> Receiver<Sender<Reloaded>> {
    let (sender, requests) = bounded(0);
    assert!(
        REQUESTS.set(sender).is_ok(),
        "a process runs one node from settings"
    );
    requests
}

pub(crate) fn request(timeout: Duration) -> Result<Reloaded, Failure> {
    let requests = REQUESTS
        .get()
        .ok_or_else(|| Failure::failed("this node has no settings to reload"))?;
    let unfinished = || {
        Failure::failed(
            "the reload has not finished; is the node stopping, or a file system hanging?",
        )
    };

    let deadline = Deadline::after(timeout);
    let (sender, result) = bounded(1);
    requests
        .send_timeout(sender, timeout)
        .map_err(|_| unfinished())?;
    result
        .recv_timeout(deadline.remaining())
        .map_err(|_| unfinished())
}
