//! Tests that what a node announces once reaches a peer whose connection is being replaced, in each
//! step of that.

use std::{collections::BTreeMap, thread, time::Duration};

use kit::{
    certificates::p256_key,
    worlds::transport::{
        kernel::{self, network, now},
        nodes::{self, LONG},
    },
};
use nodosum::{Identity, MemberInfo, MemberStatus, Node, Ready, unversioned::transport::Config};
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair};

use super::SECOND;

/// The time of a packet from one host to the other, and so of a step of the handshake.
const DELAY: Duration = Duration::from_millis(50);

/// The steps from a dial to the end of the replaced connection.
const STEPS: u32 = 9;

/// Long enough for a handshake and a sync, and too short for a regular sync to repair anything.
const SOON: Duration = Duration::from_secs(2);

struct Ca {
    params: CertificateParams,
    key: KeyPair,
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = p256_key();
        Self { params, key }
    }

    /// Returns a certificate that differs from all earlier ones in its signature.
    fn signed_by(&self, signer: &Self) -> String {
        signer.sign(&self.params, &self.key)
    }

    fn sign(&self, params: &CertificateParams, key: &KeyPair) -> String {
        let issuer = Issuer::from_params(&self.params, &self.key);
        params.signed_by(key, &issuer).unwrap().pem()
    }
}

/// A root, and the one that is to replace it.
struct Roots {
    old: Ca,
    new: Ca,
}

/// What a node reads at a reload. It has an intermediate CA of its own.
struct Files {
    name: String,
    ca: Ca,
    key: KeyPair,
    certificate: String,
    intermediates: String,
    trusted: String,
}

impl Files {
    fn new(name: String, ca: Ca, roots: &Roots) -> Self {
        let mut files = Self {
            name,
            key: p256_key(),
            certificate: String::new(),
            intermediates: ca.signed_by(&roots.old),
            trusted: roots.old.signed_by(&roots.old) + &roots.new.signed_by(&roots.new),
            ca,
        };
        files.renew();
        files
    }

    fn renew(&mut self) {
        let params = CertificateParams::new([format!("{}.shop.nodosum", self.name)]).unwrap();
        self.key = p256_key();
        self.certificate = self.ca.sign(&params, &self.key);
    }

    fn identity(&self) -> Identity {
        let chain = self.certificate.clone() + &self.intermediates;
        let key = self.key.serialize_pem();
        Identity::from_pem(chain.as_bytes(), key.as_bytes(), self.trusted.as_bytes()).unwrap()
    }
}

struct Member {
    node: Node,
    files: Files,
}

impl Member {
    fn reload(&self) {
        self.node.renew_identity(self.files.identity()).unwrap();
    }

    /// Appends a certificate of the node's CA to its chain. That makes the node replace its
    /// connections.
    fn extend_chain(&mut self, root: &Ca) {
        self.files.intermediates += &self.files.ca.signed_by(root);
        self.reload();
    }

    /// Moves below `root`, and returns after the check of the members, but before another handshake
    /// could help.
    fn trust_only(&mut self, root: &Ca) {
        self.files.trusted = root.signed_by(root);
        self.files.intermediates = self.files.ca.signed_by(root);
        self.reload();
        thread::sleep(DELAY / 2);
    }

    fn view_of(&self, other: &Self) -> Option<MemberInfo> {
        let mut members = self.node.members().into_iter();
        members.find(|it| it.node == *other.node.id())
    }

    fn opened_connections(&self) -> usize {
        self.node.connections().len() + self.node.closed_connections().len()
    }
}

/// Starts two members, and returns when their connection is old enough to give way to any other.
fn start(roots: &Roots, new_ca: impl Fn(&str) -> Ca) -> [Member; 2] {
    network::change_both(0, 1, |link| link.delay = DELAY);
    let members = [0, 1].map(|host| {
        let name = format!("n{host}");
        let files = Files::new(name.clone(), new_ca(&name), roots);

        let builder = nodes::builder_of(files.identity(), host, 0, Config::default());
        let node = builder.start().unwrap();
        Member { node, files }
    });

    for member in &members {
        member.node.wait_ready(Ready::Peers(1), LONG).unwrap();
    }
    thread::sleep(4 * SECOND);
    members
}

fn new_roots() -> Roots {
    Roots {
        old: Ca::new("old"),
        new: Ca::new("new"),
    }
}

/// Calls `test` with a member and its peer in the middle of each step of a replacement, whichever
/// of them has dialled, and whichever has the lower id.
fn in_each_step(test: impl Fn(&Roots, &mut Member, &mut Member)) {
    kernel::run(1, || {
        let roots = new_roots();
        for dialler in [0, 1] {
            for announcer in [0, 1] {
                for step in 0..STEPS {
                    println!("n{dialler} dials, and n{announcer} announces in step {step}");
                    let mut members = start(&roots, Ca::new);
                    members[dialler].extend_chain(&roots.old);
                    thread::sleep(DELAY * step + DELAY / 2);

                    members.swap(0, announcer);
                    let [member, peer] = &mut members;
                    test(&roots, member, peer);
                }
            }
        }
    });
}

#[track_caller]
fn soon(what: &str, holds: impl Fn() -> bool) {
    let deadline = now() + SOON;
    while !holds() {
        assert!(now() < deadline, "not in time: {what}");
        thread::sleep(DELAY);
    }
}

