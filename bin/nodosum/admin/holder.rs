//! The node's side of `nodosum leases NAME`: reports who holds one lease.

use std::{io, os::unix::net::UnixStream, time::Duration};

use crossbeam_channel::RecvTimeoutError;

use nodosum::{LeaseState, LeaseWatch, unversioned::json::rfc3339};

use super::{
    replies::{HOLDER_INTERVAL, Holder, HolderState, Reply},
    streams::write_reply,
};

/// How long the voters may take to tell who holds a lease. This includes a handshake with each of
/// them.
pub(super) const VOTERS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn reply(name: &str, state: &LeaseState) -> Reply {
    let mut reply = Holder::unknown(name);
    match state {
        LeaseState::Held(holder) => {
            reply.state = HolderState::Held;
            reply.holder = Some(holder.node.clone());
            reply.since = Some(rfc3339(holder.since));
            reply.fence = Some(holder.fencing_token);
        }
        LeaseState::Free => reply.state = HolderState::Free,
        _ => {}
    }
    Reply::Holder(reply)
}

/// Writes the state of the lease and each change, until the node stops or the client disconnects.
/// Repeats the state in between, so that the client notices if this process hangs.
pub(super) fn follow(client: &UnixStream, name: &str, watch: &LeaseWatch) -> io::Result<()> {
    let mut latest = None;
    loop {
        match watch.receiver().recv_timeout(HOLDER_INTERVAL) {
            Ok(state) => latest = Some(state),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if let Some(state) = &latest {
            write_reply(client, &reply(name, state))?;
        }
    }
}
