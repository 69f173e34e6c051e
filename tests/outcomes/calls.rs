//! The calls of the library. Each sends its own name as the payload, which the peer notes when it
//! runs the work.

use std::{
    fmt::Debug,
    io::Write as _,
    pin::pin,
    sync::mpsc,
    task::{Context, Poll, Waker},
};

use nodosum::{
    App, Delivery, EventKind, Events, LeaseState, LeaseWatch, Node, NodeId, QueryFilter, Ready,
    RequestError, SendErrorKind, StateWatch, StreamError,
};

use crate::{CALL_TIMEOUT, batch::send_batch, table::Claim};
use kit::wait::{TIMEOUT, retry};

/// The lease that the peer has taken, and the key that it has set, while it was healthy.
pub(crate) const OF_PEER: &str = "of the peer";

/// What a call has at hand.
pub(crate) struct Caller<'a> {
    pub(crate) name: &'static str,
    pub(crate) node: &'a Node,
    pub(crate) app: &'a App,
    pub(crate) peer: &'a NodeId,
    /// The peer, and then the third node.
    pub(crate) both: &'a [NodeId],
    pub(crate) peer_addr: &'a str,
    pub(crate) watches: &'a Watches,
}

/// What the caller has followed since before the state began.
pub(crate) struct Watches {
    pub(crate) events: Events,
    pub(crate) state: StateWatch,
    pub(crate) lease: LeaseWatch,
}

pub(crate) struct Returned {
    pub(crate) result: String,
    pub(crate) claim: Claim,
    pub(crate) error: String,
}

pub(crate) type Call = (&'static str, fn(&Caller<'_>) -> Returned);

/// These come first, because other calls make connections.
pub(crate) const LISTS: &[Call] = &[
    ("app.members", |it| it.names(&it.app.members())),
    ("by_load", by_load),
    ("connections", connections),
    ("contact", |it| plain(it.node.contact())),
    ("explain", |it| plain(it.node.explain(it.peer))),
    ("majority", |it| said(it.node.majority().to_string())),
    ("members", members),
    ("owners", |it| {
        it.names(&it.node.owners("key", usize::MAX, |_| true))
    }),
    ("peers", |it| {
        it.names(it.node.peers().iter().map(|peer| &peer.node))
    }),
    ("state.get", |it| {
        said(kind(it.node.state().get(it.peer, OF_PEER)))
    }),
    ("state.scan", |it| {
        it.names(
            it.node
                .state()
                .scan(OF_PEER)
                .iter()
                .map(|entry| &entry.node),
        )
    }),
    ("send_datagram", send_datagram),
];

/// Each of these has an application of its name, because the refusal of a message is reported to
/// the next sender.
pub(crate) const MESSAGES: &[Call] = &[
    ("broadcast", |it| {
        it.delivered(&it.app.broadcast(it.name.as_bytes(), CALL_TIMEOUT))
    }),
    ("send", |it| {
        sent(
            it.app
                .send(it.peer, it.name, CALL_TIMEOUT)
                .map_err(|error| error.kind),
        )
    }),
    ("send_async", |it| {
        sent(send_batch(it.app, it.peer, it.name, 1, CALL_TIMEOUT))
    }),
    ("send_confirmed", |it| {
        sent(
            it.app
                .send_confirmed(it.peer, it.name, CALL_TIMEOUT)
                .map_err(|error| error.kind),
        )
    }),
    ("send_many", |it| {
        it.delivered(&it.app.send_many(it.both, it.name.as_bytes(), CALL_TIMEOUT))
    }),
];

