//! Stores what a node publishes about itself: members, connections, and whether the node is ready.
//!
//! The reactor writes copies of its state into this module. Other threads read these copies. So neither side has to
//! wait for the other.
//!
//! A table has one [`Row`] for each known node. When the state of one node changes, the reactor replaces only that row.
//! The reactor copies the whole table only if another thread is reading it at that moment.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, RwLock};

use crate::{
    delivery::inbox::Registry,
    error::{NotReady, SendErrorKind},
    mesh::{self, PeerView},
    names::{ConnectionId, NodeId},
    observe::{
        counts::PeerFigures,
        rows::{
            ClosedConnection, ConnectionInfo, ConnectionState, MemberCounts, MemberInfo,
            MemberStatus, SeedInfo, Side,
        },
    },
    sys::waker::{Waker, deadline_after, now},
    transport::{Connection, Counted, Past, Untaken, must_not_wait},
};

/// A state that a node can reach. [`Node::wait_ready`](crate::Node::wait_ready) waits for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ready {
    /// The node has tried to join the cluster: a seed has answered, or all seeds have failed. After an answer, the node
    /// has also waited a short time for the list of members.
    Started,
    /// The node is connected to at least this number of peers. In a cluster with more members than
    /// [`max_connections`](crate::Builder::max_connections), a node keeps only a few connections, so use
    /// [`Members`](Self::Members) or [`FullMesh`](Self::FullMesh) there.
    Peers(usize),
    /// At least this number of members is alive, including this node.
    Members(usize),
    /// The node has reached [`Started`](Self::Started), and is connected to every other member that is
    /// alive. If the node has seeds, it must also be connected to at least one peer.
    ///
    /// In a cluster with more members than [`max_connections`](crate::Builder::max_connections), the
    /// node does not wait for the members to which it connects only on demand.
    FullMesh,
}

impl fmt::Display for Ready {
    /// Shows, for example, `started`, `2 peers connected`, `3 members alive` or `full mesh`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => f.write_str("started"),
            Self::Peers(count) => write!(f, "{count} peers connected"),
            Self::Members(count) => write!(f, "{count} members alive"),
            Self::FullMesh => f.write_str("full mesh"),
        }
    }
}

/// The current stage of a node, from its start to its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The node is starting.
    #[default]
    Joining,
    /// The node has started.
    Started,
    /// The node is leaving the cluster.
    Leaving,
    /// The reactor has panicked. The node cannot recover.
    Failed(String),
    /// The node has shut down.
    Stopped,
}

/// What this node publishes about one known node. `member` is set if that node is a member. `peer` is set if the mesh
/// knows that node, whether it is connected or not.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) member: Option<MemberInfo>,
    pub(crate) peer: Option<PeerView>,
}

impl Row {
    /// Returns true if this row describes a member, and the predicate `holds` is true for it.
    fn is_member(&self, holds: impl Fn(&MemberInfo) -> bool) -> bool {
        self.member.as_ref().is_some_and(holds)
    }

    fn is_alive(&self) -> bool {
        self.is_member(|member| member.status == MemberStatus::Alive)
    }

    /// Returns true if this node connects to the member only when an application needs that.
    fn is_on_demand(&self) -> bool {
        self.is_member(|member| !member.is_self && member.status.is_here())
            && self.peer.as_ref().is_some_and(|it| !it.is_kept)
    }

    /// Returns true if the member is alive, and this node always wants a connection to it.
    fn is_wanted(&self) -> bool {
        self.is_alive() && !self.is_member(|member| member.is_self) && !self.is_on_demand()
    }
}

/// The limits for the number of connections.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ConnectionLimits {
    pub(crate) max_connections: usize,
    pub(crate) hard_limit: usize,
    pub(crate) is_at_hard_limit: bool,
}

/// All nodes that this node knows.
type Rows = BTreeMap<NodeId, Arc<Row>>;

/// The maximum number of peers with separate traffic counters. All other peers share one set of counters. So
/// a request for metrics takes only milliseconds, even in a large cluster.
const MAX_PEERS_COUNTED: usize = 1_000;

/// A waiting thread checks the published state at least this often, because some changes do not wake it. For example,
/// no thread is woken when a member registers an application.
///
/// A thread that waits for a connection also repeats its request to the reactor at this interval.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// When an application needs a connection to an on-demand member, this node tries to connect for at
/// least this long, even if the call returns earlier. The next call may then find it connected.
const ASKED_FOR: Duration = Duration::from_secs(5);

/// The maximum number of ended connections that this node remembers. At this limit, a new entry replaces the
/// oldest one.
const MAX_CLOSED: usize = 64;

/// The traffic of connections that have ended.
#[derive(Debug, Default, Clone)]
struct Totals {
    named: BTreeMap<NodeId, PeerFigures>,
    others: PeerFigures,
}

