//! The active faults that concern neither the network nor the life of a process.

use super::script::{Hostility, Kind};

#[derive(Default)]
pub(super) struct Conditions {
    /// In the order in which they began.
    active: Vec<Condition>,
}

struct Condition {
    act: usize,
    kind: Kind,
}

impl Conditions {
    pub(super) fn begin(&mut self, act: usize, kind: Kind) {
        self.active.push(Condition { act, kind });
    }

    pub(super) fn end(&mut self, act: usize) {
        self.active.retain(|condition| condition.act != act);
    }

    pub(super) fn is_active(&self, act: usize) -> bool {
        self.active.iter().any(|condition| condition.act == act)
    }

    /// Returns how often the send queues of a node are full, if an act fills them.
    pub(super) fn full_percent(&self, node: usize) -> Option<u64> {
        self.kinds()
            .filter_map(|kind| match *kind {
                Kind::Full {
                    node: full,
                    percent,
                } if full == node => Some(percent),
                _ => None,
            })
            .max()
    }

    pub(super) fn fails_to_sign(&self, node: usize) -> bool {
        self.kinds().any(|kind| *kind == Kind::Unsigned { node })
    }

    pub(super) fn fails_to_resolve(&self) -> bool {
        self.kinds().any(|kind| matches!(kind, Kind::NoNames))
    }

    pub(super) fn has_outsider(&self) -> bool {
        self.kinds()
            .any(|kind| matches!(kind, Kind::Hostile(Hostility::Outsider)))
    }

    /// Returns the node that attacks the others with a valid certificate, if there is one.
    pub(super) fn insider(&self) -> Option<usize> {
        self.kinds().find_map(|kind| match *kind {
            Kind::Hostile(Hostility::Insider(node)) => Some(node),
            _ => None,
        })
    }

    fn kinds(&self) -> impl Iterator<Item = &Kind> {
        self.active.iter().map(|condition| &condition.kind)
    }
}
