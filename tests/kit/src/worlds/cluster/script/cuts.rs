//! Creates the scripts of the world of [contact](crate::worlds::cluster::ContactWorld).
//!
//! A cluster forms, and runs for a while. Then the network is cut in two, up to three times. A cut
//! moves, or heals before the next one. Meanwhile, nodes restart, join and sleep, and jobs come and
//! go. In the end, all nodes but the jobs run again.

use std::{
    ops::{Range, RangeInclusive},
    time::Duration,
};

use nodosum::unversioned::Rng;

use super::{AFTER_LAST_ACT, Act, Kind, LinkFault, Memory, Profile, Script, WEEK, last_change};
use crate::{sim::network::Hosts, worlds::random::Draw as _};

const SALT: u64 = 0xc07_5a1d_0f2e_a7e5;

/// The first members have started by then.
pub(in crate::worlds::cluster) const FORMED_AT: Duration = Duration::from_secs(2);

/// The names for joiners, jobs and crash loops.
const SPARE_NAMES: usize = 12;

/// The larger side of a cut has taken the seats of the others by then.
const UNSEATED_AFTER_MILLIS: u64 = 15_000;

struct Cut {
    millis: Range<u64>,
    /// One of its two sides.
    side: Vec<usize>,
}

struct Draft {
    rng: Rng,
    /// The nodes that form the cluster.
    members: usize,
    /// The first name that no act has used.
    next_name: usize,
    seeds: Hosts,
    /// Of the nodes, so many in a hundred have a state directory.
    state_percent: u64,
    /// When things happen to the nodes, in milliseconds.
    window: Range<u64>,
    acts: Vec<Act>,
}

pub(crate) fn generate_cuts(seed: u64, sizes: &RangeInclusive<usize>) -> Script {
    let mut rng = Rng::new(seed ^ SALT);
    let members = sizes.start() + rng.index(sizes.end() - sizes.start() + 1);

    // A long rest makes the cluster senior to those that fresh nodes found. It takes long to play
    // in a large one.
    let rest_ms = if members <= 20 { 120_000 } else { 20_000 };
    let mut draft = Draft {
        members,
        next_name: members,
        seeds: Hosts::of(0..1 + rng.index(members.min(3))),
        state_percent: rng.pick(&[0, 50, 100, 100]),
        window: rest_ms - 5_000..rest_ms,
        acts: Vec::new(),
        rng,
    };
    for node in 0..members {
        let at = draft.rng.millis(0..FORMED_AT.as_millis() as u64);
        draft.start(at, node, draft.seeds.clone());
    }

    let cuts = draft.add_cuts();
    for _ in 0..draft.rng.below(5) {
        draft.add_trouble(&cuts);
    }
    if seed % 7 == 3 {
        draft.suspend_larger_side(&cuts[0]);
    }

    let Draft { mut rng, acts, .. } = draft;
    let script = Script {
        seed: seed * 5 + 2,
        nodes: members + SPARE_NAMES,
        skewed: Hosts::default(),
        guests: Hosts::default(),
        profile: Profile::Lan,
        latency: Duration::from_micros(rng.pick(&[300, 10_000])),
        jitter: Duration::from_micros(500),
        clocks_ppm: rng.pick(&[0, 200, 10_000]),
        icmp: rng.one_in(2),
        tombstone: Duration::from_secs(86_400),
        remember_for: rng.pick(&[Duration::from_secs(30), WEEK, WEEK]),
        certificates_expire: false,
        faults_end: last_change(&acts) + AFTER_LAST_ACT,
        acts,
    };
    assert_eq!(script.give_up_after(), None);
    script
}

impl Draft {
    fn add_cuts(&mut self) -> Vec<Cut> {
        let nodes = self.members + SPARE_NAMES;
        let mut order: Vec<usize> = (0..self.members).collect();
        // Otherwise, the seeds are cut off together.
        if !self.rng.one_in(3) {
            self.rng.shuffle(&mut order);
        }

        let count = self.rng.pick(&[1, 1, 2, 2, 3]);
        let mut cuts = Vec::new();
        let mut at = self.window.end;
        for number in 1..=count {
            // Mostly the cut only shifts, so that some members change from one side to the other.
            if number > 1 && self.rng.one_in(3) {
                self.rng.shuffle(&mut order);
            }
            let mut side = order[..self.draw_side_size()].to_vec();
            side.extend((self.members..nodes).filter(|_| self.rng.one_in(2)));

            let shortest = if number == count { 20_000 } else { 2_000 };
            let until = at + self.rng.within(shortest..35_000);
            self.block(at..until, &side);
            cuts.push(Cut {
                millis: at..until,
                side,
            });

            self.window.end = until;
            at = until;
            if self.rng.one_in(4) {
                at += self.rng.within(500..20_000);
            }
        }
        cuts
    }

