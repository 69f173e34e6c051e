//! The events that wait for gossip, and their share of each datagram.
//!
//! Events have their own queue. The maximum number of transmissions is the same for
//! an event and for a piece of membership news. The events with the fewest transmissions go first,
//! and among these, the oldest. If membership news is also waiting, each datagram gives the events
//! a credit: a quarter of the datagram's size. An event that is larger than this credit waits until
//! the credits of several datagrams are enough (deficit round robin, Shreedhar and Varghese 1995).
//! Events also get the space that membership news does not use. So neither queue can block the
//! other.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::{
    membership::{message::MAX_EVENTS, spreading::MAX_PASSED_OVER},
    names::NodeId,
};

/// The maximum number of this node's own events that wait to be gossiped, and so the largest burst.
/// At this limit, a new event replaces one that gossip has sent `MIN_OWN_TRANSMITS` times, or else
/// is refused. For a high sustained rate, send messages through an [`App`](crate::App) instead.
pub const MAX_OWN_PENDING: usize = 1_024;

/// The maximum number of queued events from one other node. If that node exceeds the limit, the
/// queue drops one of that node's events: the one that has been sent most often.
pub(super) const MAX_PENDING_PER_ORIGIN: usize = MAX_OWN_PENDING;

/// The maximum number of events in the gossip queue, from all nodes together (at most 2 MiB). If
/// the queue is full, another node's new event replaces a queued one. This node's own events are
/// added even then.
pub const MAX_PENDING: usize = 2 * MAX_PENDING_PER_ORIGIN;

/// Events and membership news compete for room in gossip datagrams. If both are waiting, events get
/// `1 / SHARE` of the bytes on average.
const SHARE: usize = 4;

/// An event in the queue.
#[derive(Debug)]
pub(super) struct Piece {
    origin: NodeId,
    encoded: Vec<u8>,
}

/// The sort key of an event in `EventQueue`. This node sends the lowest rank first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    transmits: u32,
    serial: u64,
}

/// The events that this node is going to send.
#[derive(Debug, Default)]
pub(in crate::membership) struct EventQueue {
    pub(super) pieces: BTreeMap<Rank, Piece>,
    serial: u64,
    /// How many bytes of events may go into the next datagram ahead of membership news. Unused
    /// credit carries over to later datagrams.
    credit: usize,
}

impl EventQueue {
    pub(super) fn count_of(&self, origin: &NodeId) -> usize {
        self.pieces
            .values()
            .filter(|piece| piece.origin == *origin)
            .count()
    }

    /// Returns how often this node has sent the most sent of the queued events of `origin`.
    pub(super) fn most_transmits(&self, origin: &NodeId) -> u32 {
        self.pieces
            .iter()
            .rfind(|(_, piece)| piece.origin == *origin)
            .map_or(0, |(rank, _)| rank.transmits)
    }

    pub(super) fn push(&mut self, origin: NodeId, encoded: Vec<u8>) {
        self.serial += 1;
        let piece = Piece { origin, encoded };
        self.pieces.insert(
            Rank {
                transmits: 0,
                serial: self.serial,
            },
            piece,
        );
    }

    /// Makes room in the queue for a new event of `origin`. Removes and returns an older event if
    /// the queue is full or has too many events of `origin`. Otherwise returns `None`.
    pub(super) fn make_room(&mut self, origin: &NodeId, me: &NodeId) -> Option<Piece> {
        let crowded = if self.count_of(origin) >= MAX_PENDING_PER_ORIGIN {
            origin.clone()
        } else if origin != me && self.pieces.len() >= MAX_PENDING {
            self.busiest_but(me)?
        } else {
            return None;
        };

        let most_sent = self
            .pieces
            .iter()
            .filter(|(_, piece)| piece.origin == crowded)
            .map(|(rank, _)| *rank)
            .max_by_key(|rank| (rank.transmits, Reverse(rank.serial)))?;
        self.pieces.remove(&most_sent)
    }

    /// Returns the origin with the most events in the queue. Never returns this node, `me`.
    fn busiest_but(&self, me: &NodeId) -> Option<NodeId> {
        let mut counts = BTreeMap::<&NodeId, usize>::new();
        for piece in self.pieces.values().filter(|piece| piece.origin != *me) {
            *counts.entry(&piece.origin).or_default() += 1;
        }
        counts
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(origin, _)| origin.clone())
    }

    pub(in crate::membership) fn has_unsent(&self) -> bool {
        self.pieces
            .keys()
            .next()
            .is_some_and(|rank| rank.transmits == 0)
    }

    pub(in crate::membership) fn clear(&mut self) {
        self.pieces.clear();
    }

    pub(in crate::membership) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Appends events and membership news to a datagram. Calls `others` to append the membership
    /// news.
    pub(in crate::membership) fn fill_around(
        &mut self,
        out: &mut Vec<u8>,
        max_bytes: usize,
        max_transmits: u32,
        others: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut sent = Vec::new();
        // Events may use `credit` bytes before the membership news is added. Each datagram adds to
        // the credit. The cap of one datagram keeps events from saving up credit and then filling
        // several datagrams in a row.
        self.credit = (self.credit + max_bytes / SHARE).min(max_bytes);
        self.credit -= self.fill(out, max_bytes, self.credit, &mut sent);
        others(out);
        self.fill(out, max_bytes, max_bytes, &mut sent);
        for (mut rank, piece) in sent {
            rank.transmits += 1;
            if rank.transmits < max_transmits {
                self.pieces.insert(rank, piece);
            }
        }

        if self.is_empty() {
            self.credit = 0;
        }
    }

    /// Moves events from the queue to `sent`, and appends them to the datagram `out`. Adds at most
    /// `budget` bytes, and never makes the datagram larger than `max_bytes`. Returns the number of
    /// added bytes.
    fn fill(
        &mut self,
        out: &mut Vec<u8>,
        max_bytes: usize,
        budget: usize,
        sent: &mut Vec<(Rank, Piece)>,
    ) -> usize {
        let before = out.len();
        let mut passed_over = 0;
        let mut taken = Vec::new();
        for (rank, piece) in &self.pieces {
            let bytes = piece.encoded.len();
            let is_full = sent.len() + taken.len() == MAX_EVENTS || passed_over == MAX_PASSED_OVER;
            // Stops at the first event that exceeds `budget`. If smaller events could overtake it,
            // they would use up the budget in each datagram, and the large event might wait
            // forever.
            if is_full || out.len() - before + bytes > budget {
                break;
            }
            if out.len() + bytes > max_bytes {
                passed_over += 1;
                continue;
            }
            out.extend_from_slice(&piece.encoded);
            taken.push(*rank);
        }

        for rank in taken {
            sent.extend(self.pieces.remove_entry(&rank));
        }
        out.len() - before
    }
}