impl Totals {
    /// Chooses the traffic counters for a new connection to `peer`. The peer gets separate counters, or the
    /// shared counters if there are already too many separate ones.
    fn admit(&mut self, peer: &NodeId) -> Counted {
        let has_room = self.named.len() < MAX_PEERS_COUNTED;
        if !has_room && !self.named.contains_key(peer) {
            return Counted::Others;
        }
        self.named.entry(peer.clone()).or_default();
        Counted::Peer
    }

    /// Removes the separate traffic counters of `peer`, and adds their values to `others`.
    fn dismiss(&mut self, peer: &NodeId) {
        if let Some(figures) = self.named.remove(peer) {
            self.others.merge(&figures);
        }
    }

    fn add(&mut self, counted: Counted, info: &ConnectionInfo) {
        let of_peer = match counted {
            Counted::Folded => return,
            Counted::Others => None,
            Counted::Peer | Counted::Not => info.peer.as_ref(),
        };
        let named = of_peer.and_then(|peer| self.named.get_mut(peer));
        named.unwrap_or(&mut self.others).add(info);
    }
}

/// A function that reads the statistics of a connection: either `Connection::info` or `Connection::last_info`. `info`
/// updates the statistics before it returns them. `last_info` is cheaper, because it returns the statistics that were
/// last published.
type ReadInfo = fn(&Connection) -> Arc<ConnectionInfo>;

/// All published state of this node.
#[derive(Default)]
pub(crate) struct Snapshot {
    /// The applications of this node.
    pub(crate) registry: Arc<Registry>,
    stage: Mutex<Stage>,
    /// Wakes waiting threads when the stage, a row or a connection in `peers` changes.
    changed: Condvar,
    /// The number of notifications of `changed`. A waiting thread detects a change by comparing this
    /// number with the value that it saw earlier.
    changes: AtomicU64,
    rows: RwLock<Arc<Rows>>,
    /// The number of members in `rows` that are alive, including this node. A thread that waits for `Ready::Members`
    /// needs this number after every change, and should not have to count the rows each time.
    alive: AtomicUsize,
    seeds: Mutex<Vec<SeedInfo>>,
    links: RwLock<BTreeMap<ConnectionId, Arc<Connection>>>,
    /// The connection on which this node sends to each peer.
    peers: RwLock<BTreeMap<NodeId, Arc<Connection>>>,
    /// The members whose last connection was evicted, each with what `flush` must know about it.
    evicted: Mutex<BTreeMap<NodeId, Past>>,
    limits: Mutex<ConnectionLimits>,
    /// When an application last chose the receivers of a broadcast.
    pub(crate) broadcast_at: Mutex<Option<Instant>>,
    totals: Mutex<Totals>,
    closed: Mutex<VecDeque<ClosedConnection>>,
    /// The members that applications have asked to connect to, each with the time until which the
    /// connection is wanted. The reactor takes the entries and dials the members.
    asked: Mutex<BTreeMap<NodeId, Instant>>,
    /// Wakes the reactor, so that it dials the members in `asked`. The reference is weak, because an application can
    /// outlive the reactor, and must not keep the waker's file descriptor open.
    pub(crate) reactor: OnceLock<Weak<Waker>>,
}

impl Snapshot {
    // ---- methods that publish changes, mostly called by the reactor

    pub(crate) fn set_stage(&self, stage: Stage) {
        let mut current = self.stage.lock();
        // `Failed` and `Stopped` are final. Otherwise, a late event could make a stopped node look started.
        if !matches!(*current, Stage::Failed(_) | Stage::Stopped) {
            *current = stage;
        }
        drop(current);
        self.wake();
    }

    /// Replaces the row of a node. Removes the row if the node is neither a member nor a peer.
    pub(crate) fn show(&self, node: &NodeId, row: Row) {
        let mut shown = self.rows.write();
        let rows = Arc::make_mut(&mut shown);
        let is_alive = usize::from(row.is_alive());
        let before = if row.member.is_some() || row.peer.is_some() {
            rows.insert(node.clone(), Arc::new(row))
        } else {
            rows.remove(node)
        };
        let was_alive = before.is_some_and(|row| row.is_alive());
        let change = is_alive.wrapping_sub(was_alive.into());
        self.alive.fetch_add(change, Relaxed);
        drop(shown);
        self.wake();
    }

    /// Starts to count the traffic of a new connection.
    pub(crate) fn count(&self, connection: &Connection, peer: &NodeId) {
        let mut totals = self.totals.lock();
        *connection.counted.lock() = totals.admit(peer);
    }

