//! Adds guests to a quarter of the generated scripts.
//!
//! They come behind the members, so the script of a seed keeps all its other acts. Guests crash,
//! leave, freeze and return, and share the network faults of some member. Some nodes come back in
//! the other role.

use std::time::Duration;

use nodosum::unversioned::Rng;

use super::{AFTER_LAST_ACT, Act, Kind, Memory, Role, Script, last_change};
use crate::{sim::network::Hosts, worlds::random::Draw as _};

const GUESTS_SALT: u64 = 0x9e57_5a17_c0de_5eed;

/// More than the lowest `max_connections` of a script.
const MAX_GUESTS: usize = 8;

pub(super) fn add_guests(script: &mut Script) {
    let mut rng = Rng::new(script.seed ^ GUESTS_SALT);
    // An insider lies about roles as it likes.
    if !rng.one_in(4) || script.has_insider() {
        return;
    }
    let Some(seeds) = seeds_of(script) else {
        return;
    };

    let members = script.nodes;
    let window = script.faults_end.max(Duration::from_secs(20));
    script.nodes += 1 + rng.index(MAX_GUESTS);
    for guest in members..script.nodes {
        script.guests.insert(guest);
        share_links(script, guest, rng.index(members));

        let start = Kind::Start {
            node: guest,
            via: seeds.clone(),
        };
        let at = draw_time(&mut rng, window / 2);
        script.acts.push(Act::without_end(at, start));
        for _ in 0..rng.below(4) {
            let kind = draw_act(&mut rng, guest, members);
            add_act(script, &mut rng, window, kind);
        }
    }

    for _ in 0..rng.below(4) {
        let node = rng.index(script.nodes);
        if !seeds.contains(node) && may_change_role(script, node) {
            change_role(script, &mut rng, window, node);
        }
    }
    script.faults_end = last_change(&script.acts) + AFTER_LAST_ACT;
}

fn seeds_of(script: &Script) -> Option<Hosts> {
    script.acts.iter().find_map(|act| match &act.kind {
        Kind::Start { via, .. } => Some(via.clone()),
        _ => None,
    })
}

/// A node that becomes a member is new to all others. It does not dial those that died before it
/// joined, so it never meets one that is cut off from its seeds for good. No other late joiner
/// would.
fn may_change_role(script: &Script, node: usize) -> bool {
    !script.acts.iter().any(|act| match act.kind {
        Kind::Overlap { node: overlapping } => overlapping == node,
        Kind::Link { .. } => act.until.is_none(),
        _ => false,
    })
}

/// Puts a guest on the side of `member` in each fault of links that ends.
fn share_links(script: &mut Script, guest: usize, member: usize) {
    for act in &mut script.acts {
        if let Kind::Link { from, to, .. } = &mut act.kind
            && act.until.is_some()
        {
            for side in [from, to] {
                if side.contains(member) {
                    side.insert(guest);
                }
            }
        }
    }
}

fn draw_act(rng: &mut Rng, node: usize, members: usize) -> Kind {
    match rng.below(8) {
        0..=2 => draw_restart(rng, node),
        3 => Kind::Pause { node },
        4 => Kind::Stall { node },
        5 => Kind::Sever {
            a: node,
            b: rng.index(members),
        },
        6 => Kind::Tags {
            node,
            value: rng.below(1_000),
        },
        _ => Kind::Emit {
            node,
            count: rng.within(1..5),
            bytes: 60,
        },
    }
}

fn draw_restart(rng: &mut Rng, node: usize) -> Kind {
    let memory = rng.pick(&[Memory::Kept, Memory::Old, Memory::Lost, Memory::Lost]);
    match rng.below(4) {
        0 => Kind::Leave { node, memory },
        1 => Kind::Stop { node, memory },
        _ => Kind::Crash {
            node,
            memory,
            moved: rng.one_in(2),
            host: rng.one_in(3),
        },
    }
}

/// Restarts a node in the other role, and in half of the cases once more in its first.
fn change_role(script: &mut Script, rng: &mut Rng, window: Duration, node: usize) {
    let mut roles = vec![Role::Guest, Role::Member];
    if script.guests.contains(node) {
        roles.reverse();
    }
    roles.truncate(1 + rng.index(2));

    let mut at = draw_time(rng, window);
    for role in roles {
        let until = at + draw_length(rng);
        script
            .acts
            .push(Act::without_end(at, Kind::Role { node, role }));
        script.acts.push(Act {
            at,
            until: Some(until),
            kind: draw_restart(rng, node),
        });
        at = until + draw_length(rng);
    }
}

fn add_act(script: &mut Script, rng: &mut Rng, window: Duration, kind: Kind) {
    let at = draw_time(rng, window);
    let mut until = None;
    if kind.lasts() {
        until = Some(at + draw_length(rng));
    }
    script.acts.push(Act { at, until, kind });
}

fn draw_time(rng: &mut Rng, window: Duration) -> Duration {
    rng.millis(0..window.as_millis() as u64)
}

/// Half of the times are so short that the connections of an earlier process are still open.
fn draw_length(rng: &mut Rng) -> Duration {
    if rng.one_in(2) {
        rng.millis(10..2_000)
    } else {
        rng.millis(2_000..25_000)
    }
}
