//! Records what really happened, so that the views of the nodes can be compared with it.

use std::collections::{BTreeMap, BTreeSet};

use nodosum::{
    BootId, NodeId,
    unversioned::{membership::ForcedLeave, wire::record::Record},
};

use super::Verdict;

#[derive(Default)]
pub(crate) struct Truth {
    nodes: BTreeMap<usize, History>,
    /// For each member, those that have forced it out.
    forced_out_by: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

#[derive(Default)]
struct History {
    /// The ids of all processes of the node.
    boots: Vec<BootId>,
    /// The incarnation of the last record that the current process has signed.
    incarnation: u64,
    /// All signed records, by incarnation and process.
    records: BTreeMap<(u64, BootId), Record>,
    has_left: bool,
    was_declared_dead: bool,
}

impl Truth {
    /// Notes that a node has started a process with this record.
    pub(crate) fn on_started(&mut self, node: usize, record: &Record) {
        let history = self.nodes.entry(node).or_default();
        history.boots.push(record.boot);
        history.incarnation = record.incarnation;
        history
            .records
            .insert((record.incarnation, record.boot), record.clone());
    }

    pub(crate) fn on_signed(&mut self, node: usize, record: &Record) -> Verdict {
        let history = self.nodes.entry(node).or_default();
        let incarnation = record.incarnation;
        if incarnation <= history.incarnation {
            return Err(format!(
                "signs incarnation {incarnation} after {}",
                history.incarnation
            ));
        }
        history.incarnation = incarnation;
        if record.left {
            history.has_left = true;
        }

        let earlier = history
            .records
            .insert((incarnation, record.boot), record.clone());
        if earlier.is_some_and(|earlier| earlier != *record) {
            return Err(format!("two contents at incarnation {incarnation}"));
        }
        Ok(())
    }

    pub(crate) fn on_forced(&mut self, forced: &ForcedLeave) {
        let issuers = self.forced_out_by.entry(forced.node.clone()).or_default();
        issuers.insert(forced.issuer.clone());
    }

    /// Returns the id of a node's process. `life` is the number of the process, starting with 1.
    pub(crate) fn boot_of(&self, node: usize, life: u32) -> BootId {
        self.nodes[&node].boots[life as usize - 1]
    }

    /// Returns one of the records that a node has signed. `number` selects the record and can have
    /// any value.
    pub(crate) fn some_record(&self, node: usize, number: u64) -> Option<Record> {
        let records = &self.nodes.get(&node)?.records;
        let index = number.checked_rem(records.len() as u64)?;
        records.values().nth(index as usize).cloned()
    }

    pub(super) fn has_left(&self, node: usize) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|history| history.has_left)
    }

    pub(super) fn has_been_guest(&self, node: usize) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|history| history.records.values().any(|record| record.guest))
    }

    pub(crate) fn has_been_member(&self, node: usize) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|history| history.records.values().any(|record| !record.guest))
    }

    pub(crate) fn is_guest(&self, node: usize, boot: BootId) -> bool {
        self.nodes.get(&node).is_some_and(|history| {
            let mut records = history.records.values();
            records.any(|record| record.boot == boot && record.guest)
        })
    }

    /// Notes that a member has reported the death of `node`.
    pub(super) fn on_declared_dead(&mut self, node: usize) {
        self.nodes.entry(node).or_default().was_declared_dead = true;
    }

    /// Returns true if a member has a reason to list `node` as dead. It does that also with a
    /// process that it has forgotten, and of which it hears again.
    pub(super) fn may_be_listed_dead(&self, node: usize) -> bool {
        let was_declared_dead = self.nodes.get(&node).is_some_and(|it| it.was_declared_dead);
        was_declared_dead || self.has_left(node) || self.has_been_guest(node)
    }

    pub(super) fn was_forced_out(&self, member: &NodeId, by: &NodeId) -> bool {
        self.forced_out_by
            .get(member)
            .is_some_and(|issuers| issuers.contains(by))
    }
}
