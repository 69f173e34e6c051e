//! Passes orders on over one connection.
//!
//! Each end offers the ids of its orders, a page at a time and in the order in which it has got
//! them. The peer answers each offer with the ids that it wants, and gets those orders before the
//! next offer. So a new order costs the same however many there are, and at most one page is in
//! flight. If the digests in the two HELLOs are equal, the offers begin with the next new order.
//!
//! No order is offered twice, so the exchange also ends between nodes that trust different CAs. A
//! node whose CAs change asks its peers to begin again.

use std::collections::BTreeSet;

use super::Orders;
use crate::wire::{
    control::Control,
    orders::{Audience, Id, MAX_IDS, Offer, read_ids, write_ids},
};

/// The size of the orders that answer one frame. A connection closes with five times as much in its
/// control stream.
const PAGE_BYTES: usize = 48 << 10;

/// One end of a connection.
#[derive(Debug)]
pub struct Exchange {
    audience: Audience,
    /// The position of the first order that this end has not offered.
    next: u64,
    /// The peer has all orders before this position, unless it refuses them.
    confirmed: u64,
    /// The offer that the peer has not answered.
    offered: Option<Vec<Id>>,
    /// True if the peer may wait to hear that there is nothing to offer.
    owes_offer: bool,
    /// True until this end has the orders that the peer had at the handshake.
    is_receiving: bool,
    epoch: u64,
}

impl Exchange {
    /// Begins with a peer that has shown this digest in its HELLO. The audience is
    /// [`Audience::All`] if one of the two ends is a guest.
    pub fn new(orders: &Orders, audience: Audience, peer_digest: u64) -> Self {
        let is_equal = peer_digest == orders.digest(audience);
        let next = if is_equal { orders.next_position } else { 0 };
        Self {
            audience,
            next,
            confirmed: next,
            offered: None,
            // The peer may have seen an earlier digest of this node.
            owes_offer: orders.next_position > 0,
            is_receiving: !is_equal && peer_digest != 0,
            epoch: orders.epoch,
        }
    }

    /// Returns the frames to send after the handshake, and after each change of the orders.
    pub fn poll(&mut self, orders: &Orders) -> Vec<Control> {
        let mut frames = Vec::new();
        if std::mem::replace(&mut self.epoch, orders.epoch) != orders.epoch {
            frames.push(Control::OfferAgain(true));
        }
        if self.offered.is_some() {
            return frames;
        }

        let offer = self.offer(orders, Vec::new());
        if std::mem::take(&mut self.owes_offer) || !offer.ids.is_empty() {
            frames.push(Control::Offer(offer));
        } else {
            self.offered = None;
            self.confirmed = self.confirmed.max(self.next);
        }
        frames
    }

    /// Offers `ids`, and as many further ones as fit.
    fn offer(&mut self, orders: &Orders, mut ids: Vec<Id>) -> Offer {
        let mut rest = orders.log.range(self.next..);
        self.next = loop {
            match rest.next() {
                None => break orders.next_position,
                Some((position, _)) if ids.len() == MAX_IDS => break *position,
                Some((_, held)) if held.is_for(self.audience) => ids.push(held.id),
                Some(_) => {}
            }
        };

        let offer = Offer {
            ids: write_ids(&ids),
            is_last: self.next == orders.next_position,
        };
        self.offered = Some(ids);
        offer
    }

    /// Returns the answer to an offer. It confirms the earlier orders, so the caller must have
    /// acted on them.
    pub fn handle_offer(&mut self, orders: &Orders, offer: &Offer) -> Control {
        let mut wanted = read_ids(&offer.ids).unwrap_or_default();
        wanted.retain(|id| !orders.holds(*id));
        wanted.truncate(MAX_IDS);
        if offer.is_last && wanted.is_empty() {
            self.is_receiving = false;
        }
        Control::Want(write_ids(&wanted))
    }

    /// Returns the frames that follow the answer to an offer. The peer gets only what it was
    /// offered.
    pub fn handle_want(&mut self, orders: &Orders, wanted: &[u8]) -> Vec<Control> {
        let Some(mut ids) = self.offered.take() else {
            return Vec::new();
        };
        let wanted = read_ids(wanted).unwrap_or_default();
        if wanted.is_empty() {
            self.confirmed = self.confirmed.max(self.next);
            // Orders that the peer does not get may be all that is left.
            self.owes_offer |= self.next < orders.next_position;
            return self.poll(orders);
        }

        let wanted = BTreeSet::from_iter(wanted);
        ids.retain(|id| wanted.contains(id));
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut unsent = Vec::new();
        for id in ids {
            if bytes >= PAGE_BYTES {
                unsent.push(id);
            } else if let Some(position) = orders.ids.get(&id) {
                let held = &orders.log[position];
                bytes += held.bytes();
                frames.push(Control::Order(held.signed.clone()));
            }
        }
        frames.push(Control::Offer(self.offer(orders, unsent)));
        frames
    }

    /// Returns the frames for a peer that wants to be offered all orders again.
    pub fn handle_offer_again(&mut self, orders: &Orders) -> Vec<Control> {
        self.next = 0;
        self.poll(orders)
    }

    /// Returns true if the peer has confirmed all orders of this node.
    pub fn is_confirmed(&self, orders: &Orders) -> bool {
        self.confirmed == orders.next_position
    }

    /// Returns true until this node has the orders that the peer had at the handshake.
    pub fn is_receiving(&self) -> bool {
        self.is_receiving
    }
}
