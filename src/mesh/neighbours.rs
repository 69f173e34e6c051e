//! Chooses the members to which a node of a large cluster keeps a persistent connection: its
//! *neighbours*.
//!
//! All living members are placed on several hash rings, as in consistent hashing, in a different
//! order on each ring. A member's places are a hash of its name, so all nodes find the same order.
//! On each ring, a node is a neighbour of the member before it and of the one after it. So two
//! members agree on whether they are neighbours. One ring is enough to connect the whole cluster.
//! The other rings shorten the paths between members, and keep the cluster connected when several
//! members fail together.

use crate::{names::NodeId, rng::Rng};

/// The maximum number of rings. With four rings, a node has at most 8 neighbours. If half of all
/// members fail at the same moment, only one node in 256 loses all its neighbours. That node soon
/// finds new neighbours on the rings. With more rings, nodes that join a large cluster together
/// would spend much of their time on handshakes.
const RINGS: usize = 4;

/// The place of a node on each ring.
type Places = [u32; RINGS];

/// The closest member on one ring, in one direction.
#[derive(Debug, Clone)]
struct Neighbour {
    distance: u32,
    node: NodeId,
}

/// The neighbours of this node: the members next to it on each hash ring.
#[derive(Debug)]
pub(super) struct Neighbours {
    own: Places,
    /// Has one element for each hash ring: this node's next neighbour forwards, then backwards.
    next: Vec<[Option<Neighbour>; 2]>,
}

impl Neighbours {
    /// Chooses the number of hash rings. Each ring adds up to two neighbours. Neighbours may use at
    /// most two thirds of `max_connections`; the rest is for applications. There is always at least
    /// one ring.
    pub(super) fn new(me: &NodeId, max_connections: usize) -> Self {
        let rings = (max_connections / 3).clamp(1, RINGS);
        Self {
            own: places(me),
            next: vec![[None, None]; rings],
        }
    }

    /// Returns true if `node` is a neighbour: on at least one ring, no living member lies between
    /// this node and `node`.
    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.next
            .iter()
            .flatten()
            .zip(self.distances(node))
            .any(|(next, distance)| next.as_ref().is_none_or(|next| distance <= next.distance))
    }

    /// Returns the neighbours of this node on all rings. A member can appear several times, once
    /// for each ring and direction in which it is the nearest.
    pub(super) fn members(&self) -> impl Iterator<Item = &NodeId> {
        self.next.iter().flatten().flatten().map(|next| &next.node)
    }

    /// Adds a living member to the hash rings. Where it is closer to this node than the current
    /// neighbour, it replaces that neighbour. Returns the replaced neighbours.
    pub(super) fn add(&mut self, node: &NodeId) -> Vec<NodeId> {
        let distances = self.distances(node);
        let mut displaced = Vec::new();
        for (next, distance) in self.next.iter_mut().flatten().zip(distances) {
            if next.as_ref().is_some_and(|next| next.distance <= distance) {
                continue;
            }
            let node = node.clone();
            if let Some(previous) = next.replace(Neighbour { distance, node }) {
                displaced.push(previous.node);
            }
        }
        displaced
    }

    /// Removes a member that is gone. Returns true if it was a neighbour of this node on a ring.
    /// The caller must then [`add`](Self::add) all living members again, to find the new neighbour.
    pub(super) fn remove(&mut self, node: &NodeId) -> bool {
        let mut was_neighbour = false;
        for next in self.next.iter_mut().flatten() {
            if next.as_ref().is_some_and(|next| next.node == *node) {
                *next = None;
                was_neighbour = true;
            }
        }
        was_neighbour
    }

    /// Returns two distances from this node to `node` for each hash ring: forwards, then backwards.
    fn distances(&self, node: &NodeId) -> impl Iterator<Item = u32> + use<> {
        self.own
            .into_iter()
            .zip(places(node))
            .flat_map(|(here, there)| {
                let forwards = there.wrapping_sub(here);
                [forwards, forwards.wrapping_neg()]
            })
    }
}

/// Returns the position of a node on each hash ring. All versions and all machines must compute the
/// same result, so that nodes agree on which members are neighbours.
fn places(node: &NodeId) -> Places {
    // The hash FNV-1a of the name.
    let hash = node
        .as_str()
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
    let mut rng = Rng::new(hash);
    std::array::from_fn(|_| (rng.u64() >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn id(i: usize) -> NodeId {
        format!("n{i}").parse().unwrap()
    }

    /// Returns the neighbours of each node of a cluster.
    fn all(
        members: impl Iterator<Item = usize> + Clone,
        max: usize,
    ) -> BTreeMap<usize, BTreeSet<NodeId>> {
        let neighbours = |i: usize| {
            let mut neighbours = Neighbours::new(&id(i), max);
            for other in members.clone().filter(|other| *other != i) {
                neighbours.add(&id(other));
            }
            (i, neighbours.members().cloned().collect())
        };
        members.clone().map(neighbours).collect()
    }

    #[test]
    fn both_ends_agree_and_the_whole_cluster_is_connected() {
        for (count, max) in [(2, 1), (9, 3), (40, 6), (1_000, 32)] {
            let neighbours = all(0..count, max);
            let most = 2 * (max / 3).clamp(1, RINGS);
            let mut reached = BTreeSet::from([0]);
            let mut new = vec![0];
            while let Some(i) = new.pop() {
                assert!(
                    neighbours[&i].len() <= most,
                    "{} neighbours",
                    neighbours[&i].len()
                );
                for other in (0..count).filter(|other| neighbours[&i].contains(&id(*other))) {
                    assert!(
                        neighbours[&other].contains(&id(i)),
                        "{i} and {other} disagree"
                    );
                    if reached.insert(other) {
                        new.push(other);
                    }
                }
            }
            assert_eq!(reached.len(), count);
        }
    }

    #[test]
    fn the_members_that_come_and_go_decide_and_not_their_order() {
        let mut neighbours = Neighbours::new(&id(0), 32);
        let expected = all(0..50, 32);
        for i in (1..100).rev() {
            neighbours.add(&id(i));
        }
        for gone in 50..100 {
            if neighbours.remove(&id(gone)) {
                (1..50).chain(gone + 1..100).for_each(|i| {
                    neighbours.add(&id(i));
                });
                assert!(
                    neighbours.contains(&id(gone)),
                    "it is dialled until it is back"
                );
            }
        }
        let members: BTreeSet<_> = neighbours.members().cloned().collect();
        assert_eq!(members, expected[&0]);
        let on_demand = (1..50).map(id).find(|it| !members.contains(it)).unwrap();
        assert!(!neighbours.contains(&on_demand));
        assert!(neighbours.add(&on_demand).is_empty());
    }

    #[test]
    fn every_version_finds_the_same_places() {
        let [first, .., last] = places(&id(1));
        assert_eq!((first, last), (1_538_117_711, 165_413_755));
    }
}
