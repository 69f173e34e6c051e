//! Tests of maps and deltas, and transcripts of a replicator with hand-made peers.
//! `tests/kit/src/worlds/state` plays whole clusters.

#![expect(clippy::disallowed_methods, reason = "virtual time begins somewhere")]

use bytes::Bytes;

use super::*;
use crate::{
    error::StateError,
    wire::state::{Offer, Part},
};

const BOOT: BootId = BootId([7; 16]);
const FIRST: ConnectionId = ConnectionId(1);
const SECOND: ConnectionId = ConnectionId(2);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn write(map: &mut Map, key: &str, value: Option<&[u8]>) -> Result<(), StateError> {
    let changes = [(key.to_owned(), value.map(Bytes::copy_from_slice))];
    let edit = map.prepare(changes.into())?;
    map.commit(edit);
    Ok(())
}

fn signed(map: &Map) -> Replica {
    Replica {
        boot: BOOT,
        map: Arc::new(map.clone()),
        head: Signed {
            payload: head(&id("owner"), BOOT, map),
            signature: b"valid".to_vec(),
        },
    }
}

fn delta(map: &Map, base: u64) -> Vec<u8> {
    signed(map).delta(base).into_iter().flatten().collect()
}

/// Every node lives.
struct Everybody;

impl Members for Everybody {
    fn living(&self, _: &NodeId) -> Option<BootId> {
        Some(BOOT)
    }

    fn is_known(&self, _: &NodeId) -> bool {
        true
    }

    fn announced(&self, _: &NodeId) -> u64 {
        0
    }

    fn verify(&mut self, _: &NodeId, head: &Signed) -> Option<Signer> {
        (head.signature == b"valid").then_some([0; 32])
    }
}

fn offering(version: u64, bytes: usize) -> StateFrame {
    let offer = Offer {
        node: "owner".to_owned(),
        boot: BOOT.0.to_vec(),
        version,
        bytes: bytes.try_into().unwrap(),
        keys: 0,
    };
    StateFrame {
        offers: vec![offer],
        ends_first_offers: true,
        ..StateFrame::default()
    }
}

fn answering(bytes: Vec<u8>) -> StateFrame {
    let is_last = true;
    StateFrame {
        parts: vec![Part { bytes, is_last }],
        ..StateFrame::default()
    }
}

fn with_two_peers(now: Instant, capacity_bytes: usize) -> Replicator {
    let mut node = Replicator::new(now, id("me"), capacity_bytes, 1);
    for (connection, peer) in [(FIRST, "first"), (SECOND, "second")] {
        node.handle_up(connection, id(peer));
        node.handle_kept(connection, true);
    }
    assert!(asked(&mut node).is_empty());
    node
}

/// Returns the connections on which the node sends a fetch now.
fn asked(node: &mut Replicator) -> Vec<ConnectionId> {
    std::iter::from_fn(|| node.poll_transmit())
        .filter(|(_, frame)| !frame.fetches.is_empty())
        .map(|(connection, _)| connection)
        .collect()
}

#[test]
fn a_dormant_node_sends_nothing_until_it_is_due_to_wake() {
    let start = Instant::now();
    let due = start + std::time::Duration::from_millis(250);
    let mut node = Replicator::new(start, id("me"), 1_000, 1).into_dormant(due);
    node.handle_up(FIRST, id("first"));
    node.handle_kept(FIRST, true);
    node.handle_timeout(start, &Everybody);

    assert!(node.poll_transmit().is_none() && !node.is_due_to_wake(start));
    assert_eq!(node.poll_timeout(), Some(due));
    assert!(node.is_due_to_wake(due));

    node.wake(due, &Everybody, [id("owner")].iter());
    assert!(node.poll_transmit().is_some());
    assert_ne!(node.poll_timeout(), Some(due));
}

