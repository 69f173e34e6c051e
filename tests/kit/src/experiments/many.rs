//! Experiment E16: thousands of members, each with few connections.
//!
//! All members join through one seed. Then ten of them crash. At last, the network parts the cluster into
//! two halves for a minute. The experiment measures how long it takes each time until all members agree
//! again, and how fast new tags then spread.

use std::collections::BTreeSet;

use nodosum::{
    MemberStatus,
    unversioned::{membership, mesh},
};

use super::{
    arena::{Arena, Kind, SEC, Setup, What},
    experiments::{Context, Experiment, seconds},
    report::{Findings, Row},
};

pub const E16: (&str, &str, Experiment) =
    ("E16", "thousands of members with few connections each", e16);

/// How many connections each node may have.
const MAX_CONNECTIONS: usize = 32;

const CRASHED: usize = 10;

/// How long the network stays parted.
const PARTED: u64 = 60 * SEC;

/// A step has failed if the members do not agree after this time.
const LIMIT: u64 = 600 * SEC;

/// Lets the cluster run until `is_over`, and returns how many seconds that takes.
fn until(arena: &mut Arena, is_over: impl Fn(&Arena) -> bool) -> f64 {
    let began = arena.now;
    while arena.now < began + LIMIT {
        arena.run_for(SEC / 4);
        if is_over(arena) {
            return seconds(arena.now - began);
        }
    }
    f64::INFINITY
}

/// Returns true if all running members see all of them alive, and nobody else.
fn agrees(arena: &Arena) -> bool {
    let running = arena.running();
    let nodes = 0..arena.setup.nodes as u32;
    let mut nodes = nodes.filter(|node| arena.is_running(*node));
    nodes.all(|node| arena.size_at(node) == running)
}

fn e16(context: &Context) -> Findings {
    let nodes = context.nodes.unwrap_or_else(|| context.some(5_000, 60));
    let mut arena = Arena::new(Setup {
        kind: Kind::Whole,
        nodes,
        seed: 1,
        swim: membership::Config {
            max_connections: MAX_CONNECTIONS,
            ..membership::Config::lan()
        },
        mesh: mesh::Config {
            max_connections: MAX_CONNECTIONS,
            ..mesh::Config::default()
        },
        latency_us: 200,
        jitter_us: 300,
        loss: 0,
        icmp: true,
    });
    let mut findings = Findings::default();
    let mut row = |metric: &str, value: f64, unit| {
        findings
            .rows
            .push(Row::new("E16", metric, nodes, unit).ours(value));
    };
    arena.keeps_log = false;
    arena.start(0, None);
    arena.run_for(SEC);
    for node in 1..nodes as u32 {
        arena.start(node, Some(0));
    }
    row("joined_after", until(&mut arena, agrees), "s");
    arena.run_for(30 * SEC);
    let links = |arena: &Arena| (0..nodes as u32).map(|node| arena.links(node)).max();
    row("connections_at_most", links(&arena).unwrap_or(0) as f64, "");

    arena.keeps_log = true;
    let crashed: BTreeSet<u32> = (0..CRASHED as u32)
        .map(|i| 1 + i * (nodes as u32 / 11))
        .collect();
    crashed.iter().for_each(|node| arena.crash(*node));
    let known = |arena: &Arena| {
        let is_it =
            |told: &&super::arena::Told| told.what == What::Dead && crashed.contains(&told.of);
        arena.log.iter().filter(is_it).count() >= CRASHED * arena.running()
    };
    row("crash_known_after", until(&mut arena, known), "s");
    let is_wrong =
        |told: &&super::arena::Told| told.what == What::Dead && !crashed.contains(&told.of);
    let wrong = arena.log.iter().filter(is_wrong).count();
    row("crash_mistakes", wrong as f64, "events");
    arena.keeps_log = false;
    arena.log.clear();

    arena.part_at = Some(nodes as u32 / 2);
    arena.run_for(PARTED);
    let parted = (nodes as u32 / 2..nodes as u32)
        .filter(|it| arena.status(0, *it) != Some(MemberStatus::Alive));
    row("parted_from_the_first", parted.count() as f64, "nodes");
    arena.part_at = None;
    row("healed_after", until(&mut arena, agrees), "s");

    arena.run_for(30 * SEC);
    arena.keeps_log = true;
    let changed_at = arena.now;
    arena.set_tags(0, "new".to_owned());
    let heard = |arena: &Arena| -> Vec<u64> {
        arena
            .log
            .iter()
            .filter(|told| told.what == What::Updated && told.of == 0)
            .map(|told| told.at)
            .collect()
    };
    let mut known_after = until(&mut arena, |arena| {
        heard(arena).len() + 1 >= arena.running()
    });
    if let Some(last) = heard(&arena).last()
        && known_after.is_finite()
    {
        known_after = seconds(last - changed_at);
    }
    row("change_known_after", known_after, "s");
    findings
}
