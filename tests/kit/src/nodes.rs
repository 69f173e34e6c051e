//! Starts several real nodes in one process, on loopback.

use std::{
    cell::RefCell,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nodosum::{
    App, BootId, Builder, ClusterName, Event, EventKind, Events, Identity, Node, NodeId, Profile,
    Ready,
    ca::CertificateAuthority,
    unversioned::mesh::{self, Mesh},
};

use crate::{
    ports::free_addr,
    wait::{TIMEOUT, eventually},
};

/// The lowest `max_connections`. It allows two permanent connections and one on demand.
pub const SMALLEST_LIMIT: usize = 3;

thread_local! {
    static BYSTANDERS: RefCell<Vec<Node>> = const { RefCell::new(Vec::new()) };
}

/// Returns true if [`Lab::start`] puts its nodes into a cluster that is larger than `max_connections`. `./run test` runs
/// the tests of applications a second time in this way.
pub fn is_large_run() -> bool {
    std::env::var_os("NODOSUM_TEST_LARGE").is_some()
}

/// Returns the members that [`Lab::start`] has added for this test. There are none unless [`is_large_run`].
pub fn bystanders() -> Vec<Node> {
    BYSTANDERS.with_borrow(Vec::clone)
}

/// Returns the names of members that keep the nodes `names` from being each other's permanent peers.
pub fn bystanders_between(names: &[String]) -> Vec<String> {
    let config = mesh::Config {
        max_connections: SMALLEST_LIMIT,
        ..mesh::Config::default()
    };
    let addr = "127.0.0.1:1".parse().unwrap();
    let boot = BootId([0; 16]);
    let now = Instant::now();
    // Counts the permanent connections from the named nodes to bystanders.
    let count_shields = |bystanders: &[String]| {
        let mut mesh = Mesh::new(config.clone(), id("observer"), addr, boot, 0, now);
        for name in names.iter().chain(bystanders) {
            mesh.member_up(now, &id(name), addr, boot);
        }
        let near = names
            .iter()
            .flat_map(|name| mesh.near_members_of(&id(name)));
        near.filter(|it| it.as_str().starts_with('b')).count()
    };

    let mut bystanders = Vec::new();
    let mut shields = 0;
    for number in 1.. {
        if shields == 2 * names.len() {
            break;
        }
        bystanders.push(format!("b{number}"));
        let with_candidate = count_shields(&bystanders);
        if with_candidate > shields {
            shields = with_candidate;
        } else {
            bystanders.pop();
        }
    }
    bystanders
}

/// A test's cluster: its authority, its name, and functions that start nodes.
pub struct Lab {
    pub authority: CertificateAuthority,
    cluster: ClusterName,
}

impl Lab {
    pub fn new(cluster: &str) -> Self {
        let _ = env_logger::builder().is_test(true).try_init();
        let cluster = ClusterName::new(cluster).unwrap();
        let authority = CertificateAuthority::new(&cluster, Duration::from_secs(86_400)).unwrap();
        Self { authority, cluster }
    }

    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Creates a certificate for `node`, issued by this lab's authority.
    pub fn identity(&self, node: &str) -> Identity {
        self.authority
            .identity(&id(node), Duration::from_secs(3_600))
            .unwrap()
    }

    /// Prepares a node with short timers. It has fixed ports, so it can start again at the same address.
    pub fn builder(&self, node: &str) -> Builder {
        let builder = Node::builder(self.identity(node)).bind(free_addr());
        builder.profile(Profile::Local)
    }

    /// Starts `count` nodes with `n1` as their seed, and waits until all are connected. But see [`is_large_run`].
    pub fn start(&self, count: usize) -> Vec<Node> {
        let names: Vec<String> = (1..=count).map(|i| format!("n{i}")).collect();
        if is_large_run() {
            return self.start_among_bystanders(&names);
        }
        self.start_as(&names)
    }

    /// Starts nodes in a cluster that is larger than their limit, and in which they connect to each other only on
    /// demand. The other members run until the test's thread ends.
    fn start_among_bystanders(&self, names: &[String]) -> Vec<Node> {
        raise_descriptor_limit();
        let bystanders = bystanders_between(names);
        let mut nodes: Vec<Node> = Vec::new();
        for name in bystanders.iter().chain(names) {
            let seed = nodes.first().map(|first| first.quic_addr().to_string());
            let builder = self.builder(name).max_connections(SMALLEST_LIMIT);
            nodes.push(builder.seeds(seed).start().unwrap());
        }
        for node in &nodes {
            node.wait_ready(Ready::Members(nodes.len()), TIMEOUT)
                .unwrap();
            node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
        }

        let named = nodes.split_off(bystanders.len());
        BYSTANDERS.with_borrow_mut(|running| running.extend(nodes));
        named
    }

    /// Starts nodes with these names, the first as the seed of the others, and waits until all are connected.
    pub fn start_as(&self, names: &[impl AsRef<str>]) -> Vec<Node> {
        let mut nodes: Vec<Node> = Vec::new();
        for name in names {
            let seeds = nodes.first().map(|first| first.quic_addr().to_string());
            let builder = self.builder(name.as_ref()).seeds(seeds);
            nodes.push(builder.start().unwrap());
        }
        full_mesh(&nodes, TIMEOUT);
        nodes
    }
}

/// Allows this process as many file descriptors as the system does. Many nodes need more than the usual 1,024.
pub fn raise_descriptor_limit() {
    // Windows has no such limit, and macOS refuses the unlimited maximum that it reports.
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{Resource, getrlimit, setrlimit};

        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).unwrap();
    }
}

