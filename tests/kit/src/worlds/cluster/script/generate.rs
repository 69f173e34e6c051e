//! Creates a random script from a seed.
//!
//! A seed stands for its script only as long as the random numbers are drawn in the same order.
//! That includes the order of the fields in a struct expression.

use std::{ops::RangeInclusive, time::Duration};

use nodosum::unversioned::Rng;

use super::{
    AFTER_LAST_ACT, Act, Kind, Profile, Script, WEEK, faults::Draft, guests::add_guests,
    last_change,
};
use crate::{sim::network::Hosts, worlds::random::Draw as _};

// The simulation and the three parts of a script have different random numbers, so they do not
// influence each other.
const SCRIPT_SALT: u64 = 0x5ca1_ab1e_0dd5_eed5;
const OVERLAPS_SALT: u64 = 0x07e2_1a99_1ed0_5eed;
const EMISSIONS_SALT: u64 = 0xe4e4_7500_0f0f_a995;

/// Creates the script of a seed. `sizes` can limit the number of nodes that begin as members.
pub(crate) fn generate(seed: u64, sizes: Option<&RangeInclusive<usize>>) -> Script {
    let mut rng = Rng::new(seed ^ SCRIPT_SALT);
    let nodes = draw_size(&mut rng, sizes);
    let window = draw_window(&mut rng, nodes);
    let acts = draw_starts(&mut rng, nodes);

    let mut draft = Draft {
        rng,
        nodes,
        window,
        acts,
    };
    draft.add_faults();
    let Draft {
        mut rng, mut acts, ..
    } = draft;

    add_overlaps(seed, nodes, &mut acts);
    let last = last_change(&acts);
    add_emissions(seed, nodes, last, &mut acts);

    let mut script = Script {
        seed,
        nodes,
        skewed: draw_skewed(&mut rng, nodes),
        guests: Hosts::default(),
        profile: draw_profile(&mut rng),
        latency: Duration::from_micros(rng.pick(&[50, 300, 2_000, 10_000])),
        jitter: Duration::from_micros(rng.pick(&[20, 500, 5_000])),
        clocks_ppm: rng.pick(&[0, 200, 10_000]),
        icmp: !rng.one_in(4),
        tombstone: Duration::from_secs(rng.pick(&[60, 600, 86_400, 86_400])),
        remember_for: WEEK,
        certificates_expire: false,
        faults_end: last + AFTER_LAST_ACT,
        acts,
    };

    // Nodes that give up and nodes that do not each have a short memory in some scripts.
    if !matches!(seed % 5, 0 | 2) {
        script.remember_for = script.tombstone;
    }
    add_guests(&mut script);
    script
}

/// Creates a script in which the nodes only start, with the profile `lan` and without
/// `give_up_after`.
pub(crate) fn generate_calm(seed: u64, sizes: &RangeInclusive<usize>) -> Script {
    let mut rng = Rng::new(seed ^ SCRIPT_SALT);
    let nodes = draw_size(&mut rng, Some(sizes));
    let acts = draw_starts(&mut rng, nodes);

    let script = Script {
        seed: seed * 5 + 2,
        nodes,
        skewed: Hosts::default(),
        guests: Hosts::default(),
        profile: Profile::Lan,
        latency: Duration::from_micros(rng.pick(&[300, 10_000])),
        jitter: Duration::from_micros(500),
        clocks_ppm: 200,
        icmp: rng.one_in(2),
        tombstone: Duration::from_secs(86_400),
        remember_for: rng.pick(&[Duration::from_secs(10), WEEK]),
        certificates_expire: false,
        faults_end: last_change(&acts) + AFTER_LAST_ACT,
        acts,
    };
    assert_eq!(script.give_up_after(), None);
    script
}

/// Most clusters are small, because a few nodes are enough for most orders of events. Large ones
/// test limits that depend on the size.
fn draw_size(rng: &mut Rng, wanted: Option<&RangeInclusive<usize>>) -> usize {
    let sizes = match wanted {
        Some(sizes) => sizes.clone(),
        None => match rng.below(100) {
            0..60 => 2..=8,
            60..88 => 9..=20,
            88..97 => 21..=40,
            _ => 41..=64,
        },
    };

    let (smallest, largest) = sizes.into_inner();
    smallest.max(1) + rng.index(largest.saturating_sub(smallest) + 1)
}

