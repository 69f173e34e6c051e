//! The calls that nodes make in their meetings, and what counts as the failure of each.

use std::{
    collections::BTreeSet,
    error::Error,
    io::{Read as _, Write as _},
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use crossbeam_channel::Sender;
use nodosum::{LeaseState, NodeId, QueryFilter, VoterState, unversioned::Rng};

use super::cluster::{Cluster, Member, QUERY};
use crate::{
    sim::Group,
    worlds::{
        random::Draw as _,
        transport::{kernel::now, process::count},
    },
};

pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// More than the random pause before a dial.
const MAX_DIAL_PAUSE: Duration = Duration::from_millis(200);

const PAYLOAD: &[u8] = b"payload";

/// Such a request gets a stream of its own.
const LARGE_BYTES: usize = 70_000;

type Checked = Result<(), Box<dyn Error>>;

#[derive(Clone, Copy)]
pub(super) struct Call {
    name: &'static str,
    make: fn(&Cluster, &Member, &NodeId) -> Checked,
}

impl Call {
    pub(super) const PING: Self = Self::new("ping", ping);
    pub(super) const LEASE_STATE: Self = Self::new("lease_state", lease_state);

    const ALL: [Self; 17] = [
        Self::PING,
        Self::new("send", send),
        Self::new("send_async", send_async),
        Self::new("send_confirmed", send_confirmed),
        Self::new("send_many", send_many),
        Self::new("broadcast", broadcast),
        Self::new("request", request),
        Self::new("large request", large_request),
        Self::new("request_async", request_async),
        Self::new("try_request", try_request),
        Self::new("request_any", request_any),
        Self::new("stream", stream),
        Self::new("query", query),
        Self::new("wait_replicated", wait_replicated),
        Self::new("lease", lease),
        Self::LEASE_STATE,
        Self::new("list_leases", list_leases),
    ];

    const fn new(name: &'static str, make: fn(&Cluster, &Member, &NodeId) -> Checked) -> Self {
        Self { name, make }
    }

    pub(super) fn draw(rng: &mut Rng) -> Self {
        rng.pick(&Self::ALL)
    }

    /// Returns a call that costs only a round trip to one peer.
    pub(super) fn draw_light(rng: &mut Rng) -> Self {
        rng.pick(&[
            Self::PING,
            Self::PING,
            Self::new("send_async", send_async),
            Self::new("request", request),
        ])
    }

    pub(super) fn check(self, cluster: &Cluster, from: usize, to: usize) {
        let name = self.name;
        let began_at = now();
        log::info!("n{from} calls {name} for n{to}");

        let to = cluster.members[to].node.id();
        if let Err(error) = (self.make)(cluster, &cluster.members[from], to) {
            let took = now() - began_at;
            panic!("a call fails: {name} of n{from}, after {took:.1?}: {error}");
        }
        count(Group::Applied, name);
    }
}

/// A ping needs at most an eviction, two dials and its own round trip. Its shorter timeout shows a
/// dial that is only delayed.
fn ping(cluster: &Cluster, from: &Member, to: &NodeId) -> Checked {
    from.node
        .ping(to, 10 * cluster.round_trip + MAX_DIAL_PAUSE)?;
    Ok(())
}

fn send(cluster: &Cluster, from: &Member, to: &NodeId) -> Checked {
    from.app.send(to, PAYLOAD, TIMEOUT)?;
    cluster.sent.fetch_add(1, Relaxed);
    Ok(())
}

fn send_async(cluster: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let receipt = from.app.send_async(to, PAYLOAD, TIMEOUT)?;
    cluster.sent.fetch_add(1, Relaxed);
    Ok(receipt.wait(TIMEOUT)?)
}

fn send_confirmed(cluster: &Cluster, from: &Member, to: &NodeId) -> Checked {
    from.app.send_confirmed(to, PAYLOAD, TIMEOUT)?;
    cluster.sent.fetch_add(1, Relaxed);
    Ok(())
}

/// Sends to the partner, to the caller itself, and to the last member, which may need another dial.
fn send_many(cluster: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let last = cluster.members[cluster.members.len() - 1].node.id();
    let distinct = BTreeSet::from([to, from.node.id(), last]);
    let targets: Vec<NodeId> = distinct.into_iter().cloned().collect();

    let delivery = from.app.send_many(&targets, PAYLOAD, TIMEOUT);
    cluster.sent.fetch_add(delivery.ok.len(), Relaxed);
    if delivery.ok.len() != targets.len() {
        return Err(format!("{delivery:?}").into());
    }
    Ok(())
}

fn broadcast(cluster: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let delivery = from.app.broadcast(PAYLOAD, TIMEOUT);
    cluster.sent.fetch_add(delivery.ok.len(), Relaxed);
    if delivery.ok.len() != cluster.members.len() - 1 {
        return Err(format!("{delivery:?}").into());
    }
    Ok(())
}

fn request(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    assert_eq!(from.app.request(to, PAYLOAD, TIMEOUT)?, PAYLOAD);
    Ok(())
}

fn large_request(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let reply = from.app.request(to, vec![0; LARGE_BYTES], TIMEOUT)?;
    assert_eq!(reply.len(), LARGE_BYTES);
    Ok(())
}

fn request_async(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let reply = from.app.request_async(to, PAYLOAD, TIMEOUT)?;
    assert_eq!(reply.wait()?, PAYLOAD);
    Ok(())
}

fn try_request(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let mut reply = pin!(from.app.try_request(to, PAYLOAD, TIMEOUT)?);
    let (sender, woken) = crossbeam_channel::bounded(1);
    let waker = Waker::from(Arc::new(WakeUp(sender)));
    loop {
        if let Poll::Ready(outcome) = reply.as_mut().poll(&mut Context::from_waker(&waker)) {
            assert_eq!(outcome?, PAYLOAD);
            return Ok(());
        }
        if woken.recv_timeout(2 * TIMEOUT).is_err() {
            return Err("nobody wakes the future".into());
        }
    }
}

struct WakeUp(Sender<()>);

impl Wake for WakeUp {
    fn wake(self: Arc<Self>) {
        // A full channel already holds a wake-up.
        let _ = self.0.try_send(());
    }
}

/// The first candidate is healthy, so a failover counts as a failure.
fn request_any(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let candidates = [to.clone(), from.node.id().clone()];
    let (replica, reply) = from.app.request_any(&candidates, PAYLOAD, TIMEOUT)?;
    if replica != *to {
        return Err(format!("{replica} has answered in place of {to}").into());
    }
    assert_eq!(reply, PAYLOAD);
    Ok(())
}

fn stream(_: &Cluster, from: &Member, to: &NodeId) -> Checked {
    let mut stream = from.app.open_stream(to, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT));
    stream.write_all(PAYLOAD)?;
    stream.finish();

    let mut echo = Vec::new();
    stream.read_to_end(&mut echo)?;
    assert_eq!(echo, PAYLOAD);
    Ok(())
}

