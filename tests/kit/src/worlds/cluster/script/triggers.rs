//! Creates the scripts of the [aftermath](crate::worlds::cluster::AftermathWorld): a few nodes that stay, and a trigger.
//!
//! Each trigger has churn, in which nodes with new names come and go. One of the nodes that stay may also stall, be cut
//! off, or restart.

use std::time::Duration;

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
    let passing = if rng.one_in(25) {
        60
    } else {
        rng.pick(&[3, 4, 6, 8, 12])
    };
    let nodes = lasting + passing;

    let mut acts = Vec::new();
    for node in 0..lasting {
        acts.push(start(rng.millis(0..2_000), node));
    }
    acts.extend(draw_churn(&mut rng, lasting, nodes));

    let victim = rng.index(lasting);
    let churn_ends = last_change(&acts);
    let mut certificates_expire = false;
    match rng.below(4) {
        0 => {}
        1 => acts.push(draw_absence(&mut rng, Kind::Pause { node: victim })),
        2 => acts.extend(draw_outage(&mut rng, victim, nodes)),
        _ => {
            certificates_expire = true;
            acts.push(draw_restart(&mut rng, victim, churn_ends));
        }
    }

    Script {
        seed,
        nodes,
        skewed: Hosts::default(),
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

/// Most nodes leave. Fewer are killed than stay, because a cluster that loses half of its members at once needs an operator.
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

/// Begins during the churn, and mostly lasts longer than a short `remember_for`.
fn draw_absence(rng: &mut Rng, kind: Kind) -> Act {
    let at = TRIGGER_BEGINS + rng.millis(5_000..20_000);
    let until = Some(at + rng.millis(10_000..90_000));
    Act { at, until, kind }
}

fn draw_outage(rng: &mut Rng, victim: usize, nodes: usize) -> [Act; 2] {
    let alone = Hosts::of([victim]);
    let others = Hosts::of((0..nodes).filter(|node| *node != victim));
    let block = |from: &Hosts, to: &Hosts| Kind::Link {
        from: from.clone(),
        to: to.clone(),
        fault: LinkFault::Block,
    };

    let outbound = draw_absence(rng, block(&alone, &others));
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
