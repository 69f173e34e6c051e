//! What waits to be sent on one connection, and how it is packed into frames.
//!
//! The queues hold names, not data. An offer and an answer are made from the newest version at the
//! moment at which there is room for them. So a slow peer costs little memory, and skips the
//! versions in between.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

use bytes::{Buf as _, Bytes};
use prost::Message;

use super::{MAX_OFFERS, delta::Replica, source::MAX_FETCHES};
use crate::{
    names::NodeId,
    wire::{
        control::MAX_CONTROL_BYTES,
        state::{Fetch, Offer, Part, StateFrame},
    },
};

/// The maximum number of frames that the peer has not acknowledged. The transport closes a
/// connection whose control stream is flooded, and these frames take at most half of that limit.
pub const WINDOW: u32 = 16;

/// The receiver acknowledges after half a window, so that frames still flow while the
/// acknowledgement is in flight.
const ACKNOWLEDGE_EVERY: u32 = WINDOW / 2;

/// More than the largest offer or fetch needs, together with the frame's own fields.
const ITEM_BYTES: usize = 160;

/// Items are added to a frame while it is smaller than this.
const FRAME_BYTES: usize = MAX_CONTROL_BYTES - ITEM_BYTES;

/// More than the tag and the lengths of an item need.
const FRAMING_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct Outgoing {
    /// The nodes whose maps have changed since their last offer.
    unoffered: BTreeSet<NodeId>,
    /// True if `unoffered` may be sent.
    is_released: bool,
    /// The offers that are being sent. New changes wait in `unoffered`, so that they cannot starve
    /// these.
    offering: BTreeSet<NodeId>,
    is_first_list: bool,
    fetches: VecDeque<Fetch>,
    /// The peer's fetches whose answers have not begun.
    asked: VecDeque<Fetch>,
    /// The rest of the answer that has begun.
    answer: Option<VecDeque<Bytes>>,
    in_flight: u32,
    unacknowledged: u32,
}

impl Outgoing {
    /// Begins with offers of the maps of `nodes`.
    pub(super) fn new(nodes: BTreeSet<NodeId>) -> Self {
        Self {
            unoffered: BTreeSet::new(),
            is_released: false,
            offering: nodes,
            is_first_list: true,
            fetches: VecDeque::new(),
            asked: VecDeque::new(),
            answer: None,
            in_flight: 0,
            unacknowledged: 0,
        }
    }

    /// Notes that the peer needs a new offer for `node`. It is sent after the next
    /// [`release`](Self::release).
    pub(super) fn note_changed(&mut self, node: &NodeId) {
        // Only a peer that has stopped acknowledging can collect more names than there are members.
        if self.unoffered.len() < MAX_OFFERS {
            self.unoffered.insert(node.clone());
        }
    }

    pub(super) fn awaits_release(&self) -> bool {
        !self.unoffered.is_empty() && !self.is_released
    }

    pub(super) fn release(&mut self) {
        self.is_released = true;
    }

    pub(super) fn push_fetch(&mut self, fetch: Fetch) {
        self.fetches.push_back(fetch);
    }

    /// Returns the number of fetches that have not been sent yet, and that the peer therefore
    /// cannot answer.
    pub(super) fn unsent_fetches(&self) -> usize {
        self.fetches.len()
    }

    /// Queues a fetch of the peer. Returns false if the peer has too many open.
    pub(super) fn handle_fetch(&mut self, fetch: Fetch) -> bool {
        if self.asked.len() >= MAX_FETCHES {
            return false;
        }
        self.asked.push_back(fetch);
        true
    }

    /// Does the accounting of both windows for a frame of the peer.
    pub(super) fn count_received(&mut self, frame: &StateFrame) {
        self.in_flight = self.in_flight.saturating_sub(frame.acknowledged);
        if frame.has_content() {
            self.unacknowledged = self.unacknowledged.saturating_add(1);
        }
    }