    /// Removes the traffic counters of a member that this node has forgotten, and adds their values to the shared
    /// counters (`Totals::others`). Does nothing while the member is still connected.
    pub(crate) fn dismiss(&self, peer: &NodeId) {
        self.evicted.lock().remove(peer);
        if !self.peers.read().contains_key(peer) {
            self.totals.lock().dismiss(peer);
        }
    }

    /// Adds the traffic of an ended connection to the totals.
    pub(crate) fn fold(&self, connection: &Connection) {
        let info = connection.info();
        let totals = &mut *self.totals.lock();
        let before = std::mem::replace(&mut *connection.counted.lock(), Counted::Folded);
        totals.add(before, &info);
    }

    /// Remembers how a connection or a handshake ended.
    pub(crate) fn note_closed(&self, mut closed: ClosedConnection) {
        let mut kept = self.closed.lock();
        // Failed handshakes with the same peer and the same reason share one row. Otherwise, they would soon
        // replace all other rows.
        if closed.up.is_none() {
            let key = |it: &ClosedConnection| {
                // The port counts only if this node dialled. Incoming handshakes come from a new port each time.
                let port = (it.side == Side::Dialed).then_some(it.addr.port());
                (it.up, it.peer.clone(), it.kind, it.side, it.addr.ip(), port)
            };
            let same = kept.iter().position(|other| key(other) == key(&closed));
            if let Some(before) = same.and_then(|index| kept.remove(index)) {
                closed.count += before.count;
            }
        }
        if kept.len() == MAX_CLOSED {
            kept.pop_front();
        }
        kept.push_back(closed);
    }

    /// Adds a connection to the published list. Its handshake may still be in progress.
    pub(crate) fn add_link(&self, link: &Arc<Connection>) {
        self.links.write().insert(link.id, Arc::clone(link));
    }

    /// Removes a connection from the published list. The reactor calls this function after the connection's
    /// thread has ended, or when the node stops.
    pub(crate) fn remove_link(&self, id: ConnectionId) {
        self.links.write().remove(&id);
    }

    /// Notes that the last connection to a member was evicted. The note holds until the next connection.
    pub(crate) fn note_evicted(&self, node: &NodeId, past: Past) {
        self.evicted.lock().insert(node.clone(), past);
    }

    /// Returns the history of the member's connections, if the last one was evicted.
    pub(crate) fn evicted(&self, node: &NodeId) -> Option<Past> {
        self.evicted.lock().get(node).cloned()
    }

    pub(crate) fn set_limits(&self, limits: ConnectionLimits) {
        *self.limits.lock() = limits;
    }

    pub(crate) fn publish_seeds(&self, seeds: Vec<SeedInfo>) {
        *self.seeds.lock() = seeds;
        self.wake();
    }

    pub(crate) fn set_peer(&self, node: &NodeId, connection: Option<Arc<Connection>>) {
        if connection.is_some() {
            self.evicted.lock().remove(node);
        }
        let mut peers = self.peers.write();
        match connection {
            Some(connection) => peers.insert(node.clone(), connection),
            None => peers.remove(node),
        };
        drop(peers);
        self.wake();
    }

    /// Wakes all waiting threads. Locks `stage` while it increments `changes`, to prevent a lost
    /// wake-up: a waiter holds the same lock from its check of `changes` until it sleeps.
    pub(crate) fn wake(&self) {
        let stage = self.stage.lock();
        self.changes.fetch_add(1, Relaxed);
        drop(stage);
        self.changed.notify_all();
    }

    // ---- methods that any thread may call

    /// Calls `act` with the current connection to the peer `to`. If that connection ends or is replaced before it has
    /// accepted what `act` sends, calls `act` again with the next connection.
    ///
    /// If there is no connection, waits for one until `connect_by`. If `connect_by` is `None`, does not wait for one.
    pub(crate) fn on_current<T, E: From<SendErrorKind>>(
        &self,
        to: &NodeId,
        connect_by: Option<Instant>,
        deadline: Instant,
        mut act: impl FnMut(&Arc<Connection>) -> Result<T, Untaken<E>>,
    ) -> Result<T, E> {
        loop {
            // An inline handler must not wait for the connection: its own thread may be needed to establish it.
            let connection = match connect_by {
                Some(connect_by) if !must_not_wait() => self.await_connection(to, connect_by)?,
                _ => self.connection(to)?,
            };
            match act(&connection) {
                Ok(value) => return Ok(value),
                Err(Untaken::Failed(error)) => return Err(error),
                Err(Untaken::Gone) if self.await_other(to, connection.id, deadline) => {}
                Err(Untaken::Gone) => return Err(SendErrorKind::NotConnected(to.clone()).into()),
            }
        }
    }

