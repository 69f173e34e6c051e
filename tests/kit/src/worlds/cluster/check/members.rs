//! The rules for the events about members, and for the member list that they describe.

use std::{collections::BTreeMap, iter, time::Duration};

use nodosum::{
    BootId, MemberStatus, NodeId,
    unversioned::{
        cluster::Cluster,
        membership::{Event, MemberView, Transmit},
    },
};

use super::Verdict;
use crate::worlds::cluster::{node::index_of, simulation::Simulation};

/// The first byte of a message that begins with field 1, which is a ping.
const PING_TAG: u8 = 0x0a;

/// What one process has reported about the members.
pub(crate) struct Members {
    /// By index of the member.
    pub(super) seen: Vec<Seen>,
    pub(crate) deaths: Vec<Death>,
    /// A copy of the node's member list. An entry is copied again when the node says that it has
    /// changed. If the copy differs from the list, the node has not reported a change.
    copy: BTreeMap<NodeId, Row>,
    has_new_reports: bool,
    /// The node's counter after its last step.
    probes_failed: u64,
    /// Likewise.
    pub(super) fast_deaths: u64,
}

/// What the last event said about a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Reported {
    #[default]
    Nothing,
    Up,
    Suspect,
    Dead,
    Left,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) reported: Reported,
    incarnation: u64,
    /// The incarnation that the member had when it died or left.
    gone_at: Option<u64>,
    /// When an event last reported that the member left.
    left_at: Option<Duration>,
    pub(super) suspected_at: Duration,
    /// The number of this node's failed pings before the suspicion began.
    pub(super) probes_failed_before: u64,
    pub(super) pinged_at: Option<Duration>,
    /// When a check first found that the deadline of the suspicion had passed.
    pub(super) overdue_since: Option<Duration>,
    /// When the member's host or its new process last said that the old process is gone.
    pub(super) refused_at: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Death {
    pub(crate) at: Duration,
    pub(crate) member: usize,
}

/// What the member list says about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Row {
    incarnation: u64,
    boot: BootId,
    status: MemberStatus,
}

impl Row {
    fn of(view: &MemberView<'_>) -> Self {
        let record = &view.record.record;
        Self {
            incarnation: record.incarnation,
            boot: record.boot,
            status: view.status,
        }
    }
}

impl Reported {
    pub(super) fn is_living(self) -> bool {
        matches!(self, Self::Up | Self::Suspect)
    }

    fn agrees_with(self, status: MemberStatus) -> bool {
        match status {
            MemberStatus::Alive => self == Self::Up,
            MemberStatus::Suspect => self == Self::Suspect,
            MemberStatus::Dead => matches!(self, Self::Dead | Self::Nothing),
            MemberStatus::Left => matches!(self, Self::Left | Self::Nothing),
        }
    }
}

impl Members {
    pub(super) fn new() -> Self {
        Self {
            seen: Vec::new(),
            deaths: Vec::new(),
            copy: BTreeMap::new(),
            has_new_reports: true,
            probes_failed: 0,
            fast_deaths: 0,
        }
    }

    pub(super) fn seen_mut(&mut self, member: usize) -> &mut Seen {
        if self.seen.len() <= member {
            self.seen.resize(member + 1, Seen::default());
        }
        &mut self.seen[member]
    }

    /// Returns whether the node has reported anything about a member in this step.
    pub(super) fn has_new_reports(&self) -> bool {
        self.has_new_reports
    }

    /// Returns when the node has declared this member dead, if that is its last word on it.
    pub(super) fn dead_since(&self, member: usize) -> Option<Duration> {
        if self.seen.get(member)?.reported != Reported::Dead {
            return None;
        }
        let death = self.deaths.iter().rfind(|death| death.member == member)?;
        Some(death.at)
    }

    /// Copies the entries of the members that have changed, and returns their names.
    pub(crate) fn read_changes(&mut self, cluster: &mut Cluster) -> Vec<NodeId> {
        let changed: Vec<NodeId> = iter::from_fn(|| cluster.poll_changed()).collect();
        for node in &changed {
            match cluster.swim.member(node) {
                Some(view) => self.copy.insert(node.clone(), Row::of(&view)),
                None => self.copy.remove(node),
            };
        }
        changed
    }

    pub(super) fn on_transmit(&mut self, now: Duration, transmit: &Transmit) {
        // Pings go directly to the member that they test.
        if transmit.payload.first() == Some(&PING_TAG)
            && let Some(member) = index_of(&transmit.to)
        {
            self.seen_mut(member).pinged_at = Some(now);
        }
    }