pub fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Waits until all nodes are connected to each other.
pub fn full_mesh(nodes: &[Node], timeout: Duration) {
    let deadline = Instant::now() + timeout;
    for node in nodes {
        let left = deadline.saturating_duration_since(Instant::now());
        node.wait_ready(Ready::Members(nodes.len()), left)
            .unwrap_or_else(|error| panic!("{}: {error}", node.id()));
        let left = deadline.saturating_duration_since(Instant::now());
        node.wait_ready(Ready::Peers(nodes.len() - 1), left)
            .unwrap_or_else(|error| panic!("{}: {error}", node.id()));
    }
}

/// Waits for an event that `wanted` accepts. Returns this event and all events before it.
pub fn await_event(
    events: &Events,
    what: &str,
    mut wanted: impl FnMut(&EventKind) -> bool,
) -> Vec<Event> {
    let deadline = Instant::now() + TIMEOUT;
    let mut seen = Vec::new();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let Ok(event) = events.receiver().recv_timeout(left) else {
            panic!("no {what}; seen: {seen:#?}");
        };
        let is_wanted = wanted(&event.kind);
        seen.push(event);
        if is_wanted {
            return seen;
        }
    }
}

/// Constantly sends messages and requests from each node to the next one, in a ring. [`end`](Self::end) checks that
/// nothing was lost, and that the nodes stayed connected.
pub struct Chatter {
    stop: Arc<AtomicBool>,
    received: Arc<AtomicUsize>,
    talkers: Vec<JoinHandle<usize>>,
    events: Vec<(NodeId, Events)>,
    _apps: Vec<App>,
}

impl Chatter {
    pub fn begin(nodes: &[Node]) -> Self {
        let (stop, received) = (Arc::default(), Arc::new(AtomicUsize::new(0)));
        let apps: Vec<App> = nodes.iter().map(|n| n.register("talk").unwrap()).collect();
        for app in &apps {
            app.on_request(2, |request| Ok(request.payload.clone()))
                .unwrap();
            let received = Arc::clone(&received);
            app.on_message(1, move |_| {
                received.fetch_add(1, Relaxed);
            })
            .unwrap();
        }
        let next = nodes.iter().cycle().skip(1).map(|node| node.id().clone());
        let talkers = apps.iter().zip(next);
        let talkers = talkers.map(|(app, to)| talk(app.clone(), to, Arc::clone(&stop)));
        Self {
            talkers: talkers.collect(),
            events: nodes.iter().map(|n| (n.id().clone(), n.events())).collect(),
            stop,
            received,
            _apps: apps,
        }
    }

    /// Checks that every message was handled, every request was answered, and no connection between these nodes ended.
    pub fn end(self) {
        self.stop.store(true, Relaxed);
        let sent: usize = self.talkers.into_iter().map(|t| t.join().unwrap()).sum();
        eventually("every message is handled", || {
            self.received.load(Relaxed) == sent
        });
        assert!(sent > 0);
        let names: Vec<&NodeId> = self.events.iter().map(|(name, _)| name).collect();
        for (name, events) in &self.events {
            while let Ok(event) = events.receiver().recv_timeout(Duration::ZERO) {
                let (EventKind::MemberDead { node, .. }
                | EventKind::MemberLeft { node, .. }
                | EventKind::Disconnected { node, .. }) = &event.kind
                else {
                    continue;
                };
                assert!(!names.contains(&node), "{name}: {:?}", event.kind);
            }
        }
    }
}

/// Sends messages and requests until `stop` is set. Returns the number of messages.
fn talk(app: App, to: NodeId, stop: Arc<AtomicBool>) -> JoinHandle<usize> {
    let timeout = Duration::from_secs(10);
    thread::spawn(move || {
        let mut sent = 0;
        while !stop.load(Relaxed) {
            app.send(&to, "a message", timeout).unwrap();
            let answer = app.request(&to, "a question", timeout).unwrap();
            assert_eq!(answer, b"a question");
            sent += 1;
        }
        app.flush(&to, TIMEOUT).unwrap();
        sent
    })
}
