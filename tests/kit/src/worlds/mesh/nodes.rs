//! The processes: a real mesh, and as much of membership and the reactor as it needs.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use nodosum::{
    BootId, NodeId,
    unversioned::{
        ConnectionId,
        mesh::{Action, Config, Mesh},
    },
};

use super::{Event, Simulation, connections::Handle};
use crate::worlds::random::Draw as _;

const FIRST_PORT: u16 = 7_000;

#[derive(Default)]
pub(super) struct Node {
    /// `None` while it is down.
    pub(super) mesh: Option<Mesh>,
    /// The number of processes that it has started.
    generation: u64,
    /// The peers that are connected, according to the events of the mesh.
    pub(super) connected: BTreeSet<NodeId>,
}

/// Identifies one of the processes of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Process {
    pub(super) node: usize,
    generation: u64,
}

impl Process {
    pub(super) fn boot(self) -> BootId {
        let mut bytes = [self.node as u8; 16];
        bytes[8..].copy_from_slice(&self.generation.to_be_bytes());
        BootId(bytes)
    }
}

pub(super) fn name(node: usize) -> NodeId {
    NodeId::new(&format!("n{node}")).expect("a valid name")
}

pub(super) fn addr(node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], FIRST_PORT + node as u16))
}

fn node_at(addr: SocketAddr) -> usize {
    usize::from(addr.port() - FIRST_PORT)
}

impl Simulation {
    /// Starts a process, and tells nobody.
    pub fn start(&mut self, node: usize) {
        self.nodes[node].generation += 1;
        self.nodes[node].mesh = Some(Mesh::new(
            Config::default(),
            name(node),
            addr(node),
            self.process(node).boot(),
            self.rng.u64(),
            self.clock.instant(),
        ));
    }

    /// Gives each node the addresses of all others, so that they dial each other at the same time.
    pub fn join_all(&mut self) {
        let now = self.clock.instant();
        for node in 0..self.nodes.len() {
            let seeds = self
                .peers(node)
                .map(|peer| addr(peer).to_string())
                .collect();
            self.mesh(node).join(now, seeds);
            self.drive(node);
        }
    }

    /// Tells every node about all others, each at a random time.
    pub fn introduce_all(&mut self, within: Duration) {
        for node in 0..self.nodes.len() {
            self.introduce(node, within);
        }
    }

    pub(super) fn introduce(&mut self, node: usize, within: Duration) {
        for peer in self.peers(node) {
            for (observer, member) in [(node, peer), (peer, node)] {
                let member = self.process(member);
                let delay = self.rng.up_to(within);
                self.clock
                    .schedule_after(delay, Event::MemberUp { observer, member });
            }
        }
    }

    /// Tells only `observer` about the latest process of `member`, at once.
    pub fn announce(&mut self, observer: usize, member: usize) {
        self.handle_member_up(observer, self.process(member));
    }

    /// Returns the connection that `node` uses for `peer`.
    pub fn current(&self, node: usize, peer: usize) -> Option<ConnectionId> {
        self.nodes[node].mesh.as_ref()?.current(&name(peer))
    }

    /// Lets a node ask for a new connection in place of this one.
    pub fn replace(&mut self, node: usize, id: ConnectionId) {
        let now = self.clock.instant();
        self.mesh(node).replace(now, id);
        self.drive(node);
    }

    pub(super) fn peers(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.nodes.len()).filter(move |peer| *peer != node)
    }

    /// Returns the latest process of a node, which may have been killed.
    pub(super) fn process(&self, node: usize) -> Process {
        let generation = self.nodes[node].generation;
        Process { node, generation }
    }

    pub(super) fn is_running(&self, process: Process) -> bool {
        self.nodes[process.node].mesh.is_some() && self.process(process.node) == process
    }

    pub(super) fn mesh(&mut self, node: usize) -> &mut Mesh {
        self.nodes[node].mesh.as_mut().expect("it runs")
    }

    pub(super) fn handle_member_up(&mut self, observer: usize, member: Process) {
        let is_outdated = self.process(member.node) != member;
        if self.nodes[observer].mesh.is_none() || is_outdated {
            return;
        }

        let now = self.clock.instant();
        self.mesh(observer)
            .member_up(now, &name(member.node), addr(member.node), member.boot());
        self.drive(observer);
    }

    /// Returns the earliest deadline of a mesh, and its node.
    pub(super) fn next_timer(&self) -> Option<(Duration, usize)> {
        let (deadline, node) = (0..self.nodes.len())
            .filter_map(|node| {
                Some((
                    self.nodes[node]
                        .mesh
                        .as_ref()?
                        .poll_timeout(&BTreeSet::new())?,
                    node,
                ))
            })
            .min()?;
        Some((self.clock.time_of(deadline), node))
    }

    pub(super) fn handle_timeout(&mut self, node: usize) {
        let now = self.clock.instant();
        self.mesh(node).handle_timeout(now, &BTreeSet::new());
        self.drive(node);
    }

    /// Does what a node asks for, and then checks the invariants.
    pub(super) fn drive(&mut self, node: usize) {
        while let Some(action) = self.mesh(node).poll_action() {
            self.perform(node, action);
        }
        while let Some(event) = self.mesh(node).poll_event() {
            self.check_event(node, event);
        }
        self.check_links(node);
    }

    fn perform(&mut self, node: usize, action: Action) {
        match action {
            Action::Resolve { seed } => {
                let now = self.clock.instant();
                let addr = seed.parse().expect("seeds are addresses");
                self.mesh(node).handle_resolved(now, &seed, Ok(vec![addr]));
            }
            Action::Dial {
                connection, addr, ..
            } => self.dial(self.handle_of(node, connection), node_at(addr)),
            Action::Use { connection } => self.send_use(self.handle_of(node, connection)),
            Action::Drain { connection } => self.drain(self.handle_of(node, connection)),
            Action::Close { connection, code } => {
                self.close(self.handle_of(node, connection), code)
            }
            Action::MakeRoom => panic!("there is room for everybody"),
        }
    }

    pub(super) fn handle_of(&self, node: usize, id: ConnectionId) -> Handle {
        let process = self.process(node);
        Handle { process, id }
    }
}