    /// Waits until this node no longer sends to `node` on the connection `current`. Returns `false` if it still does at
    /// `deadline`.
    pub(crate) fn await_other(
        &self,
        node: &NodeId,
        current: ConnectionId,
        deadline: Instant,
    ) -> bool {
        let is_current = || self.peer(node).is_some_and(|it| it.id == current);
        let look = || (!is_current()).then_some(());
        self.await_change(deadline, look).is_some()
    }

    pub(crate) fn stage(&self) -> Stage {
        self.stage.lock().clone()
    }

    /// Returns the connections that ended recently, the oldest first.
    pub(crate) fn closed(&self) -> Vec<ClosedConnection> {
        self.closed.lock().iter().cloned().collect()
    }

    /// Returns the traffic counters of each peer that has its own (at most `MAX_PEERS_COUNTED` peers),
    /// and the sum for all other peers. Never waits for a busy connection.
    pub(crate) fn peer_figures(&self) -> (BTreeMap<NodeId, PeerFigures>, PeerFigures) {
        let links = self.links();
        let infos: Vec<_> = links.iter().map(|link| link.info()).collect();
        let totals = self.totals.lock();
        let mut sum = totals.clone();
        for (link, info) in links.iter().zip(infos) {
            let counted = *link.counted.lock();
            if counted != Counted::Not {
                sum.add(counted, &info);
            }
        }
        drop(totals);
        (sum.named, sum.others)
    }

    pub(crate) fn peer(&self, node: &NodeId) -> Option<Arc<Connection>> {
        self.peers.read().get(node).cloned()
    }

    /// Asks the reactor to dial `to`, if `to` is an on-demand member without a connection. Returns true in that case.
    pub(crate) fn ask(&self, to: &NodeId, timeout: Duration) -> bool {
        let is_missing = !self.peers.read().contains_key(to) && self.is_on_demand(to);
        if is_missing {
            let until = deadline_after(now(), timeout.max(ASKED_FOR));
            if self.asked.lock().insert(to.clone(), until).is_none() {
                self.wake_reactor();
            }
        }
        is_missing
    }

    /// Returns true if this node connects to the member only when an application needs that.
    pub(crate) fn is_on_demand(&self, node: &NodeId) -> bool {
        self.row(node).is_some_and(|row| row.is_on_demand())
    }

    pub(crate) fn wake_reactor(&self) {
        if let Some(reactor) = self.reactor.get().and_then(Weak::upgrade) {
            reactor.wake();
        }
    }

    pub(crate) fn take_asked(&self) -> BTreeMap<NodeId, Instant> {
        std::mem::take(&mut *self.asked.lock())
    }

    fn row(&self, node: &NodeId) -> Option<Arc<Row>> {
        self.rows.read().get(node).cloned()
    }

    /// Returns the other members that are alive or suspect, and all connected peers.
    pub(crate) fn others(&self) -> BTreeSet<NodeId> {
        let mut others: BTreeSet<NodeId> = self.peers().into_keys().collect();
        for (node, row) in self.rows().iter() {
            if row.is_member(|member| !member.is_self && member.status.is_here()) {
                others.insert(node.clone());
            }
        }
        others
    }

    /// Returns true if a connection to the peer is likely to come: this node dials the peer on demand, or no connection
    /// to it has failed.
    pub(crate) fn expects_connection(&self, node: &NodeId) -> bool {
        self.row(node).is_some_and(|row| {
            row.is_on_demand() || row.peer.as_ref().is_some_and(|peer| !peer.is_failing)
        })
    }

    /// Returns the connection on which this node sends to `to`, or the reason why there is none. If
    /// `to` is a far member without a connection, also asks the reactor to dial it.
    pub(crate) fn connection(&self, to: &NodeId) -> Result<Arc<Connection>, SendErrorKind> {
        if let Some(connection) = self.peer(to) {
            return Ok(connection);
        }
        if matches!(self.stage(), Stage::Stopped | Stage::Failed(_)) {
            return Err(SendErrorKind::Stopped);
        }
        if let Some(connection) = self.just_established(to) {
            return Ok(connection);
        }

        self.ask(to, Duration::ZERO);
        Err(self.missing_connection(to))
    }

    /// Returns a connection to `to` that is in use, although the reactor has not published it yet. The peer's first
    /// request can reach its handler that early, and an inline handler cannot wait for the reactor to send to the peer.
    fn just_established(&self, to: &NodeId) -> Option<Arc<Connection>> {
        let links = self.links.read();
        let established = links.values().find(|link| {
            link.peer() == Some(to) && link.last_info().state == ConnectionState::Established
        });
        established.cloned()
    }

