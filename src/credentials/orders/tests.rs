use std::time::{Duration, SystemTime};

use super::*;
use crate::{ca::CertificateAuthority, trust::Issuer, wire::control::Control};

const DAY: Duration = Duration::from_secs(86_400);

fn new_ca() -> CertificateAuthority {
    CertificateAuthority::new(&"shop".parse().unwrap(), DAY).unwrap()
}

fn issuer(ca: &CertificateAuthority) -> Issuer {
    ca.to_issuer().unwrap()
}

fn node_of(ca: &Issuer, audience: Audience) -> Orders {
    Orders::new(ca.cluster().clone(), &ca.cas(), audience)
}

fn name(node: &str) -> Denied {
    Denied::Node(node.parse().unwrap())
}

fn denial(node: &str) -> Denial {
    Denial::new(name(node), None).unwrap()
}

fn deny(orders: &mut Orders, ca: &Issuer, node: &str, audience: Audience) -> Signed {
    orders.deny(ca, denial(node), audience).unwrap().remove(0)
}

fn denied(orders: &Orders) -> Vec<Denied> {
    let mut denied: Vec<Denied> = orders
        .in_force()
        .iter()
        .map(|it| it.denial.denied.clone())
        .collect();
    denied.sort_by_key(|it| format!("{it:?}"));
    denied
}

/// Connects two nodes until nothing is left to send. Returns the number of frames.
fn exchange(nodes: [&mut Orders; 2], audience: Audience) -> usize {
    let mut ends =
        [0, 1].map(|end| Exchange::new(nodes[end], audience, nodes[1 - end].digest(audience)));
    let mut sent = [0, 1].map(|end| ends[end].poll(nodes[end]));
    let mut count = 0;
    while sent.iter().any(|frames| !frames.is_empty()) {
        for end in [0, 1] {
            for frame in std::mem::take(&mut sent[1 - end]) {
                count += 1;
                let orders = &mut *nodes[end];
                let answer = match frame {
                    Control::Offer(offer) => vec![ends[end].handle_offer(orders, &offer)],
                    Control::Want(ids) => ends[end].handle_want(orders, &ids),
                    Control::OfferAgain(_) => ends[end].handle_offer_again(orders),
                    Control::Order(order) => {
                        assert_ne!(orders.insert(order), Err(Refusal::Forged));
                        ends[end].poll(orders)
                    }
                    _ => unreachable!(),
                };
                sent[end].extend(answer);
            }
        }
    }

    for end in [0, 1] {
        assert!(ends[end].is_confirmed(nodes[end]) && !ends[end].is_receiving());
    }
    count
}

#[test]
fn a_lift_cancels_only_the_denials_that_its_signer_saw_in_whatever_order_they_arrive() {
    let ca = issuer(&new_ca());
    let [mut here, mut there] = [(); 2].map(|()| node_of(&ca, Audience::Members));
    let first = deny(&mut here, &ca, "n3", Audience::All);
    let lift = here.lift(&ca, &name("n3")).unwrap().remove(0);
    let unseen = deny(&mut there, &ca, "n3", Audience::All);

    let mut late = node_of(&ca, Audience::Members).with_saved(vec![lift, first.clone()]);
    assert_eq!(late.insert(first), Ok(false));
    assert_eq!(denied(&late), []);
    assert_eq!(late.insert(unseen), Ok(true));
    assert_eq!(denied(&late), [name("n3")]);
}

#[test]
fn only_the_key_of_an_anchor_gives_orders_for_its_cluster() {
    let ca = new_ca();
    let own = issuer(&ca);
    let mut orders = node_of(&own, Audience::Members);
    let action = || Action::Deny(vec![denial("n1")], Audience::All);

    let foreign = issuer(&new_ca()).sign_order(action()).unwrap();
    assert_eq!(orders.insert(foreign.clone()), Err(Refusal::UnknownSigner));

    let genuine = own.sign_order(action()).unwrap();
    let forged = Signed {
        signature: foreign.signature,
        ..genuine
    };
    assert_eq!(orders.insert(forged), Err(Refusal::Forged));

    let elsewhere = Issuer::from_pem(
        &"lab".parse().unwrap(),
        &ca.certificate_pem(),
        &ca.key_pem(),
    );
    let elsewhere = elsewhere.unwrap().sign_order(action()).unwrap();
    assert_eq!(orders.insert(elsewhere), Err(Refusal::Inapplicable));
    assert!(orders.is_empty());
}

