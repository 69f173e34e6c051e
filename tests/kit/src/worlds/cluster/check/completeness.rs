//! Checks that a view of the shared state calls itself complete only if it is.
//!
//! 1. A complete view holds the map of every member that was alive and reachable throughout the
//!    life of its process. That is a member that nobody has taken for dead in that time, and that
//!    the process could learn of: from a seed whose dial and connection have not failed, or from
//!    its own roster. A seed that a peer lists is reachable only if it answers within a second. In
//!    a large cluster, a busy seed sends only the names of most members, which have 10 s to arrive.
//!    A guest takes the word of one member, so its roster does not count, and all of its seeds must
//!    know the map.
//! 2. It also holds each map that it has held before, as long as it lists that process as living.
//! 3. A node that declares a member dead while it is cut off from everybody has no complete view.
//!    The death of a member that is not on the roll may come before the node notices the cut.
//! 4. After the faults, every view becomes complete, and has the last version of each map. A node
//!    that has lost half of its members at once needs an operator for that, who forces them out,
//!    unless it has `give_up_after` and a peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use nodosum::{
    BootId, Incomplete, MemberStatus, NoContact, NodeId,
    unversioned::{cluster::Event, membership, mesh, roster::Image, wire::record::Record},
};

use super::Verdict;
use crate::worlds::cluster::{
    ending::POLL,
    node::{Process, index_of, name_of},
    script::Role,
    simulation::Simulation,
};

/// How long a node waits for members that it remembers, or knows only from an offer. Its clock may
/// run a little fast.
const AWAITED_FOR: Duration = Duration::from_secs(9);

/// How long a node waits for a seed that a peer lists. Again, its clock may run fast.
const LISTED_SEED_AWAITED_FOR: Duration = Duration::from_millis(900);

/// The time after the agreement on the members in which all views must become complete.
const COMPLETE_WITHIN: Duration = Duration::from_secs(90);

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
    /// All members that had a map at the start, until the tally has them.
    uncounted: Vec<usize>,
    /// The seeds with which this process has shaken hands.
    answered: BTreeSet<usize>,
    /// The process of each member whose map the view has held.
    held: BTreeMap<usize, BootId>,
    /// A member that this process has declared dead while it was cut off, which it still is.
    lost_in_isolation: Option<usize>,
}

impl Expectations {
    pub(crate) fn note_held(&mut self, member: usize, boot: BootId) {
        self.held.insert(member, boot);
    }

    pub(crate) fn note_answered(&mut self, peer: usize) {
        self.answered.insert(peer);
    }

    /// Notes that a dial of `peer` has failed, or that the connection to it has ended.
    fn note_unreachable(&mut self, peer: usize) {
        self.from_the_start.retain(|it| match it.route {
            Route::Seed(seed) => seed != peer,
            Route::Roster => it.member != peer,
        });
    }
}

impl Simulation {
    /// Notes the maps that a process must get which starts now, with the roster `image`.
    pub(crate) fn expect_maps(&mut self, node: usize, image: Option<&Image>) {
        if self.script.has_insider() {
            return;
        }

        let mut expected = Vec::new();
        let mut owners = Vec::new();
        for member in (0..self.script.nodes).filter(|it| *it != self.identity(node)) {
            let Some(owner) = self.process(member).filter(|it| it.state.own.version() > 0) else {
                continue;
            };
            owners.push(member);
            if self.is_taken_for_gone(member) {
                continue;
            }
            let boot = owner.boot;
            let name = &self.nodes[member].name;
            let starting = self.process(node);
            let is_given_up = starting.is_some_and(|it| self.has_another_given_up(it, name));
            for route in self.routes_to(node, owner, image.filter(|_| !is_given_up)) {
                expected.push(Expected {
                    member,
                    boot,
                    route,
                });
            }
        }

        if let Some(process) = &mut self.nodes[node].process {
            process.state.expected.from_the_start = expected;
            process.state.expected.uncounted = owners;
        }
    }