/// Draws the time in which faults begin. Some scripts are so long that nodes forget members that
/// have died.
fn draw_window(rng: &mut Rng, nodes: usize) -> Duration {
    match rng.below(100) {
        // Only small clusters play a simulated hour. With a large one, it would take minutes.
        0 if nodes <= 8 => Duration::from_secs(3_600),
        0..=3 => Duration::from_secs(240),
        _ => rng.millis(20_000..80_000),
    }
}

fn draw_starts(rng: &mut Rng, nodes: usize) -> Vec<Act> {
    let seeds = 1 + rng.index(nodes.min(3));

    let mut acts = Vec::new();
    for node in 0..nodes {
        let at = match rng.below(3) {
            0 => Duration::ZERO,
            1 => rng.millis(0..500),
            _ => rng.millis(0..5_000),
        };
        let via = Hosts::of(0..seeds);
        acts.push(Act::without_end(at, Kind::Start { node, via }));
    }
    acts
}

fn draw_skewed(rng: &mut Rng, nodes: usize) -> Hosts {
    let mut skewed = Hosts::default();
    if rng.one_in(4) {
        for node in 0..nodes {
            if rng.one_in(2) {
                skewed.insert(node);
            }
        }
    }
    skewed
}

fn draw_profile(rng: &mut Rng) -> Profile {
    match rng.below(10) {
        0 => Profile::Local,
        1 => Profile::Wan,
        _ => Profile::Lan,
    }
}

/// Adds a rolling update with a surge to a fifth of the scripts: several nodes get their next
/// process at about the same time, and the old ones leave some seconds later. Half of these scripts
/// lose their other faults, so that the rule about the time applies.
fn add_overlaps(seed: u64, nodes: usize, acts: &mut Vec<Act>) {
    let mut rng = Rng::new(seed ^ OVERLAPS_SALT);
    if !rng.one_in(5) {
        return;
    }
    if rng.one_in(2) {
        acts.retain(|act| matches!(act.kind, Kind::Start { .. }));
    }

    let begin = rng.millis(6_000..26_000);
    let length = rng.millis(500..20_500);
    for _ in 0..rng.within(1..6) {
        let at = begin + rng.millis(0..1_000);
        let until = at + length + rng.millis(0..1_000);
        let node = rng.index(nodes);
        acts.push(Act {
            at,
            until: Some(until),
            kind: Kind::Overlap { node },
        });
    }
}

/// In half of the scripts, lets applications send events up to the time `last`. That disturbs
/// nobody, so a script has these acts in addition to its faults.
fn add_emissions(seed: u64, nodes: usize, last: Duration, acts: &mut Vec<Act>) {
    let mut rng = Rng::new(seed ^ EMISSIONS_SALT);
    if rng.one_in(2) {
        return;
    }

    for _ in 0..rng.within(1..9) {
        acts.push(draw_emission(&mut rng, nodes, last));
    }
}

fn draw_emission(rng: &mut Rng, nodes: usize, last: Duration) -> Act {
    // A third of the acts are in the first seconds, while the nodes join. The events then share the
    // datagrams with a lot of other news.
    let latest = if rng.one_in(3) {
        last.min(Duration::from_secs(6))
    } else {
        last
    };
    let at = rng.millis(0..latest.as_millis() as u64 + 1);

    // In small clusters, a node sometimes sends so many events at once that they exceed the window
    // of a connection. In larger ones, the nodes would
    // have to pass on too many copies.
    let count = match rng.below(10) {
        0 if nodes <= 8 => rng.within(60..100),
        0..=5 => 1,
        _ => rng.within(2..14),
    };

    let node = rng.index(nodes);
    let bytes = rng.pick(&[8, 60, 200, 500]);
    Act::without_end(at, Kind::Emit { node, count, bytes })
}
