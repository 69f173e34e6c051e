//! Checks that a view of the shared state calls itself complete only if it is.
//!
//! 1. A complete view holds the map of every member that was alive and reachable throughout the life of its process. That
//!    is a member that nobody has taken for dead in that time, and that the process could learn of: from a seed whose
//!    dial and connection have not failed, or from its own roster. A seed that a peer lists is reachable only if it
//!    answers within a second. In a large cluster, a busy seed sends only the names of most members, which have 10 s
//!    to arrive.
//! 2. It also holds each map that it has held before, as long as it lists that process as living. This ends when it
//!    forgets a member that announces no state.
//! 3. A node that declares a member dead while it is cut off from everybody has no complete view.
//! 4. After the faults, every view becomes complete, and has the last version of each map. A node that has lost half of
//!    its members at once needs an operator for that, who forces them out.

use std::collections::{BTreeMap, BTreeSet};

use nodosum::{
    BootId, Incomplete, MemberStatus, NoContact,
    unversioned::{cluster::Event, membership, mesh, record::Record, roster::Image},
};

use super::{
    check::index_of,
    script::{Hostility, What},
    world::{MS, Process, SEC, World, name_of},
};

/// How long a node waits for members that it remembers, or knows only from an offer. Its clock may run a little fast.
const AWAITED_FOR: u64 = 9 * SEC;

/// How long a node waits for a seed that a peer lists. Again, its clock may run fast.
const LISTED_SEED_AWAITED_FOR: u64 = 900 * MS;

/// The time after the agreement on the members in which all views must become complete.
const COMPLETE_WITHIN: u64 = 90 * SEC;

/// How a new process can learn of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Seed(usize),
    Roster,
}

#[derive(Debug, Clone, Copy)]
struct Expected {
    member: usize,
    boot: BootId,
    route: Route,
}

/// What the complete view of one process must hold.
#[derive(Default)]
pub(crate) struct Expectations {
    from_the_start: Vec<Expected>,
    /// The seeds with which this process has shaken hands.
    answered: BTreeSet<usize>,
    /// The process of each member whose map the view has held.
    held: BTreeMap<usize, BootId>,
    /// A member that this process has declared dead while it was cut off, which it still is.
    lost_in_isolation: Option<usize>,
}

impl Expectations {
    pub(super) fn note_held(&mut self, member: usize, boot: BootId) {
        self.held.insert(member, boot);
    }

    pub(super) fn note_answered(&mut self, peer: usize) {
        self.answered.insert(peer);
    }

    /// Notes that a dial of `peer` has failed, or that the connection to it has ended.
    pub(super) fn note_unreachable(&mut self, peer: usize) {
        self.from_the_start.retain(|it| match it.route {
            Route::Seed(seed) => seed != peer,
            Route::Roster => it.member != peer,
        });
    }
}

impl World {
    /// Notes the maps that a process must get which starts now, with the roster `image`.
    pub(super) fn expect_maps(&mut self, node: usize, image: Option<&Image>) {
        if !self.options.checked || self.has_insider() || self.script.is_old(self.identity(node)) {
            return;
        }

        let mut expected = Vec::new();
        for member in (0..self.script.nodes).filter(|it| *it != self.identity(node)) {
            let Some(owner) = self.process(member).filter(|it| it.state.own.version() > 0) else {
                continue;
            };
            if self.is_taken_for_gone(member) {
                continue;
            }
            let boot = owner.boot;
            let routes = self.routes_to(node, owner, image).into_iter();
            expected.extend(routes.map(|route| Expected {
                member,
                boot,
                route,
            }));
        }

        if let Some(process) = &mut self.nodes[node].process {
            process.state.expected.from_the_start = expected;
        }
    }

    fn routes_to(&self, node: usize, owner: &Process, image: Option<&Image>) -> Vec<Route> {
        let own = &owner.cluster.swim.me().record;
        let mut routes = Vec::new();

        // One name for all seeds leads to any of them.
        let seeds = self.nodes[node].via.iter();
        for seed in seeds.filter(|seed| *seed != self.identity(node) && !self.script.has_one_name())
        {
            let Some(process) = self.process(seed) else {
                continue;
            };
            let is_announced = process.cluster.announced_state(&own.node) != Some(0);
            let replica = process.state.core.replica(&own.node);
            if is_announced
                && replica.is_some_and(|it| it.boot == own.boot)
                && !self.is_taken_for_gone(seed)
            {
                routes.push(Route::Seed(seed));
            }
        }

        for entry in image.iter().flat_map(|image| &image.entries) {
            let is_same = |saved: &Record| {
                saved.boot == own.boot && saved.state_version.is_some_and(|it| it > 0)
            };
            let saved = self.registry.find(&entry.record);
            if entry.status == MemberStatus::Alive && saved.is_some_and(|it| is_same(&it.record)) {
                routes.push(Route::Roster);
            }
        }
        routes
    }