/// These run at the same time as each other and as the messages.
pub(crate) const OTHERS: &[Call] = &[
    ("request", |it| {
        replied(it.app.request(it.peer, it.name, CALL_TIMEOUT))
    }),
    ("request_any", |it| {
        it.replied_by(it.app.request_any(it.both, it.name, CALL_TIMEOUT))
    }),
    ("request_any_idempotent", request_any_idempotent),
    ("request_async", request_async),
    ("request_then", request_then),
    ("try_request", try_request),
    ("try_request_then", try_request_then),
    ("open_stream", open_stream),
    ("finish_confirmed", finish_confirmed),
    ("emit_event", |it| {
        best_effort(it.node.emit_event("work", it.name))
    }),
    ("query", |it| query(it, QueryFilter::all())),
    ("query of the peer", |it| {
        query(it, QueryFilter::all().node(it.peer.clone()))
    }),
    ("ping", |it| plain(it.node.ping(it.peer, CALL_TIMEOUT))),
    ("round_trip_times", |it| {
        it.names(it.node.round_trip_times(CALL_TIMEOUT).keys())
    }),
    ("join_cluster", |it| {
        plain(it.node.join_cluster(&[it.peer_addr], CALL_TIMEOUT))
    }),
    ("keys", |it| plain(it.node.keys())),
    ("wait_for", |it| {
        plain(
            it.node
                .wait_for(1, |member| member.node == *it.peer, CALL_TIMEOUT),
        )
    }),
    ("wait_for itself", |it| {
        plain(it.node.wait_for(1, |member| member.is_self, CALL_TIMEOUT))
    }),
    ("wait_ready FullMesh", |it| it.wait_ready(Ready::FullMesh)),
    ("wait_ready InContact", |it| it.wait_ready(Ready::InContact)),
    ("wait_ready Joined", |it| it.wait_ready(Ready::Joined)),
    ("wait_ready Members(3)", |it| {
        it.wait_ready(Ready::Members(3))
    }),
    ("wait_ready Peers(2)", |it| it.wait_ready(Ready::Peers(2))),
    ("wait_voting", |it| plain(it.node.wait_voting(CALL_TIMEOUT))),
    ("state.wait_replicated", wait_replicated),
    ("state.wait_synced", |it| {
        plain(it.node.state().wait_synced(CALL_TIMEOUT))
    }),
    ("lease", |it| plain(it.node.lease(it.name, CALL_TIMEOUT))),
    ("campaign", |it| {
        plain(
            it.node
                .campaign(it.name)
                .and_then(|campaign| campaign.wait(CALL_TIMEOUT)),
        )
    }),
    ("lease_state", lease_state),
    ("list_leases", list_leases),
];

/// These run in turn, one timeout after the state began. They sum up that time, or change the
/// cluster.
pub(crate) const LAST: &[Call] = &[
    ("events", member_events),
    ("state.watch", state_changes),
    ("watch_lease", |it| holder(&it.watches.lease.state())),
    ("rotate_key", |it| plain(it.node.rotate_key())),
    ("set_tags", |it| {
        plain(it.node.set_tags([("a".into(), "b".into())].into()))
    }),
    ("force_leave", |it| plain(it.node.force_leave(it.peer))),
    ("leave", leave),
];

fn by_load(it: &Caller<'_>) -> Returned {
    // The order of healthy replicas varies. So the rival is a node that cannot answer, and chance
    // decides among such.
    let app = it.node.client("unserved").unwrap();
    let candidates = [it.node.id().clone(), it.peer.clone()];
    if (0..64).any(|_| app.by_load(&candidates) == candidates) {
        said("last")
    } else {
        said("ranked")
    }
}

fn connections(it: &Caller<'_>) -> Returned {
    let mut rows = it.node.connections();
    rows.retain(|row| row.state == nodosum::ConnectionState::Established);
    it.names(rows.iter().flat_map(|row| &row.peer))
}

fn members(it: &Caller<'_>) -> Returned {
    match it.node.members().iter().find(|row| row.node == *it.peer) {
        Some(member) => said(member.status.to_string()),
        None => said("absent"),
    }
}

fn send_datagram(it: &Caller<'_>) -> Returned {
    best_effort(it.app.send_datagram(it.peer, it.name.as_bytes()))
}

fn request_any_idempotent(it: &Caller<'_>) -> Returned {
    let reply = it
        .app
        .request_any_idempotent(it.both, it.name, CALL_TIMEOUT);
    match reply {
        Ok((node, _)) if node != *it.peer => returned("Ok from the third", Claim::Unsure),
        reply => replied(reply),
    }
}