#[test]
fn a_cross_signed_ca_reaches_the_peer() {
    kit::alone(|| {
        in_each_step(|roots, member, peer| {
            member.extend_chain(&roots.new);
            thread::sleep(SOON);

            peer.trust_only(&roots.new);
            assert!(peer.view_of(member).is_some(), "the member is removed");
        });
    });
}

#[test]
fn another_reload_brings_the_ca_to_a_peer_that_trusts_its_root_late() {
    kit::alone(|| {
        kernel::run(1, || {
            let roots = new_roots();
            let [mut member, mut peer] = start(&roots, Ca::new);
            peer.trust_only(&roots.old);
            thread::sleep(10 * SECOND);

            member.extend_chain(&roots.new);
            thread::sleep(10 * SECOND);
            peer.files.trusted += &roots.new.signed_by(&roots.new);
            peer.reload();
            member.reload();
            thread::sleep(SOON);

            peer.trust_only(&roots.new);
            assert!(peer.view_of(&member).is_some(), "the member is removed");
        });
    });
}

#[test]
fn a_renewed_certificate_reaches_the_peer() {
    kit::alone(|| {
        in_each_step(|_, member, peer| {
            member.files.renew();
            member.reload();

            let renewed = member.files.identity().certificate_fingerprint();
            soon("the peer accepts the new record", || {
                peer.view_of(member).unwrap().certificate == renewed
            });
        });
    });
}

#[test]
fn a_denial_closes_both_connections() {
    kit::alone(|| {
        in_each_step(|_, member, peer| {
            let denied = peer.files.identity().certificate_fingerprint();
            member.node.set_denied([denied]).unwrap();

            thread::sleep(SOON);
            assert!(member.view_of(peer).is_none());
            assert!(member.node.peers().is_empty() && peer.node.peers().is_empty());
        });
    });
}

#[test]
fn a_gossip_key_an_application_a_tag_and_a_write_reach_the_peer() {
    kit::alone(|| {
        in_each_step(|_, member, peer| {
            let client = peer.node.client("orders").unwrap();
            let tags = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);

            let key = member.node.rotate_key().unwrap();
            let _server = member.node.register("orders").unwrap();
            member.node.set_tags(tags.clone()).unwrap();
            member.node.state().set("load", "1").unwrap();

            // What has arrived on the old connection must still hold on the new one.
            thread::sleep(SOON);
            assert_eq!(peer.node.keys().unwrap().keys[0].id, key);
            assert_eq!(client.members().len(), 1);
            assert_eq!(peer.view_of(member).unwrap().tags, tags);
            assert!(peer.node.state().get(member.node.id(), "load").is_some());
        });
    });
}

#[test]
fn a_stop_and_then_the_leave_reach_the_peer() {
    kit::alone(|| {
        in_each_step(|_, member, peer| {
            // A request to itself keeps the node from finishing its stop.
            let app = member.node.register("slow").unwrap();
            app.on_request(1, |_| {
                thread::sleep(2 * SOON);
                Ok(Vec::new())
            })
            .unwrap();
            let _reply = app.request_async(member.node.id(), "", LONG).unwrap();

            thread::scope(|scope| {
                let leave = scope.spawn(|| member.node.leave(LONG).unwrap());
                thread::sleep(SOON);
                assert!(peer.view_of(member).unwrap().stopping);

                assert_eq!(leave.join().unwrap().confirmed, [peer.node.id().clone()]);
            });
        });
    });
}

#[test]
fn a_leave_reaches_the_peer() {
    kit::alone(|| {
        in_each_step(|_, member, peer| {
            let began_at = now();
            let report = member.node.leave(LONG).unwrap();

            assert!(now() - began_at < SOON, "{:?}", now() - began_at);
            assert_eq!(report.confirmed, [peer.node.id().clone()]);
            assert_eq!(peer.view_of(member).unwrap().status, MemberStatus::Left);
        });
    });
}

#[test]
fn new_chains_cost_one_connection_each_and_nothing_afterwards() {
    const CA_BYTES: usize = 3_000;

    fn large_ca(name: &str) -> Ca {
        let mut ca = Ca::new(name);
        let filler =
            CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 32_473, 1], vec![0; CA_BYTES]);
        ca.params.custom_extensions.push(filler);
        ca
    }

    /// Returns what the member sends on its connection in the time of ten regular syncs.
    fn idle_bytes(member: &Member) -> u64 {
        let before = member.node.connections()[0].sent_bytes;
        thread::sleep(300 * SECOND);
        member.node.connections()[0].sent_bytes - before
    }

    kit::alone(|| {
        kernel::run(1, || {
            let roots = new_roots();
            let mut members = start(&roots, large_ca);
            let connections = members[0].opened_connections();
            let bytes_before = idle_bytes(&members[0]);

            members[0].extend_chain(&roots.new);
            thread::sleep(2 * DELAY);
            members[1].extend_chain(&roots.new);
            thread::sleep(10 * SECOND);

            let bytes_after = idle_bytes(&members[0]);
            assert!(
                bytes_after < bytes_before + CA_BYTES as u64,
                "{bytes_before} bytes before, {bytes_after} after"
            );
            assert!(members[0].opened_connections() <= connections + 2);
        });
    });
}
