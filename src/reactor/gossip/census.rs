//! Finds out which gossip keys the members have to which this node keeps no connection.
//!
//! Keys spread over the standing connections by themselves, but a member reports its keys only to
//! its peers. So in a large cluster, this node takes a *census*: it dials each member whose report
//! is missing or outdated. On the new connection, the two nodes merge their keyrings and report
//! their keys. Nodes of every version do that.
//!
//! A census costs a handshake for each such member. So it runs only on the node that gets a call
//! about keys, or that needs the handshakes themselves. A census asks each member once. The next
//! call starts another census for those that did not answer.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use crossbeam_channel::Sender;

use super::{Gossip, keys::living_others};
use crate::{cluster::Cluster, error::CommandError, names::NodeId, observe::rows::Keys};

/// The maximum number of members that a census waits for at the same time. Applications need dials
/// too.
const MAX_PENDING: usize = 8;

/// How long a census waits for one member before it turns to the next. A later report still counts.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the call that has started a census waits for it. The call then returns what is known so
/// far.
const CALL_WAIT: Duration = Duration::from_secs(1);

/// A call does not wait if the last census has ended less than this time ago. Its caller is
/// probably polling.
const RECENT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Census {
    /// The members that this node has yet to dial.
    queue: VecDeque<NodeId>,
    /// The dialled members whose report is missing, each with a deadline.
    pending: BTreeMap<NodeId, Instant>,
    ended_at: Option<Instant>,
    caller: Option<Caller>,
}

struct Caller {
    reply: Sender<Result<Keys, CommandError>>,
    deadline: Instant,
}

impl Census {
    fn is_running(&self) -> bool {
        !self.queue.is_empty() || !self.pending.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let caller = self.caller.as_ref().map(|caller| caller.deadline);
        self.pending.values().copied().chain(caller).min()
    }
}

impl Gossip {
    /// Answers a call that asks for the keys. Starts a census if reports are missing.
    pub(in crate::reactor) fn report_keys(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        reply: Sender<Result<Keys, CommandError>>,
    ) {
        if !self.census.is_running() {
            self.start_census(cluster);

            let is_recent = self.census.ended_at.is_some_and(|at| now < at + RECENT);
            if self.census.is_running() && !is_recent {
                let deadline = now + CALL_WAIT;
                self.census.caller = Some(Caller { reply, deadline });
                return;
            }
        }
        let _ = reply.try_send(Ok(self.keys(cluster)));
    }

    /// Starts a census, or starts the running one again because the keys have changed.
    pub(in crate::reactor) fn start_census(&mut self, cluster: &Cluster) {
        let mesh = &cluster.mesh;
        let is_on_demand = |node: &NodeId| mesh.peer(node).is_some_and(|peer| !peer.is_kept);

        self.census.queue = living_others(cluster)
            .filter(|node| is_on_demand(node) && !self.keyring.is_in_step(node))
            .cloned()
            .collect();
    }

    /// Makes a handshake with every member to which this node keeps no connection, at the pace of a
    /// census.
    pub(in crate::reactor) fn dial_on_demand_members(&mut self, cluster: &Cluster) {
        for node in living_others(cluster).filter(|it| cluster.mesh.links(it).is_empty()) {
            self.forget_confirmations(node);
        }
        self.start_census(cluster);
    }

    pub(super) fn advance_census(&mut self, now: Instant, cluster: &mut Cluster) {
        if self.census.is_running() {
            self.dial_for_census(now, cluster);
            if !self.census.is_running() {
                self.census.ended_at = Some(now);
            }
        }

        let is_over = !self.census.is_running();
        if let Some(caller) = self
            .census
            .caller
            .take_if(|caller| is_over || caller.deadline <= now)
        {
            let _ = caller.reply.try_send(Ok(self.keys(cluster)));
        }
    }

    fn dial_for_census(&mut self, now: Instant, cluster: &mut Cluster) {
        let census = &mut self.census;
        census
            .pending
            .retain(|node, deadline| now < *deadline && !self.keyring.is_in_step(node));

        // With a low limit, new connections would evict each other before the reports arrive.
        let max_pending = (cluster.swim.config().max_connections / 3).clamp(1, MAX_PENDING);
        while census.pending.len() < max_pending
            && let Some(node) = census.queue.pop_front()
        {
            if !self.keyring.is_in_step(&node) {
                let deadline = now + MEMBER_TIMEOUT;
                cluster.mesh.ask(now, &node, deadline);
                census.pending.insert(node, deadline);
            }
        }
    }
}