    /// Returns true if some node lists the running process of `member` as gone, or lists another process.
    fn is_taken_for_gone(&self, member: usize) -> bool {
        let name = name_of(member);
        let boot = self.process(member).map(|process| process.boot);
        (0..self.nodes.len())
            .filter_map(|other| self.cluster(other))
            .any(|it| it.swim.member(&name).is_some() && it.living_process(&name) != boot)
    }

    fn has_insider(&self) -> bool {
        let mut acts = self.script.acts.iter();
        acts.any(|act| matches!(act.what, What::Hostile(Hostility::Insider(_))))
    }

    /// Adapts the expectations to an event of `node`.
    pub(super) fn adapt_expectations(&mut self, node: usize, event: &Event) {
        match event {
            Event::Member(membership::Event::Dead { node: member, .. }) => {
                let member = index_of(member);
                self.expect_no_more(member);
                if self.is_isolated(node)
                    && let Some(process) = &mut self.nodes[node].process
                {
                    process.state.expected.lost_in_isolation = member;
                    self.tally.count("deaths_in_isolation");
                }
            }
            Event::Member(
                membership::Event::Left { node: member, .. }
                | membership::Event::Updated {
                    node: member,
                    boot_changed: true,
                    ..
                },
            ) => self.expect_no_more(index_of(member)),
            Event::Member(membership::Event::Forgotten { node: member }) => {
                self.release_if_unannounced(node, index_of(member));
            }
            Event::Peer(mesh::Event::SeedFailed { seed, .. }) => {
                let seed = seed.parse().ok().and_then(|name| index_of(&name));
                self.note_unreachable(node, seed);
            }
            Event::Peer(mesh::Event::Disconnected { node: peer, reason })
                if reason.kind() != "evicted" =>
            {
                self.note_unreachable(node, index_of(peer));
            }
            _ => {}
        }
    }

    /// Releases `node` from rule 2 for a forgotten member, if that member's record will not say that it has a map.
    fn release_if_unannounced(&mut self, node: usize, member: Option<usize>) {
        let Some(member) = member else {
            return;
        };
        let announces = self
            .cluster(member)
            .is_some_and(|it| it.swim.me().record.state_version.is_some());
        if !announces && let Some(process) = &mut self.nodes[node].process {
            process.state.expected.held.remove(&member);
        }
    }

    pub(super) fn note_unreachable(&mut self, node: usize, peer: Option<usize>) {
        if let (Some(process), Some(peer)) = (&mut self.nodes[node].process, peer) {
            process.state.expected.note_unreachable(peer);
        }
    }

    /// Releases all processes from holding the map of a member, and from learning of others through it.
    pub(super) fn expect_no_more(&mut self, member: Option<usize>) {
        let Some(member) = member else {
            return;
        };
        for process in self.nodes.iter_mut().filter_map(|it| it.process.as_mut()) {
            let expected = &mut process.state.expected.from_the_start;
            expected.retain(|it| it.member != member && it.route != Route::Seed(member));
        }
    }

    fn is_isolated(&self, node: usize) -> bool {
        (0..self.nodes.len()).all(|other| {
            other == node
                || (self.conditions.is_blocked(node, other)
                    && self.conditions.is_blocked(other, node))
        })
    }

    /// Checks the rules 1 to 3 after a step of `node`.
    pub(super) fn check_view(&mut self, node: usize) {
        let is_cut_off = self
            .process(node)
            .is_some_and(|it| it.state.expected.lost_in_isolation.is_some())
            && self.is_isolated(node);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if !is_cut_off {
            process.state.expected.lost_in_isolation = None;
        }
        if self.now > process.observer.born_at + LISTED_SEED_AWAITED_FOR {
            give_up_on_slow_seeds(process);
        }
        if process.state.incomplete.is_some() {
            return;
        }

        if let Some(why) = self.process(node).and_then(|it| self.flaw_of(it)) {
            self.violate(node, &format!("calls its view complete, although {why}"));
        }
    }

