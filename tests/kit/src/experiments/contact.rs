//! What does it cost a member of a large cluster to know whether it is in contact?
//!
//! The members join through one seed, and rest. Then one crashes, and finally the network cuts
//! 45 % of them off. The traffic is all that a node sends: gossip, syncs, pings and handshakes.

use std::time::Duration;

use super::{Context, Experiment, Findings, SECOND, statistics::seconds_or_infinity};
use crate::{
    sim::network::{Effect, Hosts, Links},
    worlds::arena::{Arena, Setup},
};

pub(super) const E19: Experiment = Experiment {
    name: "E19",
    title: "the cost and the speed of contact in a large cluster",
    run,
};

/// The `max_connections` that the manual advises for large clusters.
const MAX_CONNECTIONS: usize = 24;

const SETTLING: Duration = Duration::from_secs(60);
/// All members know of a crash within a third of this time.
const WATCHED: Duration = Duration::from_secs(15);
const STEP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(120);

fn run(context: &Context) -> Findings {
    let nodes = context.size(1_000, 60);
    let mut arena = Arena::new(Setup::limited(nodes, 1, MAX_CONNECTIONS));
    let mut findings = Findings::default();

    arena.start(0, None);
    arena.run_for(SECOND);
    for node in 1..nodes {
        arena.start(node, Some(0));
    }
    findings.add(
        "sent_at_the_start",
        nodes,
        sent(&mut arena, SETTLING),
        "B/s",
    );
    arena.run_for(SETTLING);
    findings.add("sent_at_rest", nodes, sent(&mut arena, SETTLING), "B/s");

    let survivors = nodes - 1;
    arena.crash(survivors);
    findings.add(
        "sent_after_a_death",
        nodes,
        sent(&mut arena, WATCHED),
        "B/s",
    );

    let smaller = 0..survivors * 45 / 100;
    let larger = smaller.end..survivors;
    let links = Links::BothWays(Hosts::of(smaller.clone()), Hosts::of(larger.clone()));
    arena.network.begin(links, Effect::Block);

    let cut_at = arena.now();
    while arena.in_contact(smaller.clone()) > 0 && arena.now() < cut_at + TIMEOUT {
        arena.run_for(STEP);
    }
    let took = (arena.in_contact(smaller) == 0).then(|| arena.now() - cut_at);
    findings.add("cut_noticed_after", nodes, seconds_or_infinity(took), "s");

    let without_contact = larger.len() - arena.in_contact(larger);
    findings.add(
        "larger_side_without_contact",
        nodes,
        without_contact as f64,
        "nodes",
    );
    findings
}

/// Lets `time` pass, and returns the bytes a second that a node has sent on average.
fn sent(arena: &mut Arena, time: Duration) -> f64 {
    arena.start_meter();
    arena.run_for(time);
    let traffic = arena.stop_meter();

    let gossip = traffic.sent.iter().sum::<f64>() / traffic.sent.len() as f64;
    gossip + traffic.syncs + traffic.quic
}
