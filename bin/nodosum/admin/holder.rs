//! The node's side of `nodosum leases NAME`: reports who holds one lease.

use std::{io, os::unix::net::UnixStream, time::Duration};

use crossbeam_channel::RecvTimeoutError;
use jiff::Timestamp;
use nodosum::{LeaseState, LeaseWatch, unversioned::json::Json};

use super::{
    protocol::{HOLDER_INTERVAL, Holder, HolderState},
    server::write_reply,
};

/// How long the voters may take to tell who holds a lease. This includes a handshake with each of them.
pub(super) const VOTERS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn write_holder(client: &UnixStream, name: &str, state: &LeaseState) -> io::Result<()> {
    let mut reply = Holder::unknown(name);
    match state {
        LeaseState::Held(holder) => {
            let since = Timestamp::try_from(holder.since).unwrap_or(Timestamp::UNIX_EPOCH);
            reply.state = HolderState::Held;
            reply.holder = Some(holder.node.clone());
            reply.since = Some(format!("{since:.6}"));
            reply.fence = Some(holder.fencing_token);
        }
        LeaseState::Free => reply.state = HolderState::Free,
        _ => {}
    }
    write_reply(client, "holder", Json::of(&reply))
}

/// Writes the state of the lease and each change, until the node stops or the client disconnects. Repeats the state in
/// between, so that the client notices if this process hangs.
pub(super) fn follow(client: &UnixStream, name: &str, watch: &LeaseWatch) -> io::Result<()> {
    let mut latest = None;
    loop {
        match watch.changes().recv_timeout(HOLDER_INTERVAL) {
            Ok(state) => latest = Some(state),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if let Some(state) = &latest {
            write_holder(client, name, state)?;
        }
    }
}
