//! A guest's connection lasts as long as its certificate, or a renewal of it.

use std::{
    io::{Read as _, Write as _},
    time::Duration,
};

use kit::nodes::{Lab, id};
use nodosum::{
    Enrollment, Grants, Identity, Node, Profile, TokenScope,
    testing::{TIMEOUT, eventually},
};

use super::in_contact;

/// A guest must connect within this time, also on a busy host.
const SHORT: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);

fn grants() -> Grants {
    Grants::new(["call:orders"]).unwrap()
}

fn by_hand(lab: &Lab, name: &str, valid_for: Duration) -> Identity {
    let issued = lab.authority.issue_guest(&id(name), &grants(), valid_for);
    lab.load(&issued.unwrap())
}

fn join(identity: Identity, member: &Node) -> Node {
    let builder = Node::builder(identity).profile(Profile::Local);
    in_contact(builder.seed(member.quic_addr().to_string()))
}

fn await_expiry(member: &Node, guest: &Node) {
    eventually("the member closes the connection", || {
        member.closed_connections().iter().any(|closed| {
            closed.peer.as_ref() == Some(guest.id())
                && closed.reason == "closed here: guest certificate expired"
        })
    });
}

/// Checks that a stream of `guest` lasts through `renew`, and beyond the expiry of the certificate
/// with which the guest has connected.
fn assert_stream_outlasts(lab: &Lab, member: &Node, guest: &Node, renew: impl FnOnce()) {
    let server = member.register("orders").unwrap();
    let client = guest.client("orders").unwrap();
    let mut upload = client.open_stream(member.id(), TIMEOUT).unwrap();
    upload.write_all(b"before").unwrap();
    upload.flush().unwrap();
    let mut download = server.streams().recv_timeout(TIMEOUT).unwrap();

    renew();
    let later = join(by_hand(lab, "later", SHORT), member);
    await_expiry(member, &later);

    upload.write_all(b" after").unwrap();
    upload.flush().unwrap();
    let mut received = [0; 12];
    download.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"before after");
}

#[test]
fn a_guest_loses_its_grants_at_the_expiry_and_returns_with_a_new_certificate() {
    let lab = Lab::new("expiry");
    let member = in_contact(lab.builder("n1").issuer(&lab.authority));
    let server = member.register("orders").unwrap();
    server.on_request(1, |_| Ok(Vec::new())).unwrap();
    let guest = join(by_hand(&lab, "ci", SHORT), &member);
    let client = guest.client("orders").unwrap();
    client.request(member.id(), "", TIMEOUT).unwrap();

    await_expiry(&member, &guest);
    let refused = client.request(member.id(), "", Duration::from_secs(1));
    assert!(refused.is_err());
    assert_eq!(guest.status().certificate.renewal_failures, 0);

    guest.renew_identity(by_hand(&lab, "ci", HOUR)).unwrap();
    eventually("the guest is back", || {
        client.request(member.id(), "", TIMEOUT).is_ok()
    });
}

#[test]
fn a_renewal_by_hand_ends_no_stream() {
    let lab = Lab::new("by-hand");
    let member = in_contact(lab.builder("n1"));
    let guest = join(by_hand(&lab, "ci", SHORT), &member);

    assert_stream_outlasts(&lab, &member, &guest, || {
        guest.renew_identity(by_hand(&lab, "ci", HOUR)).unwrap();
    });
}

#[test]
fn a_renewal_by_an_issuer_ends_no_stream() {
    let lab = Lab::new("by-issuer");
    let issuer = lab.builder("n1").issuer(&lab.authority);
    let member = in_contact(issuer.certificate_lifetime(2 * SHORT));
    let scope = TokenScope::Prefix(id("edge"));
    let token = lab.authority.guest_token(&scope, &grants(), HOUR).unwrap();
    let enrollment = Enrollment::new(token).seeds([member.quic_addr().to_string()]);
    let guest = join(enrollment.identity(TIMEOUT).unwrap(), &member);

    // Less than `SHORT` remains of the first certificate after the second renewal.
    assert_stream_outlasts(&lab, &member, &guest, || {
        for count in 1..=2 {
            eventually("the guest renews", || {
                guest.status().certificate.renewals >= count
            });
        }
    });
}
