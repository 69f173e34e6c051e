//! The data that all threads of a node share, and the functions with which they call the reactor.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    sync::atomic::AtomicU64,
    time::{Duration, Instant, SystemTime},
};

use crossbeam_channel::{RecvTimeoutError, SendTimeoutError, Sender};
use parking_lot::Mutex;

use super::{
    Reactor, commands::Command, issuing::Issuing, orders::Published, reports::Reports,
    writer::Writer,
};
use crate::{
    apps::{
        context::{AppContext, Trust},
        leases::Leases,
        queries::Queries,
        relay::Relay,
        rtts::Rtts,
        subscribers::Subscribers,
        versions::Versions,
    },
    credentials::Denials,
    error::CommandError,
    membership,
    names::{ClusterName, NodeId},
    observe::{
        certificates::ShortList,
        counts::ConnectionStats,
        problem::Problem,
        rows::{DroppedCounts, RefusedCounts},
    },
    snapshot::Snapshot,
    sys::{clock::deadline_after, fork},
    transport::{Context, holds_lock, is_reactor},
    wire::relay::Route,
};

/// The counters of a node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) health_score: u32,
    /// The longest recent delay of a timer. A long delay means that the host is short of CPU time.
    pub(crate) lag: Duration,
    /// True if other members answer over QUIC connections, but not by gossip datagrams.
    pub(super) gossip_blocked: bool,
    /// When this node last had no room for a guest.
    pub(super) guest_refused_at: Option<Instant>,
    /// True if the process exists only to run this node, so that all its threads count as the
    /// node's.
    pub(crate) owns_process: bool,
    pub(super) refused: RefusedCounts,
    pub(super) lost: DroppedCounts,
    pub(super) membership: membership::Counters,
    /// The number of bytes in all gossip datagrams that this node has sent.
    pub(super) sent_bytes: u64,
    /// The number of bytes in all gossip datagrams that this node has received.
    pub(super) received_bytes: u64,
}

/// The addresses that this node advertises.
pub(crate) struct AdvertisedAddrs {
    pub(crate) quic: SocketAddr,
    pub(crate) gossip: SocketAddr,
}

/// The data that all threads of a running node share.
pub(crate) struct Shared {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterName,
    /// The start and the end of the validity of this node's certificate.
    pub(crate) certificate: Mutex<(SystemTime, SystemTime)>,
    pub(crate) issuing: Issuing,
    pub(crate) reports: Reports,
    /// The parts of the list in `Context::denied`. Only the reactor changes them.
    pub(crate) denials: Mutex<Denials>,
    pub(crate) orders: Mutex<Published>,
    /// The members whose deny-lists lack entries. This node can be one of them.
    pub(crate) short_lists: Mutex<BTreeMap<NodeId, ShortList>>,
    pub(crate) context: Arc<Context>,
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) counts: Mutex<Counts>,
    /// What `nodosum run` has found in its settings and files.
    pub(crate) program_problems: Mutex<Vec<Problem>>,
    pub(crate) connections: Mutex<ConnectionStats>,
    pub(crate) streams_lost: AtomicU64,
    pub(crate) subscribers: Arc<Subscribers>,
    pub(crate) queries: Arc<Queries>,
    /// Asks other nodes for the round-trip times that they have measured, and answers the same
    /// question from them.
    pub(crate) rtts: Rtts,
    pub(crate) versions: Versions,
    pub(crate) relay: Relay,
    /// `None` if the node has no list of voters.
    pub(crate) leases: Option<Arc<Leases>>,
    /// The most bytes of shared state that this node holds of other members.
    pub(crate) state_capacity: usize,
    pub(crate) apps: Arc<AppContext>,
    /// Writes the files of the state directory, and renewed certificates.
    pub(crate) writer: Writer,
    pub(crate) commands: Sender<Command>,
    /// The address of the QUIC listener, as the settings give it.
    pub(crate) bind: SocketAddr,
    pub(crate) http_addr: Option<SocketAddr>,
    pub(crate) advertised: Mutex<AdvertisedAddrs>,
    /// Why other hosts cannot reach this node.
    pub(crate) wrong_address: Mutex<Option<Problem>>,
}

impl Trust for Shared {
    fn sign_warrant(&self, route: &Route) -> Option<Vec<u8>> {
        let own = self.issuing.credentials();
        own.identity().sign_warrant(route).ok()
    }

    fn check_warrant(&self, route: &Route, warrant: &[u8]) -> Result<(), String> {
        let denied = self.context.denied.lock().clone();
        let own = self.issuing.credentials();
        own.identity()
            .check_warrant(route, warrant, &denied, SystemTime::now())
    }
}

impl Shared {
    /// Sends `command` to the reactor, and does not wait for the result.
    pub(crate) fn send_command(
        &self,
        deadline: Instant,
        command: Command,
    ) -> Result<(), CommandError> {
        if fork::refuses() {
            return Err(CommandError::Stopped);
        }
        let started = Instant::now();
        self.commands
            .send_deadline(command, deadline)
            .map_err(|error| match error {
                SendTimeoutError::Timeout(_) => CommandError::Timeout(started.elapsed()),
                SendTimeoutError::Disconnected(_) => CommandError::Stopped,
            })?;
        self.context.reactor.wake();
        Ok(())
    }

    /// Runs `command` on the reactor thread, and returns its result.
    pub(crate) fn ask<T: Send + 'static>(
        &self,
        timeout: Duration,
        command: impl FnOnce(&mut Reactor, Instant) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        self.await_reply(timeout, |reply| {
            Command::call(move |reactor, now| {
                let _ = reply.try_send(command(reactor, now));
            })
        })
    }

    /// Sends the reactor the command that `command` makes of a channel, and waits for a reply on
    /// that channel.
    pub(crate) fn await_reply<T: Send + 'static>(
        &self,
        timeout: Duration,
        command: impl FnOnce(Sender<T>) -> Command,
    ) -> Result<T, CommandError> {
        // The application's logger may call this function from inside the library. In two cases,
        // waiting for the reactor could then deadlock, so the timeout is zero:
        // - This thread is the reactor itself.
        // - This thread holds the lock of a connection. The reactor may be waiting for that lock,
        //   inside its own call of the logger.
        let is_here = is_reactor() || holds_lock();
        let timeout = if is_here { Duration::ZERO } else { timeout };
        let deadline = deadline_after(Instant::now(), timeout);
        let (reply, answer) = crossbeam_channel::bounded(1);
        self.send_command(deadline, command(reply))?;
        if is_here && answer.is_empty() {
            // The channel would yield the CPU before it looks at the deadline, which takes long on
            // a busy host.
            return Err(CommandError::Timeout(timeout));
        }
        answer.recv_deadline(deadline).map_err(|error| match error {
            RecvTimeoutError::Timeout => CommandError::Timeout(timeout),
            RecvTimeoutError::Disconnected => CommandError::Stopped,
        })
    }
}