#[test]
fn a_run_spans_no_number_that_was_given_out_during_a_step() {
    let mut removals = removals::Removals::default();
    removals.push(5, Vec::new(), 1_000);

    // A relay can skip versions. So the entry 6 may have come and gone unseen, while the receiver
    // has it.
    let lost = removals.since(6);

    assert!(lost.is_empty_between(2, 6));
    assert!(!lost.is_empty_between(2, 7));
}

#[test]
fn a_write_beyond_a_limit_is_refused_and_one_without_effect_takes_no_version() {
    let mut map = Map::default();
    for key in ["", "a\nb", &"k".repeat(MAX_STATE_KEY_BYTES + 1)] {
        let error = write(&mut map, key, Some(b"x")).unwrap_err();
        assert!(matches!(error, StateError::InvalidKey { .. }), "{error}");
    }

    let largest = vec![0; MAX_STATE_BYTES - 129];
    write(&mut map, "k", Some(&largest)).unwrap();
    let error = write(&mut map, "l", Some(b"")).unwrap_err();
    assert!(matches!(error, StateError::TooLarge { .. }), "{error}");
    write(&mut map, "k", Some(&largest)).unwrap();
    write(&mut map, "absent", None).unwrap();
    assert_eq!((map.version(), map.bytes()), (1, MAX_STATE_BYTES));

    write(&mut map, "k", None).unwrap();
    for number in 0..MAX_STATE_KEYS {
        write(&mut map, &number.to_string(), Some(b"")).unwrap();
    }
    let error = write(&mut map, "more", Some(b"")).unwrap_err();
    assert!(matches!(error, StateError::TooManyKeys { .. }), "{error}");
}

#[test]
fn the_largest_maps_fit_into_a_delta() {
    let mut one_value = Map::default();
    write(&mut one_value, "k", Some(&vec![1; MAX_STATE_BYTES - 129])).unwrap();
    let mut long_keys = Map::default();
    for number in 0..MAX_STATE_KEYS {
        write(&mut long_keys, &format!("{number:0256}"), Some(&[1; 128])).unwrap();
    }

    for map in [one_value, long_keys] {
        assert_eq!(map.bytes(), MAX_STATE_BYTES);
        let bytes = delta(&map, 0);
        assert!(bytes.len() <= delta::MAX_DELTA_BYTES);
        let copy = Replica::from_delta(&id("owner"), BOOT, &Map::default(), &bytes).unwrap();
        assert!(copy.map.scan("").eq(map.scan("")));
    }
}

#[test]
fn a_delta_for_one_small_change_among_many_keys_is_small() {
    let mut old = Map::default();
    for number in 0..1_000 {
        write(&mut old, &format!("key/{number}"), Some(&[1; 1_000])).unwrap();
    }
    let mut new = old.clone();
    write(&mut new, "key/500", Some(b"small")).unwrap();
    write(&mut new, "key/7", None).unwrap();

    let bytes = delta(&new, old.version());
    assert!(bytes.len() < 200, "{}", bytes.len());
    let copy = Replica::from_delta(&id("owner"), BOOT, &old, &bytes).unwrap();
    assert!(copy.map.scan("").eq(new.scan("")));
}

#[test]
fn no_changed_bit_of_a_delta_gives_other_entries_under_the_same_head() {
    let mut old = Map::default();
    write(&mut old, "kept", Some(b"1")).unwrap();
    write(&mut old, "removed", Some(b"2")).unwrap();
    let mut new = old.clone();
    write(&mut new, "removed", None).unwrap();
    write(&mut new, "added", Some(b"3")).unwrap();

    let bytes = delta(&new, old.version());
    for bit in 0..8 * bytes.len() {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        if let Ok(copy) = Replica::from_delta(&id("owner"), BOOT, &old, &changed)
            && copy.head.payload == signed(&new).head.payload
        {
            assert!(copy.map.scan("").eq(new.scan("")), "bit {bit}");
        }
    }
    assert!(Replica::from_delta(&id("other"), BOOT, &old, &bytes).is_err());
    assert!(Replica::from_delta(&id("owner"), BootId([8; 16]), &old, &bytes).is_err());
}

