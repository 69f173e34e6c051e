//! The settings of a node, and the function that starts the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, TcpListener},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

#[cfg(feature = "http")]
use crate::http;
use crate::{
    apps::{
        app::App,
        home::Home,
        leases::Leases,
        queries::Queries,
        rtts::Rtts,
        subscribers::{Events, Subscribers},
    },
    cluster::Cluster,
    error::{CommandError, IdentityError, RegisterError, StartError},
    lease, membership, mesh,
    names::{BootId, Fingerprint, NodeId, canonical},
    node::{Handle, Node},
    reactor::{
        self, Reactor,
        address::{Advertised, Source},
        shared::Shared,
    },
    roster::disk::{StateDir, Writer},
    sys::{address, random_bytes, resolver, threads, udp, waker::Waker},
    transport::{self, Context, Endpoint, millis, quic_config, timer},
    trust::{self, Identity},
    wire::record::{MAX_TAG_BYTES, PROTOCOL_VERSIONS, Record, fitting_apps, tag_bytes},
};

/// The maximum number of calls that other threads can queue for the reactor. A small number is enough, because each
/// thread sends one call and then waits for the result.
const COMMAND_CAPACITY: usize = 64;

/// The maximum number of notices from connections that can be queued for the reactor. While the queue is full, each
/// connection holds its notices back, and reads less from its peer (backpressure).
///
/// The channel allocates memory for all its slots at the start. To keep the slots small, each notice is boxed.
const NOTICE_CAPACITY: usize = 4_096;

/// The maximum size of a gossip datagram in bytes, without the IP and UDP headers. Every path that QUIC can use carries
/// datagrams of this size (RFC 9000 §14).
const MAX_GOSSIP_DATAGRAM_BYTES: usize = 1_200;

/// The lowest `max_connections` that works. Two connections keep the node on the ring of a large cluster, and the third
/// serves applications.
const MIN_CONNECTIONS: usize = 3;

/// The shortest lease time. A busy host could not renew a shorter lease before it expires.
const MIN_LEASE_TIME: Duration = Duration::from_millis(500);

/// The longest lease time. If the holder of a lease crashes, the other nodes must wait for the
/// lease time before they can take over. A longer wait would make the lease useless.
const MAX_LEASE_TIME: Duration = Duration::from_secs(600);

/// The speed of the failure detector, which probes the members to find dead ones. If a member does not answer a direct
/// probe in time, other members probe it too. The times are the defaults of HashiCorp's memberlist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Profile {
    /// For nodes in one data centre. A node probes one member each second, and waits half a second for a direct answer.
    #[default]
    Lan,
    /// For nodes on several continents. A node probes one member every 5 s, and waits 3 s for a direct answer.
    Wan,
    /// For nodes on one machine. A node probes one member each second, and waits 200 ms for a direct answer. The node
    /// declares a suspected member dead earlier than with [`Lan`](Self::Lan).
    Local,
}

/// The settings of a node that has not started yet. Call [`start`](Self::start) to start the node.
#[derive(Debug)]
#[must_use = "a builder does nothing until `start`"]
pub struct Builder {
    identity: Identity,
    bind: SocketAddr,
    gossip_bind: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    advertise_name: Option<String>,
    gossip_advertise: Option<SocketAddr>,
    seeds: Vec<String>,
    tags: BTreeMap<String, String>,
    profile: Profile,
    state_dir: Option<PathBuf>,
    mesh: mesh::Config,
    /// The node name and the cluster name that the certificate must contain. `None` accepts any name.
    expected: [Option<String>; 2],
    denied: BTreeSet<Fingerprint>,
    voters: Vec<String>,
    lease_time: Option<Duration>,
    transport: transport::Config,
    subscribers: Arc<Subscribers>,
    apps: Unstarted,
    /// The address of the HTTP server. Always `None` without the feature `http`.
    http: Option<SocketAddr>,
    #[cfg(feature = "http")]
    http_names: Vec<String>,
}

/// A drop guard for the applications that were registered on the builder. It ends them if the node never starts.
#[derive(Debug)]
struct Unstarted {
    home: Arc<Home>,
    /// True after the node has started. The node is then responsible for ending the applications, and `drop` does
    /// nothing.
    is_started: bool,
}

