//! The cluster in which a workload plays, and the rows that it has measured.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use kit::{
    processes::{self, Running, Site, Socket},
    wait::{TIMEOUT, for_a_while},
};
use nodosum::{Builder, Identity, Node, NodeId, Ready};
use serde_json::Value;

use crate::cost::{self, Cost, Limits, Payers};

/// The voter waits this long before its first vote.
const LEASE_TIME: Duration = Duration::from_secs(3);

/// A node queues 1,024 events and queries for gossip, and refuses more. In a workload, each node
/// sends them in at most five operations.
const GOSSIPED_REPETITIONS: u32 = 200;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Interface {
    Library,
    /// The library, on a guest.
    Guest,
    Command,
    Socket,
}

pub(crate) struct Row {
    pub(crate) operation: &'static str,
    pub(crate) interface: Interface,
    pub(crate) cost: Cost,
}

/// Three members with default settings, to which a workload can add further nodes.
pub(crate) struct Scene<'site> {
    pub(crate) site: &'site Site,
    /// The only voter, and the seed of all others.
    pub(crate) server: Node,
    pub(crate) client: Node,
    /// The only member with a process of its own. Commands and the admin socket go to it.
    pub(crate) host: processes::Node<'site>,
    limits: Cell<Limits>,
    rows: RefCell<Vec<Row>>,
}

impl<'site> Scene<'site> {
    /// Each operation will be repeated for `period`.
    pub(crate) fn start(site: &'site Site, period: Duration) -> Self {
        let server = builder(site, "server").start().unwrap();
        let client = join(builder(site, "client"), &server);
        let mut host = process(site, "host", &server);
        host.start();

        host.wait(3, 2, TIMEOUT);
        for node in [&server, &client] {
            node.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
        }
        Self {
            site,
            server,
            client,
            host,
            limits: Cell::new(Limits {
                period,
                repetitions: u32::MAX,
            }),
            rows: RefCell::default(),
        }
    }

    pub(crate) fn host_id(&self) -> NodeId {
        self.host.name.parse().unwrap()
    }

    pub(crate) fn add_member(&self, name: &str) -> Node {
        join(builder(self.site, name), &self.server)
    }

    pub(crate) fn add_guest(&self, name: &str) -> Node {
        join(builder(self.site, name).guest(), &self.server)
    }

    /// Starts a guest, and waits for nothing.
    pub(crate) fn start_visitor(&self, identity: Identity) -> Node {
        let seed = self.server.quic_addr().to_string();
        Node::builder(identity).guest().seed(seed).start().unwrap()
    }

    pub(crate) fn identity(&self, name: &str) -> Identity {
        identity(self.site, name)
    }

    /// Prepares a further node with a process of its own.
    pub(crate) fn process(&self, name: &str) -> processes::Node<'site> {
        process(self.site, name, &self.server)
    }

    pub(crate) fn socket(&self, request: Value, payload: &[u8]) -> Socket {
        self.host.socket(request, payload)
    }

    /// Times an operation. The CPU time of `host` counts only if the operation goes through it,
    /// because it is known only roughly.
    pub(crate) fn time(&self, operation: &'static str, interface: Interface, work: impl FnMut()) {
        let others = match interface {
            Interface::Library | Interface::Guest => Vec::new(),
            Interface::Command | Interface::Socket => vec![self.host.pid()],
        };
        self.add_row(operation, interface, Payers::ThisAnd(&others), work);
    }

    /// Times a command, from the start of its process to the exit.
    pub(crate) fn time_command(&self, operation: &'static str, args: &[&str]) {
        self.time(operation, Interface::Command, || {
            let output = self.host.client(args);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{operation}: {stderr}");
        });
    }

    /// Times an operation in which a command takes part that keeps running.
    pub(crate) fn time_with(&self, operation: &'static str, command: &Running, work: impl FnMut()) {
        let others = [self.host.pid(), command.child.id()];
        self.add_row(
            operation,
            Interface::Command,
            Payers::ThisAnd(&others),
            work,
        );
    }

    /// Times a request to the admin socket, up to the reply of the kind `last`.
    pub(crate) fn time_socket(&self, operation: &'static str, request: &Value, last: &str) {
        self.time(operation, Interface::Socket, || {
            self.socket(request.clone(), b"").await_reply(last);
        });
    }

    /// Calls `time`, which times operations that send events or queries.
    pub(crate) fn in_a_burst(&self, time: impl FnOnce()) {
        self.at_most(GOSSIPED_REPETITIONS, time);
    }

    /// Calls `time`, whose operations are repeated no more often than this.
    pub(crate) fn at_most(&self, repetitions: u32, time: impl FnOnce()) {
        let usual = self.limits.get();
        self.limits.set(Limits {
            repetitions,
            ..usual
        });
        time();
        self.limits.set(usual);
    }

    /// Times the background work of the nodes in this process.
    pub(crate) fn time_rest(&self) {
        self.time("rest for a second", Interface::Library, || {
            for_a_while(Duration::from_secs(1));
        });
    }

    pub(crate) fn add_row(
        &self,
        operation: &'static str,
        interface: Interface,
        payers: Payers<'_>,
        work: impl FnMut(),
    ) {
        let cost = cost::measure(self.limits.get(), payers, work);
        self.rows.borrow_mut().push(Row {
            operation,
            interface,
            cost,
        });
    }

    pub(crate) fn into_rows(self) -> Vec<Row> {
        self.rows.into_inner()
    }
}

fn identity(site: &Site, name: &str) -> Identity {
    // The scenes of all sizes share the site.
    if !site.path(name).exists() {
        site.certify(name);
    }
    Identity::from_dir(site.path(name)).unwrap()
}

fn builder(site: &Site, name: &str) -> Builder {
    Node::builder(identity(site, name))
        .voters(["server"])
        .lease_time(LEASE_TIME)
}

fn join(builder: Builder, seed: &Node) -> Node {
    let node = builder.seed(seed.quic_addr().to_string()).start().unwrap();
    node.state().wait_synced(TIMEOUT).unwrap();
    node
}

fn process<'site>(site: &'site Site, name: &str, seed: &Node) -> processes::Node<'site> {
    site.node(name)
        .flags(&["--seed", &seed.quic_addr().to_string()])
        .flags(&["--voter", "server"])
        .flags(&["--lease-time", &format!("{}s", LEASE_TIME.as_secs())])
}