    fn flaw_of(&self, process: &Process) -> Option<String> {
        let expected = &process.state.expected;
        let holds = |member: usize, boot: BootId| {
            let replica = process.state.core.replica(&self.nodes[member].name);
            replica.is_some_and(|it| it.boot == boot)
        };

        for it in &expected.from_the_start {
            let is_running = self
                .process(it.member)
                .is_some_and(|now| now.boot == it.boot);
            let may_give_up = it.route == Route::Roster || process.cluster.swim.is_large();
            let has_given_up = may_give_up && self.now > process.observer.born_at + AWAITED_FOR;
            if is_running && !has_given_up && !holds(it.member, it.boot) {
                let member = name_of(it.member);
                let route = it.route;
                return Some(format!("it lacks the map of {member}, known by {route:?}"));
            }
        }

        for (&member, &boot) in &expected.held {
            let name = &self.nodes[member].name;
            if !holds(member, boot) && process.cluster.living_process(name) == Some(boot) {
                return Some(format!("it has lost the map of the living {name}"));
            }
        }

        let lost = name_of(expected.lost_in_isolation?);
        let status = process.cluster.swim.member(&lost)?.status;
        (status == MemberStatus::Dead).then(|| format!("it is cut off, and takes {lost} for dead"))
    }

    /// Checks rule 4, after the nodes have agreed on the members.
    pub(super) fn await_complete_views(&mut self) {
        if self.has_insider() {
            return;
        }

        let deadline = self.now + COMPLETE_WITHIN;
        let mut waiting = self.core();
        waiting.retain(|node| !self.script.is_old(*node));
        loop {
            for &node in &waiting {
                self.force_out_if_outnumbered(node);
            }
            waiting.retain(|node| self.why_unfinished(*node).is_some());

            let Some(&node) = waiting.first() else {
                return;
            };
            if self.violation.is_some() {
                return;
            }
            if self.now >= deadline {
                let why = self.why_unfinished(node).expect("it still waits");
                self.violate(node, &format!("has no complete view in the end: {why}"));
                return;
            }
            self.run_until(self.now + SEC / 2);
        }
    }

    /// Plays the operator of a node that cannot tell whether half of its cluster is gone.
    fn force_out_if_outnumbered(&mut self, node: usize) {
        let core = self.core();
        let now = self.local(node);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let Some(Incomplete::NoContact(NoContact::Minority { members, .. })) =
            process.state.incomplete
        else {
            return;
        };
        if 2 * process.cluster.swim.live_count() > members {
            return;
        }

        for gone in (0..self.script.nodes).filter(|other| !core.contains(other)) {
            if process.cluster.force_leave(now, &name_of(gone)).is_ok() {
                self.tally.count("outnumbering_forced_out");
            }
        }
        self.settle(node);
    }

    fn why_unfinished(&self, node: usize) -> Option<String> {
        let process = self.process(node)?;
        let core = self.core();
        let is_cut = |other: &usize| self.is_impaired(node, *other);
        match &process.state.incomplete {
            Some(Incomplete::NoContact(NoContact::NoSeedReached)) if core.len() == 1 => {
                return None;
            }
            // It really reaches at most half of the members.
            Some(Incomplete::NoContact(NoContact::Minority { .. })) if core.iter().any(is_cut) => {
                return None;
            }
            Some(why) => return Some(why.to_string()),
            None => {}
        }

        for &member in core.iter().filter(|it| !is_cut(it)) {
            let name = name_of(member);
            let last = self.process(member)?.state.own.version();
            let replica = process.state.core.replica(&name);
            let held = replica.map_or(0, |it| it.map.version());
            if held != last {
                return Some(format!("it has version {held} of {name}, not {last}"));
            }
        }
        None
    }
}

/// Releases a process from asking the seeds that a peer has listed, and that have not answered so far.
fn give_up_on_slow_seeds(process: &mut Process) {
    let members = &process.cluster.swim;
    let expected = &mut process.state.expected;
    expected.from_the_start.retain(|it| match it.route {
        Route::Seed(seed) => {
            expected.answered.contains(&seed) || members.member(&name_of(seed)).is_none()
        }
        Route::Roster => true,
    });
}