    /// Returns the error for a call that has found no connection to `to`.
    fn missing_connection(&self, to: &NodeId) -> SendErrorKind {
        let peer = to.clone();
        let Some(row) = self.row(to) else {
            return SendErrorKind::NotConnected(peer);
        };
        let limits = *self.limits.lock();

        if limits.is_at_hard_limit && row.is_on_demand() {
            let max = limits.hard_limit;
            SendErrorKind::TooManyConnections { peer, max }
        } else if row.is_alive() && row.peer.as_ref().is_some_and(|it| it.is_full) {
            SendErrorKind::PeerFull(peer)
        } else {
            SendErrorKind::NotConnected(peer)
        }
    }

    /// Does the same as [`connection`](Self::connection). But if `to` has no connection and its status is alive or
    /// suspect, this function waits for a connection until `deadline`.
    pub(crate) fn await_connection(
        &self,
        to: &NodeId,
        deadline: Instant,
    ) -> Result<Arc<Connection>, SendErrorKind> {
        if let Some(connection) = self.peer(to) {
            return Ok(connection);
        }
        let mut ask_at = now();
        let look = || match self.peer(to) {
            None if self.may_come(to, deadline, &mut ask_at) => None,
            found => Some(found),
        };
        let found = self.await_change(deadline, look).flatten();
        found.map_or_else(|| self.connection(to), Ok)
    }

    /// Returns true if this node may still get a connection to `to` before `deadline`.
    ///
    /// Also asks the reactor to dial `to`, once every `LOOK_AGAIN`. `ask_at` stores when to ask next. One dial may not
    /// be enough, because a node with too many connections can close the new connection again.
    pub(crate) fn may_come(&self, to: &NodeId, deadline: Instant, ask_at: &mut Instant) -> bool {
        let now = now();
        if now >= *ask_at && now < deadline {
            self.ask(to, deadline - now);
            *ask_at = now + LOOK_AGAIN;
        }
        now < deadline && self.may_connect(to)
    }

    /// Returns true if this node is running, and `to` is a member with the status alive or suspect.
    pub(crate) fn may_connect(&self, to: &NodeId) -> bool {
        let is_here = |row: Arc<Row>| row.is_member(|it| it.status.is_here());
        matches!(self.stage(), Stage::Joining | Stage::Started) && self.row(to).is_some_and(is_here)
    }

    /// Calls `look` now and after each change of the published state, until `look` returns a value or `deadline` has
    /// passed. Holds no lock while `look` runs, because `look` may take the locks of this module.
    pub(crate) fn await_change<T>(
        &self,
        deadline: Instant,
        mut look: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        loop {
            let (seen, is_late) = (self.changes(), now() >= deadline);
            let found = look();
            if found.is_some() || is_late {
                return found;
            }
            self.await_news(seen, deadline);
        }
    }

