//! Orders reach every node, whatever a hostile peer does with them.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests fail by panicking, and say what they have measured"
)]

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use kit::{
    nodes::{Lab, full_mesh, id},
    raw_quic::{ALPN, CONTROL, End, Raw, config, control, hello, preamble},
    wait::{TIMEOUT, eventually},
};
use nodosum::{
    CloseCode, Denied, EnrollError, Enrollment, Fingerprint, IssuerRefusal, Node, OrderError,
    Ready, TokenScope,
    ca::CertificateAuthority,
    unversioned::{
        trust::{Keyring, order_id},
        wire::{
            control::{Control, Hello, Holdings},
            denials::Inquiry,
            framing::StreamKind,
            orders::{Action, Audience, Denial, Offer},
            record::Signed,
        },
    },
};

use crate::denials::{is_connected, is_refused_by_seed};

/// The state directories of a test.
struct Dirs(PathBuf);

impl Dirs {
    fn new(lab: &Lab) -> Self {
        let name = format!("{}-{}", lab.cluster(), std::process::id());
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }

    fn start(&self, lab: &Lab, name: &str, seed: Option<&Node>) -> Node {
        let seeds = seed.map(|seed| seed.quic_addr().to_string());
        let builder = lab.builder(name).state_dir(self.0.join(name));
        builder.seeds(seeds).start().unwrap()
    }
}

impl Drop for Dirs {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn node(name: &str) -> Denied {
    Denied::Node(id(name))
}

fn denial_by(ca: &CertificateAuthority, denied: Denied, audience: Audience) -> Signed {
    let action = Action::Deny(vec![Denial::new(denied, None).unwrap()], audience);
    ca.to_issuer().unwrap().sign_order(action).unwrap()
}

fn in_force(node: &Node) -> usize {
    node.orders().unwrap().in_force().len()
}

/// A peer with a valid certificate and code of its own.
struct Hostile {
    raw: Raw,
    probes: u32,
}

impl Hostile {
    fn dial(lab: &Lab, target: &Node, is_guest: bool, digest: u64) -> Self {
        let holdings = Holdings {
            orders: digest,
            orders_for_guests: digest,
            ..Holdings::default()
        };
        Self::dial_with(lab, target, is_guest, Some(holdings))
    }

    /// A node of 0.3.0 has no `holdings`.
    fn dial_with(lab: &Lab, target: &Node, is_guest: bool, holdings: Option<Holdings>) -> Self {
        let issued = if is_guest {
            lab.issue_guest("evil", &["call:ingest"])
        } else {
            lab.authority.issue(&id("evil"), TIMEOUT * 100).unwrap()
        };
        let mut config = config(Some(&issued.into()), &[ALPN]);
        let mut raw = Raw::dial(target.quic_addr(), None, &mut config);
        let hello = Hello {
            holdings,
            ..hello("evil", lab.cluster())
        };
        raw.push(CONTROL, preamble(StreamKind::Control, ""));
        raw.push(CONTROL, control(Control::Hello(hello.into())));
        let mut hostile = Self { raw, probes: 0 };
        hostile.tell([Control::Ready(true), Control::Use(true)]);
        hostile
    }

