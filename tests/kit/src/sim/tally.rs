//! Counts what has happened in a run or a campaign.

use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// What nodes have reported about members and connections.
    Transitions,
    /// How often each fault really had an effect.
    Faults,
    /// The steps of the script that began, such as a crash.
    Acts,
    /// Everything else.
    Counts,
    /// How often each rule was put to the test.
    Applied,
    /// How often each rule was not, because its conditions did not hold.
    Excused,
}

impl Group {
    pub const ALL: [Self; 6] = [
        Self::Transitions,
        Self::Faults,
        Self::Acts,
        Self::Counts,
        Self::Applied,
        Self::Excused,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Transitions => "transitions",
            Self::Faults => "faults",
            Self::Acts => "acts",
            Self::Counts => "counts",
            Self::Applied => "rules_applied",
            Self::Excused => "rules_excused",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally([BTreeMap<&'static str, u64>; Group::ALL.len()]);

impl Tally {
    pub(crate) fn add(&mut self, group: Group, name: &'static str, number: u64) {
        *self.0[group as usize].entry(name).or_default() += number;
    }

    pub(crate) fn transition(&mut self, name: &'static str) {
        self.add(Group::Transitions, name, 1);
    }

    pub(crate) fn fault(&mut self, name: &'static str) {
        self.add(Group::Faults, name, 1);
    }

    pub(crate) fn act(&mut self, name: &'static str) {
        self.add(Group::Acts, name, 1);
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        self.add(Group::Counts, name, 1);
    }

    pub(crate) fn applied(&mut self, rule: &'static str) {
        self.add(Group::Applied, rule, 1);
    }

    pub(crate) fn excused(&mut self, rule: &'static str) {
        self.add(Group::Excused, rule, 1);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for group in Group::ALL {
            for (name, number) in other.group(group) {
                self.add(group, name, *number);
            }
        }
    }

    pub fn group(&self, group: Group) -> &BTreeMap<&'static str, u64> {
        &self.0[group as usize]
    }

    pub fn get(&self, group: Group, name: &str) -> u64 {
        self.group(group).get(name).copied().unwrap_or(0)
    }
}
