//! Checks that faults and programs leave nothing behind.
//!
//! All charges come back, and replaced connections close. A transfer then takes about the time and
//! the packets that it takes between two *twins*: new nodes with the same settings and path, which
//! have seen no fault.

use std::time::Duration;

use nodosum::{App, ConnectionState, Node, NodeId};

use super::{
    kernel::{
        network::{self, Host, Traffic},
        now, sockets,
    },
    nodes,
    process::{add, count},
    scene::Scene,
    setup::HUB,
};
use crate::sim::Group;

/// A partition heals within 52 s, and a parked connection can wait for 120 s.
const REST_TIMEOUT: Duration = Duration::from_secs(150);

/// For how long transfers may be worse than those of the twins.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// On a fast path, this many transfers end that time early.
const MAX_TRANSFERS: u32 = 100;

const TRANSFER_BYTES: usize = 512 << 10;
const TWINS: [Host; 2] = [100, 101];

/// A connection may keep to packets of 1,200 bytes, because quiche never tries a size again whose
/// probes were lost.
const SMALLEST_PACKETS: u64 = TRANSFER_BYTES as u64 / 1_150;

pub(super) fn check(scene: &Scene) {
    let deadline = now() + REST_TIMEOUT;
    scene.watch_until(|| {
        let Err(why) = check_rest(scene) else {
            return true;
        };
        assert!(now() < deadline, "{why}");
        false
    });

    for closed in scene.member(HUB).node.closed_connections() {
        log::info!("{closed:?}");
        count(Group::Transitions, closed.kind);
    }
    for peer in scene.setup.peers() {
        for traffic in [
            network::take_traffic(HUB, peer),
            network::take_traffic(peer, HUB),
        ] {
            add(Group::Counts, "packets", traffic.packets);
            add(Group::Faults, "queue overflowed", traffic.overflowed);
            add(Group::Faults, "packet too large", traffic.too_large);
        }
    }

    if let Some(fault) = scene.faults.first() {
        compare_with_twins(scene, fault.peer);
    }

    for member in scene.members() {
        member.node.abort();
        assert_eq!(member.budgets.used(), 0, "charges outlive their node");
    }
    assert_eq!(sockets::count(), 0, "sockets outlive their nodes");
}

fn check_rest(scene: &Scene) -> Result<(), String> {
    for member in scene.members() {
        if member.budgets.used() > 0 {
            return Err(format!(
                "charges never come back: n{} has {:?}",
                member.host, member.budgets
            ));
        }
        let connections = member.node.connections();
        if let Some(old) = connections
            .iter()
            .find(|it| it.state == ConnectionState::Draining)
        {
            return Err(format!(
                "a replaced connection stays: n{} has {old:?}",
                member.host
            ));
        }
    }

    let hub = scene.member(HUB);
    for fault in &scene.faults {
        if let Err(error) = hub
            .node
            .ping(&nodes::name_of(fault.peer), Duration::from_secs(1))
        {
            return Err(format!("a peer stays unreachable: {error}"));
        }
    }
    Ok(())
}

fn compare_with_twins(scene: &Scene, peer: Host) {
    let there = network::link(HUB, peer);
    let back = network::link(peer, HUB);
    network::change(TWINS[0], TWINS[1], |link| *link = there);
    network::change(TWINS[1], TWINS[0], |link| *link = back);
    let twins = nodes::pair(TWINS, || scene.setup.config());
    let twin_meter = Meter::new(TWINS, &twins[0], &twins[1]);

    // Pacing leaves little to batch on a long path.
    let expects_batches =
        scene.setup.has_offload && there.delay < Duration::from_millis(1) && there.mbit >= 1_000;
    if expects_batches {
        count(Group::Applied, "packets leave in batches");
    }
    count(Group::Applied, "as good as new");

    let meter = Meter::new(
        [HUB, peer],
        &scene.member(HUB).node,
        &scene.member(peer).node,
    );
    let deadline = now() + RECOVERY_TIMEOUT;
    let mut twin_time = Duration::ZERO;
    for transfers in 1.. {
        // The twins go on too, because slow start makes their first transfer faster than a short
        // queue allows for long.
        let fresh = twin_meter.measure();
        twin_time += fresh.time;

        let cost = meter.measure();
        let is_fast = cost.time <= 2 * twin_time / transfers + 4 * there.delay;
        let is_lean = cost.traffic.packets <= fresh.traffic.packets.max(SMALLEST_PACKETS) * 5 / 4;
        let has_batches = cost.traffic.packets > cost.traffic.system_calls;
        if is_fast && is_lean && (has_batches || !expects_batches) {
            twins.iter().for_each(Node::abort);
            return;
        }
        assert!(
            now() < deadline && transfers < MAX_TRANSFERS,
            "a transfer stays worse than new: {cost:?}, but between the twins {fresh:?}"
        );
    }
}

struct Meter {
    hosts: [Host; 2],
    sender: App,
    receiver: App,
    to: NodeId,
}

#[derive(Debug)]
struct Cost {
    time: Duration,
    traffic: Traffic,
}

impl Meter {
    fn new(hosts: [Host; 2], from: &Node, to: &Node) -> Self {
        Self {
            hosts,
            sender: from.register("meter").unwrap(),
            receiver: to.register("meter").unwrap(),
            to: to.id().clone(),
        }
    }

    fn measure(&self) -> Cost {
        let [from, to] = self.hosts;
        network::take_traffic(from, to);
        let cost = Cost {
            time: nodes::transfer(&self.sender, &self.to, &self.receiver, TRANSFER_BYTES),
            traffic: network::take_traffic(from, to),
        };
        log::info!("n{from} to n{to}: {cost:?}");
        cost
    }
}