#[test]
fn a_map_is_fetched_from_one_peer_and_from_the_next_only_when_that_is_overdue() {
    let mut map = Map::default();
    write(&mut map, "k", Some(b"v")).unwrap();
    let now = Instant::now();
    let mut node = with_two_peers(now, usize::MAX);

    node.handle_frame(now, &mut Everybody, FIRST, offering(u64::MAX, 0));
    node.handle_frame(now, &mut Everybody, SECOND, offering(1, map.bytes()));
    assert_eq!(asked(&mut node), [FIRST]);

    let later = node.poll_timeout().unwrap();
    node.handle_timeout(later, &Everybody);
    assert_eq!(asked(&mut node), [SECOND]);
    node.handle_frame(later, &mut Everybody, SECOND, answering(delta(&map, 0)));
    let (_, copy) = node.poll_changed().unwrap();
    assert_eq!(copy.unwrap().get("k").unwrap(), "v");
}

#[test]
fn a_peer_that_has_lied_cannot_end_its_backoff_by_offering_again() {
    let now = Instant::now();
    let mut node = with_two_peers(now, usize::MAX);
    node.handle_frame(now, &mut Everybody, FIRST, offering(9, 0));
    assert_eq!(asked(&mut node), [FIRST]);

    node.handle_frame(now, &mut Everybody, FIRST, answering(vec![1, 2, 3]));
    node.handle_frame(now, &mut Everybody, FIRST, offering(0, 0));
    node.handle_frame(now, &mut Everybody, FIRST, offering(10, 0));
    assert!(asked(&mut node).is_empty());
    assert_eq!(node.counters().refused, 1);
}

#[test]
fn an_offered_size_cannot_push_out_a_map_but_a_signed_size_does() {
    let mut map = Map::default();
    write(&mut map, "k", Some(b"v")).unwrap();
    let now = Instant::now();
    let mut node = with_two_peers(now, 1_000);
    node.handle_frame(now, &mut Everybody, FIRST, offering(1, map.bytes()));
    assert_eq!(asked(&mut node), [FIRST]);
    node.handle_frame(now, &mut Everybody, FIRST, answering(delta(&map, 0)));

    write(&mut map, "large", Some(&[0; 1_000])).unwrap();
    node.handle_frame(now, &mut Everybody, FIRST, offering(2, map.bytes()));
    assert!(node.replica(&id("owner")).is_some());
    assert_eq!(asked(&mut node), [FIRST]);

    node.handle_frame(now, &mut Everybody, FIRST, answering(delta(&map, 1)));
    assert!(node.replica(&id("owner")).is_none());
    assert_eq!(*node.omitted(), [id("owner")].into());
    assert_eq!(node.held_bytes(), 0);
}

#[test]
fn a_peer_that_acknowledges_nothing_gets_one_window_of_frames() {
    let now = Instant::now();
    let mut node = Replicator::new(now, id("owner"), 0, 1);
    node.handle_up(FIRST, id("first"));
    let mut map = Map::default();
    let mut frames = 0;
    for number in 0..1_000_u32 {
        write(&mut map, "k", Some(&number.to_be_bytes())).unwrap();
        node.publish(signed(&map));
        frames += std::iter::from_fn(|| node.poll_transmit()).count();
    }
    assert_eq!(frames, WINDOW as usize);

    let acknowledgement = StateFrame {
        acknowledged: WINDOW,
        ..StateFrame::default()
    };
    node.handle_frame(now, &mut Everybody, FIRST, acknowledgement);
    let (_, frame) = node.poll_transmit().unwrap();
    let versions: Vec<u64> = frame.offers.iter().map(|offer| offer.version).collect();
    assert_eq!(versions, [1_000]);
}