    fn routes_to(&self, node: usize, owner: &Process, image: Option<&Image>) -> Vec<Route> {
        let own = &owner.cluster.swim.me().record;
        let mut routes = Vec::new();

        // One name for all seeds leads to any of them.
        if !self.script.has_one_name() {
            for seed in self.nodes[node].seeds.iter() {
                if seed != self.identity(node) && self.offers_map(seed, own) {
                    routes.push(Route::Seed(seed));
                }
            }
        }

        if self.nodes[self.identity(node)].role == Role::Guest {
            if routes.len() < self.nodes[node].seeds.iter().count() {
                routes.clear();
            }
            return routes;
        }

        for entry in image.iter().flat_map(|image| &image.entries) {
            if entry.status == MemberStatus::Alive
                && let Some(saved) = self.registry.find(&entry.record)
                && saved.record.boot == own.boot
                && saved.record.state_version > 0
            {
                routes.push(Route::Roster);
            }
        }
        routes
    }

    /// Returns whether a seed holds the map of the process with the record `owner`, and would say
    /// so.
    fn offers_map(&self, seed: usize, owner: &Record) -> bool {
        let Some(process) = self.process(seed) else {
            return false;
        };
        let is_announced = process.cluster.announced_state(&owner.node) > 0;
        is_announced && holds_map(process, &owner.node, owner.boot) && !self.is_taken_for_gone(seed)
    }

    /// Returns true if another node has given up on a member that it knows only from its roster.
    /// `process` takes that node's roll. Seeds behind one name may also have founded two clusters,
    /// of which one has not heard of the member yet.
    fn has_another_given_up(&self, process: &Process, name: &NodeId) -> bool {
        let may_be_two = self.script.has_one_name();
        (0..self.nodes.len())
            .filter_map(|other| self.process(other))
            .filter(|other| other.boot != process.boot && other.state.has_joined)
            .map(|other| &other.cluster)
            .any(|it| {
                (it.roster.is_dead(name) || may_be_two)
                    && it.swim.member(name).is_none()
                    && it.missing().all(|missing| missing.node != *name)
            })
    }

    /// Returns true if some node lists the running process of `member` as gone, or lists another
    /// process.
    fn is_taken_for_gone(&self, member: usize) -> bool {
        let name = name_of(member);
        let boot = self.process(member).map(|process| process.boot);
        (0..self.nodes.len())
            .filter_map(|other| self.cluster(other))
            .any(|it| it.swim.member(&name).is_some() && it.living_process(&name) != boot)
    }

