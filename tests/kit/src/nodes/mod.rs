//! Starts several real nodes in one process, on loopback.

mod bystanders;
mod chatter;

use std::time::{Duration, Instant};

use nodosum::{
    Builder, ClusterName, Event, EventKind, Events, Grants, Identity, Node, NodeId, Profile, Ready,
    ca::{CertificateAuthority, Issued},
    unversioned::raise_open_files_limit,
};

pub use self::{
    bystanders::{SMALLEST_LIMIT, bystanders, bystanders_between},
    chatter::Chatter,
};
use crate::{ports::free_addr, wait::TIMEOUT};

const CA_LIFETIME: Duration = Duration::from_secs(86_400);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3_600);

/// A test's cluster: its authority, its name, and functions that start nodes.
pub struct Lab {
    pub authority: CertificateAuthority,
    cluster: ClusterName,
}

impl Lab {
    pub fn new(cluster: &str) -> Self {
        let _ = env_logger::builder().is_test(true).try_init();
        // Parallel tests need more than the usual 1,024.
        raise_open_files_limit().unwrap();

        let cluster = ClusterName::new(cluster).unwrap();
        let authority = CertificateAuthority::new(&cluster, CA_LIFETIME).unwrap();
        Self { authority, cluster }
    }

    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Creates a certificate for `node`, issued by this lab's authority.
    pub fn identity(&self, node: &str) -> Identity {
        self.authority
            .identity(&id(node), CERTIFICATE_LIFETIME)
            .unwrap()
    }

    /// Creates a guest certificate for `node` with these grants.
    pub fn issue_guest(&self, node: &str, grants: &[&str]) -> Issued {
        let grants = Grants::new(grants).unwrap();
        self.authority
            .issue_guest(&id(node), &grants, CERTIFICATE_LIFETIME)
            .unwrap()
    }

    /// Returns the identity of a certificate from this lab's authority.
    pub fn load(&self, issued: &Issued) -> Identity {
        Identity::from_pem(
            issued.certificate_pem.as_bytes(),
            issued.key_pem.as_bytes(),
            self.authority.certificate_pem().as_bytes(),
        )
        .unwrap()
    }

    /// Prepares a node with short timers. It has fixed ports, so it can start again at the same
    /// address.
    pub fn builder(&self, node: &str) -> Builder {
        Node::builder(self.identity(node))
            .bind(free_addr())
            .profile(Profile::Local)
    }

    /// Starts `count` nodes with `n1` as their seed, and waits until all are connected. But see
    /// [`bystanders()`].
    pub fn start(&self, count: usize) -> Vec<Node> {
        let names: Vec<String> = (1..=count).map(|i| format!("n{i}")).collect();
        if bystanders::are_wanted() {
            return bystanders::start_around(self, &names);
        }
        self.start_as(&names)
    }

    /// Starts nodes with these names, the first as the seed of the others, and waits until all are
    /// connected and have joined.
    pub fn start_as(&self, names: &[impl AsRef<str>]) -> Vec<Node> {
        let mut nodes: Vec<Node> = Vec::new();
        for name in names {
            let seeds = nodes.first().map(|first| first.quic_addr().to_string());
            let builder = self.builder(name.as_ref()).seeds(seeds);
            nodes.push(builder.start().unwrap());
        }

        full_mesh(&nodes, TIMEOUT);
        for node in &nodes {
            node.wait_ready(Ready::Joined, TIMEOUT).unwrap();
        }
        nodes
    }
}

/// Returns whether this process may open thousands of file descriptors. If not, reports that the
/// test is skipped.
#[track_caller]
pub fn has_many_descriptors() -> bool {
    const MANY: u64 = 8_192;
    if raise_open_files_limit()
        .unwrap()
        .is_some_and(|limit| limit < MANY)
    {
        crate::skip(format!(
            "the hard limit of file descriptors is below {MANY}"
        ));
        return false;
    }
    true
}

pub fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Waits until all nodes are connected to each other.
pub fn full_mesh(nodes: &[Node], timeout: Duration) {
    let deadline = Instant::now() + timeout;
    for node in nodes {
        for condition in [Ready::Members(nodes.len()), Ready::Peers(nodes.len() - 1)] {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if let Err(error) = node.wait_ready(condition, remaining) {
                panic!("{}: {error}", node.id());
            }
        }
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
        let remaining = deadline.saturating_duration_since(Instant::now());
        let Ok(event) = events.receiver().recv_timeout(remaining) else {
            panic!("no {what}; seen: {seen:#?}");
        };

        let is_wanted = wanted(&event.kind);
        seen.push(event);
        if is_wanted {
            return seen;
        }
    }
}