#[test]
fn offers_and_answers_that_nobody_wants_are_bounded_and_counted() {
    let now = Instant::now();
    let mut node = with_two_peers(now, usize::MAX);
    node.handle_frame(now, &mut Everybody, FIRST, answering(vec![0; 8_000]));
    assert_eq!(node.counters().refused, 1);

    for number in 0..MAX_OFFERS + 10 {
        let mut frame = offering(1, 0);
        frame.offers[0].node = format!("n{number}");
        node.handle_frame(now, &mut Everybody, FIRST, frame);
    }
    assert_eq!(node.counters().refused, 11);
}

#[test]
fn a_new_signature_between_the_two_steps_of_a_write_loses_nothing() {
    let mut map = Map::default();
    write(&mut map, "old", Some(b"1")).unwrap();
    let edit = map.prepare([("new".to_owned(), Some(Bytes::from("2")))].into());
    map.touch();
    let held = map.clone();
    map.commit(edit.unwrap());

    let bytes = delta(&map, held.version());
    let copy = Replica::from_delta(&id("owner"), BOOT, &held, &bytes).unwrap();
    assert_eq!(copy.map.keys(), 2);
}

#[test]
fn a_version_of_a_stolen_key_gives_way_to_a_lower_one_when_the_key_is_denied() {
    let mut real = Map::default();
    write(&mut real, "k", Some(b"real")).unwrap();
    let mut forged = real.clone();
    write(&mut forged, "k", Some(b"forged")).unwrap();
    let now = Instant::now();
    let mut node = with_two_peers(now, usize::MAX);
    node.handle_frame(now, &mut Everybody, FIRST, offering(2, 0));
    assert_eq!(asked(&mut node), [FIRST]);
    node.handle_frame(now, &mut Everybody, FIRST, answering(delta(&forged, 0)));
    node.handle_down(now, &Everybody, FIRST);
    node.handle_frame(now, &mut Everybody, SECOND, offering(1, 0));
    assert!(asked(&mut node).is_empty());

    node.handle_distrust(now, &Everybody, |_| false);
    assert!(node.replica(&id("owner")).is_none());
    assert_eq!(asked(&mut node), [SECOND]);
}

/// Only `owner` is a member. Its record announces `announced`.
struct Owner {
    announced: u64,
}

impl Members for Owner {
    fn living(&self, node: &NodeId) -> Option<BootId> {
        self.is_known(node).then_some(BOOT)
    }

    fn is_known(&self, node: &NodeId) -> bool {
        node.as_str() == "owner"
    }

    fn announced(&self, _: &NodeId) -> u64 {
        self.announced
    }

    fn verify(&mut self, node: &NodeId, head: &Signed) -> Option<Signer> {
        Everybody.verify(node, head)
    }
}

fn is_complete(node: &mut Replicator) -> bool {
    node.incomplete(None).is_none()
}

/// Returns a node that has fetched the first version of the owner's map from its first peer.
fn caught_up(now: Instant, members: &mut Owner) -> Replicator {
    let mut map = Map::default();
    write(&mut map, "k", Some(b"v")).unwrap();
    let mut node = with_two_peers(now, 1 << 20);
    assert!(!is_complete(&mut node), "no peer has sent its list");

    node.handle_frame(now, members, FIRST, offering(1, map.bytes()));
    assert_eq!(asked(&mut node), [FIRST]);
    assert!(!is_complete(&mut node));
    node.handle_frame(now, members, FIRST, answering(delta(&map, 0)));
    assert!(is_complete(&mut node), "the other peer need not answer");
    node
}

#[test]
fn a_map_is_still_missing_when_its_only_source_has_gone_away() {
    let now = Instant::now();
    let mut members = Owner { announced: 1 };
    let mut node = with_two_peers(now, 1 << 20);
    node.handle_frame(now, &mut members, FIRST, offering(1, 200));
    node.handle_down(now, &members, FIRST);
    assert!(!is_complete(&mut node));
    assert_eq!(node.behind_since().len(), 1);
}