#[test]
fn neither_a_shared_secret_nor_a_trusted_node_gives_orders() {
    let secret = crate::Secret::generate(&"shop".parse().unwrap()).unwrap();
    assert!(secret.ca().unwrap().authorities().is_empty());

    let node = new_ca().identity(&"n1".parse().unwrap(), DAY).unwrap();
    assert!(node.certificates().authorities().is_empty());
}

#[test]
fn new_anchors_void_all_that_a_stolen_key_has_signed_also_through_a_ca_that_it_has_added() {
    let stolen = new_ca();
    let [evil, stolen] = [stolen.successor(DAY).unwrap(), stolen].map(|ca| issuer(&ca));
    let fresh = issuer(&new_ca());
    let mut orders = node_of(&stolen, Audience::Members);
    let both = [
        stolen.pem_without(&[]).unwrap(),
        fresh.pem_without(&[]).unwrap(),
    ]
    .concat();
    orders.set_anchors(&Bundle::from_pem(&both).unwrap());

    deny(&mut orders, &fresh, "thief", Audience::All);
    orders.add(&stolen, &evil).unwrap();
    deny(&mut orders, &evil, "n1", Audience::All);
    orders.lift(&evil, &name("thief")).unwrap();
    orders.retire(&evil).unwrap();
    assert_eq!(denied(&orders), [name("n1")]);

    assert!(orders.set_anchors(&fresh.cas()));
    assert_eq!(denied(&orders), [name("thief")]);
    assert!(orders.about_cas().is_empty());
}

#[test]
fn a_retirement_keeps_the_denials_and_lifts_and_cannot_be_taken_without_them() {
    let old = new_ca();
    let [new, old] = [old.successor(DAY).unwrap(), old].map(|ca| issuer(&ca));
    let mut orders = node_of(&old, Audience::Members);
    deny(&mut orders, &old, "n3", Audience::All);
    deny(&mut orders, &old, "edge", Audience::Members);
    orders.add(&old, &new).unwrap();
    deny(&mut orders, &new, "n4", Audience::All);
    orders.lift(&old, &name("n4")).unwrap();

    let mut victim = orders.clone();
    let mut guest = node_of(&old, Audience::All);
    let mut signed = orders.retire(&new).unwrap();
    let retirement = signed.pop().unwrap();
    assert_eq!(victim.insert(retirement), Err(Refusal::Premature));

    exchange([&mut orders, &mut victim], Audience::Members);
    exchange([&mut orders, &mut guest], Audience::All);
    assert_eq!(denied(&victim), [name("edge"), name("n3")]);
    assert_eq!(denied(&guest), [name("n3")]);
    for node in [&victim, &guest] {
        assert!(node.has_retirement_by(&new.authority().unwrap()));
    }
}

#[test]
fn a_retired_key_signs_nothing_even_for_a_node_that_has_missed_two_replacements() {
    let first = new_ca();
    let second = first.successor(DAY).unwrap();
    let [evil, third, second, first] = [
        first.successor(DAY).unwrap(),
        second.successor(DAY).unwrap(),
        second,
        first,
    ]
    .map(|ca| issuer(&ca));
    let mut orders = node_of(&first, Audience::Members);
    let mut thief = orders.clone();
    let mut latecomer = orders.clone();
    deny(&mut orders, &first, "n3", Audience::All);
    for (old, new) in [(&first, &second), (&second, &third)] {
        orders.add(old, new).unwrap();
        orders.retire(new).unwrap();
    }
    exchange([&mut orders, &mut latecomer], Audience::Members);

    deny(&mut thief, &first, "n1", Audience::All);
    thief.add(&first, &evil).unwrap();
    thief.retire(&evil).unwrap();
    exchange([&mut thief, &mut latecomer], Audience::Members);

    assert_eq!(denied(&latecomer), [name("n3")]);
    assert_eq!(
        latecomer.digest(Audience::Members),
        orders.digest(Audience::Members)
    );
    assert!(
        latecomer
            .deny(&second, denial("n1"), Audience::All)
            .is_err()
    );
}