    /// Sides of nearly the same size are the hardest to tell apart.
    fn draw_side_size(&mut self) -> usize {
        let mut size = 1 + self.rng.index(self.members - 1);
        if self.rng.one_in(2) {
            size = self.members / 2 + self.rng.index(3) - 1;
        }
        size.clamp(1, self.members - 1)
    }

    fn block(&mut self, millis: Range<u64>, side: &[usize]) {
        let one = Hosts::of(side.iter().copied());
        let other = Hosts::of((0..self.members + SPARE_NAMES).filter(|it| !one.contains(*it)));
        for (from, to) in [(one.clone(), other.clone()), (other, one)] {
            let fault = LinkFault::Block;
            self.acts.push(Act {
                at: Duration::from_millis(millis.start),
                until: Some(Duration::from_millis(millis.end)),
                kind: Kind::Link { from, to, fault },
            });
        }
    }

    /// Lets time pass only for the smaller side, whose roll must not become the senior one by that.
    fn suspend_larger_side(&mut self, cut: &Cut) {
        let from = Duration::from_millis(cut.millis.start + UNSEATED_AFTER_MILLIS);
        let until = Duration::from_millis(cut.millis.end);
        if until <= from {
            return;
        }

        let (inside, outside): (Vec<_>, Vec<_>) =
            (0..self.members).partition(|node| cut.side.contains(node));
        for node in std::cmp::max_by_key(inside, outside, Vec::len) {
            self.during(from..until, Kind::Sleep { node });
        }
    }

    fn add_trouble(&mut self, cuts: &[Cut]) {
        let at = self.rng.millis(self.window.clone());
        let node = self.rng.index(self.members);
        match self.rng.below(8) {
            0 | 1 => self.restart(at, node),
            2 => {
                // A rack loses power.
                let side = &cuts[self.rng.index(cuts.len())].side;
                let is_whole = self.rng.one_in(2);
                for &node in side {
                    if node < self.members && (is_whole || self.rng.one_in(2)) {
                        self.restart(at, node);
                    }
                }
            }
            3 | 4 => {
                for _ in 0..self.rng.within(1..4) {
                    let delay = self.rng.millis(0..3_000);
                    self.join(at + delay);
                }
            }
            5 => {
                let life = self.rng.millis(1_000..20_000);
                let is_killed = self.rng.one_in(2);
                self.run_job(at..at + life, is_killed);
            }
            6 => self.crash_in_a_loop(at),
            _ => {
                let length = self.rng.millis(1_000..30_000);
                let kind = if self.rng.one_in(2) {
                    Kind::Sleep { node }
                } else {
                    Kind::Pause { node }
                };
                self.during(at..at + length, kind);
            }
        }
    }

    fn restart(&mut self, at: Duration, node: usize) {
        let has_state = node as u64 * 37 % 100 < self.state_percent;
        let memory = if has_state {
            Memory::Kept
        } else {
            Memory::Lost
        };
        let kind = if self.rng.one_in(3) {
            Kind::Leave { node, memory }
        } else {
            Kind::Crash {
                node,
                memory,
                moved: false,
                host: self.rng.one_in(2),
            }
        };

        let longest = self.rng.pick(&[1_000, 20_000]);
        let length = self.rng.millis(200..longest);
        self.during(at..at + length, kind);
    }

    /// Returns the new node, unless the names are used up.
    fn join(&mut self, at: Duration) -> Option<usize> {
        let node = self.next_name;
        if node == self.members + SPARE_NAMES {
            return None;
        }
        self.next_name += 1;

        // A name in DNS leads to other new nodes too.
        let mut seeds = self.seeds.clone();
        seeds.insert(self.rng.index(self.members));
        if self.rng.one_in(3) {
            seeds.insert(node - 1);
        }
        self.start(at, node, seeds);
        Some(node)
    }

    fn run_job(&mut self, time: Range<Duration>, is_killed: bool) {
        let Some(node) = self.join(time.start) else {
            return;
        };

        let memory = Memory::Lost;
        let mut end = Kind::Leave { node, memory };
        if is_killed {
            end = Kind::Crash {
                node,
                memory,
                moved: false,
                host: self.rng.one_in(2),
            };
        }
        self.acts.push(Act::without_end(time.end, end));
    }

    fn crash_in_a_loop(&mut self, mut at: Duration) {
        for _ in 0..self.rng.within(4..9) {
            let until = at + self.rng.millis(100..2_000);
            self.run_job(at..until, true);
            at = until + self.rng.millis(10..200);
        }
    }

    fn start(&mut self, at: Duration, node: usize, via: Hosts) {
        let start = Kind::Start { node, via };
        self.acts.push(Act::without_end(at, start));
    }

    fn during(&mut self, time: Range<Duration>, kind: Kind) {
        self.acts.push(Act {
            at: time.start,
            until: Some(time.end),
            kind,
        });
    }
}
