//! Draws the faults of a script.
//!
//! First, the seed turns each class of faults on or off. Then it chooses a few faults from those
//! that are on. This is called swarm testing. If all were on, the strongest would hide the others,
//! and the scripts would reach fewer situations.
//!
//! Some faults are permanent: a node never returns after it has crashed, left or stopped, or it can
//! never again send to certain others.

use std::time::Duration;

use nodosum::unversioned::Rng;

use super::{Act, Hostility, Kind, LinkFault, Memory, Noise, without};
use crate::{sim::network::Hosts, worlds::random::Draw as _};

/// Adds one fault of a class to a script.
type Class = fn(&mut Draft, Span);

const CLASSES: &[Class] = &[
    Draft::crash,
    Draft::leave,
    Draft::stop,
    Draft::early_end,
    Draft::pause,
    Draft::stall,
    Draft::stress,
    Draft::busy_hosts,
    Draft::partition,
    Draft::one_way_block,
    Draft::bridge,
    Draft::ring,
    Draft::isolate,
    Draft::clog,
    Draft::loss,
    Draft::delay,
    Draft::noise,
    Draft::full_queues,
    Draft::failing_signatures,
    Draft::sever,
    Draft::join,
    Draft::tags,
    Draft::force_leave,
    Draft::failing_lookups,
    Draft::attacker,
];

/// A script whose faults are being drawn.
pub(super) struct Draft {
    pub(super) rng: Rng,
    pub(super) nodes: usize,
    /// The time in which faults begin.
    pub(super) window: Duration,
    pub(super) acts: Vec<Act>,
}

#[derive(Clone, Copy)]
struct Span {
    at: Duration,
    until: Duration,
}

impl Span {
    fn new(at: Duration, length: Duration) -> Self {
        Self {
            at,
            until: at + length,
        }
    }
}

impl Draft {
    pub(super) fn add_faults(&mut self) {
        let mut enabled = Vec::new();
        for &class in CLASSES {
            if self.rng.one_in(2) {
                enabled.push(class);
            }
        }
        if enabled.is_empty() {
            return;
        }

        for _ in 0..self.rng.within(1..11) {
            let add_fault = self.rng.pick(&enabled);
            let span = self.draw_span();
            add_fault(self, span);
        }
    }

    // ---- processes

    fn crash(&mut self, span: Span) {
        let kind = Kind::Crash {
            node: self.draw_node(),
            memory: self.draw_memory(),
            moved: self.rng.one_in(4),
            host: self.rng.one_in(3),
        };
        self.push_or_make_permanent(span, kind, 3);
    }

    fn leave(&mut self, span: Span) {
        let node = self.draw_node();
        let memory = self.draw_memory();
        self.push_or_make_permanent(span, Kind::Leave { node, memory }, 2);
    }

    fn stop(&mut self, span: Span) {
        let node = self.draw_node();
        let memory = self.draw_memory();
        self.push_or_make_permanent(span, Kind::Stop { node, memory }, 2);
    }

    /// Ends a node while it is still joining or dialling.
    fn early_end(&mut self, _: Span) {
        let node = self.draw_node();
        let memory = self.draw_memory();
        let started_at = self
            .acts
            .iter()
            .find(|act| matches!(act.kind, Kind::Start { node: started, .. } if started == node))
            .map_or(Duration::ZERO, |act| act.at);

        let at = started_at + self.rng.millis(0..300);
        let kind = if self.rng.one_in(2) {
            Kind::Leave { node, memory }
        } else {
            Kind::Stop { node, memory }
        };
        let length = self.rng.millis(100..10_100);
        self.push(Span::new(at, length), kind);
    }

    fn pause(&mut self, span: Span) {
        let node = self.draw_node();
        self.push(span, Kind::Pause { node });
    }

    fn stall(&mut self, span: Span) {
        let node = self.draw_node();
        self.push(span, Kind::Stall { node });
    }

    fn stress(&mut self, span: Span) {
        let node = self.draw_node();
        let still = self.rng.millis(50..5_050);
        let run = self.rng.millis(1..1_001);
        self.push(span, Kind::Stress { node, still, run });
    }