    /// Adapts the expectations to an event of `node`.
    pub(super) fn adapt_expectations(&mut self, node: usize, event: &Event) {
        match event {
            Event::Member(membership::Event::Dead { node: member, .. }) => {
                let cluster = &self.observed(node).cluster;
                let is_no_sign = cluster.is_unseated(member) && cluster.swim.live_count() > 1;

                let member = index_of(member);
                self.expect_no_more(member);
                if self.is_isolated(node)
                    && !is_no_sign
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

    pub(crate) fn note_unreachable(&mut self, node: usize, peer: Option<usize>) {
        if let (Some(process), Some(peer)) = (&mut self.nodes[node].process, peer) {
            process.state.expected.note_unreachable(peer);
        }
    }

    /// Releases all processes from holding the map of a member, and from learning of others through
    /// it.
    pub(crate) fn expect_no_more(&mut self, member: Option<usize>) {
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
                || (self.network.is_blocked(node, other) && self.network.is_blocked(other, node))
        })
    }

    /// Checks the rules 1 to 3 after a step of `node`.
    pub(super) fn check_view(&mut self, node: usize) -> Verdict {
        if self
            .observed(node)
            .state
            .expected
            .lost_in_isolation
            .is_some()
            && !self.is_isolated(node)
        {
            self.observed_mut(node).state.expected.lost_in_isolation = None;
        }
        if self.now() > self.observed(node).started_at + LISTED_SEED_AWAITED_FOR {
            give_up_on_slow_seeds(self.observed_mut(node));
        }

        let process = self.observed(node);
        if process.state.incomplete.is_none()
            && let Some(why) = self.flaw_of(process)
        {
            return Err(format!("calls its view complete, although {why}"));
        }
        self.count_first_view(node);
        Ok(())
    }

    /// Counts, at the first complete view of a process, the maps that rule 1 has demanded of it,
    /// and the others.
    fn count_first_view(&mut self, node: usize) {
        let state = &mut self.observed_mut(node).state;
        if state.incomplete.is_some() {
            return;
        }
        for owner in std::mem::take(&mut state.expected.uncounted) {
            let demanded = &self.observed(node).state.expected.from_the_start;
            if demanded.iter().any(|it| it.member == owner) {
                self.tally.applied("first_view_has_map");
            } else {
                self.tally.excused("first_view_has_map");
            }
        }
    }

    fn flaw_of(&self, process: &Process) -> Option<String> {
        let expected = &process.state.expected;

        for &Expected {
            member,
            boot,
            route,
        } in &expected.from_the_start
        {
            let name = &self.nodes[member].name;
            let is_running = self.process(member).is_some_and(|owner| owner.boot == boot);
            let may_give_up = route == Route::Roster || process.cluster.swim.is_large();
            let has_given_up = may_give_up && self.now() > process.started_at + AWAITED_FOR;
            if !is_running || has_given_up || holds_map(process, name, boot) {
                continue;
            }
            if route != Route::Roster || !self.has_another_given_up(process, name) {
                return Some(format!("it lacks the map of {name}, known by {route:?}"));
            }
        }

        for (&member, &boot) in &expected.held {
            let name = &self.nodes[member].name;
            if !holds_map(process, name, boot) && process.cluster.living_process(name) == Some(boot)
            {
                return Some(format!("it has lost the map of the living {name}"));
            }
        }

        let lost = name_of(expected.lost_in_isolation?);
        if process.cluster.swim.member(&lost)?.status == MemberStatus::Dead {
            return Some(format!("it is cut off, and takes {lost} for dead"));
        }
        None
    }

    /// Checks rule 4, after the nodes have agreed on the members.
    pub(crate) fn await_complete_views(&mut self) {
        if self.script.has_insider() {
            self.tally.excused("views_become_complete");
            return;
        }
        self.tally.applied("views_become_complete");

        let deadline = self.now() + COMPLETE_WITHIN;
        let mut waiting = self.core();
        loop {
            for &node in &waiting {
                self.force_out_if_outnumbered(node);
            }
            waiting.retain(|node| self.why_unfinished(*node).is_some());

            let Some(&node) = waiting.first() else {
                return;
            };
            if self.has_failed() {
                return;
            }
            if self.now() >= deadline {
                let why = self.why_unfinished(node).expect("it still waits");
                self.violate(node, &format!("has no complete view in the end: {why}"));
                return;
            }
            self.run_for(POLL);
        }
    }

    /// Plays the operator of a node that cannot tell whether half of its cluster is gone.
    fn force_out_if_outnumbered(&mut self, node: usize) {
        let core = self.core();
        if self.script.give_up_after().is_some() && core.len() > 1 {
            return;
        }
        let now = self.local_now(node);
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
        let mut reachable = core.clone();
        reachable.retain(|other| !self.is_impaired(node, *other));

        match &process.state.incomplete {
            Some(Incomplete::NoContact(NoContact::NoSeedReached)) if core.len() == 1 => {
                return None;
            }
            // It really reaches at most half of the members.
            Some(Incomplete::NoContact(NoContact::Minority { .. })) if reachable != core => {
                return None;
            }
            Some(why) => return Some(why.to_string()),
            None => {}
        }

        for member in reachable {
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

fn holds_map(process: &Process, owner: &NodeId, boot: BootId) -> bool {
    process
        .state
        .core
        .replica(owner)
        .is_some_and(|replica| replica.boot == boot)
}

/// Releases a process from asking the seeds that a peer has listed, and that have not answered so
/// far.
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