    /// Returns all frames so far, once the node has handled these.
    fn tell(&mut self, frames: impl IntoIterator<Item = Control>) -> Vec<Control> {
        self.probes += 1;
        for frame in frames.into_iter().chain([Control::Probe(self.probes)]) {
            self.raw.push(CONTROL, control(frame));
        }
        let answer = Control::ProbeAck(self.probes);
        self.raw.until("the answer to a probe", |raw| {
            raw.control_frames().contains(&answer)
        });
        self.raw.control_frames()
    }
}

#[test]
fn a_denial_reaches_members_guests_and_newcomers_and_outlasts_a_restart_until_it_is_lifted() {
    let lab = Lab::new("ordered");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    let [n2, n3] = ["n2", "n3"].map(|name| dirs.start(&lab, name, Some(&n1)));
    let guest = Node::builder(lab.load(&lab.issue_guest("edge", &["call:ingest"])));
    let guest = guest.seed(n1.quic_addr().to_string()).start().unwrap();
    full_mesh(&[n1.clone(), n2.clone(), n3.clone()], TIMEOUT);
    guest.wait_ready(Ready::Peers(3), TIMEOUT).unwrap();

    n1.deny(&lab.authority, node("n3"), TIMEOUT).unwrap();
    n1.deny(&lab.authority, node("n3"), TIMEOUT).unwrap();
    assert_eq!(in_force(&n2), 1);
    let n4 = dirs.start(&lab, "n4", Some(&n2));
    eventually("n3 is out everywhere", || {
        in_force(&n4) == 1
            && [&n1, &n2, &n4, &guest]
                .iter()
                .all(|it| it.member(&id("n3")).is_none())
    });
    eventually("the newcomer gets a gossip key", || {
        !n4.keys().unwrap().keys.is_empty()
    });

    for node in [n1, n2, n3, n4, guest] {
        node.shutdown(TIMEOUT);
    }
    let n2 = dirs.start(&lab, "n2", None);
    let n3 = dirs.start(&lab, "n3", Some(&n2));
    eventually("n2 refuses the name with a new key", || {
        is_refused_by_seed(&n3)
    });

    // The lift works, but the missing members may run behind a cut, and lack it.
    n2.wait_ready(Ready::Started, TIMEOUT).unwrap();
    let error = n2.lift(&lab.authority, &node("n3"), Duration::ZERO);
    assert!(
        matches!(&error, Err(OrderError::Unconfirmed(lags)) if lags.contains_key(&id("n4"))),
        "{error:?}"
    );
    eventually("n3 is back", || is_connected(&n2, "n3"));
}

#[test]
fn a_denied_holder_loses_its_lease_before_the_only_other_member_gets_it() {
    let lab = Lab::new("denied-holder");
    let dirs = Dirs::new(&lab);
    let builder = |name: &str| {
        let builder = lab.builder(name).state_dir(dirs.0.join(name));
        builder.voters(["n1"]).lease_time(Duration::from_secs(2))
    };
    let n1 = builder("n1").start().unwrap();
    let n2 = builder("n2").seed(n1.quic_addr()).start().unwrap();
    full_mesh(&[n1.clone(), n2.clone()], TIMEOUT);
    let stolen = n2.lease("job", TIMEOUT).unwrap();

    n1.deny(&lab.authority, node("n2"), TIMEOUT).unwrap();
    let lease = n1.lease("job", TIMEOUT).unwrap();
    assert!(!stolen.is_held());
    assert!(lease.fencing_token() > stolen.fencing_token());
}

#[test]
fn a_denial_names_the_guests_that_know_no_orders() {
    let lab = Lab::new("old-guest");
    let n1 = lab.builder("n1").start().unwrap();
    let n2 = lab.builder("n2").seed(n1.quic_addr()).start().unwrap();
    let new = Node::builder(lab.load(&lab.issue_guest("new", &["call:ingest"])));
    let new = new.seed(n1.quic_addr()).start().unwrap();
    for node in [&n2, &new] {
        node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    }
    let _old = Hostile::dial_with(&lab, &n1, true, None);

    eventually("n1 has all three", || {
        let aim = n1.aim(node("n2")).unwrap();
        aim.outdated_guests == [id("evil")] && is_connected(&n1, "new")
    });
    // The denial of a guest is no concern of other guests.
    assert_eq!(n1.aim(node("new")).unwrap().outdated_guests, []);
}

#[test]
fn a_node_that_an_order_denies_still_starts_and_hears_of_the_lift() {
    let lab = Lab::new("own-denial");
    let dirs = Dirs::new(&lab);
    let n2 = dirs.start(&lab, "n2", None);
    let order = denial_by(&lab.authority, node("n2"), Audience::All);
    n2.submit_orders(vec![order.clone()]).unwrap();
    n2.shutdown(TIMEOUT);

    let n1 = dirs.start(&lab, "n1", None);
    n1.submit_orders(vec![order]).unwrap();
    n1.lift(&lab.authority, &node("n2"), TIMEOUT).unwrap();
    let n2 = dirs.start(&lab, "n2", Some(&n1));
    eventually("n2 has the lift", || in_force(&n2) == 0);
    full_mesh(&[n1, n2], TIMEOUT);
}

#[test]
fn an_order_that_cannot_be_meant_or_kept_is_no_success() {
    let lab = Lab::new("unmeant");
    let n1 = lab.builder("n1").issuer(&lab.authority).start().unwrap();
    let n2 = lab
        .builder("n2")
        .seed(n1.quic_addr().to_string())
        .start()
        .unwrap();
    full_mesh(&[n1.clone(), n2.clone()], TIMEOUT);
    let stranger = Lab::new("unmeant").authority;

    for (ca, denied, reason) in [
        (&lab.authority, "n2", "this node itself"),
        (&lab.authority, "n1", "the last issuer"),
        (&stranger, "n3", "ca.pem"),
    ] {
        let error = n2.deny(ca, node(denied), TIMEOUT).unwrap_err();
        assert!(
            matches!(&error, OrderError::Refused(why) if why.contains(reason)),
            "{error}"
        );
    }
    assert_eq!(in_force(&n2), 0);

    let error = n2
        .deny(&lab.authority, node("n3"), Duration::ZERO)
        .unwrap_err();
    assert!(matches!(error, OrderError::Unconfirmed(_)), "{error}");
    eventually("it is in force all the same", || in_force(&n1) == 1);

    let error = n2.lift(&lab.authority, &node("n4"), TIMEOUT).unwrap_err();
    assert!(matches!(error, OrderError::Refused(_)), "{error}");
}

#[test]
fn a_forged_order_closes_the_connection_and_a_replayed_or_foreign_one_changes_nothing() {
    let lab = Lab::new("forged");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    let lifted = denial_by(&lab.authority, node("n2"), Audience::All);
    n1.submit_orders(vec![lifted.clone()]).unwrap();
    n1.lift(&lab.authority, &node("n2"), TIMEOUT).unwrap();
    let foreign = denial_by(&Lab::new("forged").authority, node("n2"), Audience::All);

    let mut hostile = Hostile::dial(&lab, &n1, false, 0);
    let flood = [&lifted, &foreign].into_iter().cycle().take(10_000);
    hostile.tell(flood.cloned().map(Control::Order));
    assert_eq!(n1.orders().unwrap().all().len(), 2);

    let forged = Signed {
        signature: foreign.signature,
        ..denial_by(&lab.authority, node("n2"), Audience::All)
    };
    for _ in 0..20 {
        hostile
            .raw
            .push(CONTROL, control(Control::Order(forged.clone())));
    }
    assert_eq!(hostile.raw.end(), End::Code(CloseCode::Protocol.to_wire()));
    assert_eq!(n1.status().refused.statements, 1);
    assert_eq!(in_force(&n1), 0);
}

#[test]
fn a_member_gets_a_gossip_key_only_when_it_has_confirmed_the_orders() {
    let lab = Lab::new("confirming");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    n1.deny(&lab.authority, node("n3"), TIMEOUT).unwrap();
    let has_key = |frames: &[Control]| frames.iter().any(|it| matches!(it, Control::Keyring(_)));

    let mut hostile = Hostile::dial(&lab, &n1, false, 0);
    n1.rotate_key().unwrap();
    let frames = hostile.tell([Control::Keyring(Keyring::new().encode())]);
    assert!(!has_key(&frames), "{frames:?}");

    assert!(has_key(&hostile.tell([Control::Want(Vec::new())])));
}

#[test]
fn a_peer_that_withholds_its_orders_keeps_neither_those_of_others_nor_calls_from_a_starting_node() {
    let lab = Lab::new("withheld");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    let order = denial_by(&lab.authority, node("n3"), Audience::All);
    n1.submit_orders(vec![order.clone()]).unwrap();

    let n2 = dirs.start(&lab, "n2", None);
    let server = n2.register("echo").unwrap();
    server
        .on_request(1, |request| Ok(request.payload.to_vec()))
        .unwrap();
    let mut hostile = Hostile::dial(&lab, &n2, false, 7);
    let offer = Offer {
        ids: order_id(&order).0.to_vec(),
        is_last: false,
    };
    assert!(
        hostile
            .tell([Control::Offer(offer.clone())])
            .contains(&Control::Want(offer.ids))
    );

    n2.join_cluster(&[n1.quic_addr().to_string()], TIMEOUT)
        .unwrap();
    n1.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    let client = n1.register("echo").unwrap();
    client.request(n2.id(), "x", TIMEOUT).unwrap();
    assert_eq!(in_force(&n2), 1);
}

#[test]
fn a_starting_issuer_serves_no_token_while_the_order_that_closes_it_is_on_its_way() {
    let lab = Lab::new("early");
    let scope = TokenScope::Prefix(id("web"));
    let [closed, open] = [(); 2].map(|()| lab.authority.join_token(&scope, 100 * TIMEOUT).unwrap());
    let order = denial_by(
        &lab.authority,
        Denied::Joins(closed.fingerprint()),
        Audience::Members,
    );
    let n1 = lab.builder("n1").issuer(&lab.authority).start().unwrap();
    let join = |token| {
        Enrollment::new(token)
            .seeds([n1.quic_addr().to_string()])
            .identity(TIMEOUT)
    };
    let mut slow = Hostile::dial(&lab, &n1, false, 7);

    thread::scope(|scope| {
        let thief = scope.spawn(|| join(closed));
        eventually("the issuer puts the thief off", || {
            n1.status()
                .certificate
                .refused
                .contains_key(&IssuerRefusal::Busy)
        });
        let last = Offer {
            ids: Vec::new(),
            is_last: true,
        };
        slow.tell([Control::Order(order), Control::Offer(last)]);

        let error = thief.join().unwrap().unwrap_err();
        assert!(
            matches!(error, EnrollError::Refused(IssuerRefusal::Denied)),
            "{error}"
        );
    });
    join(open).unwrap();
}

#[test]
fn a_guest_learns_nothing_about_denied_guests() {
    let lab = Lab::new("discreet");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    let [guest, member] = [
        lab.load(&lab.issue_guest("edge", &["call:a"])),
        lab.identity("n3"),
    ];
    let invented = Lab::new("discreet").identity("edge");
    let hidden = denial_by(&lab.authority, node("edge"), Audience::Members);
    let public = denial_by(&lab.authority, node("n3"), Audience::All);
    n1.submit_orders(vec![hidden.clone(), public.clone()])
        .unwrap();

    let mut hostile = Hostile::dial(&lab, &n1, true, 0);
    let mut frames = vec![Control::Want(
        [order_id(&hidden).0, order_id(&public).0].concat(),
    )];
    let innocent = lab.identity("n4");
    for shown in [
        &[&member][..],
        &[&guest],
        &[&invented],
        &[&innocent, &invented],
    ] {
        let chain = shown
            .iter()
            .map(|it| it.certificate_der().to_vec())
            .collect();
        frames.push(Control::Inquiry(Inquiry { chain }));
    }

    let mut orders = Vec::new();
    let mut findings = Vec::new();
    for frame in hostile.tell(frames) {
        match frame {
            Control::Order(order) => orders.push(order),
            Control::Finding(finding) => findings.push(finding.is_denied),
            _ => {}
        }
    }
    assert_eq!(orders, [public]);
    assert_eq!(findings, [true, false, false, false]);
}

#[test]
fn ten_thousand_denials_arrive_before_the_first_call_and_cost_a_later_handshake_one_frame() {
    let lab = Lab::new("many-orders");
    let dirs = Dirs::new(&lab);
    let n1 = dirs.start(&lab, "n1", None);
    let ca = lab.authority.to_issuer().unwrap();
    let denials: Vec<Denial> = (0..10_000)
        .map(|index| Denied::Key(Fingerprint::of_node(&id(&format!("old{index}")))))
        .map(|denied| Denial::new(denied, None).unwrap())
        .collect();
    for batch in denials.chunks(500) {
        let sign = |few: &[Denial]| ca.sign_order(Action::Deny(few.to_vec(), Audience::Members));
        let orders = batch.chunks(10).map(|few| sign(few).unwrap()).collect();
        n1.submit_orders(orders).unwrap();
    }

    let began = Instant::now();
    let n2 = dirs.start(&lab, "n2", Some(&n1));
    let weak = n2.downgrade();
    let server = n2.register("count").unwrap();
    let count =
        move |_: &nodosum::Request| Ok(in_force(&weak.upgrade().unwrap()).to_string().into_bytes());
    server.on_request(1, count).unwrap();
    let client = n1.register("count").unwrap();
    n1.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    assert_eq!(&client.request(n2.id(), "", TIMEOUT).unwrap()[..], b"10000");
    eprintln!(
        "a new member has 10,000 denials after {:?}",
        began.elapsed()
    );

    let digest = n1.orders().unwrap().digest(Audience::Members);
    let mut frames = Hostile::dial(&lab, &n1, false, digest).tell([]);
    frames.retain(|frame| matches!(frame, Control::Offer(_) | Control::Order(_)));
    let nothing = Offer {
        ids: Vec::new(),
        is_last: true,
    };
    assert_eq!(frames, [Control::Offer(nothing)]);
}