    pub(crate) fn on_refused(&mut self, member: usize, now: Duration) {
        self.seen_mut(member).refused_at = Some(now);
    }

    pub(super) fn on_step(&mut self, cluster: &Cluster) {
        let counters = cluster.swim.counters();
        self.probes_failed = counters.probes_failed;
        self.fast_deaths = counters.fast_deaths;
        self.has_new_reports = false;
    }

    /// Notes an event that has broken no rule.
    fn on_event(&mut self, now: Duration, member: usize, event: &Event, listed: Listed) {
        let probes_failed = self.probes_failed;
        self.has_new_reports = true;

        let seen = self.seen_mut(member);
        match event {
            Event::Up { .. } => {
                seen.reported = Reported::Up;
                seen.gone_at = None;
            }
            Event::Suspect { .. } => {
                seen.reported = Reported::Suspect;
                seen.suspected_at = now;
                seen.probes_failed_before = probes_failed;
            }
            Event::Alive { .. } => seen.reported = Reported::Up,
            Event::Dead { .. } => {
                seen.reported = Reported::Dead;
                seen.gone_at = Some(listed.incarnation);
                self.deaths.push(Death { at: now, member });
            }

            Event::Left { .. } => {
                seen.reported = Reported::Left;
                seen.left_at = Some(now);
                // If the member has returned in the same step, the incarnation of its leave was
                // lower by at least 1.
                seen.gone_at = Some(if listed.is_left {
                    listed.incarnation
                } else {
                    listed.incarnation - 1
                });
            }
            Event::Forgotten { .. } => {
                seen.reported = Reported::Nothing;
                seen.gone_at = None;
                seen.incarnation = 0;
            }
            Event::Updated { .. }
            | Event::NameConflict { .. }
            | Event::AddressConflict { .. }
            | Event::User(_) => {}
        }
    }

    /// Compares a node's member list with the events that it has reported, and with the copy.
    pub(super) fn compare_with(&mut self, cluster: &Cluster) -> Verdict {
        let count = cluster.swim.members().count();
        if self.copy.len() != count {
            return Err(format!("{count} members, {} are read", self.copy.len()));
        }

        let me = &cluster.swim.me().record.node;
        let mut listed = 0;
        for view in cluster.swim.members() {
            let name = &view.record.record.node;
            if self.copy.get(name) != Some(&Row::of(&view)) {
                return Err(format!("{name} changed and does not say so"));
            }

            if name == me {
                check_own_entry(&view)?;
            } else if self.compare_entry(&view)? != Reported::Nothing {
                listed += 1;
            }
        }

        let reported = self
            .seen
            .iter()
            .filter(|seen| seen.reported != Reported::Nothing)
            .count();
        if reported != listed {
            return Err(format!(
                "{reported} members were told, {listed} of them are known"
            ));
        }
        Ok(())
    }

    /// Returns what the node has reported about the member.
    fn compare_entry(&mut self, view: &MemberView<'_>) -> Result<Reported, String> {
        let name = &view.record.record.node;
        let incarnation = view.record.record.incarnation;
        let Some(member) = index_of(name) else {
            return Err(format!("{name} is a member and nobody"));
        };

        let seen = self.seen_mut(member);
        if incarnation < seen.incarnation {
            return Err(format!(
                "{name} falls from incarnation {} to {incarnation}",
                seen.incarnation
            ));
        }
        seen.incarnation = incarnation;

        if !seen.reported.agrees_with(view.status) {
            return Err(format!(
                "{name} is {} and was told {:?}",
                view.status, seen.reported
            ));
        }
        Ok(seen.reported)
    }
}

fn check_own_entry(view: &MemberView<'_>) -> Verdict {
    let expected = if view.record.record.left {
        MemberStatus::Left
    } else {
        MemberStatus::Alive
    };
    if view.status != expected {
        return Err(format!("is {} for itself", view.status));
    }
    Ok(())
}

/// What the member list says when an event is reported. The list may be ahead of the event: a
/// member can leave, return and be forgotten in one step.
#[derive(Clone, Copy)]
struct Listed {
    incarnation: u64,
    is_left: bool,
    /// Whether the member's own record says that it has left.
    says_left: bool,
    is_tombstone: bool,
}

impl Listed {
    fn of(cluster: &Cluster, name: &NodeId) -> Self {
        match cluster.swim.member(name) {
            Some(view) => Self {
                incarnation: view.record.record.incarnation,
                is_left: view.status == MemberStatus::Left,
                says_left: view.record.record.left,
                is_tombstone: !view.status.is_here(),
            },
            None => Self {
                incarnation: 0,
                is_left: true,
                says_left: false,
                is_tombstone: false,
            },
        }
    }
}