fn request_async(it: &Caller<'_>) -> Returned {
    let pending = it.app.request_async(it.peer, it.name, CALL_TIMEOUT);
    replied(pending.and_then(nodosum::PendingReply::wait))
}

fn request_then(it: &Caller<'_>) -> Returned {
    let (sender, reply) = mpsc::channel();
    let begun = it
        .app
        .request_then(it.peer, it.name, CALL_TIMEOUT, move |outcome| {
            sender.send(outcome).unwrap();
        });
    replied(begun.and_then(|()| reply.recv_timeout(TIMEOUT).unwrap()))
}

fn try_request_then(it: &Caller<'_>) -> Returned {
    let (sender, reply) = mpsc::channel();
    let begun = it
        .app
        .try_request_then(it.peer, it.name, CALL_TIMEOUT, move |outcome| {
            sender.send(outcome).unwrap();
        });
    replied(begun.and_then(|()| reply.recv_timeout(TIMEOUT).unwrap()))
}

fn try_request(it: &Caller<'_>) -> Returned {
    replied(
        it.app
            .try_request(it.peer, it.name, CALL_TIMEOUT)
            .and_then(block_on),
    )
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    retry(TIMEOUT, || match future.as_mut().poll(&mut context) {
        Poll::Ready(output) => Ok(output),
        Poll::Pending => Err("the future is still pending"),
    })
    .unwrap()
}

/// Writes and drops the stream without waiting for the peer.
fn open_stream(it: &Caller<'_>) -> Returned {
    let mut stream = match it.app.open_stream(it.peer, CALL_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => return failed(error, Claim::DidNotRun),
    };
    match stream.write_all(it.name.as_bytes()) {
        Ok(()) => returned("Ok", Claim::Accepted),
        Err(_) => returned("Ok", Claim::Unsure),
    }
}

fn finish_confirmed(it: &Caller<'_>) -> Returned {
    let mut stream = match it.app.open_stream(it.peer, CALL_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => return failed(error, Claim::DidNotRun),
    };
    let written = stream.write_all(it.name.as_bytes());
    let Err(error) = written.and_then(|()| stream.finish_confirmed(CALL_TIMEOUT)) else {
        return returned("Ok", Claim::Accepted);
    };
    match StreamError::of(&error) {
        Some(cause @ StreamError::NoApplication { .. }) => returned(kind(cause), Claim::DidNotRun),
        Some(cause) => returned(kind(cause), Claim::Unsure),
        None => returned(kind(error.kind()), Claim::Unsure),
    }
}

fn query(it: &Caller<'_>, filter: QueryFilter) -> Returned {
    let mut answers = match it.node.query("work", it.name, filter, CALL_TIMEOUT) {
        Ok(answers) => answers,
        Err(error) => return failed(error, Claim::DidNotRun),
    };
    answers.by_ref().for_each(drop);

    let report = answers.report();
    if report.answered.contains(it.peer) {
        returned("answered", Claim::Accepted)
    } else if let Some((_, why)) = report.refused.iter().find(|(node, _)| node == it.peer) {
        returned(format!("refused ({why})"), Claim::DidNotRun)
    } else if report.missing.contains(it.peer) {
        returned("missing", Claim::Unsure)
    } else {
        returned("absent", Claim::Unsure)
    }
}

fn wait_replicated(it: &Caller<'_>) -> Returned {
    let state = it.node.state();
    plain(
        state
            .set("key", "")
            .and_then(|()| state.wait_replicated(CALL_TIMEOUT)),
    )
}

fn lease_state(it: &Caller<'_>) -> Returned {
    match it.node.lease_state(it.name, CALL_TIMEOUT) {
        Ok(state) => holder(&state),
        Err(error) => failed(error, Claim::NoWork),
    }
}

fn holder(state: &LeaseState) -> Returned {
    said(kind(state))
}

fn list_leases(it: &Caller<'_>) -> Returned {
    match it.node.list_leases(CALL_TIMEOUT) {
        Ok(list) if list.has_quorum => said("quorum"),
        Ok(_) => said("no quorum"),
        Err(error) => failed(error, Claim::NoWork),
    }
}

