//! The fuzz target for shared state.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, Bytes, NodeId,
    unversioned::{
        ConnectionId,
        state::{self, Map, Members, Replica, Replicator, Signer},
        wire::{
            control::Control,
            record::Signed,
            state::{Offer, Part, StateFrame},
        },
    },
};

use super::{input::Input, names::node};

const BOOT: BootId = BootId([1; 16]);
const PEER: ConnectionId = ConnectionId(1);
const CAPACITY_BYTES: usize = 1_000;

/// Every node lives, and every signature is valid, so that the input gets as far as possible.
struct Credulous;

impl Members for Credulous {
    fn living(&self, _: &NodeId) -> Option<BootId> {
        Some(BOOT)
    }

    fn is_known(&self, _: &NodeId) -> bool {
        true
    }

    fn announced(&self, _: &NodeId) -> u64 {
        0
    }

    fn verify(&mut self, _: &NodeId, _: &Signed) -> Option<Signer> {
        Some(Signer::default())
    }
}

/// Reads the input as the answer to a fetch, and as frames of a peer.
pub(super) fn play(data: &[u8]) {
    let owner = node(1);
    read_delta(&owner, data);
    receive_frames(&owner, data);
}

fn read_delta(owner: &NodeId, data: &[u8]) {
    let Ok(replica) = Replica::from_delta(owner, BOOT, &sample(), data) else {
        return;
    };

    // What a node accepts, it must be able to pass on.
    for known in [&Map::default(), &replica.map] {
        let delta = Vec::from(replica.delta(known.version())).concat();
        let copy = Replica::from_delta(owner, BOOT, known, &delta).unwrap();
        assert!(copy.map.scan("").eq(replica.map.scan("")));
    }
}

fn receive_frames(owner: &NodeId, data: &[u8]) {
    let mut now = Instant::now();
    let me = node(0);
    let base = sample();
    let mut replicator = Replicator::new(now, me.clone(), CAPACITY_BYTES, 0);
    replicator.publish(Replica {
        boot: BOOT,
        head: Signed {
            payload: state::head(&me, BOOT, &base),
            signature: Vec::new(),
        },
        map: Arc::new(base),
    });
    replicator.handle_up(PEER, owner.clone());

    for frame in frames(owner, data) {
        replicator.handle_frame(now, &mut Credulous, PEER, frame);
        now += Duration::from_secs(1);
        replicator.handle_timeout(now, &Credulous);
        while let Some((_, frame)) = replicator.poll_transmit() {
            Control::decode(&Control::State(Box::new(frame)).encode_to_vec()).unwrap();
        }
        assert!(replicator.held_bytes() <= CAPACITY_BYTES);
    }
}

fn sample() -> Map {
    let mut map = Map::default();
    let changes = ["a", "b"].map(|key| (key.to_owned(), Some(Bytes::from("old"))));
    let edit = map.prepare(changes.into()).unwrap();
    map.commit(edit);
    map
}

/// Returns an offer, the whole input as its answer, and then the frames in the input. Each has a
/// length of one byte.
fn frames(owner: &NodeId, data: &[u8]) -> Vec<StateFrame> {
    let offer = Offer {
        node: owner.to_string(),
        boot: BOOT.0.to_vec(),
        version: 1,
        bytes: 0,
        keys: 0,
    };
    let answer = Part {
        bytes: data.to_vec(),
        is_last: true,
    };
    let mut frames = vec![StateFrame::default(); 2];
    frames[0].offers.push(offer);
    frames[1].parts.push(answer);

    let mut input = Input::new(data);
    while !input.is_empty() {
        let length = usize::from(input.byte());
        if let Ok(Some(Control::State(frame))) = Control::decode(input.bytes(length)) {
            frames.push(*frame);
        }
    }
    frames
}
