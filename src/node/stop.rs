//! Ends a node. The node can leave the cluster, shut down, or stop without telling the other nodes.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use crate::{
    error::CommandError,
    node::{Handle, Node},
    reactor::commands::LeaveReport,
    sys::{threads, waker::deadline_after},
};

/// The maximum time that a shutdown spends on leaving the cluster.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum time for the shutdown that begins when the last clone of a [`Node`] is dropped.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum time that a node that leaves waits for connections to the voters, to tell them that it wants no lease.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of [`Node::shutdown`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// True if all connected peers have confirmed that this node leaves the cluster. Also true if [`Node::leave`] has
    /// returned `Ok` before, even if some peers did not confirm.
    pub left: bool,
    /// The names of the threads that did not end in time, for example because a handler is running. Each of these
    /// threads ends when it has finished its current work.
    pub threads_stuck: Vec<String>,
    /// The number of streams that the node has reported as [lost](crate::EventKind::StreamsLost) since its start. It
    /// includes the finished ones that had not reached their peer by the end of the shutdown.
    ///
    /// So 0 does not prove that every stream was read. The number leaves out the streams that the program had not
    /// finished, those that wait at their peer for a reader, those to this node itself, and those that a peer of version
    /// 0.1.2 or older has reset.
    pub streams_lost: u64,
}

/// How a node stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopMode {
    /// The node leaves the cluster, and finishes the work in flight.
    Graceful,
    /// The node tells its peers nothing.
    Abort,
}

impl Node {
    /// Leaves the cluster. The node tells all peers that it leaves, and waits for their confirmations. Then it waits
    /// until open requests are finished, and closes all connections.
    ///
    /// The node cannot join the cluster again. It keeps running without connections until you shut it down. It stops
    /// waiting for leases, as in [`shutdown`](Self::shutdown).
    ///
    /// # Errors
    ///
    /// [`CommandError::Stopped`] if the node has stopped. A peer that does not confirm in time causes no error. The
    /// report lists such peers.
    pub fn leave(&self, timeout: Duration) -> Result<LeaveReport, CommandError> {
        let deadline = deadline_after(Instant::now(), timeout);
        let report = self.handle.announce_leave(timeout)?;
        self.handle.await_idle(deadline);

        // Closes the connections. Otherwise, they would stay open, because the reactor keeps running after `leave`.
        let deadline = deadline.max(Instant::now() + DROP_TIMEOUT);
        let shared = &self.handle.shared;
        shared.send_command(deadline, |reactor, _| reactor.close_all(false))?;

        // The node can still ask itself.
        shared.snapshot.registry.stop_requests_by(None);
        Ok(report)
    }

    /// Leaves the cluster, waits until open requests are finished, closes all connections and ends all threads.
    ///
    /// A second call waits for the first one, up to its own `timeout`, and returns the same report. But a second call
    /// from a handler of this node returns immediately, because the first call is waiting for that handler to end.
    ///
    /// Requests that still wait for a connection are sent first, if the connection comes within a quarter of `timeout`
    /// and within 2.5 s. Messages and requests that are in flight then get about a second to arrive and to be answered.
    /// Streams that you have finished writing get more time: up to nearly the whole `timeout`, if the peer reads
    /// slowly.
    ///
    /// The node leaves the queues of all leases for which it waits. Drop each [`Lease`](crate::Lease) before this call,
    /// so that the next node gets it at once. A lease that you still have is lost, but other nodes must wait until it
    /// expires, because your work may still be running.
    ///
    /// The whole shutdown takes at most `timeout`. Leaving the cluster takes at most half of this time, and never more
    /// than 5 s. If there is enough time, the node answers all requests that began before the shutdown. Those for which
    /// the time is too short do not run. They and later requests get
    /// [`RequestError::NotConnected`](crate::RequestError::NotConnected), so their callers can ask another node.
    pub fn shutdown(&self, timeout: Duration) -> ShutdownReport {
        self.handle.shutdown(timeout, StopMode::Graceful)
    }

    /// Stops the node immediately, like `kill -9`. The node does not tell its peers that it stops. Use this call to
    /// test how the other nodes react.
    pub fn abort(&self) {
        self.handle.shutdown(DROP_TIMEOUT, StopMode::Abort);
    }
}

impl Handle {
    fn announce_leave(&self, timeout: Duration) -> Result<LeaveReport, CommandError> {
        let deadline = deadline_after(Instant::now(), timeout);
        let halfway = deadline_after(Instant::now(), timeout / 2);

        // These two come first, because a node that is leaving dials nobody.
        if let Some(leases) = &self.shared.leases {
            leases.withdraw(WITHDRAW_TIMEOUT.min(timeout / 2));
        }
        self.shared.apps.deferred.await_empty(halfway);
        self.shared.receipts.flush(&self.shared.node, halfway);

        // If a peer does not confirm the leave, the reactor replies only at `deadline`. So this function
        // must wait a little longer than that.
        let remaining = deadline.saturating_duration_since(Instant::now());
        let reply_timeout = remaining.saturating_add(DROP_TIMEOUT / 2);
        let report = self
            .shared
            .await_reply(reply_timeout, move |reactor, now, reply| {
                reactor.leave(now, deadline, reply)
            })?;
        self.has_left.store(true, Relaxed);
        Ok(report)
    }

