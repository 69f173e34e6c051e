//! A hostile member. It knows every version that was ever published, but cannot sign for others.

use std::sync::Arc;

use nodosum::{
    BootId, Bytes, NodeId,
    state::{self, Map, Replica},
    unversioned::ConnectionId,
    wire::state::{Fetch, Offer, Part, StateFrame},
};

use super::world::{Item, Verdict, World, decode};

const PART_BYTES: usize = 8_000;

impl World {
    /// Reacts to what has arrived at a liar. `victim` is the other end of the connection.
    pub(super) fn lie(
        &mut self,
        connection: ConnectionId,
        victim: usize,
        item: Option<Item>,
    ) -> Verdict {
        let frame = match item {
            Some(Item::Frame(bytes)) => decode(&bytes)?,
            Some(Item::Up | Item::Down) | None => return Ok(()),
        };
        if !frame.has_content() {
            return Ok(());
        }

        // Outbids whatever the victim has.
        let mut reply = StateFrame {
            ends_first_offers: true,
            acknowledged: 1,
            ..StateFrame::default()
        };
        for offer in frame.offers.iter().filter(|offer| offer.version > 0) {
            let versions = [1, offer.version, offer.version.saturating_add(1), u64::MAX];
            reply.offers.push(Offer {
                version: versions[self.rng.index(4)],
                bytes: [0, offer.bytes, 1 << 20, u32::MAX][self.rng.index(4)],
                ..offer.clone()
            });
        }
        self.send(connection, victim, reply);

        // Every third liar never answers.
        if connection.0.is_multiple_of(3) {
            return Ok(());
        }
        for fetch in frame.fetches {
            self.count("lies");
            let answer = self.false_answer(&fetch);
            let mut parts: Vec<Part> = answer
                .chunks(PART_BYTES)
                .map(|it| part(it, false))
                .collect();
            parts.push(part(&[], true));
            for part in parts {
                let frame = StateFrame {
                    parts: vec![part],
                    ..StateFrame::default()
                };
                self.send(connection, victim, frame);
            }
        }
        Ok(())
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

fn part(bytes: &[u8], is_last: bool) -> Part {
    let bytes = bytes.to_vec();
    Part { bytes, is_last }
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