impl Drop for Unstarted {
    fn drop(&mut self) {
        if !self.is_started {
            self.home.close();
            self.home.workers.await_end(Instant::now());
        }
    }
}

impl Builder {
    /// Sets the local address for QUIC connections. With port 0, the system chooses a free port. Default:
    /// `127.0.0.1:0`.
    ///
    /// Other nodes dial this address, so they must be able to reach it. With an unspecified address such as `0.0.0.0`,
    /// this node advertises the local IP address from which it reaches its seeds. Until it has reached a seed, it
    /// advertises its local IP address on the default route.
    ///
    /// With the address `[::]`, the node accepts both IPv4 and IPv6. But the node can advertise only one address. If
    /// the advertised address is an IPv6 address, nodes with only IPv4 cannot dial this node. So this node must be able
    /// to dial them.
    pub fn bind(mut self, addr: SocketAddr) -> Self {
        self.bind = addr;
        self
    }

    /// Sets the local address for gossip datagrams. Default: the IP address of [`bind`](Self::bind) and the next port,
    /// for example 7947 after 7946. If the port of `bind` is 0, the system chooses a free port.
    pub fn gossip_bind(mut self, addr: SocketAddr) -> Self {
        self.gossip_bind = Some(addr);
        self
    }

    /// Sets the address that other nodes use to dial this node. Set this address if other nodes cannot reach the
    /// address of [`bind`](Self::bind), for example behind NAT or in a container. If the port is 0, this node
    /// advertises the port to which it is bound. Default: the address of `bind`.
    pub fn advertise(mut self, addr: SocketAddr) -> Self {
        self.advertise = Some(addr);
        self
    }

    /// Like [`advertise`](Self::advertise), but with a host name, as `HOST:PORT`. The node looks up the name every ten
    /// seconds. If the address has changed, the node tells the other nodes.
    pub fn advertise_name(mut self, name: impl Into<String>) -> Self {
        self.advertise_name = Some(name.into());
        self
    }

    /// Sets the address to which other nodes send gossip datagrams. Default: the IP address of
    /// [`advertise`](Self::advertise) and the port of the gossip socket. If `advertise` is not set, the default is the
    /// address of the gossip socket.
    pub fn gossip_advertise(mut self, addr: SocketAddr) -> Self {
        self.gossip_advertise = Some(addr);
        self
    }

    /// Adds a seed: the QUIC address of another node, as `HOST:PORT`. This node joins the cluster through its seeds. If
    /// the host is a name, the node looks up the name at every attempt. The node then tries up to eight of the found
    /// addresses.
    ///
    /// With the feature `srv`, a seed can also be the name of DNS SRV records, such as `_nodosum._udp.example.org`.
    /// These records contain the hosts and the ports.
    pub fn seed(self, seed: impl Into<String>) -> Self {
        self.seeds([seed])
    }