fn query(cluster: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let filter = QueryFilter::all();
    let mut answers = from.node.query(QUERY, PAYLOAD, filter, TIMEOUT)?;
    if answers.by_ref().count() != cluster.members.len() {
        return Err(format!("{:?}", answers.report()).into());
    }
    Ok(())
}

fn wait_replicated(cluster: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let key = format!("key-{}", now().as_nanos());
    let state = from.node.state();
    state.set(&key, PAYLOAD)?;
    state.wait_replicated(TIMEOUT)?;

    for member in &cluster.members {
        if member.node.state().get(from.node.id(), &key).is_none() {
            return Err(format!("{} lacks the key", member.node.id()).into());
        }
    }
    Ok(())
}

/// Each call has a lease of its own, because a long queue could outlast any timeout.
fn lease(_: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let name = format!("job-{}", now().as_nanos());
    Ok(from.node.lease(&name, TIMEOUT)?.release(TIMEOUT)?)
}

fn lease_state(cluster: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let mut state = from.node.lease_state("unused", TIMEOUT)?;
    if state == LeaseState::Unknown && cluster.has_voter_with_lower_limit(from) {
        count(Group::Counts, "retries of lease_state");
        state = from.node.lease_state("unused", TIMEOUT)?;
    }

    if state != LeaseState::Free {
        return Err(state.to_string().into());
    }
    Ok(())
}

fn list_leases(cluster: &Cluster, from: &Member, _: &NodeId) -> Checked {
    let voters = from.node.list_leases(TIMEOUT)?.voters;
    let is_expected = |state: &VoterState| match state {
        VoterState::Voting => true,
        VoterState::Unreachable(_) => cluster.has_voter_with_lower_limit(from),
        _ => false,
    };
    if !voters.values().all(is_expected) {
        return Err(format!("{voters:?}").into());
    }
    Ok(())
}
