//! The node's side of `nodosum watch` for members, and of `nodosum events` with a command.

use std::{io, os::unix::net::UnixStream, thread, time::Duration};

use crossbeam_channel::RecvTimeoutError;
use nodosum::{
    EventKind, Events, Incomplete, NoContact, Node,
    unversioned::json::{self, SCHEMA},
};

use super::{
    liveness::{await_join, check_membership, stopped},
    protocol::Senders,
    replies::{MemberView, Reply, WatchedMember},
    socket::is_gone,
    streams::{DISCONNECT_CHECK_INTERVAL, write_reply},
    views::{FLICKER_TIMEOUT, FOLLOWER_SYNC_TIMEOUT, MIN_VIEW_INTERVAL, in_steady_words},
};
use crate::print::{Deadline, Failure, cannot};

/// Some changes of the members have no event, such as new tags of this node, or a dead member that
/// is forgotten.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

const DOUBT_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Writes the members, and again after each change, until the node leaves or the client
/// disconnects.
pub(super) fn members(node: &Node, client: &UnixStream) -> Result<io::Result<()>, Failure> {
    await_join(node, client)?;
    check_membership(node)?;
    let events = subscribe(node)?;

    let mut written: Option<MemberView> = None;
    while !is_gone(client) {
        let view = match &written {
            None => member_view(node, FOLLOWER_SYNC_TIMEOUT, None),
            Some(last) if last.incomplete.is_none() => member_view(node, FLICKER_TIMEOUT, None),
            Some(last) => member_view(node, Duration::ZERO, last.incomplete.clone()),
        };
        check_membership(node)?;
        if written.as_ref() != Some(&view) {
            if let Err(error) = write_reply(client, &Reply::MemberView(view.clone())) {
                return Ok(Err(error));
            }
            written = Some(view);
        }

        // Events only say when to look. So it does not matter which they are, or whether some were
        // dropped.
        if events.receiver().recv_timeout(RECHECK_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            return Err(stopped());
        }
        thread::sleep(MIN_VIEW_INTERVAL);
        let backlog = events.receiver().len();
        events.receiver().try_iter().take(backlog).for_each(drop);
    }
    Ok(Ok(()))
}

/// Returns the members, after waiting up to `timeout` for the node to be sure of them. `earlier` is
/// the reason why the last view was incomplete.
fn member_view(node: &Node, timeout: Duration, earlier: Option<String>) -> MemberView {
    let deadline = Deadline::after(timeout);
    let (members, doubt) = loop {
        // The answer can change in either direction while the members are read.
        let before = node.incomplete_members();
        let members = node.members();
        let doubt = before.or_else(|| node.incomplete_members());
        let is_final = matches!(doubt, None | Some(Incomplete::NoContact(NoContact::Left)));
        if is_final || deadline.is_over() {
            break (members, doubt);
        }
        thread::sleep(DOUBT_CHECK_INTERVAL);
    };

    let members = members.into_iter().map(|member| WatchedMember {
        node: member.node,
        status: member.status,
        quic_addr: member.quic_addr,
        gossip_addr: member.gossip_addr,
        tags: member.tags,
        is_self: member.is_self,
        version: member.version,
        stopping: member.stopping,
        guest: member.guest,
    });
    MemberView {
        schema: SCHEMA,
        node: node.id().clone(),
        cluster: node.cluster().clone(),
        incomplete: in_steady_words(earlier, doubt),
        members: members.collect(),
    }
}

/// Writes the user events that arrive from now on, and reports gaps. Never writes an event from the
/// past.
pub(super) fn user_events(
    node: &Node,
    client: &UnixStream,
    senders: &Senders,
) -> Result<io::Result<()>, Failure> {
    // The client's command may take long. The subscription bounds what waits meanwhile, and counts
    // what it drops.
    client
        .set_write_timeout(None)
        .map_err(cannot("set a timeout"))?;
    let events = subscribe(node)?;
    let mut written = write_reply(client, &Reply::Done);
    let mut seq = 0;

    while written.is_ok() && !is_gone(client) {
        let event = match events.receiver().recv_timeout(DISCONNECT_CHECK_INTERVAL) {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return Err(stopped()),
        };

        let reply = match &event.kind {
            EventKind::UserEvent { from, .. } if !senders.include(from, node) => {
                Reply::Refused { from: from.clone() }
            }
            EventKind::UserEvent { .. } | EventKind::Lagged { .. } => {
                seq += 1;
                Reply::Event(json::event(seq, event.at, &event.kind))
            }
            _ => continue,
        };
        written = write_reply(client, &reply);
    }
    Ok(written)
}

fn subscribe(node: &Node) -> Result<Events, Failure> {
    check_membership(node)?;
    // The permits of followers are fewer than the subscribers that a node allows.
    Ok(node.events())
}
