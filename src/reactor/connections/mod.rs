//! The reactor's connections: the QUIC listener, the dials, and what outlives a connection.
//!
//! The mesh decides whom to dial and which connection stays. This module carries that out.
//!
//! - `fallback` dials from two addresses.
//! - `detours` replaces a connection that leads through a seed's virtual address.
//! - `parked` keeps the connections of which only streams are left.
//! - `gaps` tells applications what may be lost.
//! - `endings` counts and logs how connections end.

mod detours;
mod endings;
mod fallback;
mod gaps;
mod parked;

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use self::{detours::SeedLinks, fallback::Fallbacks, gaps::GivenUp, parked::Parked};
use super::{address::Source, is_transient, rate_limit::RateLimiter, shared::Shared};
use crate::{
    cluster::Cluster,
    membership::Swim,
    mesh::{self, Mesh},
    names::{ConnectionId, Fingerprint, NodeId},
    snapshot::ConnectionLimits,
    sys::{threads, udp::BoundSocket},
    transport::{Command, Connection, Datagram, Endpoint, History, millis},
    trust::DenyList,
    wire::{
        close::CloseCode,
        control::{Control, Handshake},
    },
};

/// The maximum number of datagrams that the reactor reads from the QUIC listener in one cycle of
/// its loop.
const LISTENER_BUDGET: usize = 64;

/// The size of the buffer for one datagram from the QUIC listener. Every UDP datagram fits into
/// this buffer.
const MAX_LISTENED_BYTES: usize = 65_536;

/// A history is dropped when its member is forgotten. That never happens for a peer that has not
/// become a member, so all such histories are dropped when there are this many.
const MAX_PASTS_OF_STRANGERS: usize = 1_024;

pub(crate) struct Connections {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    /// The buffer for datagrams from the listener.
    listened: Box<[u8]>,
    fallbacks: Fallbacks,
    seed_links: SeedLinks,
    parked: BTreeMap<ConnectionId, Parked>,
    /// For each disconnected peer, the history of its earlier connections. The next connection
    /// inherits it, so that its messages do not overtake theirs.
    pasts: BTreeMap<NodeId, History>,
    /// The members that this node has considered dead, and that have not acknowledged this news
    /// yet.
    given_up: BTreeMap<NodeId, GivenUp>,
    /// The members that were in `given_up` when this node forgot them, the oldest first.
    given_up_and_forgotten: VecDeque<NodeId>,
    refusal_lines: RateLimiter<SocketAddr>,
    superseded_lines: RateLimiter<NodeId>,
    lost_stream_lines: RateLimiter<NodeId>,
}

impl Connections {
    pub(super) fn new(shared: Arc<Shared>, endpoint: Endpoint) -> Self {
        Self {
            shared,
            endpoint,
            listened: vec![0; MAX_LISTENED_BYTES].into_boxed_slice(),
            fallbacks: Fallbacks::default(),
            seed_links: SeedLinks::default(),
            parked: BTreeMap::new(),
            pasts: BTreeMap::new(),
            given_up: BTreeMap::new(),
            given_up_and_forgotten: VecDeque::new(),
            refusal_lines: RateLimiter::new(endings::REFUSAL_LINES),
            superseded_lines: RateLimiter::new(endings::SUPERSEDED_LINES),
            lost_stream_lines: RateLimiter::new(gaps::LOST_STREAM_LINES),
        }
    }

    pub(super) fn listener(&self) -> &BoundSocket {
        self.endpoint.socket()
    }

    pub(super) fn get(&self, connection: ConnectionId) -> Option<&Arc<Connection>> {
        self.endpoint.connection(connection)
    }

    /// Returns false if the connection is gone, or has too many commands.
    pub(super) fn command(&self, connection: ConnectionId, command: Command) -> bool {
        self.endpoint.command(connection, command)
    }

    pub(super) fn tell(&self, connection: ConnectionId, frames: Vec<Control>) {
        if !self.command(connection, Command::Controls(frames)) {
            log::debug!(target: "nodosum::reactor", connection:%; "control frames not queued");
        }
    }

    /// Tells each connection to `node` whether `node` is considered dead. A connection to such a
    /// node closes as soon as the node stops answering, so that requests fail before the idle
    /// timeout.
    pub(super) fn doubt(&self, mesh: &Mesh, node: &NodeId, is_dead: bool) {
        for connection in mesh.links(node) {
            let doubt = Command::Doubt(is_dead);
            self.endpoint.command(*connection, doubt);
        }
    }

