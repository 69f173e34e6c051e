//! Creates the scripts of the [aftermath](crate::worlds::cluster::AftermathWorld): a few nodes that
//! stay, and a trigger.
//!
//! Each trigger has churn, in which nodes with new names come and go. One of the nodes that stay
//! may also stall, be cut off, or restart. In two seeds of seven, the cluster instead moves on
//! while that node is cut off: it is updated, and then scaled down. In one of seven, the churn is a
//! crash loop.

use std::{ops::Range, time::Duration};

use nodosum::unversioned::Rng;

use super::{AFTER_LAST_ACT, Act, Kind, LinkFault, Memory, Profile, Script, WEEK, last_change};
use crate::{sim::network::Hosts, worlds::random::Draw as _};

const SALT: u64 = 0xaf7e_3a74_0f7a_1993;

/// All acts from this time on belong to the trigger. The cluster has formed by then.
const TRIGGER_BEGINS: Duration = Duration::from_secs(20);

impl Script {
    /// Returns the same script without its trigger.
    pub(in crate::worlds::cluster) fn without_trigger(&self) -> Self {
        let mut calm = self.clone();
        calm.acts.retain(|act| act.at < TRIGGER_BEGINS);
        calm
    }
}

pub(crate) fn generate_trigger(seed: u64) -> Script {
    let mut rng = Rng::new(seed ^ SALT);
    let lasting = 3 + rng.index(3);
    let moves_on = seed % 7 >= 5;
    let crashes_in_a_loop = seed % 7 == 4;
    let passing = if moves_on {
        lasting + rng.index(3)
    } else if crashes_in_a_loop {
        rng.pick(&[6, 12, 16])
    } else if rng.one_in(25) {
        60
    } else {
        rng.pick(&[3, 4, 6, 8, 12])
    };
    let nodes = lasting + passing;

    let mut acts = Vec::new();
    for node in 0..lasting {
        acts.push(start(rng.millis(0..2_000), node));
    }

    let mut certificates_expire = false;
    if moves_on {
        acts.extend(draw_moving_on(&mut rng, lasting, nodes));
    } else if crashes_in_a_loop {
        acts.extend(draw_crash_loop(&mut rng, lasting..nodes));
    } else {
        acts.extend(draw_churn(&mut rng, lasting, nodes));
        let victim = rng.index(lasting);
        match rng.below(4) {
            0 => {}
            1 => acts.push(during(draw_absence(&mut rng), Kind::Pause { node: victim })),
            2 => acts.extend(outage(draw_absence(&mut rng), victim, nodes)),
            _ => {
                certificates_expire = true;
                acts.push(draw_restart(&mut rng, victim, last_change(&acts)));
            }
        }
    }

    Script {
        seed,
        nodes,
        skewed: Hosts::default(),
        guests: Hosts::default(),
        profile: Profile::Lan,
        latency: Duration::from_micros(rng.pick(&[300, 10_000])),
        jitter: Duration::from_micros(500),
        clocks_ppm: rng.pick(&[0, 200]),
        // The dials of hosts that refuse nothing take longest.
        icmp: rng.one_in(4),
        tombstone: Duration::from_secs(86_400),
        remember_for: rng.pick(&[Duration::from_secs(10), Duration::from_secs(30), WEEK]),
        certificates_expire,
        faults_end: last_change(&acts) + AFTER_LAST_ACT,
        acts,
    }
}

fn start(at: Duration, node: usize) -> Act {
    let via = Hosts::of(0..2);
    Act::without_end(at, Kind::Start { node, via })
}

/// Most nodes leave. Fewer are killed than stay, because a cluster that loses half of its members
/// at once needs an operator.
fn draw_churn(rng: &mut Rng, lasting: usize, nodes: usize) -> Vec<Act> {
    let length = rng.within(20_000..60_000);
    let killed = rng.index(lasting - 1);

    let mut acts = Vec::new();
    for node in lasting..nodes {
        let comes_at = TRIGGER_BEGINS + rng.millis(0..length);
        let goes_at = comes_at + rng.millis(2_000..8_000);
        let end = if node < lasting + killed {
            Kind::Crash {
                node,
                memory: Memory::Lost,
                moved: false,
                host: true,
            }
        } else {
            Kind::Leave {
                node,
                memory: Memory::Lost,
            }
        };
        acts.push(start(comes_at, node));
        acts.push(Act::without_end(goes_at, end));
    }
    acts
}

