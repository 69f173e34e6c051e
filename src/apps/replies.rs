//! Sends one request to many nodes, and yields their replies as they come.
//!
//! Each request begins as one that never waits, so that no node holds up another. The few for which
//! there is no room are offered again while the caller waits for replies.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    iter::FusedIterator,
    mem,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

use super::{app::App, fanout::POLL_INTERVAL};
use crate::{
    error::RequestError,
    names::NodeId,
    sys::{
        clock::{deadline_after, now},
        fork::{self, ParentOwned},
        yielding,
    },
    transport::must_not_wait,
};

/// A request ends by itself at its deadline, with an error that tells whether it was sent. That
/// error gets this long to arrive, before the reader assumes the worse case.
const ERROR_GRACE: Duration = Duration::from_millis(100);

type Reply = (NodeId, Result<Vec<u8>, RequestError>);

/// # Requests to several nodes
impl App {
    /// Sends a request to several nodes at once, and returns an iterator over their replies, in the
    /// order in which they come. So you can go on as soon as a quorum has answered, and a slow or
    /// frozen node delays nothing.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::testing::Cluster;
    /// # let cluster = Cluster::run(3, |_, builder| {
    /// #     let app = builder.register("store")?;
    /// #     app.on_request(1, |_| Ok(Vec::new()))?;
    /// #     Ok((builder.start()?, app))
    /// # });
    /// # let node = cluster.node("n1");
    /// # let store = cluster.program("n1");
    /// let replicas = node.owners("colour", 3, |_| true);
    /// let replies = store.request_many(&replicas, "colour=red", Duration::from_secs(5));
    /// let copies = replies.filter(|(_, reply)| reply.is_ok()).take(2).count();
    /// assert_eq!(copies, 2, "two of the three have the value");
    /// ```
    ///
    /// Each node yields exactly one item, even if `to` names it twice: its reply, or an error as
    /// from [`request`](Self::request). No request is sent twice. The iterator ends when all nodes
    /// have their item, which is at most a moment after `timeout`.
    ///
    /// This call does not wait. Dropping the result discards the remaining replies, but withdraws
    /// no request, so a write still reaches the slower replicas. The exception is a node for which
    /// more is waiting than [`try_request`](Self::try_request) allows. It gets the request only if
    /// there is room while you read the replies, and otherwise yields [`RequestError::Busy`].
    pub fn request_many(
        &self,
        to: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Replies {
        let nodes: BTreeSet<NodeId> = to.iter().cloned().collect();
        let (sender, arrived) = crossbeam_channel::bounded(nodes.len());
        let mut open = OpenRequests {
            timeout,
            deadline: deadline_after(now(), timeout),
            sender,
            arrived,
            in_flight: BTreeSet::new(),
            failed: VecDeque::new(),
            unsent: None,
        };

        let payload = payload.as_ref();
        let nodes = open.offer(self, nodes, payload, timeout);
        if !nodes.is_empty() {
            open.unsent = Some(Unsent {
                app: self.clone(),
                payload: payload.to_vec(),
                nodes,
            });
        }
        Replies(ParentOwned::new(open))
    }
}

/// The replies to [`App::request_many`]. As an iterator, it waits for each, and yields it with the
/// name of its node. Its [`len`](ExactSizeIterator::len) is the number of nodes that are still to
/// come.
///
/// In an inline handler, it does not wait, but yields [`RequestError::WouldDeadlock`].
#[must_use = "only the replies tell whether the requests have run"]
pub struct Replies(ParentOwned<OpenRequests>);

/// Each node whose item is still to come is in one of `in_flight`, `failed` and `unsent`.
struct OpenRequests {
    timeout: Duration,
    deadline: Instant,
    /// The channel has a place for each node.
    sender: Sender<Reply>,
    arrived: Receiver<Reply>,
    in_flight: BTreeSet<NodeId>,
    failed: VecDeque<(NodeId, RequestError)>,
    unsent: Option<Unsent>,
}

/// The requests for which there was no room.
struct Unsent {
    app: App,
    payload: Vec<u8>,
    nodes: BTreeSet<NodeId>,
}

impl Replies {
    /// Waits for the next reply, but not longer than `timeout`. Use it to give the slower nodes a
    /// little more time after a quorum.
    ///
    /// # Errors
    ///
    /// `Timeout` if no reply has come in this time, and `Disconnected` if every node has had its
    /// item.
    pub fn recv_timeout(
        &mut self,
        timeout: Duration,
    ) -> Result<(NodeId, Result<Vec<u8>, RequestError>), RecvTimeoutError> {
        self.0.receive(deadline_after(now(), timeout))
    }
}

impl OpenRequests {
    /// Sends the request to `nodes`, and returns those for which there is no room.
    fn offer(
        &mut self,
        app: &App,
        mut nodes: BTreeSet<NodeId>,
        payload: &[u8],
        timeout: Duration,
    ) -> BTreeSet<NodeId> {
        nodes.retain(|node| {
            let sender = self.sender.clone();
            let from = node.clone();
            let sent = app.try_request_then(node, payload, timeout, move |reply| {
                // The reader may have gone on without this reply.
                let _ = sender.try_send((from, reply));
            });

            match sent {
                Ok(()) => drop(self.in_flight.insert(node.clone())),
                Err(RequestError::Busy(_)) => return true,
                Err(error) => self.failed.push_back((node.clone(), error)),
            }
            false
        });
        nodes
    }