#[test]
fn a_node_without_the_order_accepts_the_new_ca_by_its_link_and_a_retirement_ends_the_old_one() {
    let old = new_ca();
    let new = old.successor(DAY).unwrap();
    let absent = old.identity(&"absent".parse().unwrap(), DAY).unwrap();
    let renewed = new.identity(&"n1".parse().unwrap(), DAY).unwrap();
    let renewed = renewed.trusting_only(absent.anchors());
    assert!(!renewed.is_trusted_by(&absent));

    let mut orders = node_of(&issuer(&old), Audience::Members);
    orders.add(&issuer(&old), &issuer(&new)).unwrap();
    let renewed = renewed.under(&orders.succession());
    assert_eq!(renewed.presented().len(), 2);
    assert!(renewed.is_trusted_by(&absent) && absent.is_trusted_by(&renewed));

    orders.retire(&issuer(&new)).unwrap();
    let renewed = renewed.under(&Orders::succession_in(&orders.about_cas(), &renewed));
    assert!(!absent.is_trusted_by(&renewed));
    for node in [renewed, absent.under(&orders.succession())] {
        #[expect(clippy::disallowed_methods, reason = "the certificates are of today")]
        node.check(SystemTime::now()).unwrap();
    }
}

#[test]
fn no_order_denies_a_ca_on_which_the_node_depends() {
    let ca = new_ca();
    let identity = ca.identity(&"n1".parse().unwrap(), DAY).unwrap();
    let ca = issuer(&ca);
    let mut orders = node_of(&ca, Audience::Members);
    let denial = Denial::new(Denied::Key(ca.authority().unwrap().key), None).unwrap();
    orders.deny(&ca, denial, Audience::All).unwrap();
    assert!(orders.entries(&identity).is_empty());
}

#[test]
fn many_orders_travel_in_pages_and_equal_sets_cost_four_frames() {
    let ca = issuer(&new_ca());
    let [mut full, mut empty] = [(); 2].map(|()| node_of(&ca, Audience::Members));
    for index in 0..1_000 {
        let action = Action::Deny(vec![denial(&format!("n{index}"))], Audience::Members);
        full.insert(ca.sign_order(action).unwrap()).unwrap();
    }

    exchange([&mut full, &mut empty], Audience::Members);
    assert_eq!(empty.in_force().len(), 1_000);
    assert_eq!(exchange([&mut full, &mut empty], Audience::Members), 4);
}

#[test]
fn a_guest_gets_no_order_for_members_even_if_it_knows_the_id() {
    let ca = issuer(&new_ca());
    let mut orders = node_of(&ca, Audience::Members);
    let hidden = deny(&mut orders, &ca, "edge", Audience::Members);
    let mut end = Exchange::new(&orders, Audience::All, 1);
    end.poll(&orders);

    let frames = end.handle_want(&orders, &order_id(&hidden).0);
    assert!(matches!(frames[..], [Control::Offer(_)]));
}

#[test]
fn a_full_ca_is_refused_and_its_successor_makes_room() {
    let old = new_ca();
    let [new, old] = [old.successor(DAY).unwrap(), old].map(|ca| issuer(&ca));
    let mut orders = node_of(&old, Audience::Members);
    deny(&mut orders, &old, "n3", Audience::All);

    let refusal = loop {
        let lift = Action::Lift(vec![denial("any").id; 400]);
        if let Err(refusal) = orders.insert(old.sign_order(lift).unwrap()) {
            break refusal;
        }
    };
    assert_eq!(refusal, Refusal::Full);

    orders.add(&old, &new).unwrap();
    orders.retire(&new).unwrap();
    assert_eq!(orders.all().len(), 3);
    assert_eq!(denied(&orders), [name("n3")]);
}
