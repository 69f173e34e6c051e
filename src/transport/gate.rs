//! Lets a test cut the network between nodes of its own process.
//!
//! Every datagram of a node passes its [`Gate`] before it is sent. The gate knows the receiver by its port, and drops
//! the datagram if the two nodes are on different sides of a partition. So both nodes notice only silence.
//!
//! Without the feature `testing`, a gate has no size, and lets everything pass.

#[cfg(not(feature = "testing"))]
pub(crate) use self::absent::Gate;
#[cfg(feature = "testing")]
pub(crate) use self::present::{Gate, Network};

#[cfg(not(feature = "testing"))]
mod absent {
    use std::net::SocketAddr;

    use crate::transport::sender::Path;

    #[derive(Debug, Clone, Default)]
    pub(crate) struct Gate {}

    impl Gate {
        pub(crate) fn claim(&self, _local: SocketAddr) {}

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
    use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

    use parking_lot::RwLock;

    use crate::{names::NodeId, transport::sender::Path};

    /// The network of one test cluster.
    #[derive(Debug, Default)]
    pub(crate) struct Network {
        /// The node that has last opened a socket on each port.
        owners: RwLock<BTreeMap<u16, NodeId>>,
        /// The side of each node that is cut off. All other nodes are on side 0.
        sides: RwLock<BTreeMap<NodeId, usize>>,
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

        pub(crate) fn heal(&self) {
            self.sides.write().clear();
        }

        pub(crate) fn connects(&self, one: &NodeId, other: &NodeId) -> bool {
            let sides = self.sides.read();
            sides.get(one) == sides.get(other)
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
