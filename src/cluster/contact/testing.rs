//! What only simulations and test clusters need of contact.

use super::{joining::Joining, roll::Voice};
use crate::{cluster::Cluster, names::NodeId};

impl Cluster {
    /// Gives seats to all members, as if they had joined long ago. For simulations that begin with
    /// a formed cluster.
    pub fn assume_formed(&mut self) {
        let members = self.swim.members_without_guests();
        let members: Vec<NodeId> = members.map(|it| it.record.record.node.clone()).collect();
        if let Some(mut member) = self.as_member() {
            member.expect(&members);
            member.contact.roll.has_majority = true;
            member.contact.joining = Joining::over();
        }
    }

    /// Describes the roll, for the log of a simulation. A missing member has a question mark.
    pub fn describe_roll(&self) -> Option<String> {
        let roll = &self.role.contact()?.roll;
        let mut text = if roll.has_majority {
            "a majority of"
        } else {
            "a minority of"
        }
        .to_owned();
        for node in roll.seats() {
            let mark = if roll.missing().contains(node) {
                "?"
            } else {
                ""
            };
            text += &format!(" {node}{mark}");
        }
        Some(text)
    }

    /// Returns true if this node has a roll, and `node` is not on it.
    pub fn is_unseated(&self, node: &NodeId) -> bool {
        self.role
            .contact()
            .is_some_and(|contact| !contact.roll.has_seat(node))
    }

    /// Returns true if this node has a majority, and hears members that are not on its roll yet.
    pub(crate) fn has_seats_to_give(&self) -> bool {
        self.role.contact().is_some_and(|contact| {
            let roll = &contact.roll;
            let unseated = roll.votes(&[Voice::Heard, Voice::Pinged]).unseated;
            contact.joining.is_over() && roll.has_majority && unseated > 0
        })
    }
}