/// One worker has a new name at each start. Its processes follow each other faster than the others
/// can declare them dead.
fn draw_crash_loop(rng: &mut Rng, workers: Range<usize>) -> Vec<Act> {
    let longest_life_ms = rng.pick(&[200, 500, 2_000]);

    let mut acts = Vec::new();
    let mut at = TRIGGER_BEGINS;
    for node in workers {
        acts.push(start(at, node));
        at += rng.millis(100..longest_life_ms);

        let crash = Kind::Crash {
            node,
            memory: Memory::Lost,
            moved: false,
            host: false,
        };
        acts.push(Act::without_end(at, crash));
        at += rng.millis(10..200);
    }
    acts
}

/// At least half of the members restart and leave while the last of those that stay is away. Some
/// clusters have two hundred restarts behind them by then.
fn draw_moving_on(rng: &mut Rng, lasting: usize, nodes: usize) -> Vec<Act> {
    let victim = lasting - 1;
    let workers = lasting..nodes;
    let mut acts: Vec<Act> = workers
        .clone()
        .map(|node| start(TRIGGER_BEGINS, node))
        .collect();

    if rng.one_in(8) {
        for node in (0..nodes).cycle().take(200) {
            acts.push(draw_update(rng, node, last_change(&acts)));
        }
    }

    // If the others that stay restart too, none of them has met the processes that the victim
    // misses.
    let cut_at = last_change(&acts) + rng.millis(5_000..10_000);
    let also_updated = 0..rng.pick(&[0, victim]);
    for node in workers.clone().chain(also_updated) {
        acts.push(draw_update(rng, node, last_change(&acts).max(cut_at)));
    }

    for node in workers {
        let at = last_change(&acts) + rng.millis(3_000..6_000);
        let memory = Memory::Lost;
        acts.push(Act::without_end(at, Kind::Leave { node, memory }));
    }
    if rng.one_in(3) {
        let at = last_change(&acts) + rng.millis(0..20_000);
        let stop = Kind::Stop {
            node: victim,
            memory: Memory::Kept,
        };
        acts.push(during(at..at + Duration::from_secs(1), stop));
    }

    let back_at = last_change(&acts) + rng.millis(5_000..60_000);
    acts.extend(outage(cut_at..back_at, victim, nodes));
    acts
}

/// One step of a rolling update, a few seconds after the time `after`.
fn draw_update(rng: &mut Rng, node: usize, after: Duration) -> Act {
    let at = after + rng.millis(2_000..4_000);
    let memory = rng.pick(&[Memory::Kept, Memory::Lost]);
    during(
        at..at + rng.millis(500..1_500),
        Kind::Leave { node, memory },
    )
}

/// Begins during the churn, and mostly lasts longer than a short `remember_for`.
fn draw_absence(rng: &mut Rng) -> Range<Duration> {
    let at = TRIGGER_BEGINS + rng.millis(5_000..20_000);
    at..at + rng.millis(10_000..90_000)
}

fn during(time: Range<Duration>, kind: Kind) -> Act {
    Act {
        at: time.start,
        until: Some(time.end),
        kind,
    }
}

fn outage(time: Range<Duration>, victim: usize, nodes: usize) -> [Act; 2] {
    let alone = Hosts::of([victim]);
    let others = Hosts::of((0..nodes).filter(|node| *node != victim));
    let block = |from: &Hosts, to: &Hosts| Kind::Link {
        from: from.clone(),
        to: to.clone(),
        fault: LinkFault::Block,
    };

    let outbound = during(time, block(&alone, &others));
    let inbound = Act {
        kind: block(&others, &alone),
        ..outbound
    };
    [outbound, inbound]
}

fn draw_restart(rng: &mut Rng, node: usize, churn_ends: Duration) -> Act {
    let at = churn_ends + rng.millis(5_000..20_000);
    Act {
        at,
        until: Some(at + rng.millis(500..5_000)),
        kind: Kind::Stop {
            node,
            memory: rng.pick(&[Memory::Kept, Memory::Lost]),
        },
    }
}