#[test]
fn a_map_is_stale_if_no_peer_offers_it_or_its_owner_announces_a_newer_one() {
    let now = Instant::now();
    let mut members = Owner { announced: 1 };
    let mut node = caught_up(now, &mut members);
    let mut withdrawal = offering(0, 0);
    withdrawal.offers[0].boot.clear();
    node.handle_frame(now, &mut members, FIRST, withdrawal);
    assert!(!is_complete(&mut node));
    node.handle_frame(now, &mut members, SECOND, offering(1, 200));
    assert!(is_complete(&mut node));

    members.announced = 2;
    node.handle_member(now, &members, &id("owner"));
    assert!(!is_complete(&mut node));
}

#[test]
fn a_newer_version_on_offer_is_ordinary_lag_only_for_a_while() {
    let now = Instant::now();
    let mut members = Owner { announced: 1 };
    let mut node = caught_up(now, &mut members);
    node.handle_frame(now, &mut members, FIRST, offering(2, 200));

    let mut last_at = now;
    while is_complete(&mut node) {
        last_at = node.poll_timeout().unwrap();
        node.handle_timeout(last_at, &members);
    }
    assert_eq!(last_at, now + completeness::MAX_LAG);
}

#[test]
fn a_joiner_waits_for_the_owner_of_an_offered_map_to_become_a_member_but_not_for_ever() {
    let now = Instant::now();
    let mut members = Owner { announced: 0 };
    let mut node = with_two_peers(now, 1 << 20);
    let mut frame = offering(1, 200);
    frame.offers[0].node = "stranger".to_owned();
    node.handle_frame(now, &mut members, FIRST, frame);
    node.handle_down(now, &members, FIRST);
    assert!(!is_complete(&mut node));

    node.handle_timeout(now + completeness::STRANGER_TIMEOUT, &members);
    assert!(is_complete(&mut node));
}

#[test]
fn a_change_after_much_churn_has_a_small_delta_also_from_a_relay() {
    let mut rng = crate::rng::Rng::new(1);
    let mut map = Map::default();
    let mut replace_one = |map: &mut Map| {
        write(
            map,
            &format!("users/{}", rng.index(1_000)),
            Some(&rng.u64().to_be_bytes()),
        )
        .unwrap();
    };
    for _ in 0..10_000 {
        replace_one(&mut map);
    }
    let follow = |held: &Map, source: &Map| {
        let bytes = delta(source, held.version());
        let copy = Replica::from_delta(&id("owner"), BOOT, held, &bytes).unwrap();
        (Map::clone(&copy.map), bytes.len())
    };

    // The relay skips two versions of three. The reader has had one of those from the owner.
    let (mut relay, _) = follow(&Map::default(), &map);
    for _ in 0..100 {
        replace_one(&mut map);
        let (reader, from_owner) = follow(&relay, &map);
        replace_one(&mut map);
        replace_one(&mut map);
        relay = follow(&relay, &map).0;

        let (_, from_relay) = follow(&reader, &relay);
        assert!(
            from_owner < 200 && from_relay < 250,
            "{from_owner} and {from_relay} bytes"
        );
    }
}

#[test]
fn a_delta_with_too_many_items_is_refused_before_they_are_decoded() {
    // Each of these is an entry whose key is no text, so decoding would fail at the first.
    let items = [0x1a, 3, 0x12, 1, 0xff].repeat(MAX_STATE_KEYS + 1);
    let mut bytes = Vec::new();
    prost::encode_length_delimiter(items.len(), &mut bytes).unwrap();
    bytes.extend(items);

    let error = Replica::from_delta(&id("owner"), BOOT, &Map::default(), &bytes).unwrap_err();
    assert_eq!(error, crate::wire::DecodeError::field("delta", "added"));
}
