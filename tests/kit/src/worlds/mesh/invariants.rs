//! What must hold for the mesh.
//!
//! - The events about a peer alternate between "connected" and "disconnected".
//! - Connections to one peer do not pile up.
//! - After the last fault, each pair has exactly one connection, and both ends use it.

use nodosum::unversioned::mesh::{Event, Mesh};

use super::{Simulation, nodes::name};

const MAX_LINKS_PER_PEER: usize = 4;

impl Simulation {
    pub(super) fn check_event(&mut self, node: usize, event: Event) {
        let tally = &mut self.outcome.tally;
        let connected = &mut self.nodes[node].connected;
        match event {
            Event::Connected { node: peer, .. } => {
                tally.transition("connected");
                assert!(connected.insert(peer), "connected twice");
            }
            Event::Replaced { node: peer, .. } => {
                tally.transition("replaced");
                assert!(connected.contains(&peer), "replaced nothing");
            }
            Event::Unannounced { node: peer, .. } => {
                assert!(!connected.contains(&peer), "replaced without notice");
            }
            Event::Disconnected { node: peer, .. } => {
                tally.transition("disconnected");
                assert!(connected.remove(&peer), "disconnected twice");
            }
            Event::SupersededBoot { .. } => tally.transition("superseded"),
            Event::SeedReached { .. }
            | Event::SeedFailed { .. }
            | Event::Alone { .. }
            | Event::JoinRoundOver { .. } => {}
        }
    }

    pub(super) fn check_links(&self, node: usize) {
        let mesh = self.running(node);
        for (peer, _) in mesh.connected() {
            assert!(
                mesh.links(peer).len() <= MAX_LINKS_PER_PEER,
                "links pile up"
            );
        }
    }

    /// Returns whether the running processes of both nodes use the same connection.
    pub fn are_connected(&self, node: usize, peer: usize) -> bool {
        let Some(here) = self.current(node, peer) else {
            return false;
        };
        let Some(there) = self.current(peer, node) else {
            return false;
        };

        let remote = self.ends[&self.handle_of(node, here)].opposite();
        self.endpoint(remote).handle == self.handle_of(peer, there)
    }

    pub fn assert_converged(&self) {
        for node in 0..self.nodes.len() {
            for peer in self.peers(node) {
                self.assert_one_connection(node, peer);
            }
            assert_eq!(self.running(node).dialing(), 0, "n{node} dials");
            assert_eq!(
                self.open_connections(node),
                self.nodes.len() - 1,
                "the open connections of n{node}"
            );
        }
    }

    fn assert_one_connection(&self, node: usize, peer: usize) {
        assert!(
            self.are_connected(node, peer),
            "n{node} and n{peer} use no common connection"
        );

        let mesh = self.running(node);
        let peer = name(peer);
        assert!(
            self.nodes[node].connected.contains(&peer),
            "n{node} has not reported {peer}"
        );
        assert_eq!(
            mesh.links(&peer),
            mesh.current(&peer).as_slice(),
            "n{node} holds more of {peer}"
        );

        let view = mesh.peer(&peer).expect("it is connected");
        assert_eq!(view.next_dial, None, "n{node} dials {peer}");
    }

    /// Counts in the transport, so that this includes connections which the mesh has forgotten.
    fn open_connections(&self, node: usize) -> usize {
        self.connections
            .iter()
            .flat_map(|connection| [&connection.dialer, &connection.acceptor])
            .filter(|endpoint| endpoint.handle.process == self.process(node))
            .filter(|endpoint| endpoint.has_connected && !endpoint.is_closed)
            .count()
    }

    fn running(&self, node: usize) -> &Mesh {
        self.nodes[node].mesh.as_ref().expect("it runs")
    }
}