    pub(super) fn next_frame(
        &mut self,
        replicas: &BTreeMap<NodeId, Replica>,
    ) -> Option<StateFrame> {
        let mut frame = StateFrame::default();
        if self.in_flight < WINDOW {
            let mut used = 0;
            self.pack_fetches(&mut frame, &mut used);
            self.pack_offers(&mut frame, &mut used, replicas);
            self.pack_answers(&mut frame, &mut used, replicas);
        }

        if frame.has_content() {
            self.in_flight += 1;
        } else if self.unacknowledged < ACKNOWLEDGE_EVERY {
            return None;
        }
        frame.acknowledged = mem::take(&mut self.unacknowledged);
        Some(frame)
    }

    fn pack_fetches(&mut self, frame: &mut StateFrame, used: &mut usize) {
        while *used < FRAME_BYTES
            && let Some(fetch) = self.fetches.pop_front()
        {
            *used += framed_bytes(&fetch);
            frame.fetches.push(fetch);
        }
    }

    fn pack_offers(
        &mut self,
        frame: &mut StateFrame,
        used: &mut usize,
        replicas: &BTreeMap<NodeId, Replica>,
    ) {
        // Offers must not starve the answers.
        let is_answering = self.answer.is_some() || !self.asked.is_empty();
        let limit = if is_answering {
            FRAME_BYTES / 2
        } else {
            FRAME_BYTES
        };

        while *used < limit {
            if self.offering.is_empty() && mem::take(&mut self.is_first_list) {
                frame.ends_first_offers = true;
            }
            if self.offering.is_empty() && mem::take(&mut self.is_released) {
                self.offering = mem::take(&mut self.unoffered);
            }
            let Some(node) = self.offering.pop_first() else {
                return;
            };

            let offer = offer(&node, replicas.get(&node));
            *used += framed_bytes(&offer);
            frame.offers.push(offer);
        }
    }

    fn pack_answers(
        &mut self,
        frame: &mut StateFrame,
        used: &mut usize,
        replicas: &BTreeMap<NodeId, Replica>,
    ) {
        while *used < FRAME_BYTES {
            if self.answer.is_none() {
                self.answer = self.asked.pop_front().map(|it| answer(&it, replicas));
            }
            let Some(pieces) = &mut self.answer else {
                return;
            };

            let part = Part {
                bytes: take_bytes(pieces, FRAME_BYTES - *used),
                is_last: pieces.is_empty(),
            };
            if part.is_last {
                self.answer = None;
            }
            *used += framed_bytes(&part);
            frame.parts.push(part);
        }
    }
}

fn framed_bytes(item: &impl Message) -> usize {
    item.encoded_len() + FRAMING_BYTES
}

fn offer(node: &NodeId, replica: Option<&Replica>) -> Offer {
    let node = node.to_string();
    let Some(replica) = replica else {
        return Offer {
            node,
            ..Offer::default()
        };
    };
    Offer {
        node,
        boot: replica.boot.0.to_vec(),
        version: replica.map.version(),
        bytes: u32::try_from(replica.map.bytes()).expect("a map is small"),
        keys: u32::try_from(replica.map.keys()).expect("a map is small"),
    }
}

fn answer(fetch: &Fetch, replicas: &BTreeMap<NodeId, Replica>) -> VecDeque<Bytes> {
    match replicas.get(fetch.node.as_str()) {
        Some(replica) if fetch.boot == replica.boot.0 && replica.map.version() > fetch.base => {
            replica.delta(fetch.base)
        }
        _ => VecDeque::new(),
    }
}

/// Removes at most `max` bytes from the front of `pieces`.
fn take_bytes(pieces: &mut VecDeque<Bytes>, max: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.front_mut() {
        let length = piece.len().min(max - bytes.len());
        bytes.extend_from_slice(&piece[..length]);
        piece.advance(length);
        if !piece.is_empty() {
            break;
        }
        pieces.pop_front();
    }
    bytes
}