    /// Carries out an action of the mesh, except for the look-up of a seed.
    pub(super) fn execute(&mut self, now: Instant, cluster: &mut Cluster, action: mesh::Action) {
        let (connection, command) = match action {
            mesh::Action::Resolve { .. } => unreachable!("the reactor has the resolver"),
            mesh::Action::Dial {
                connection,
                node,
                addr,
            } => {
                return self.dial(now, cluster, connection, node, addr);
            }
            mesh::Action::MakeRoom => return self.make_room(cluster),
            mesh::Action::Use { connection } => (connection, Command::Use),
            mesh::Action::Drain { connection } => (connection, Command::Drain),
            mesh::Action::Close { connection, code } => {
                self.cancel_fallback(cluster, connection);
                (connection, Command::Close(code))
            }
        };
        self.command(connection, command);
    }

    // ---- time

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [
            self.seed_links.poll_timeout(),
            self.fallbacks.poll_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Does all that is due. `source` is the origin of the address that this node advertises.
    pub(super) fn handle_timeout(&mut self, now: Instant, cluster: &mut Cluster, source: &Source) {
        self.start_fallbacks(now, cluster);
        self.replace_detours(now, cluster, source);
        self.pass_on_lag(cluster);
    }

    /// Adapts pings and handshakes to the load. On a busy host, this node chooses a longer ping
    /// interval and accepts fewer handshakes at the same time. The interval is also longer if the
    /// cluster has many live members.
    fn pass_on_lag(&mut self, cluster: &Cluster) {
        let context = &self.shared.context;
        // Pings keep an idle connection open. So the time between two pings must be shorter than
        // the idle timeout.
        let most = context.config.idle_timeout / 3;
        let mesh = &cluster.mesh;
        let interval = mesh.ping_interval(context.config.ping_interval, most);
        context
            .ping_interval_ms
            .store(millis(interval).max(1), Relaxed);
        self.endpoint.handle_lag(cluster.swim.lag());
    }

    // ---- the life of a connection

    /// Reads the waiting datagrams from the QUIC listener, but at most [`LISTENER_BUDGET`]. Returns
    /// `true` if it has reached this limit. More datagrams may then be waiting.
    pub(super) fn read_listener(&mut self, now: Instant, mesh: &mut Mesh) -> bool {
        for _ in 0..LISTENER_BUDGET {
            match self.endpoint.socket().recv(&mut self.listened) {
                Ok(received) => {
                    let datagram = Datagram {
                        from: received.from,
                        asked: received.asked,
                        bytes: self.listened[..received.bytes].to_vec(),
                    };
                    self.handle_datagram(now, mesh, datagram);
                }
                Err(error) if is_transient("transport", &error) => {}
                Err(_) => return false,
            }
        }
        true
    }

    pub(super) fn handle_datagram(&mut self, now: Instant, mesh: &mut Mesh, datagram: Datagram) {
        let mut accepted = None;
        let allocate = || *accepted.insert(mesh.allocate());
        self.endpoint.handle_datagram(now, datagram, allocate);
        if let Some(link) = accepted.and_then(|id| self.endpoint.connection(id)) {
            self.shared.snapshot.add_link(link);
        }
    }

    /// Handles the end of a handshake, before the mesh hears of it.
    pub(super) fn handle_up(
        &mut self,
        cluster: &mut Cluster,
        connection: ConnectionId,
        certificate: Fingerprint,
    ) {
        self.end_race_with_winner(cluster, connection);
        self.endpoint.handle_up(connection, certificate);
    }

    /// Offers a connection with a trusted peer to the cluster. Returns true if that keeps it.
    pub(super) fn offer(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connection: ConnectionId,
        handshake: &Handshake,
        rings_differ: bool,
    ) -> bool {
        let peer = &handshake.node;
        self.count_up(handshake.side);
        if let Some(link) = self.get(connection) {
            self.shared.snapshot.count(link, peer);
            if cluster.mesh.is_asked_for(now, peer) {
                link.command(Command::Reserve);
            }
            if cluster.mesh.life(peer) == Some(handshake.boot)
                && let Some(in_use) = cluster.mesh.connection_to(peer)
                && let Some(in_use) = self.get(in_use)
            {
                link.inherit_apps(in_use);
            }
        }

        let is_seed = cluster.mesh.seed_of(connection).is_some();
        if !cluster.handle_up(now, connection, handshake, rings_differ) {
            return false;
        }

        self.command(connection, Command::Accept);
        self.end_streams_of_other_processes(peer, handshake.boot);
        if is_seed {
            self.seed_links.add(now, connection);
        }
        true
    }

    pub(super) fn handle_on_lan(&mut self, connection: ConnectionId) {
        self.endpoint.handle_on_lan(connection);
    }

    /// Lets applications send to `node` on `link`, in place of the earlier connections.
    pub(super) fn publish(&mut self, node: &NodeId, link: Arc<Connection>) {
        let old = self.shared.snapshot.peer(node).map(|old| old.history());
        let past = old.or_else(|| self.pasts.remove(node));
        // An unannounced connection has taken over already.
        if !link.was_chosen() {
            link.take_over(past.unwrap_or_default());
        }
        self.shared.snapshot.set_peer(node, Some(link));
    }

    /// Handles a connection that is in use, but is not published because its peer has left.
    pub(super) fn keep_unannounced(&mut self, node: NodeId, connection: ConnectionId) {
        if let Some(link) = self.endpoint.connection(connection) {
            link.take_over(self.pasts.remove(&node).unwrap_or_default());
            self.pasts.insert(node, link.history());
        }
    }

    /// Handles the end of the last connection to `node`.
    pub(super) fn unpublish(&mut self, swim: &Swim, node: &NodeId) {
        if let Some(old) = self.shared.snapshot.peer(node) {
            self.keep_past(swim, node, old.history());
        }
        self.shared.snapshot.set_peer(node, None);
    }

    /// Keeps the history of the last connection to `node` for the next one.
    fn keep_past(&mut self, swim: &Swim, node: &NodeId, past: History) {
        if swim.member(node).is_some() {
            self.pasts.insert(node.clone(), past);
            return;
        }

        // Applications can send on a connection before its peer's record has arrived.
        if past.is_empty() {
            return;
        }
        let strangers = self.pasts.keys().filter(|it| swim.member(it).is_none());
        if strangers.count() >= MAX_PASTS_OF_STRANGERS {
            self.pasts.retain(|it, _| swim.member(it).is_some());
        }
        self.pasts.insert(node.clone(), past);
    }

    #[cfg(all(test, feature = "ca"))]
    pub(super) fn pasts(&self) -> &BTreeMap<NodeId, History> {
        &self.pasts
    }

    pub(super) fn handle_gone(&mut self, connection: ConnectionId) {
        debug_assert!(!self.parked.contains_key(&connection), "`Down` comes first");
        self.endpoint.handle_gone(connection);
        self.shared.snapshot.remove_link(connection);
    }

    // ---- limits

    /// Tries to evict the least recently used of the connections that the mesh does not need. A new
    /// connection counts as just used.
    fn make_room(&self, cluster: &mut Cluster) {
        let mut oldest: Option<(u64, ConnectionId)> = None;
        for connection in cluster.mesh.spare() {
            let Some(link) = self.endpoint.connection(connection) else {
                continue;
            };
            let age = link.unused_for.fetch_add(1, Relaxed);
            if oldest.is_none_or(|(highest, _)| age > highest) {
                oldest = Some((age, connection));
            }
        }

        if let Some((_, connection)) = oldest {
            cluster.mesh.propose_eviction(connection);
            self.endpoint.command(connection, Command::Evict);
        }
    }

    /// Handles the outcome of [`Command::Evict`].
    pub(super) fn on_eviction(
        &self,
        now: Instant,
        cluster: &mut Cluster,
        connection: ConnectionId,
        is_agreed: bool,
    ) {
        if is_agreed {
            cluster.evict_link(now, connection);
            return;
        }

        if let Some(link) = self.endpoint.connection(connection) {
            link.note_use();
        }
        cluster.mesh.handle_busy(now, connection);
    }

    /// Tells handshakes and applications whether this node has reached its hard limit of
    /// connections.
    pub(super) fn publish_limits(&self, mesh: &Mesh) {
        let admitted = mesh.admitted_peers();
        self.shared.snapshot.set_limits(ConnectionLimits {
            max_connections: mesh.max_connections(),
            hard_limit: mesh.hard_limit(),
            is_at_hard_limit: admitted.is_some(),
        });
        *self.shared.context.admitted.lock() = admitted;
    }

    // ---- closing

    /// Closes the connections with these certificates, and those to `nodes`, which must be sorted.
    pub(super) fn close_denied(&self, denied: &DenyList, nodes: &[NodeId]) {
        self.endpoint.close_denied(denied, nodes);
    }

    pub(super) fn stop_accepting(&mut self) {
        self.endpoint.stop_accepting();
    }

    pub(crate) fn close_all(&self, silently: bool) {
        for link in self.endpoint.connections() {
            link.command(if silently {
                Command::Abandon
            } else {
                Command::Close(CloseCode::Shutdown)
            });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.endpoint.len() == 0
    }

    /// Returns the threads of connections that have not been joined.
    pub(super) fn take_threads(&self) -> Vec<threads::Handle> {
        self.endpoint.take_threads()
    }
}
