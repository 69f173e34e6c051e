//! The *roll*: the members of which more than half must answer. Each has a *seat* on it.
//!
//! This file keeps the seats, and counts who answers. `calls` changes the roll with a majority, and
//! `seniority` decides between two rolls.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::names::NodeId;

/// How long a node that has just got its majority waits for the missing members. A member that
/// hears of this node dials it within 4 s, and a handshake may take 5 s.
pub(super) const RECOVERY: Duration = Duration::from_secs(10);

/// The wait is a second longer for each so many seats, because hundreds of members that return
/// together arrive by many syncs.
const SEATS_PER_SECOND: usize = 50;

/// What this node hears of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Voice {
    /// It has answered the latest ping.
    Heard,
    Pinged,
    /// It is alive, and has neither a connection nor a ping yet.
    Unasked,
    /// It is alive by gossip, but does not answer this node.
    Silent,
    Suspect,
    Dead,
    /// This node knows only its name.
    Unknown,
    /// It has left, or a guest has its name.
    Left,
}

impl Voice {
    pub(super) fn may_answer(self) -> bool {
        matches!(self, Self::Heard | Self::Pinged | Self::Unasked)
    }

    pub(super) fn is_living(self) -> bool {
        !matches!(self, Self::Dead | Self::Unknown | Self::Left)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    voice: Voice,
    has_seat: bool,
}

/// The number of some members, by whether they have a seat.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Votes {
    pub(super) seated: usize,
    pub(super) unseated: usize,
}

impl Votes {
    pub(super) fn total(self) -> usize {
        self.seated + self.unseated
    }

    fn share_of(&mut self, entry: Entry) -> &mut usize {
        if entry.has_seat {
            &mut self.seated
        } else {
            &mut self.unseated
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::cluster) struct Roll {
    /// Those with a seat, the living, and the dead.
    members: BTreeMap<NodeId, Entry>,
    /// By voice, so that an answer takes the same time in a cluster of any size.
    votes: [Votes; Voice::Left as usize + 1],
    /// The members that have a seat, and are not listed as living.
    missing: BTreeSet<NodeId>,
    /// As of the last review.
    pub(super) has_majority: bool,
    /// For how much more time with a majority the missing members keep their seats.
    pub(super) recovery: Duration,
    /// True if those that are missing now have got that time. Losing the majority again does not
    /// renew it.
    has_granted_recovery: bool,
}

impl Roll {
    pub(in crate::cluster) fn missing(&self) -> &BTreeSet<NodeId> {
        &self.missing
    }

    /// Returns the number of members that are alive by gossip, but that this node cannot reach.
    pub(in crate::cluster) fn unreachable(&self) -> usize {
        self.votes(&[Voice::Silent]).total()
    }

    pub(in crate::cluster) fn has_seat(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|entry| entry.has_seat)
    }

    pub(in crate::cluster) fn seats(&self) -> impl Iterator<Item = &NodeId> {
        let members = self.members.iter();
        members.filter(|(_, it)| it.has_seat).map(|(node, _)| node)
    }

    pub(super) fn seat_count(&self) -> usize {
        self.votes.iter().map(|votes| votes.seated).sum()
    }

    pub(super) fn voice(&self, node: &NodeId) -> Option<Voice> {
        Some(self.members.get(node)?.voice)
    }

    pub(super) fn with_voice(&self, voices: &[Voice]) -> impl Iterator<Item = &NodeId> {
        self.members
            .iter()
            .filter(|(_, entry)| voices.contains(&entry.voice))
            .map(|(node, _)| node)
    }

    pub(super) fn votes(&self, voices: &[Voice]) -> Votes {
        let mut sum = Votes::default();
        for voice in voices {
            sum.seated += self.votes[*voice as usize].seated;
            sum.unseated += self.votes[*voice as usize].unseated;
        }
        sum
    }

    /// Returns the members that answer. A node keeps its majority until members fail to answer, but
    /// it gains one only by answers.
    pub(super) fn answering(&self) -> Votes {
        if self.has_majority {
            self.votes(&[Voice::Heard, Voice::Pinged, Voice::Unasked])
        } else {
            self.votes(&[Voice::Heard])
        }
    }

    /// Members without a seat only break a tie, so they cannot turn a minority into a majority. On
    /// an empty roll, this node does that itself.
    pub(super) fn is_majority(&self, votes: Votes) -> bool {
        2 * votes.seated + votes.unseated.min(1) > self.seat_count()
    }

    pub(super) fn update_majority(&mut self) {
        self.has_majority = self.is_majority(self.answering());

        // Suspicions from the time of a cut can end in deaths just after it.
        if self.missing.is_empty() && self.votes(&[Voice::Suspect]).seated == 0 {
            self.recovery = Duration::ZERO;
            self.has_granted_recovery = false;
        } else if !self.has_majority && !self.has_granted_recovery {
            self.begin_recovery();
        }
    }

    fn begin_recovery(&mut self) {
        let more = self.seat_count() / SEATS_PER_SECOND;
        self.recovery = RECOVERY + Duration::from_secs(more as u64);
        self.has_granted_recovery = true;
    }

    /// Returns false if the member had this voice before. One that leaves gives up its seat.
    pub(super) fn set_voice(&mut self, node: &NodeId, voice: Voice) -> bool {
        if self.voice(node) == Some(voice) {
            return false;
        }

        let has_seat = self.has_seat(node) && voice != Voice::Left;
        let is_newly_missing = self.set(node, Entry { voice, has_seat });
        if is_newly_missing && !self.has_majority {
            self.begin_recovery();
        }
        true
    }

    pub(super) fn seat(&mut self, node: &NodeId, voice: Voice) {
        let has_seat = true;
        if self.set(node, Entry { voice, has_seat }) {
            self.begin_recovery();
        }
    }

    /// Returns false if the member had no seat.
    pub(super) fn unseat(&mut self, node: &NodeId) -> bool {
        let Some(&Entry { voice, has_seat }) = self.members.get(node) else {
            return false;
        };
        self.set(
            node,
            Entry {
                voice,
                has_seat: false,
            },
        );
        has_seat
    }

    /// Returns true if the member is missing now, and was not before.
    fn set(&mut self, node: &NodeId, entry: Entry) -> bool {
        let is_kept = entry.has_seat || !matches!(entry.voice, Voice::Unknown | Voice::Left);
        let before = if is_kept {
            *self.votes[entry.voice as usize].share_of(entry) += 1;
            self.members.insert(node.clone(), entry)
        } else {
            self.members.remove(node)
        };
        if let Some(before) = before {
            *self.votes[before.voice as usize].share_of(before) -= 1;
        }

        if entry.has_seat && !entry.voice.is_living() {
            return self.missing.insert(node.clone());
        }
        self.missing.remove(node);
        false
    }
}