    /// Returns how often the published state has changed so far.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Relaxed)
    }

    /// Waits until the published state changes, or until `deadline`. `seen` is the value of `changes` that the caller
    /// last read. Can return early, so the caller must check its condition again.
    pub(crate) fn await_news(&self, seen: u64, deadline: Instant) {
        // The caller may be waiting for a member to register an application. Such a change does not notify `changed`,
        // so this thread sleeps for at most `LOOK_AGAIN`.
        let until = deadline.min(now() + LOOK_AGAIN);
        let mut stage = self.stage.lock();
        if self.changes() == seen {
            self.changed.wait_until(&mut stage, until);
        }
    }

    pub(crate) fn peers(&self) -> BTreeMap<NodeId, Arc<Connection>> {
        self.peers.read().clone()
    }

    pub(crate) fn links(&self) -> Vec<Arc<Connection>> {
        self.links.read().values().cloned().collect()
    }

    pub(crate) fn seeds(&self) -> Vec<SeedInfo> {
        self.seeds.lock().clone()
    }

    fn rows(&self) -> Arc<Rows> {
        Arc::clone(&self.rows.read())
    }

    /// Returns all members.
    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        let (peers, rows) = (self.peers(), self.rows());
        let with_connection = |row: &Arc<Row>| {
            let member = row.member.clone()?;
            let connection = peers.get(&member.node);
            let apps = if member.is_self {
                Some(self.registry.names().1.into())
            } else {
                let apps = connection.and_then(|connection| connection.apps());
                apps.or(member.apps)
            };
            Some(MemberInfo {
                connected: connection.is_some(),
                on_demand: row.is_on_demand(),
                rtt: connection.and_then(|connection| connection.info().rtt),
                apps,
                ..member
            })
        };
        let rows = rows.values();
        rows.filter_map(with_connection).collect()
    }

    pub(crate) fn member_counts(&self) -> MemberCounts {
        let mut counts = MemberCounts::default();
        for member in self.rows().values().filter_map(|row| row.member.as_ref()) {
            *match member.status {
                MemberStatus::Alive => &mut counts.alive,
                MemberStatus::Suspect => &mut counts.suspect,
                MemberStatus::Dead => &mut counts.dead,
                MemberStatus::Left => &mut counts.left,
            } += 1;
        }
        counts
    }

    /// Returns one row for each connection, and one for each member that should be connected but is
    /// not. That excludes this node, members that have left, and members that are dialled only on
    /// demand. `info` reads the statistics of a connection.
    pub(crate) fn connections(&self, info: ReadInfo) -> Vec<ConnectionInfo> {
        let known = self.rows();
        let links = self.links();
        let infos = links.iter().map(|link| (*info(link)).clone());
        let mut rows: Vec<ConnectionInfo> = infos.collect();
        rows.retain(|info| info.state != ConnectionState::Down);
        let linked: BTreeSet<NodeId> = rows.iter().filter_map(|row| row.peer.clone()).collect();
        let is_kept = |row: &&Arc<Row>| row.peer.as_ref().is_none_or(|peer| peer.is_kept);
        let kept = known.values().filter(is_kept);
        for member in kept.filter_map(|row| row.member.as_ref()) {
            let is_linked = linked.contains(&member.node);
            if member.is_self || member.status == MemberStatus::Left || is_linked {
                continue;
            }
            rows.push(ConnectionInfo {
                peer: Some(member.node.clone()),
                ..ConnectionInfo::empty(member.quic_addr, ConnectionState::Down)
            });
        }
        for row in &mut rows {
            let known = row.peer.as_ref().and_then(|peer| known.get(peer));
            if let Some(peer) = known.and_then(|known| known.peer.as_ref()) {
                add_dials(row, peer, now());
            }
        }
        rows.sort_by(|a, b| (&a.peer, a.addr).cmp(&(&b.peer, b.addr)));
        rows
    }

    /// Waits until the node has reached the state `ready`.
    pub(crate) fn wait(&self, ready: Ready, timeout: Duration) -> Result<(), NotReady> {
        let reached = || self.is(ready).then_some(());
        self.wait_until(reached, || self.missing(ready), timeout)
    }

    /// Returns true if more than half of all nodes are alive and in contact with this node. Always false while this node
    /// is joining. Nodes that have left do not count at all. Nodes that this node knows only from its state directory
    /// count towards the total, but not as alive.
    ///
    /// A node that is cut off needs long to declare the others dead, because it doubts its own probes. Its connections
    /// show the truth much sooner. Members that have none yet, or only on demand, count in the same proportion as those
    /// that have one.
    pub(crate) fn has_majority(&self) -> bool {
        if self.stage() == Stage::Joining {
            return false;
        }

        let peers = self.peers();
        let mut all = 0;
        let mut own = 0;
        let mut others_alive = 0;
        let mut heard = 0;
        let mut silent = 0;
        for (node, row) in self.rows().iter() {
            if row.is_member(|member| member.status == MemberStatus::Left) {
                continue;
            }
            all += 1;
            if !row.is_alive() {
                continue;
            }
            if row.is_member(|member| member.is_self) {
                own = 1;
                continue;
            }

            others_alive += 1;
            let is_failing = row
                .peer
                .as_ref()
                .is_some_and(|it| it.is_kept && it.is_failing);
            match peers.get(node) {
                Some(connection) if connection.is_in_contact() => heard += 1,
                Some(_) => silent += 1,
                None if is_failing => silent += 1,
                None => {}
            }
        }

        let others_in_contact = others_alive * heard / usize::max(heard + silent, 1);
        2 * (own + others_in_contact) > all
    }

    /// Waits until this node can reach at least `count` members for which `is_wanted` returns true, and returns them.
    /// `is_wanted` is application code and may call the node, so it must run without a lock.
    pub(crate) fn wait_for(
        &self,
        count: usize,
        is_wanted: impl Fn(&MemberInfo) -> bool,
        timeout: Duration,
    ) -> Result<Vec<NodeId>, NotReady> {
        let is_near = |member: &MemberInfo| {
            let is_reachable = member.connected || member.on_demand;
            member.is_self || (is_reachable && member.status.is_here())
        };
        let wanted = || -> (Vec<MemberInfo>, Vec<MemberInfo>) {
            let members = self.members().into_iter();
            members.filter(&is_wanted).partition(is_near)
        };
        let reached = || {
            let (near, _) = wanted();
            let near = (near.len() >= count).then_some(near)?;
            Some(near.into_iter().map(|member| member.node).collect())
        };
        let missing = || {
            let (near, far) = wanted();
            let reached = format!("{} of {count} wanted members reached", near.len());
            let far = far.into_iter().map(|member| match member.status {
                MemberStatus::Alive | MemberStatus::Suspect => self.why_unconnected(&member.node),
                status => format!("{} is {status}", member.node),
            });
            let far = std::iter::once(reached).chain(far);
            far.chain(self.unreached()).collect()
        };
        self.wait_until(reached, missing, timeout)
    }

    /// Waits until `reached` returns a value. If the time-out passes first, the error contains the reasons that
    /// `missing` returns.
    fn wait_until<T>(
        &self,
        reached: impl Fn() -> Option<T>,
        missing: impl Fn() -> Vec<String>,
        timeout: Duration,
    ) -> Result<T, NotReady> {
        let look = || match self.stage() {
            Stage::Failed(why) => Some(Err(NotReady::Failed(why))),
            Stage::Stopped => Some(Err(NotReady::Stopped)),
            Stage::Joining | Stage::Started | Stage::Leaving => reached().map(Ok),
        };
        let outcome = self.await_change(deadline_after(now(), timeout), look);
        outcome.unwrap_or_else(|| {
            let (waited, missing) = (timeout, missing());
            Err(NotReady::Timeout { waited, missing })
        })
    }

    /// Returns true if the node has reached the state `ready`. This function runs after every change, so it must be
    /// fast.
    fn is(&self, ready: Ready) -> bool {
        let connected = self.peers.read().len();
        match ready {
            Ready::Started => self.stage() != Stage::Joining,
            Ready::Peers(count) => connected >= count,
            Ready::Members(count) => self.alive.load(Relaxed) >= count,
            Ready::FullMesh => {
                let is_alone = connected == 0 && !self.seeds.lock().is_empty();
                self.is(Ready::Started) && !is_alone && self.unconnected(1).is_empty()
            }
        }
    }

    /// Returns the reasons why the node has not reached the state `ready`, one sentence for each.
    fn missing(&self, ready: Ready) -> Vec<String> {
        let (connected, alive) = (self.peers.read().len(), self.alive.load(Relaxed));
        let mut missing = match ready {
            Ready::Started | Ready::FullMesh => Vec::new(),
            Ready::Peers(count) => vec![format!("{connected} of {count} peers connected")],
            Ready::Members(count) => vec![format!("{alive} of {count} members alive")],
        };
        if matches!(ready, Ready::Peers(_) | Ready::FullMesh) {
            let unconnected = self.unconnected(usize::MAX);
            missing.extend(unconnected.iter().map(|node| self.why_unconnected(node)));
        }
        if matches!(ready, Ready::Peers(_)) {
            missing.extend(self.why_not_more_peers());
        }
        missing.extend(self.unreached());
        missing
    }

    /// Returns a sentence about the members to which this node connects only on demand, if there are any.
    fn why_not_more_peers(&self) -> Option<String> {
        let on_demand = self
            .rows()
            .values()
            .filter(|row| row.is_on_demand())
            .count();
        if on_demand == 0 {
            return None;
        }

        let max = self.limits.lock().max_connections;
        Some(format!(
            "{on_demand} members are connected only on demand, because the cluster is larger than \
             max_connections ({max} on this node); wait for members instead"
        ))
    }

    /// If this node is joining the cluster or has no peer, returns one sentence about each seed, for an error message.
    /// Otherwise, returns an empty list.
    fn unreached(&self) -> Vec<String> {
        let seeds = self.seeds();
        let is_alone = self.peers.read().is_empty() && !seeds.is_empty();
        if is_alone || self.stage() == Stage::Joining {
            seeds_in_words(&seeds)
        } else {
            Vec::new()
        }
    }

    /// Returns the members to which this node wants a connection but has none. Stops after the first `most`.
    fn unconnected(&self, most: usize) -> Vec<NodeId> {
        let (peers, rows) = (self.peers(), self.rows.read());
        let wanted = rows.iter().filter(|(_, row)| row.is_wanted());
        let missing = wanted.filter(|(node, _)| !peers.contains_key(*node));
        missing.take(most).map(|(node, _)| node.clone()).collect()
    }

    /// Returns a sentence with the reason why this node has no connection to a member.
    fn why_unconnected(&self, node: &NodeId) -> String {
        let row = self.row(node);
        let error = row
            .as_ref()
            .and_then(|row| row.peer.as_ref()?.last_error.as_deref());
        let error = error.unwrap_or("none was made yet");
        format!("no connection to {node}: {error}")
    }
}

