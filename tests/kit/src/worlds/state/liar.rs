//! A hostile member. It knows every version that was ever published, but cannot sign for others.

use std::sync::Arc;

use nodosum::{
    BootId, Bytes, NodeId,
    unversioned::{
        ConnectionId,
        state::{self, Map, Replica},
        wire::state::{Fetch, Offer, Part, StateFrame},
    },
};

use super::Simulation;
use crate::worlds::random::Draw as _;

const PART_BYTES: usize = 8_000;

impl Simulation {
    /// Reacts to a frame that has arrived at a liar. `victim` is the other end of the connection.
    pub(super) fn lie(&mut self, id: ConnectionId, victim: usize, frame: &StateFrame) {
        if !frame.has_content() {
            return;
        }
        let reply = self.outbid(&frame.offers);
        self.send(id, victim, reply);

        // Every third liar never answers.
        if id.0.is_multiple_of(3) {
            return;
        }
        for fetch in &frame.fetches {
            self.outcome.tally.count("lies");
            let answer = self.false_answer(fetch);
            for bytes in answer.chunks(PART_BYTES) {
                self.send(id, victim, frame_with_part(bytes, false));
            }
            self.send(id, victim, frame_with_part(&[], true));
        }
    }

    /// Returns a frame that offers any version and size of whatever the victim has.
    fn outbid(&mut self, offers: &[Offer]) -> StateFrame {
        let mut reply = StateFrame {
            ends_first_offers: true,
            acknowledged: 1,
            ..StateFrame::default()
        };
        for offer in offers.iter().filter(|offer| offer.version > 0) {
            let versions = [1, offer.version, offer.version.saturating_add(1), u64::MAX];
            reply.offers.push(Offer {
                version: self.rng.pick(&versions),
                bytes: self.rng.pick(&[0, offer.bytes, 1 << 20, u32::MAX]),
                ..offer.clone()
            });
        }
        reply
    }

    fn false_answer(&mut self, fetch: &Fetch) -> Vec<u8> {
        let boot = BootId::from_slice(&fetch.boot).expect("the victim is honest");
        let Some(versions) = self.published.get(&boot) else {
            return Vec::new();
        };
        let mut replica = versions[self.rng.index(versions.len())].clone();
        let newest = versions.last().expect("not empty");
        // Large values would only cost time here.
        if replica.map.bytes().max(newest.map.bytes()) > 2 * PART_BYTES {
            return Vec::new();
        }

        match self.rng.below(4) {
            0 => return Vec::new(),
            // A true version, which may be an old one.
            1 => {}
            // Other entries under the owner's head.
            2 => {
                replica = newest.clone();
                replica.map = Arc::new(without_first_key(&replica.map));
            }
            // Other entries under a head that fits them, with the signature of another head.
            _ => {
                let node = NodeId::new(&fetch.node).expect("the victim is honest");
                replica.map = Arc::new(with_forged_key(&newest.map));
                replica.head.payload = state::head(&node, boot, &replica.map);
            }
        }
        encode(&replica, fetch.base)
    }
}

fn frame_with_part(bytes: &[u8], is_last: bool) -> StateFrame {
    let bytes = bytes.to_vec();
    StateFrame {
        parts: vec![Part { bytes, is_last }],
        ..StateFrame::default()
    }
}

fn encode(replica: &Replica, base: u64) -> Vec<u8> {
    Vec::from(replica.delta(base)).concat()
}

fn without_first_key(map: &Map) -> Map {
    let first = map.scan("").next().map_or("none", |(key, _)| key);
    changed(map, first, None)
}

fn with_forged_key(map: &Map) -> Map {
    changed(map, "forged", Some(Bytes::new()))
}

fn changed(map: &Map, key: &str, value: Option<Bytes>) -> Map {
    let mut map = map.clone();
    let edit = map.prepare([(key.to_owned(), value)].into());
    map.commit(edit.expect("the map is small"));
    map
}
