//! Lets a test cut the network between nodes of its own process.
//!
//! Every datagram of a node passes its [`Gate`] before it is sent. The gate knows the receiver by
//! its port, and drops the datagram if the two nodes are on different sides of a partition, if that
//! direction is cut, or if one of them is paused. So both nodes notice only silence. The reactor of
//! a paused node also waits at its gate.
//!
//! Without the feature `testing`, a gate has no size, and lets everything pass.

#[cfg(not(feature = "testing"))]
pub(crate) use self::absent::Gate;
#[cfg(feature = "testing")]
pub(crate) use self::present::{Gate, Network};

#[cfg(not(feature = "testing"))]
mod absent {
    use std::net::SocketAddr;

    use crate::transport::socket::sender::Path;

    #[derive(Debug, Clone, Default)]
    pub(crate) struct Gate {}

    impl Gate {
        pub(crate) fn claim(&self, _local: SocketAddr) {}

        pub(crate) fn wait_while_paused(&self) {}

        pub(crate) fn lets_pass(&self, _to: SocketAddr) -> bool {
            true
        }

        pub(in crate::transport) fn guard(&self, path: Path, _to: SocketAddr) -> Path {
            path
        }
    }
}

#[cfg(feature = "testing")]
mod present {
    use std::{
        collections::{BTreeMap, BTreeSet},
        net::SocketAddr,
        sync::Arc,
    };

    use parking_lot::{Condvar, Mutex, RwLock};

    use crate::{names::NodeId, transport::socket::sender::Path};

    /// The network of one test cluster.
    #[derive(Debug, Default)]
    pub(crate) struct Network {
        /// The node that has last opened a socket on each port.
        owners: RwLock<BTreeMap<u16, NodeId>>,
        /// The side of each node that is cut off. All other nodes are on side 0.
        sides: RwLock<BTreeMap<NodeId, usize>>,
        /// For each sender, the nodes that its datagrams do not reach.
        cuts: RwLock<BTreeMap<NodeId, BTreeSet<NodeId>>>,
        paused: Mutex<BTreeSet<NodeId>>,
        resumed: Condvar,
    }

    impl Network {
        pub(crate) fn gate(self: &Arc<Self>, node: &NodeId) -> Gate {
            Gate(Some((Arc::clone(self), node.clone())))
        }

        /// Moves `nodes` to a new side.
        pub(crate) fn cut_off(&self, nodes: Vec<NodeId>) {
            let mut sides = self.sides.write();
            let side = sides.values().max().map_or(1, |last| last + 1);
            for node in nodes {
                sides.insert(node, side);
            }
        }

        pub(crate) fn cut(&self, from: NodeId, to: NodeId) {
            self.cuts.write().entry(from).or_default().insert(to);
        }

        pub(crate) fn heal(&self) {
            self.sides.write().clear();
            self.cuts.write().clear();
        }

        pub(crate) fn pause(&self, node: NodeId) {
            self.paused.lock().insert(node);
        }

        pub(crate) fn resume(&self, node: &NodeId) {
            self.paused.lock().remove(node);
            self.resumed.notify_all();
        }

        pub(crate) fn is_paused(&self, node: &NodeId) -> bool {
            self.paused.lock().contains(node)
        }

        pub(crate) fn is_cut(&self, from: &NodeId, to: &NodeId) -> bool {
            self.cuts.read().get(from).is_some_and(|it| it.contains(to))
        }

        /// Returns true if the datagrams of `from` reach `to`.
        pub(crate) fn connects(&self, from: &NodeId, to: &NodeId) -> bool {
            if self.is_paused(from) || self.is_paused(to) || self.is_cut(from, to) {
                return false;
            }
            let sides = self.sides.read();
            sides.get(from) == sides.get(to)
        }
    }

    /// The place of a node in a test's network. A node outside a test cluster has none.
    #[derive(Debug, Clone, Default)]
    pub(crate) struct Gate(Option<(Arc<Network>, NodeId)>);

    impl Gate {
        /// Notes that this node has a socket at `local`.
        pub(crate) fn claim(&self, local: SocketAddr) {
            if let Some((network, me)) = &self.0 {
                network.owners.write().insert(local.port(), me.clone());
            }
        }

        /// The test ends this wait, at the latest when it drops its cluster.
        pub(crate) fn wait_while_paused(&self) {
            if let Some((network, me)) = &self.0 {
                let mut paused = network.paused.lock();
                network
                    .resumed
                    .wait_while(&mut paused, |it| it.contains(me));
            }
        }

        pub(crate) fn lets_pass(&self, to: SocketAddr) -> bool {
            let Some((network, me)) = &self.0 else {
                return true;
            };
            let receiver = network.owners.read().get(&to.port()).cloned();
            receiver.is_none_or(|receiver| network.connects(me, &receiver))
        }

        /// Puts this gate in front of the path of a connection.
        pub(in crate::transport) fn guard(&self, path: Path, to: SocketAddr) -> Path {
            if self.0.is_none() {
                return path;
            }
            Path::Gated(Box::new(path), self.clone(), to)
        }
    }
}