    /// Adds several seeds; see [`seed`](Self::seed).
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds.extend(seeds.into_iter().map(Into::into));
        self
    }

    /// Adds a tag: a key and a value that every member of the cluster can read. The tags of a node can have 512 bytes
    /// in total. Each tag counts as the length of its key and its value, plus six bytes.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Sets the speed of the failure detector. Default: [`Profile::Lan`].
    pub fn profile(mut self, profile: Profile) -> Self {
        self.profile = profile;
        self
    }

    /// Sets the directory in which this node saves the members that it knows. After a restart, the node can find these
    /// members without a seed. The node also saves the version number of its own record, which contains its addresses
    /// and tags. So after a restart, the other nodes immediately accept its new record.
    ///
    /// If the directory does not exist, the node creates it. Each node needs its own directory. Default: the node saves
    /// nothing.
    pub fn state_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.state_dir = Some(path.into());
        self
    }

    /// Sets how long this node remembers a member that has disappeared without leaving the cluster. The node dials such
    /// a member from time to time. So the two nodes find each other again after an outage.
    ///
    /// Choose a duration that is longer than any outage from which the cluster must recover without help. The time
    /// while this node is stopped does not count. Default: a week.
    pub fn remember_for(mut self, duration: Duration) -> Self {
        self.mesh.remember_for = duration;
        self
    }

    /// Sets the maximum number of peers that are connected at the same time. By default, each peer that applications
    /// use needs a thread; see [`workers`](Self::workers). Each peer also needs up to four file descriptors. Many
    /// systems allow only 1,024 file descriptors for each process by default.
    ///
    /// If the cluster has more members than `count`, the node keeps permanent connections to at most 8 of them. It
    /// connects to any other member when an application sends something to that member. To make room, it evicts the
    /// idle connection that has been unused for the longest time.
    ///
    /// A connection with messages, requests or streams in flight is never evicted. So busy connections can exceed
    /// `count`, up to a *hard limit* of twice `count`, but at least 64. At the hard limit, a call that needs another
    /// connection waits until one becomes idle. At its timeout, it fails with
    /// [`TooManyConnections`](crate::SendErrorKind::TooManyConnections).
    ///
    /// Connections to nodes that run the first release of nodosum do not count towards the limit, because those nodes
    /// insist on a connection to every member.
    ///
    /// A `count` below 3 is raised to 3, with a warning. If `count` is below 24, the permanent connections leave little
    /// room for other connections. Default: 256.
    pub fn max_connections(mut self, count: usize) -> Self {
        self.mesh.max_connections = count.max(MIN_CONNECTIONS);
        if count < MIN_CONNECTIONS {
            log::warn!(target: "node", configured = count, used = MIN_CONNECTIONS;
                "max_connections is too low and was raised: a node needs two permanent connections and one on demand");
        }
        self
    }

    /// Sets the node name that you expect in the certificate. The node does not start if the certificate contains
    /// another name.
    pub fn expect_node(mut self, name: impl Into<String>) -> Self {
        self.expected[0] = Some(name.into());
        self
    }

    /// Sets the cluster name that you expect in the certificate. The node does not start if the certificate contains
    /// another cluster name.
    pub fn expect_cluster(mut self, name: impl Into<String>) -> Self {
        self.expected[1] = Some(name.into());
        self
    }

    /// Denies these certificates. The node refuses other nodes that use them, even if the cluster's certificate
    /// authority issued the certificates. [`Node::set_denied`] changes the list while the node is running. Default:
    /// none.
    pub fn denied(mut self, certificates: impl IntoIterator<Item = Fingerprint>) -> Self {
        self.denied = certificates.into_iter().collect();
        self
    }

    /// Sets the voters: the nodes that decide together who holds a [lease](Node::lease). A quorum, more than half of
    /// them, must be alive, so name three or five. Default: none, and then there are no leases.
    ///
    /// **All nodes of the cluster need the same list.** Nodes that each name only themselves would all hold the same
    /// lease. Members compare their lists, and log a warning if they differ.
    ///
    /// After its start, a voter waits for one [`lease_time`](Self::lease_time) before it votes; see
    /// [`Node::wait_voting`]. To change the list, follow the steps in `docs/LEASES.md`.
    pub fn voters(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.voters = nodes.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how long a lease lasts unless this node renews it. If a holder crashes, other nodes must wait this long for
    /// the lease. All nodes of the cluster must use the same value. A value below 0.5 s counts as 0.5 s, and one above
    /// 10 min as 10 min. Default: 10 s, and 2 s with [`Profile::Local`].
    pub fn lease_time(mut self, time: Duration) -> Self {
        self.lease_time = Some(time);
        self
    }

    /// Starts an HTTP server at this address. The server provides the page `/debug/quic`, metrics at `/metrics`, and
    /// health checks. With port 0, the system chooses a free port. Default: no HTTP server.
    ///
    /// The server uses no encryption and no password. Everybody who can reach the address can read everything. So use a
    /// loopback address, or a network that only operators can reach.
    ///
    /// With an HTTP server, the node also measures how long the requests of applications take.
    #[cfg(feature = "http")]
    pub fn http(mut self, addr: SocketAddr) -> Self {
        self.http = Some(addr);
        self
    }

    /// Adds a host name under which clients can reach the HTTP server. The server refuses a request that names any host
    /// other than an added name, an IP address or `localhost`. This check protects against DNS rebinding, in which a
    /// web site reaches the server through a visitor's browser.
    #[cfg(feature = "http")]
    pub fn http_name(mut self, name: impl Into<String>) -> Self {
        self.http_names.push(name.into());
        self
    }

    /// Subscribes to all events from the start of the node, including those before [`start`](Self::start) returns.
    /// [`Node::events`] misses these early events. If the node does not start, the subscription ends.
    pub fn events(&self) -> Events {
        self.subscribers.subscribe()
    }

    /// Registers an application before the node starts; see [`Node::register`]. Set its handlers before you call
    /// [`start`](Self::start). Then no message or request can arrive before its handler is set.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let identity = authority.identity(&"n1".parse()?, hour)?;
    /// let builder = Node::builder(identity);
    /// let app = builder.register("orders")?;
    /// app.on_request(2, |request| Ok(request.payload.clone()))?;
    /// let node = builder.start()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// If a handler needs the [`Node`], give the handler an empty [`OnceLock`](std::sync::OnceLock), and put a
    /// [`WeakNode`](crate::WeakNode) into it after the start. If the node does not start, the handlers of the
    /// application stop.
    ///
    /// # Errors
    ///
    /// The same errors as for [`Node::register`].
    pub fn register(&self, name: &str) -> Result<App, RegisterError> {
        self.apps.home.register(name)
    }

    /// Sets the number of threads that all connections share, up to 256. With 0, each connection that applications use
    /// has its own thread, and all other connections share two threads. Default: 0.
    ///
    /// The default is best for up to about eight busy peers. For dozens of busy peers, shared threads are faster and
    /// need less memory. In that case, set `workers` to 1 or to the number of processors. The drawback is that a
    /// handler from [`App::on_request_inline`](crate::App::on_request_inline) then delays all connections that share
    /// its thread.
    pub fn workers(mut self, workers: usize) -> Self {
        self.transport.workers = workers;
        self
    }

    /// Sets whether the node uses the post-quantum key exchange X25519MLKEM768 for its connections. It protects against
    /// somebody who records a connection now and decrypts it with a quantum computer later.
    ///
    /// With `false`, the node uses only X25519, which needs less computing time. Two nodes with different settings also
    /// use only X25519. Default: true.
    pub fn post_quantum(mut self, wanted: bool) -> Self {
        self.transport.post_quantum = wanted;
        self
    }

    /// Replaces all settings of the QUIC transport. Tests use this function to reach the limits of the transport.
    #[doc(hidden)]
    pub fn transport(mut self, config: transport::Config) -> Self {
        self.transport = config;
        self
    }

    /// Starts the node. This call checks the settings, opens the sockets and starts the threads of the node. The call
    /// does not wait until the node has joined the cluster. Call [`Node::wait_ready`] to wait for that.
    ///
    /// # Errors
    ///
    /// [`StartError`] for every problem that would make the node useless, for example if a port is already in use.
    /// After an error, no part of the node is running.
    pub fn start(mut self) -> Result<Node, StartError> {
        let started_at = Instant::now();
        self.check()?;
        log::debug!(target: "node", node:% = self.identity.node(); "start: identity checked");
        let state = self.state_dir.as_deref().map(StateDir::open).transpose()?;
        let image = match &state {
            Some(dir) => dir.load(self.identity.cluster(), self.identity.node())?,
            None => None,
        };
        let offload = self.transport.offload.granted();
        let listener = bind("QUIC", self.bind, |addr| udp::listen(addr, offload))?;
        let gossip_bind = self.gossip_bind.unwrap_or_else(|| {
            // Gossip uses the port after the QUIC port. Port 0 stays 0, and 65,535 wraps to 0. In both cases, the
            // system chooses a free port.
            let port = self.bind.port();
            with_port(self.bind, port.wrapping_add(u16::from(port > 0)))
        });
        let gossip = bind("gossip", gossip_bind, udp::gossip)?;
        let http = self.http.map(|addr| bind("HTTP", addr, TcpListener::bind));
        let http = http.transpose()?;
        let http_addr = http.as_ref().map(TcpListener::local_addr).transpose()?;
        let bound = listener.socket.addr;
        let is_open = self.advertise.is_none() && bound.ip().is_unspecified();
        let guess = || SocketAddr::new(address::guess(bound.ip(), &self.seeds), bound.port());
        let given = self.advertise.or_else(|| is_open.then(guess));
        let quic_addr = reachable(advertised(given, bound))?;
        // Advertises the same IP address for gossip as for QUIC, if `advertise` is set or the gossip socket listens on
        // all addresses. `gossip_advertise` overrides this choice.
        let gossip_is_open = gossip.addr.ip().is_unspecified();
        let is_same_host = self.advertise.is_some() || gossip_is_open;
        let host = is_same_host.then(|| with_port(quic_addr, 0));
        let given = self.gossip_advertise.or(host);
        let gossip_addr = reachable(advertised(given, gossip.addr))?;
        log::debug!(target: "node", quic:% = listener.socket.addr, gossip:% = gossip.addr;
            "start: sockets bound");

        let boot = BootId(random_bytes()?);
        let leases = self.leases(u64::from_ne_bytes(random_bytes()?))?;
        let (_, names) = self.apps.home.snapshot.registry.names();
        let record = Record {
            cluster: self.identity.cluster().clone(),
            node: self.identity.node().clone(),
            // The version number of this record. It must be higher than the number that the previous process of this
            // node used. If that number was not saved, this node learns it from the other nodes.
            incarnation: image.as_ref().map_or(1, |image| image.incarnation + 1),
            boot,
            quic_addr,
            gossip_addr,
            left: false,
            protocol: PROTOCOL_VERSIONS,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            certificate: self.identity.fingerprint(),
            apps: fitting_apps(names, &self.tags),
            tags: self.tags,
        };
        let signed = self.identity.sign(record);
        let signed = signed.map_err(|error| StartError::Tls(error.to_string()))?;

        let (notice_sender, notices) = crossbeam_channel::bounded(NOTICE_CAPACITY);
        let (commands, command_receiver) = crossbeam_channel::bounded(COMMAND_CAPACITY);
        let home = Arc::clone(&self.apps.home);
        if http_addr.is_some() {
            home.snapshot.registry.measure();
        }
        let quic = quic_config(&self.identity, &self.transport).map_err(StartError::Tls)?;
        let timer = timer::Running::shared()?;
        let context = Arc::new(Context {
            node: self.identity.node().clone(),
            cluster: self.identity.cluster().clone(),
            boot,
            quic: Mutex::new(quic),
            registry: Arc::clone(&home.snapshot.registry),
            notices: notice_sender,
            reactor: Arc::new(Waker::new()?),
            started_at,
            reactor_turned_ms: AtomicU64::new(0),
            keyring_digest: Mutex::new(trust::Keyring::new().digest().to_vec()),
            denied: Mutex::new(Arc::new(self.denied)),
            admitted: Mutex::default(),
            ping_interval_ms: AtomicU64::new(millis(self.transport.ping_interval)),
            counters: Arc::default(),
            offload,
            timer: Arc::clone(&timer.timer),
            config: Arc::new(self.transport),
        });
        // Lets applications wake the reactor. `set` cannot fail, because a node starts only once.
        let _ = home.snapshot.reactor.set(Arc::downgrade(&context.reactor));
        log::debug!(target: "node", "start: TLS ready");
        let reset_key = self.identity.derive_key("stateless reset");
        let endpoint = Endpoint::new(Arc::clone(&context), listener, &reset_key, timer)?;

        let overhead = trust::overhead(self.identity.node().as_str().len());
        let mut swim = match self.profile {
            Profile::Lan => membership::Config::lan(),
            Profile::Wan => membership::Config::wan(),
            Profile::Local => membership::Config::local(),
        };
        swim.max_payload_bytes = MAX_GOSSIP_DATAGRAM_BYTES - overhead;
        swim.max_connections = self.mesh.max_connections;
        let seed = u64::from_ne_bytes(random_bytes()?);
        let now = Instant::now();
        let queries = Arc::new(Queries::new(Arc::clone(&home), boot));
        let rtts = Rtts::serve(&home);
        let leases = leases.map(|config| Leases::start(&home, config));
        let leases = leases.transpose().map_err(io::Error::other)?;
        let writer = state.map(Writer::start).transpose()?;
        let shared = Arc::new(Shared {
            node: context.node.clone(),
            cluster: context.cluster.clone(),
            certificate: Mutex::new((self.identity.not_before(), self.identity.not_after())),
            context,
            snapshot: Arc::clone(&home.snapshot),
            home,
            counts: Mutex::default(),
            connections: Mutex::default(),
            subscribers: self.subscribers,
            queries,
            rtts,
            leases,
            writer,
            commands,
            http_addr,
            told: Mutex::new((quic_addr, gossip_addr)),
        });
        let cluster = Cluster::new(swim, self.mesh, signed, seed, now);
        let mut reactor = Reactor::new(
            Arc::clone(&shared),
            self.identity,
            cluster,
            endpoint,
            gossip,
            notices,
            command_receiver,
        );
        reactor.advertised = Advertised {
            source: match self.advertise_name {
                Some(name) => Source::Name {
                    name,
                    next: now,
                    is_lost: false,
                },
                None if is_open => Source::Routes { is_settled: false },
                None => Source::Settings,
            },
            is_gossip_fixed: self.gossip_advertise.is_some() || is_open && !gossip_is_open,
        };
        let seeds = self.seeds;
        let reactor = threads::spawn(reactor::THREAD, move || reactor::run(reactor, seeds, image));
        if let (Err(_), Some(writer)) = (&reactor, &shared.writer) {
            writer.close();
        }
        let reactor = Mutex::new(Some(reactor?));
        log::debug!(target: "node", "start: reactor runs");
        self.apps.is_started = true;
        let handle = Arc::new(Handle {
            shared,
            reactor,
            has_left: AtomicBool::new(false),
            ended: Mutex::new(None),
            #[cfg(feature = "http")]
            http: Mutex::new(None),
        });
        #[cfg(feature = "http")]
        if let Some(listener) = http {
            let watch = http::Watch::new(Arc::clone(&handle.shared));
            // If the HTTP server does not start, `handle` is dropped, which ends the threads of the node.
            let server = http::Server::start(listener, self.http_names, watch)?;
            *handle.http.lock() = Some(server);
        }
        Ok(Node { handle })
    }

    /// Checks the settings without opening a file or a socket. [`start`](Self::start) begins with the same checks.
    ///
    /// # Errors
    ///
    /// [`StartError::Identity`] if the node cannot use the certificate. [`StartError::Config`] if another setting is
    /// invalid.
    pub fn check(&self) -> Result<(), StartError> {
        let expected = self.expected.each_ref().map(Option::as_deref);
        check_identity(&self.identity, expected, &self.denied)?;
        self.leases(0)?;
        self.check_settings().map_err(StartError::Config)
    }

    fn check_settings(&self) -> Result<(), String> {
        let (denied, bytes) = (trust::MAX_DENIED, tag_bytes(&self.tags));
        if self.denied.len() > denied {
            return Err(format!("more than {denied} denied certificates"));
        }
        if bytes > MAX_TAG_BYTES {
            return Err(format!(
                "tags take {bytes} bytes, more than {MAX_TAG_BYTES}"
            ));
        }
        for seed in &self.seeds {
            check_seed(seed).map_err(|error| format!("seed {error}"))?;
        }
        if let Some(name) = &self.advertise_name {
            check_seed(name).map_err(|error| format!("advertised {error}"))?;
        }
        count_seeds(self.seeds.iter()).map_err(|error| error.to_string())
    }

    /// Returns the settings of leases, or returns `None` if there are no voters. `process` is a random number
    /// that identifies this process.
    fn leases(&self, process: u64) -> Result<Option<lease::Config>, StartError> {
        let voters = self.voters.iter().map(|voter| NodeId::new(voter));
        let voters = voters.collect::<Result<BTreeSet<_>, _>>();
        let voters = voters.map_err(|error| StartError::Config(format!("voter {error}")))?;
        if voters.is_empty() {
            return Ok(None);
        }

        let default = match self.profile {
            Profile::Local => Duration::from_secs(2),
            Profile::Lan | Profile::Wan => Duration::from_secs(10),
        };
        let lease_time = self.lease_time.unwrap_or(default);
        let lease_time = lease_time.clamp(MIN_LEASE_TIME, MAX_LEASE_TIME);
        Ok(Some(lease::Config {
            node: self.identity.node().clone(),
            voters,
            // Nodes compare their lease times, and messages carry whole microseconds.
            lease_time: Duration::new(lease_time.as_secs(), lease_time.subsec_micros() * 1_000),
            process,
        }))
    }
}