    /// Ends the node. If another call is already doing this, waits for that call.
    fn shutdown(&self, timeout: Duration, mode: StopMode) -> ShutdownReport {
        let now = Instant::now();
        let deadline = deadline_after(now, timeout);

        // Another thread may already be shutting the node down. It then holds the lock `ended` and
        // waits for all handlers to return. So a handler must not wait for that lock.
        let is_handler = self.shared.apps.workers.is_here();
        let until = if is_handler { now } else { deadline };
        let Some(mut ended) = self.ended.try_lock_until(until) else {
            return ShutdownReport {
                left: self.has_left.load(Relaxed),
                threads_stuck: vec!["nd-reactor".into()],
                streams_lost: self.shared.streams_lost.load(Relaxed),
            };
        };
        if let Some(report) = &*ended {
            return report.clone();
        }

        let mut left = self.has_left.load(Relaxed);
        if !left && mode == StopMode::Graceful {
            left = self
                .announce_leave(LEAVE_TIMEOUT.min(timeout / 2))
                .is_ok_and(|report| report.unconfirmed.is_empty());
        }
        let report = ShutdownReport {
            left,
            threads_stuck: self.stop(deadline, mode),
            streams_lost: self.shared.streams_lost.load(Relaxed),
        };
        *ended = Some(report.clone());
        report
    }

    /// Waits until all requests are answered and all messages are acknowledged. Gives up a little before `deadline`, to
    /// leave time for closing the connections. All connections share the time limit, so the delays of slow peers do not
    /// add up.
    fn await_idle(&self, deadline: Instant) {
        let now = Instant::now();
        let spare = DROP_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        let soon = now + spare;

        // If a handler shuts down its own node, the request that it is handling cannot finish before this function
        // returns. So this function waits only a short time.
        let is_handler = self.shared.apps.workers.is_here();
        let late = soon.max(deadline - spare);
        let last = if is_handler { soon } else { late };

        let snapshot = &self.shared.snapshot;
        snapshot.registry.stop_requests_by(Some(last));
        self.await_idle_connections(soon, last);
        if self.shared.apps.loopback.await_idle(last) {
            // While this node was answering its own requests, their handlers may have sent data to
            // peers. So this node waits for the connections once more.
            self.await_idle_connections(Instant::now() + spare, last);
        }

        // Without a refusal, the callers of waiting requests could not know that it is safe to ask another node.
        let now = Instant::now();
        snapshot.registry.stop_requests_by(Some(now));
        for connection in snapshot.links() {
            connection.await_refusals(now.min(last) + spare / 2);
        }
    }

    /// Waits for the work on each connection. `Connection::await_idle` tells which deadline applies to what.
    fn await_idle_connections(&self, soon: Instant, last: Instant) {
        for connection in self.shared.snapshot.links() {
            connection.await_idle(soon.min(last), last);
        }
    }

    /// Stops the node and returns the names of the threads that did not end in time.
    fn stop(&self, deadline: Instant, mode: StopMode) -> Vec<String> {
        if mode == StopMode::Graceful {
            self.await_idle(deadline);
        }

        let timeout = deadline.saturating_duration_since(Instant::now());
        let silently = mode == StopMode::Abort;
        // The reactor replies with the names of the connection threads that are stuck. Without a
        // reply, `stuck` starts empty.
        let mut stuck = self
            .shared
            .await_reply(timeout, move |reactor, now, reply| {
                reactor.shut_down(now, silently, reply)
            })
            .unwrap_or_default();
        let reactor = self.reactor.lock().take();
        if let Some(reactor) = reactor {
            stuck.extend(threads::join_by(reactor, deadline));
        }

        // The reactor also ends the subscriptions when it stops. This call is for the case that the reactor hangs.
        self.shared.subscribers.close();
        if let Some(leases) = &self.shared.leases {
            leases.stop();
        }
        stuck.extend(self.shared.apps.workers.await_end(deadline));

        // Waits for the thread that writes to the state directory. Until it has ended, no other process can use the
        // directory.
        stuck.extend(self.shared.writer.await_end(deadline));

        // The HTTP server ends last, so that health checks can see that the node is stopping.
        #[cfg(feature = "http")]
        if let Some(http) = self.http.lock().take() {
            stuck.extend(http.stop(deadline));
        }
        stuck
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shutdown(DROP_TIMEOUT, StopMode::Graceful);
        log::debug!(target: "node", "node dropped");
    }
}
