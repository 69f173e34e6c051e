//! Finds a member that relays a guest's stream.

use std::{
    io::ErrorKind,
    time::{Duration, Instant},
};

use super::{end, legs::Leg};
use crate::{
    apps::{context::AppContext, routing},
    delivery::stream::{MAX_STREAMS, Pipe as _, Stream},
    error::{SendErrorKind, StreamError},
    grants::{NotGranted, Right},
    names::NodeId,
    observe::rows::MemberStatus,
    snapshot::Snapshot,
    sys::clock::now,
    transport::must_not_wait,
    wire::relay::{Header, RELAY_LOST, Route, Verdict},
};

/// The members of 0.3.0 announce an earlier protocol, and relay nothing.
const FIRST_RELAYING_PROTOCOL: u32 = 7;

/// Returns true if this node is a guest, and `to` can only be another one.
pub(in crate::apps) fn needs_relay(context: &AppContext, to: &NodeId) -> bool {
    let snapshot = &context.snapshot;
    if snapshot.peer(to).is_some() || !snapshot.is_guest(&context.node) || snapshot.is_stopped() {
        return false;
    }

    let may_reach = context.check_grant(Right::Reach, to.as_str()).is_ok();
    match snapshot.member(to) {
        // It may have come back as a guest.
        Some(member) if member.status == MemberStatus::Left => {
            may_reach && routing::find_connection(snapshot, to).is_err()
        }
        Some(_) => false,
        // While the list is in doubt, a missing grant may not be the reason.
        None => may_reach || snapshot.standing().incomplete().is_none(),
    }
}

/// Returns the members that can relay. Those that are connected come first, and of those the
/// nearest.
pub(super) fn relays(snapshot: &Snapshot) -> Vec<NodeId> {
    let mut members = snapshot.members();
    members.retain(|it| !it.guest && it.can_take_work() && it.protocol >= FIRST_RELAYING_PROTOCOL);
    members.sort_by_key(|it| (it.status, it.min_rtt.unwrap_or(Duration::MAX)));
    members.into_iter().map(|it| it.node).collect()
}

/// Asks one member after the other, until one is connected to `host`.
pub(in crate::apps) fn open(
    context: &AppContext,
    app: &str,
    host: &NodeId,
    deadline: Instant,
) -> Result<Stream, SendErrorKind> {
    context.check_grant(Right::Reach, host.as_str())?;
    context.check_grant(Right::Call, app)?;
    let mut failure = SendErrorKind::NotConnected(host.clone());
    if must_not_wait() {
        return Err(failure);
    }

    let relays = relays(&context.snapshot);
    for (index, member) in relays.iter().enumerate() {
        // A silent member must leave time for the others.
        let mut timeout = deadline.saturating_duration_since(now());
        if timeout.is_zero() {
            break;
        }
        if index + 1 < relays.len() {
            timeout /= 2;
        }

        let header = header(context, member, host, app).ok_or(SendErrorKind::Stopped)?;
        let (right, name) = match ask(&context.snapshot, member, &header, now() + timeout) {
            Ok(leg) => return Ok(end::stream(leg, header)),
            Err(Verdict::Opened | Verdict::NotConnected) => continue,
            Err(Verdict::Full) => {
                let peer = host.clone();
                failure = SendErrorKind::TooManyStreams {
                    peer,
                    max: MAX_STREAMS,
                };
                continue;
            }
            Err(Verdict::NoReach) => (Right::Reach, host.as_str()),
            Err(Verdict::NoCall) => (Right::Call, app),
            Err(Verdict::NoServe) => (Right::Serve, app),
        };
        return Err(NotGranted::new(right, name).into());
    }
    Err(failure)
}

/// Returns `None` if the node has stopped, or cannot sign.
fn header(context: &AppContext, member: &NodeId, host: &NodeId, app: &str) -> Option<Header> {
    let route = Route {
        caller: context.node.clone(),
        relay: member.clone(),
        host: host.clone(),
        app: app.to_owned(),
    };
    Some(Header {
        warrant: context.trust()?.sign_warrant(&route)?,
        guest: route.host,
        app: route.app,
    })
}

fn ask(
    snapshot: &Snapshot,
    member: &NodeId,
    header: &Header,
    deadline: Instant,
) -> Result<Leg, Verdict> {
    let leg = match Leg::open(snapshot, member, header, Some(deadline), deadline) {
        Ok(leg) => leg,
        Err(SendErrorKind::TooManyStreams { .. }) => return Err(Verdict::Full),
        Err(_) => return Err(Verdict::NotConnected),
    };

    let mut byte = [0];
    let verdict = match leg.pipe.read(&mut byte, deadline) {
        Ok(0) => Verdict::NotConnected,
        Ok(_) => Verdict::decode(byte[0]),
        // The host's refusal or reset has overtaken the verdict. The stream's calls report it.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => match StreamError::of(&error) {
            Some(StreamError::Reset {
                code: Some(RELAY_LOST),
            }) => Verdict::NotConnected,
            Some(_) | None => Verdict::Opened,
        },
        Err(_) => Verdict::NotConnected,
    };
    if verdict == Verdict::Opened {
        return Ok(leg);
    }

    // A late member may still open the stream, and its host must not take that for an empty one.
    leg.pipe.reset(RELAY_LOST);
    Err(verdict)
}