impl Node {
    /// Returns a builder for a node with this identity.
    pub fn builder(identity: Identity) -> Builder {
        Builder {
            apps: Unstarted {
                home: Home::new(identity.node().clone()),
                is_started: false,
            },
            identity,
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            gossip_bind: None,
            advertise: None,
            advertise_name: None,
            gossip_advertise: None,
            seeds: Vec::new(),
            tags: BTreeMap::new(),
            profile: Profile::default(),
            state_dir: None,
            mesh: mesh::Config::default(),
            expected: [None, None],
            denied: BTreeSet::new(),
            voters: Vec::new(),
            lease_time: None,
            transport: transport::Config::default(),
            subscribers: Arc::new(Subscribers::new()),
            http: None,
            #[cfg(feature = "http")]
            http_names: Vec::new(),
        }
    }
}

/// Checks that a node can use `identity`. The certificate must be valid now, and must have the
/// names in `expected` (`[node, cluster]`). It must not be denied, because peers would refuse it.
pub(super) fn check_identity(
    identity: &Identity,
    expected: [Option<&str>; 2],
    denied: &BTreeSet<Fingerprint>,
) -> Result<(), IdentityError> {
    for (what, configured, certified) in [
        ("node", expected[0], identity.node().as_str()),
        ("cluster", expected[1], identity.cluster().as_str()),
    ] {
        if let Some(configured) = configured.filter(|configured| *configured != certified) {
            return Err(IdentityError::Contradiction {
                what,
                configured: configured.to_owned(),
                certified: certified.to_owned(),
            });
        }
    }
    identity.check(SystemTime::now())?;
    if denied.contains(&Fingerprint(identity.fingerprint())) {
        let name = identity.certificate_name();
        return Err(IdentityError::Denied { name });
    }
    Ok(())
}