    fn offer_unsent(&mut self) {
        let Some(mut unsent) = self.unsent.take() else {
            return;
        };
        let remaining = self.deadline.saturating_duration_since(now());
        if remaining.is_zero() || must_not_wait() || fork::refuses() {
            for node in unsent.nodes {
                self.failed
                    .push_back((node.clone(), RequestError::Busy(node)));
            }
            return;
        }

        unsent.nodes = self.offer(&unsent.app, unsent.nodes, &unsent.payload, remaining);
        if !unsent.nodes.is_empty() {
            self.unsent = Some(unsent);
        }
    }

    fn give_up(&mut self, error: impl Fn(NodeId) -> RequestError) {
        for node in mem::take(&mut self.in_flight) {
            self.failed.push_back((node.clone(), error(node)));
        }
    }

    fn receive(&mut self, until: Instant) -> Result<Reply, RecvTimeoutError> {
        let last_moment = deadline_after(self.deadline, ERROR_GRACE);
        if fork::refuses() {
            self.give_up(|_| RequestError::Inherited);
        }

        loop {
            self.offer_unsent();
            if let Some((node, error)) = self.failed.pop_front() {
                return Ok((node, Err(error)));
            }
            if self.in_flight.is_empty() && self.unsent.is_none() {
                return Err(RecvTimeoutError::Disconnected);
            }

            let mut wake_at = until.min(last_moment);
            if must_not_wait() {
                wake_at = now();
            } else if self.unsent.is_some() {
                wake_at = wake_at.min(now() + POLL_INTERVAL);
            }
            if let Ok(reply) = yielding::receive(&self.arrived, Some(wake_at)) {
                self.in_flight.remove(&reply.0);
                return Ok(reply);
            }

            if must_not_wait() {
                self.give_up(RequestError::WouldDeadlock);
            } else if now() >= last_moment {
                let timeout = self.timeout;
                self.give_up(|peer| RequestError::Timeout { peer, timeout });
            } else if now() >= until {
                return Err(RecvTimeoutError::Timeout);
            }
        }
    }
}

impl Iterator for Replies {
    type Item = (NodeId, Result<Vec<u8>, RequestError>);

    fn next(&mut self) -> Option<Self::Item> {
        // No request lasts as long as this wait.
        self.recv_timeout(Duration::MAX).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let unsent = self.0.unsent.as_ref().map_or(0, |it| it.nodes.len());
        let count = self.0.in_flight.len() + self.0.failed.len() + unsent;
        (count, Some(count))
    }
}

impl ExactSizeIterator for Replies {}

impl FusedIterator for Replies {}

impl fmt::Debug for Replies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replies").field("len", &self.len()).finish()
    }
}