    fn busy_hosts(&mut self, span: Span) {
        // Often all nodes are affected, as on a shared host.
        let nodes = match self.rng.below(3) {
            0 => Hosts::of([self.draw_node()]),
            1 => self.draw_some(),
            _ => self.all(),
        };
        let still = self.rng.millis(50..900);

        // Two of these faults at the same time could keep a node frozen without a break.
        if self
            .acts
            .iter()
            .any(|act| matches!(act.kind, Kind::Busy { .. }))
        {
            return;
        }
        for node in nodes.iter() {
            self.push(span, Kind::Busy { node, still });
        }
    }

    // ---- the network

    fn partition(&mut self, span: Span) {
        let one_side = self.draw_some();
        let other_side = self.all_but(&one_side);
        self.block_both_ways(span, one_side, other_side);
    }

    fn one_way_block(&mut self, span: Span) {
        let from;
        let to;
        if self.rng.one_in(2) {
            from = self.draw_some();
            to = self.all_but(&from);
        } else {
            from = Hosts::of([self.draw_node()]);
            to = Hosts::of([self.draw_node()]);
        }
        if from == to {
            return;
        }

        // A single direction between two nodes may stay blocked for ever. The rest of the cluster
        // must still work.
        if from.len() == 1 && to.len() == 1 {
            self.push_or_make_permanent(span, block(from, to), 4);
        } else {
            self.push(span, block(from, to));
        }
    }

    /// A partition in which one node still reaches both sides.
    fn bridge(&mut self, span: Span) {
        let bridge = self.draw_node();
        let left = self.draw_some();
        let right = self.all_but(&left);
        self.block_both_ways(span, without(&left, bridge), without(&right, bridge));
    }

    /// Lets each node reach only its two neighbours.
    fn ring(&mut self, span: Span) {
        // This needs one act for each node. In larger clusters, the script would be too long for
        // people to read.
        if !(4..=12).contains(&self.nodes) {
            return;
        }

        for node in 0..self.nodes {
            let next = (node + 1) % self.nodes;
            let previous = (node + self.nodes - 1) % self.nodes;
            let distant = self.all_but(&Hosts::of([previous, node, next]));
            self.push(span, block(Hosts::of([node]), distant));
        }
    }

    fn isolate(&mut self, span: Span) {
        let one = Hosts::of([self.draw_node()]);
        let others = self.all_but(&one);
        match self.rng.below(8) {
            0 => self.push_permanent(span.at, block(one, others)),
            1 => self.push_permanent(span.at, block(others, one)),
            2..=4 => self.push(span, block(one, others)),
            _ => self.block_both_ways(span, one, others),
        }
    }

    /// Clogs the links of several nodes one after the other, and releases them in another order.
    fn clog(&mut self, span: Span) {
        for _ in 0..self.rng.within(1..5) {
            let one = Hosts::of([self.draw_node()]);
            let others = self.all_but(&one);
            let shifted = Span {
                at: span.at + self.rng.millis(0..5_000),
                until: span.until + self.rng.millis(5_000..10_000),
            };

            if self.rng.one_in(2) {
                self.push(shifted, link(one, others, LinkFault::Clog));
            } else {
                self.push(shifted, link(others, one, LinkFault::Clog));
            }
        }
    }

    fn loss(&mut self, span: Span) {
        let percent = self.rng.pick(&[5, 20, 40, 70]);
        self.degrade_links(span, LinkFault::Loss { percent });
    }

    fn delay(&mut self, span: Span) {
        let mean = Duration::from_millis(self.rng.pick(&[10, 100, 400, 1_500]));
        self.degrade_links(span, LinkFault::Delay { mean });
    }

    fn noise(&mut self, span: Span) {
        let percent = self.rng.within(1..26);
        let noise = self
            .rng
            .pick(&[Noise::Duplicate, Noise::Reorder, Noise::Corrupt]);
        self.push(span, Kind::Noise { noise, percent });
    }

    fn sever(&mut self, span: Span) {
        let a = self.draw_node();
        let b = self.draw_node();
        self.push(span, Kind::Sever { a, b });
    }

    // ---- hosts, operators and attackers

    fn full_queues(&mut self, span: Span) {
        let node = self.draw_node();
        let percent = self.rng.within(5..65);
        self.push(span, Kind::Full { node, percent });
    }

    fn failing_signatures(&mut self, span: Span) {
        let node = self.draw_node();
        self.push(span, Kind::Unsigned { node });
    }

    fn failing_lookups(&mut self, span: Span) {
        self.push(span, Kind::NoNames);
    }