/// Opens a socket at `addr` with the function `open`.
fn bind<T>(
    purpose: &'static str,
    addr: SocketAddr,
    open: impl FnOnce(SocketAddr) -> io::Result<T>,
) -> Result<T, StartError> {
    open(addr).map_err(|source| StartError::Bind {
        purpose,
        addr,
        source,
    })
}

/// Checks that a seed has the form `HOST:PORT`, or that it can be the name of DNS SRV records.
///
/// # Errors
///
/// [`CommandError::InvalidSeed`] for any other text.
pub fn check_seed(seed: &str) -> Result<(), CommandError> {
    let is_good = seed.rsplit_once(':').is_some_and(|(host, port)| {
        // A text with a comma or a space probably contains several seeds. A text with a slash is a URL. Both are
        // errors.
        !host.is_empty()
            && !host.contains(|c: char| matches!(c, ',' | '/') || c.is_whitespace())
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if is_good || resolver::is_srv(seed) {
        Ok(())
    } else {
        Err(CommandError::InvalidSeed(seed.to_owned()))
    }
}

/// Returns an error if there are too many seeds, because the node would never dial some of them.
pub(super) fn count_seeds<'a>(seeds: impl Iterator<Item = &'a String>) -> Result<(), CommandError> {
    let count = seeds.collect::<BTreeSet<_>>().len();
    let is_taken = (count <= mesh::MAX_SEEDS).then_some(());
    is_taken.ok_or(CommandError::TooManySeeds(mesh::MAX_SEEDS))
}

/// Returns the address that this node advertises for a socket. This is `given` if it is set, and
/// otherwise the socket's local address `bound`. Port 0 in `given` stands for the port of `bound`.
pub(super) fn advertised(given: Option<SocketAddr>, bound: SocketAddr) -> SocketAddr {
    let addr = canonical(given.unwrap_or(bound));
    if addr.port() == 0 {
        return with_port(addr, bound.port());
    }
    addr
}

/// Returns an error if other hosts cannot use the address.
fn reachable(addr: SocketAddr) -> Result<SocketAddr, StartError> {
    let why = match addr.ip() {
        ip if ip.is_unspecified() => {
            format!("others cannot reach {addr}; bind to an address or advertise one")
        }
        // A link-local address is usable only with a scope id, which names a network interface of this host. That id
        // means nothing on other hosts.
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            format!("{addr} is link-local: others would not know on which link")
        }
        IpAddr::V4(_) | IpAddr::V6(_) => return Ok(addr),
    };
    Err(StartError::Config(why))
}

/// Returns the address with another port. Keeps the scope id of an IPv6 address.
pub(super) fn with_port(mut addr: SocketAddr, port: u16) -> SocketAddr {
    addr.set_port(port);
    addr
}