impl Simulation {
    pub(super) fn check_member_event(&mut self, node: usize, event: &Event) -> Verdict {
        let now = self.now();
        let name = subject_of(event);
        let Some(member) = self.node_named(name) else {
            return Err(format!("an event names {name}, which is nobody"));
        };
        let process = self.observed_mut(node);
        let listed = Listed::of(&process.cluster, name);
        let seen = *process.observer.members.seen_mut(member);

        check_order(event, seen.reported)?;
        let is_guest = self.runs_as_guest(node);
        match event {
            // A guest follows the members, who may change their minds or differ.
            Event::Up { .. } if is_guest => {}
            Event::Dead { by, .. } if is_guest => self.check_death_at_guest(node, member, by)?,
            Event::Left { by: None, .. } if is_guest && !listed.is_tombstone => {}

            Event::Up { .. } => check_return(now, name, &seen, listed)?,
            Event::Dead { .. } => {
                self.check_death(node, member, &seen)?;
                self.truth.on_declared_dead(member);
            }
            Event::Left { by: None, .. } => self.check_own_leave(member, name, listed)?,
            Event::Left { by: Some(by), .. } => self.check_forced_leave(name, by, seen.reported)?,
            _ => {}
        }

        self.observed_mut(node)
            .observer
            .members
            .on_event(now, member, event, listed);
        Ok(())
    }

    fn check_own_leave(&self, member: usize, name: &NodeId, listed: Listed) -> Verdict {
        // A guest leaves with its connection, and a member when a guest takes its name. Both are
        // forgotten in the same step.
        if self.truth.has_been_guest(member) && !listed.is_tombstone {
            return Ok(());
        }

        let has_signed = self.truth.has_left(member) || self.nodes[member].is_hostile;
        if !has_signed || (listed.is_left && !listed.says_left) {
            return Err(format!("{name} left without saying so"));
        }
        Ok(())
    }

    fn check_forced_leave(&self, name: &NodeId, by: &NodeId, reported: Reported) -> Verdict {
        if reported != Reported::Dead || !self.truth.was_forced_out(name, by) {
            return Err(format!("{name} forced out by {by} when {reported:?}"));
        }
        Ok(())
    }
}

fn subject_of(event: &Event) -> &NodeId {
    match event {
        Event::Up { node }
        | Event::Suspect { node, .. }
        | Event::Alive { node }
        | Event::Dead { node, .. }
        | Event::Left { node, .. }
        | Event::Updated { node, .. }
        | Event::Forgotten { node }
        | Event::AddressConflict { node, .. }
        | Event::NameConflict { node, .. } => node,
        Event::User(event) => &event.origin,
    }
}

/// Checks that an event may follow the `last` one about its member.
fn check_order(event: &Event, last: Reported) -> Verdict {
    let (what, may_follow) = match event {
        Event::Up { .. } => ("Up", !last.is_living()),
        Event::Suspect { .. } => ("Suspect", last == Reported::Up),
        Event::Alive { .. } => ("Alive", last == Reported::Suspect),
        Event::Dead { .. } => ("Dead", last == Reported::Suspect),
        Event::Left { .. } => ("Left", last.is_living() || last == Reported::Dead),
        Event::Updated { .. } => ("Updated", last == Reported::Up),
        Event::Forgotten { .. } => ("Forgotten", !last.is_living()),
        // A node may also report a conflict with a process that has ended. User events have their
        // own rules.
        Event::NameConflict { .. } | Event::AddressConflict { .. } | Event::User(_) => {
            return Ok(());
        }
    };

    if !may_follow {
        return Err(format!("{what} of {} after {last:?}", subject_of(event)));
    }
    Ok(())
}

/// Checks that a member that was gone returns with a higher incarnation.
fn check_return(now: Duration, name: &NodeId, seen: &Seen, listed: Listed) -> Verdict {
    let Some(gone_at) = seen.gone_at else {
        return Ok(());
    };

    // A member can leave, return and leave again in the same step. The list then shows the record
    // of the second leave for all three events, so the first leave and the return seem to have the
    // same incarnation.
    let is_between_leaves = listed.is_left && seen.left_at == Some(now);
    let incarnation = listed.incarnation;
    if incarnation > gone_at || (incarnation == gone_at && is_between_leaves) {
        return Ok(());
    }
    Err(format!(
        "{name} is back at incarnation {incarnation}, gone at {gone_at}"
    ))
}