    fn join(&mut self, span: Span) {
        let node = self.draw_node();
        let via = self.draw_some();
        self.push(span, Kind::Join { node, via });
    }

    fn tags(&mut self, span: Span) {
        let node = self.draw_node();
        let value = self.rng.below(1_000);
        self.push(span, Kind::Tags { node, value });
    }

    fn force_leave(&mut self, span: Span) {
        let by = self.draw_node();
        let node = self.draw_node();

        // Only dead members can be forced out, so this node must die first.
        let crash = Kind::Crash {
            node,
            memory: Memory::Lost,
            moved: false,
            host: false,
        };
        self.push_or_make_permanent(Span::new(span.at, Duration::from_secs(40)), crash, 2);

        for _ in 0..3 {
            let at = span.at + self.rng.millis(0..35_000);
            self.acts
                .push(Act::without_end(at, Kind::ForceLeave { by, node }));
        }
    }

    fn attacker(&mut self, span: Span) {
        let hostility = match self.rng.below(3) {
            0 => Hostility::Outsider,
            1 => Hostility::KeyHolder,
            _ => Hostility::Insider(self.draw_node()),
        };

        if !self
            .acts
            .iter()
            .any(|act| matches!(act.kind, Kind::Hostile(_)))
        {
            self.push(span, Kind::Hostile(hostility));
        }
    }

    // ---- adding acts

    fn push(&mut self, span: Span, kind: Kind) {
        if kind.is_empty() {
            return;
        }
        let until = if kind.lasts() { Some(span.until) } else { None };
        self.acts.push(Act {
            at: span.at,
            until,
            kind,
        });
    }

    /// An act about the first node gets an end all the same, because the others need that node as
    /// their seed.
    fn push_permanent(&mut self, at: Duration, kind: Kind) {
        if kind.concerns(0) {
            self.push(Span::new(at, self.window), kind);
        } else {
            self.acts.push(Act::without_end(at, kind));
        }
    }

    /// Adds an act, which is permanent in one of `odds` cases.
    fn push_or_make_permanent(&mut self, span: Span, kind: Kind, odds: u64) {
        if self.rng.one_in(odds) {
            self.push_permanent(span.at, kind);
        } else {
            self.push(span, kind);
        }
    }

    fn block_both_ways(&mut self, span: Span, one_side: Hosts, other_side: Hosts) {
        self.push(span, block(one_side.clone(), other_side.clone()));
        self.push(span, block(other_side, one_side));
    }

    fn degrade_links(&mut self, span: Span, fault: LinkFault) {
        let from = self.draw_all_or_some();
        let to = self.draw_all_or_some();
        self.push(span, link(from, to, fault));
    }

    // ---- choices

    fn draw_span(&mut self) -> Span {
        let length = match self.rng.below(10) {
            0..=2 => self.rng.millis(100..2_100),
            3..=6 => self.rng.millis(2_000..15_000),
            7 | 8 => self.rng.millis(15_000..60_000),
            _ => self.window,
        };
        let at = self.rng.millis(0..self.window.as_millis() as u64);
        Span::new(at, length)
    }

    fn draw_memory(&mut self) -> Memory {
        self.rng
            .pick(&[Memory::Kept, Memory::Old, Memory::Lost, Memory::Lost])
    }

    fn draw_node(&mut self) -> usize {
        self.rng.index(self.nodes)
    }

    /// Draws at least one node.
    fn draw_some(&mut self) -> Hosts {
        let tenths = self.rng.within(1..10);
        let mut nodes = Hosts::default();
        for node in 0..self.nodes {
            if self.rng.below(10) < tenths {
                nodes.insert(node);
            }
        }

        if nodes.is_empty() {
            nodes.insert(self.draw_node());
        }
        nodes
    }

    fn draw_all_or_some(&mut self) -> Hosts {
        if self.rng.one_in(2) {
            self.all()
        } else {
            self.draw_some()
        }
    }

    fn all(&self) -> Hosts {
        Hosts::of(0..self.nodes)
    }

    fn all_but(&self, nodes: &Hosts) -> Hosts {
        Hosts::of((0..self.nodes).filter(|node| !nodes.contains(*node)))
    }
}

fn link(from: Hosts, to: Hosts, fault: LinkFault) -> Kind {
    Kind::Link { from, to, fault }
}

fn block(from: Hosts, to: Hosts) -> Kind {
    link(from, to, LinkFault::Block)
}