/// Fills in the fields of `info` about dialling the peer: the number of dials, the last error and the next dial.
pub(crate) fn add_dials(info: &mut ConnectionInfo, peer: &PeerView, now: Instant) {
    let is_stable = info.up.is_some_and(|up| up >= mesh::STABLE_AFTER);
    info.dials = if is_stable { 0 } else { peer.dials };
    info.last_error.clone_from(&peer.last_error);
    info.next_dial = peer.next_dial.map(|at| at.saturating_duration_since(now));
}

/// Describes the state of each seed in one sentence. The sentences explain why this node is still joining the cluster
/// or has no peer.
pub(crate) fn seeds_in_words(seeds: &[SeedInfo]) -> Vec<String> {
    if seeds.is_empty() {
        return vec!["the first join round is under way".to_owned()];
    }
    seeds.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(i: usize) -> NodeId {
        NodeId::new(&format!("n{i}")).unwrap()
    }

    fn carried(i: usize, bytes: u64) -> ConnectionInfo {
        ConnectionInfo {
            peer: Some(id(i)),
            sent_bytes: bytes,
            ..ConnectionInfo::empty("127.0.0.1:1".parse().unwrap(), ConnectionState::Down)
        }
    }

    #[test]
    fn a_node_that_every_seed_refuses_is_no_full_mesh_and_says_why() {
        let snapshot = Snapshot::default();
        snapshot.set_stage(Stage::Started);
        let wait = |ready| snapshot.wait(ready, Duration::ZERO);
        assert_eq!(wait(Ready::FullMesh), Ok(()), "it has no seeds");
        snapshot.publish_seeds(vec![SeedInfo {
            seed: "a:1".to_owned(),
            node: None,
            connected: false,
            failures: 3,
            last_error: Some("TLS: unknown certificate authority".to_owned()),
        }]);
        assert_eq!(wait(Ready::Started), Ok(()));
        let why = "seed a:1: TLS: unknown certificate authority";
        for (ready, missing) in [
            (Ready::FullMesh, vec![why]),
            (Ready::Peers(1), vec!["0 of 1 peers connected", why]),
            (Ready::Members(2), vec!["0 of 2 members alive", why]),
        ] {
            let missing = missing.into_iter().map(str::to_owned).collect();
            let waited = Duration::ZERO;
            assert_eq!(wait(ready), Err(NotReady::Timeout { waited, missing }));
        }
        let any = |_: &MemberInfo| true;
        let error = snapshot.wait_for(1, any, Duration::ZERO);
        assert!(error.unwrap_err().to_string().ends_with(why));
    }

    #[test]
    fn peers_beyond_the_bound_are_counted_together_and_nothing_is_lost() {
        let mut totals = Totals::default();
        for i in 0..MAX_PEERS_COUNTED + 5 {
            let counted = totals.admit(&id(i));
            totals.add(counted, &carried(i, 10));
        }
        assert_eq!(totals.named.len(), MAX_PEERS_COUNTED);
        assert_eq!(totals.others.sent_bytes, 50);
        // `add` counts the traffic of a connection that ended during its handshake (`Counted::Not`). It
        // ignores traffic that is already in the totals (`Counted::Folded`).
        totals.add(Counted::Not, &carried(0, 1));
        totals.add(Counted::Not, &carried(99_999, 1));
        totals.add(Counted::Folded, &carried(0, 1_000));
        assert_eq!(totals.named[&id(0)].sent_bytes, 11);
        totals.dismiss(&id(0));
        totals.dismiss(&id(0));
        assert_eq!(totals.others.sent_bytes, 62);
        // `dismiss` has removed the counters of one peer. So one new peer gets separate counters, and the
        // next new peer gets the shared counters.
        assert_eq!(totals.admit(&id(MAX_PEERS_COUNTED)), Counted::Peer);
        assert_eq!(totals.admit(&id(MAX_PEERS_COUNTED + 1)), Counted::Others);
    }

    #[test]
    fn handshakes_that_fail_for_one_reason_are_one_row_and_rows_are_bounded() {
        let snapshot = Snapshot::default();
        let closed = |i: usize, up: Option<u64>| ClosedConnection {
            peer: Some(id(i)),
            addr: "127.0.0.1:1".parse().unwrap(),
            side: Side::Dialed,
            at: std::time::SystemTime::UNIX_EPOCH,
            kind: "refused",
            reason: "refused".to_owned(),
            up: up.map(Duration::from_secs),
            sent_bytes: 0,
            received_bytes: 0,
            unacknowledged: 0,
            count: 1,
        };
        snapshot.note_closed(closed(1, Some(5)));
        for _ in 0..1_000 {
            snapshot.note_closed(closed(2, None));
        }
        snapshot.note_closed(closed(1, Some(6)));
        let rows: Vec<_> = snapshot
            .closed()
            .into_iter()
            .map(|c| (c.peer, c.count))
            .collect();
        assert_eq!(
            rows,
            [(Some(id(1)), 1), (Some(id(2)), 1_000), (Some(id(1)), 1)]
        );
        for i in 0..2 * MAX_CLOSED {
            snapshot.note_closed(closed(i, Some(1)));
        }
        let rows = snapshot.closed();
        assert_eq!(rows.len(), MAX_CLOSED);
        assert_eq!(rows[0].peer, Some(id(MAX_CLOSED)));
    }
}
