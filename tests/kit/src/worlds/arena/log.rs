//! The changes of members that nodes have reported to their applications.

use std::time::Duration;

use nodosum::unversioned::membership;

use super::{Arena, node::node_named, time::PackedTime};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Up,
    Suspect,
    Alive,
    Dead,
    Left,
    Updated,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub(crate) kind: ChangeKind,
    /// The time since the log was started.
    pub(crate) after: Duration,
    pub(crate) observer: usize,
    pub(crate) member: usize,
}

/// A [`Change`] in less space.
struct Entry {
    kind: ChangeKind,
    after: PackedTime,
    observer: u32,
    member: u32,
}

/// It is off at first, because a large cluster reports millions of changes while it forms.
#[derive(Default)]
pub(crate) struct Log {
    started_at: Option<Duration>,
    entries: Vec<Entry>,
}

impl Log {
    /// Returns the changes in the order in which they happened.
    pub(crate) fn changes(&self) -> impl Iterator<Item = Change> {
        self.entries.iter().map(|entry| Change {
            kind: entry.kind,
            after: entry.after.get(),
            observer: entry.observer as usize,
            member: entry.member as usize,
        })
    }

    /// Returns the changes in which a node has declared a member dead.
    pub(crate) fn deaths(&self) -> impl Iterator<Item = Change> {
        self.changes()
            .filter(|change| change.kind == ChangeKind::Dead)
    }

    /// Returns when nodes have reported this change of any of `members`.
    pub(crate) fn times(&self, kind: ChangeKind, members: &[usize]) -> Vec<Duration> {
        self.entries
            .iter()
            .filter(|entry| entry.kind == kind && members.contains(&(entry.member as usize)))
            .map(|entry| entry.after.get())
            .collect()
    }

    /// Counts how often a member was declared dead that is not among `crashed`.
    pub(crate) fn false_positives(&self, crashed: &[usize]) -> usize {
        self.deaths()
            .filter(|death| !crashed.contains(&death.member))
            .count()
    }

    pub(super) fn record(&mut self, now: Duration, observer: usize, event: &membership::Event) {
        let Some(started_at) = self.started_at else {
            return;
        };

        let (kind, member) = match event {
            membership::Event::Up { node } => (ChangeKind::Up, node),
            membership::Event::Suspect { node, .. } => (ChangeKind::Suspect, node),
            membership::Event::Alive { node } => (ChangeKind::Alive, node),
            membership::Event::Dead { node, .. } => (ChangeKind::Dead, node),
            membership::Event::Left { node, .. } => (ChangeKind::Left, node),
            membership::Event::Updated { node, .. } => (ChangeKind::Updated, node),
            membership::Event::Forgotten { .. }
            | membership::Event::NameConflict { .. }
            | membership::Event::AddressConflict { .. }
            | membership::Event::User(_) => return,
        };

        self.entries.push(Entry {
            kind,
            after: PackedTime::new(now - started_at),
            observer: observer as u32,
            member: node_named(member.as_str()) as u32,
        });
    }
}

impl Arena {
    /// Starts an empty log.
    pub(crate) fn start_log(&mut self) {
        self.log = Log {
            started_at: Some(self.now()),
            entries: Vec::new(),
        };
    }

    pub(crate) fn stop_log(&mut self) {
        self.log = Log::default();
    }
}