/// Leaves out suspicions, which a busy host can cause at any time.
fn member_events(it: &Caller<'_>) -> Returned {
    let mut kinds = Vec::new();
    for event in it.watches.events.receiver().try_iter() {
        if let EventKind::MemberUp { node }
        | EventKind::MemberUpdated { node }
        | EventKind::MemberDead { node, .. }
        | EventKind::MemberLeft { node, .. } = &event.kind
            && node == it.peer
        {
            kinds.push(kind(event.kind));
        }
    }
    sequence(&kinds)
}

fn state_changes(it: &Caller<'_>) -> Returned {
    let changes = it.watches.state.try_recv().unwrap_or_default();
    sequence(&Vec::from_iter(changes.iter().map(kind)))
}

/// A leave may use its whole timeout in several states, so it gets a shorter one.
fn leave(it: &Caller<'_>) -> Returned {
    match it.node.leave(CALL_TIMEOUT / 2) {
        Ok(report) if report.unconfirmed.contains(it.peer) => said("unconfirmed"),
        Ok(_) => said("Ok"),
        Err(error) => failed(error, Claim::NoWork),
    }
}

impl Caller<'_> {
    fn names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Returned {
        if nodes.into_iter().any(|node| node == self.peer) {
            said("named")
        } else {
            said("absent")
        }
    }

    fn wait_ready(&self, ready: Ready) -> Returned {
        plain(self.node.wait_ready(ready, CALL_TIMEOUT))
    }

    fn delivered(&self, delivery: &Delivery) -> Returned {
        let mut outcome = match delivery.failed.iter().find(|(node, _)| node == self.peer) {
            Some((_, error)) => failed(error, Claim::DidNotRun),
            None if delivery.ok.contains(self.peer) => returned("Ok", Claim::Accepted),
            None => returned("absent", Claim::DidNotRun),
        };
        if !delivery.ok.contains(&self.both[1]) {
            outcome.result += ", not to the third";
        }
        outcome
    }

    fn replied_by(&self, reply: Result<(NodeId, Vec<u8>), RequestError>) -> Returned {
        match reply {
            Ok((node, _)) if node != *self.peer => returned("Ok from the third", Claim::DidNotRun),
            reply => replied(reply),
        }
    }
}

fn sent(result: Result<(), SendErrorKind>) -> Returned {
    match result {
        Ok(()) => returned("Ok", Claim::Accepted),
        Err(error) if error.may_have_arrived() => failed(error, Claim::Unsure),
        Err(error) => failed(error, Claim::DidNotRun),
    }
}

fn replied<T>(result: Result<T, RequestError>) -> Returned {
    match result {
        Ok(_) => returned("Ok", Claim::Accepted),
        Err(error) if error.may_have_run() => failed(error, Claim::Unsure),
        Err(error) => failed(error, Claim::DidNotRun),
    }
}

fn best_effort(result: Result<(), impl Debug>) -> Returned {
    match result {
        Ok(()) => returned("Ok", Claim::Unsure),
        Err(error) => failed(error, Claim::DidNotRun),
    }
}

fn plain<T>(result: Result<T, impl Debug>) -> Returned {
    match result {
        Ok(_) => said("Ok"),
        Err(error) => failed(error, Claim::NoWork),
    }
}

fn sequence(kinds: &[String]) -> Returned {
    if kinds.is_empty() {
        return said("none");
    }
    said(kinds.join(" then "))
}

fn said(result: impl Into<String>) -> Returned {
    returned(result, Claim::NoWork)
}

fn returned(result: impl Into<String>, claim: Claim) -> Returned {
    Returned {
        result: result.into(),
        claim,
        error: String::new(),
    }
}

fn failed(error: impl Debug, claim: Claim) -> Returned {
    Returned {
        result: kind(&error),
        claim,
        error: format!("{error:?}"),
    }
}

/// Returns the name of a variant without its fields.
fn kind(value: impl Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphabetic)
        .collect()
}
