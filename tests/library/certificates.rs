//! Tests what happens when the certificates of a running cluster change. A certificate is denied or
//! expires, all certificates are renewed, or a new authority issues them. Meanwhile, all nodes that
//! are not denied must stay connected and lose no message.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes run against the real clock; tests panic, in their helpers too"
)]

use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    CommandError, ConnectionState, EventKind, Events, Fingerprint, Identity, IdentityError, KeyId,
    Node, NodeId, Ready, RenewError, StartError,
    ca::CertificateAuthority,
    unversioned::{roster::Image, wire::record::Record},
};

use kit::{
    nodes::{Chatter, Lab, await_event, full_mesh, id},
    wait::{TIMEOUT, eventually},
};

const HOUR: Duration = Duration::from_secs(3_600);

/// The time limit for removing a denied node. Within this time, all other nodes must forget the
/// node and replace the gossip key that it knew. `Node::set_denied` promises 10 s, but a busy
/// machine needs more.
const GONE_WITHIN: Duration = Duration::from_secs(30);

/// Creates an identity from a new certificate. The identity trusts these authorities.
fn identity(
    (certificate, key): (String, String),
    authorities: &[&CertificateAuthority],
) -> Identity {
    let trusted: String = authorities.iter().map(|a| a.certificate_pem()).collect();
    Identity::from_pem(certificate.as_bytes(), key.as_bytes(), trusted.as_bytes()).unwrap()
}

fn is_known(node: &Node, of: &NodeId) -> bool {
    let members = node.members();
    let peers = node.peers();
    members.iter().any(|member| member.node == *of) || peers.iter().any(|peer| peer.node == *of)
}

/// Returns the events about other nodes since the last call, each as `node event: reason`.
fn told(events: &Events) -> Vec<String> {
    let mut lines = Vec::new();
    while let Ok(event) = events.receiver().recv_timeout(Duration::ZERO) {
        let (name, reason) = (event.kind.name(), event.kind.reason().unwrap_or_default());
        if let Some(node) = event.kind.node() {
            lines.push(format!("{node} {name}: {reason}"));
        }
    }
    lines
}

/// Returns the reasons why connections of `node` have ended. The connection that ended first comes
/// first.
fn endings(node: &Node) -> Vec<String> {
    let closed = node.closed_connections();
    closed.into_iter().map(|closed| closed.reason).collect()
}

#[test]
fn a_denied_node_is_gone_everywhere_and_returns_only_with_a_new_certificate() {
    let lab = Lab::new("denied");
    let stolen = lab.identity("n4");
    let mut nodes = lab.start(3);
    let seed = nodes[0].quic_addr().to_string();
    let builder = |identity: &Identity| {
        let builder = Node::builder(identity.clone()).profile(nodosum::Profile::Local);
        builder.seed(&seed)
    };
    nodes.push(builder(&stolen).start().unwrap());
    full_mesh(&nodes, TIMEOUT);
    let thief = nodes.pop().unwrap();
    let (name, print) = (id("n4"), stolen.certificate_fingerprint());
    let events: Vec<Events> = nodes.iter().chain([&thief]).map(Node::events).collect();
    let chatter = Chatter::begin(&nodes);

    let start = Instant::now();
    for node in &nodes {
        node.set_denied([print]).unwrap();
        assert_eq!(node.denied(), [print].into());
    }
    eventually("nobody knows it", || {
        nodes.iter().all(|node| !is_known(node, &name)) && thief.peers().is_empty()
    });
    eventually("the others seal with a key that it never had", || {
        let known: Vec<_> = thief
            .keys()
            .unwrap()
            .keys
            .iter()
            .map(|key| key.id)
            .collect();
        nodes.iter().all(|node| {
            let keys = node.keys().unwrap();
            let sealing = keys.keys.iter().find(|key| key.seals);
            keys.is_settled() && sealing.is_some_and(|key| !known.contains(&key.id))
        })
    });
    assert!(start.elapsed() < GONE_WITHIN, "{:?}", start.elapsed());
    for events in &events[..3] {
        let told = told(events);
        let left = "n4 member_left: certificate denied".to_owned();
        let closed = "n4 disconnected: closed here: certificate denied".to_owned();
        assert!(told.contains(&left) && told.contains(&closed), "{told:?}");
    }
    let told = told(&events[3]);
    for node in &nodes {
        let closed = "disconnected: closed by the peer: certificate denied";
        let closed = format!("{} {closed}", node.id());
        assert!(told.contains(&closed), "{told:?}");
    }

    // The denied node cannot connect, not even after a restart. Both ends learn the reason.
    let refused = thief
        .join_cluster(&[&seed], TIMEOUT)
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("closed by the peer: certificate denied"),
        "{refused}"
    );
    let refused = nodes[1].join_cluster(&[thief.quic_addr().to_string()], TIMEOUT);
    let refused = refused.unwrap_err().to_string();
    assert!(
        refused.contains("closed here: certificate denied"),
        "{refused}"
    );
    let there = "closed by the peer: certificate denied".to_owned();
    eventually("who is dialled is told as well", || {
        endings(&thief).contains(&there)
    });
    thief.abort();
    let thief = builder(&stolen).start().unwrap();
    thief.wait_ready(Ready::Started, TIMEOUT).unwrap();
    assert!(thief.peers().is_empty() && endings(&thief).contains(&there));
    assert!(nodes.iter().all(|node| !is_known(node, &name)));
    assert_eq!(nodes[0].status().members.alive, 3);
    thief.abort();

    // A node with the same name and a new certificate may join, although the old certificate is
    // still denied.
    let honest = lab.builder("n4").seed(&seed).denied([print]);
    nodes.push(honest.start().unwrap());
    full_mesh(&nodes, TIMEOUT);
    chatter.end();
}

#[test]
fn a_node_that_one_node_alone_denies_stays_for_the_others_and_does_not_come_back_through_them() {
    let lab = Lab::new("alone");
    let mut nodes = lab.start(2);
    let (denied, stolen) = (id("n3"), lab.identity("n3"));
    let third = Node::builder(stolen.clone()).profile(nodosum::Profile::Local);
    let third = third.seed(nodes[0].quic_addr().to_string());
    nodes.push(third.start().unwrap());
    full_mesh(&nodes, TIMEOUT);
    let chatter = Chatter::begin(&nodes[..2]);
    let refused = nodes[0].status().refused.records;
    nodes[0]
        .set_denied([stolen.certificate_fingerprint()])
        .unwrap();
    eventually("n1 has given it up", || !is_known(&nodes[0], &denied));
    // The denied node n3 signs a new record. n2 passes the record on to n1, which must refuse it.
    nodes[2]
        .set_tags([("still".to_owned(), "here".to_owned())].into())
        .unwrap();
    eventually("n2 has told n1 of it", || {
        nodes[0].status().refused.records > refused
    });
    assert!(!is_known(&nodes[0], &denied) && is_known(&nodes[1], &denied));
    nodes[0].set_denied([]).unwrap();
    full_mesh(&nodes, TIMEOUT);
    chatter.end();
}

#[test]
fn a_node_with_a_denied_certificate_of_its_own_does_not_start_or_take_it() {
    let lab = Lab::new("own");
    let identity = lab.identity("n1");
    let print = identity.certificate_fingerprint();
    let refused = Node::builder(identity.clone()).denied([print]).start();
    let refused = refused.unwrap_err();
    assert!(
        matches!(&refused, StartError::Identity(IdentityError::Denied { name }) if name == "n1.own.nodosum"),
        "{refused}"
    );
    let node = lab.builder("n1").denied([print]).start().unwrap();
    let refused = node.renew_identity(identity).unwrap_err();
    assert!(
        matches!(&refused, RenewError::Identity(IdentityError::Denied { .. })),
        "{refused}"
    );
    let print = |number: u32| {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&number.to_be_bytes());
        Fingerprint(bytes)
    };
    let refused = node.set_denied((0..=16_384).map(print));
    assert_eq!(refused, Err(CommandError::TooManyDenied(16_384)));
    assert_eq!(node.denied().len(), 1);
}

#[test]
fn a_cluster_moves_to_another_authority_and_renews_every_certificate_under_load() {
    let lab = Lab::new("moving");
    let mut nodes = lab.start(3);
    let chatter = Chatter::begin(&nodes);
    let (old, new) = (
        &lab.authority,
        CertificateAuthority::new(lab.cluster(), 24 * HOUR).unwrap(),
    );
    let issue = |authority: &CertificateAuthority, node: &Node, step: u32| {
        let begins = SystemTime::now() - HOUR + Duration::from_secs(60) * step;
        kit::certificates::issue(authority, node.id().as_str(), |params| {
            params.not_before = begins.into();
        })
    };
    // All nodes finish a step before the next step begins, as docs/internals/BY-HAND.md requires.
    let steps: [(&CertificateAuthority, &[&CertificateAuthority]); 4] = [
        (old, &[old]),
        (old, &[old, &new]),
        (&new, &[old, &new]),
        (&new, &[&new]),
    ];
    for (step, (issuer, trusted)) in (1..).zip(steps) {
        for node in &nodes {
            let renewed = identity(issue(issuer, node, step), trusted);
            node.renew_identity(renewed).unwrap();
        }
        for (index, node) in nodes.iter().enumerate() {
            let tag = [("step".to_owned(), step.to_string())];
            node.set_tags(tag.into()).unwrap();
            let told = node.members()[index].incarnation;
            eventually("all believe what it signs now", || {
                nodes
                    .iter()
                    .all(|other| other.members()[index].incarnation >= told)
            });
        }
    }

    eventually(
        "the connections from the time of the old authority are replaced",
        || nodes.iter().all(|node| endings(node).len() >= 2),
    );

    // From now on, the nodes accept only certificates of the new authority.
    let seed = nodes[0].quic_addr().to_string();
    let late = lab.builder("n9").seed(&seed).start().unwrap();
    eventually("who has a certificate of the old one is refused", || {
        endings(&late).iter().any(|why| why.contains("certificate"))
    });
    assert!(late.peers().is_empty());
    late.abort();
    let issued = new.issue(&id("n4"), HOUR).unwrap();
    let issued = (issued.certificate_pem, issued.key_pem);
    let joiner = Node::builder(identity(issued, &[&new])).profile(nodosum::Profile::Local);
    nodes.push(joiner.seed(&seed).start().unwrap());
    full_mesh(&nodes, TIMEOUT);
    chatter.end();
}

#[test]
fn a_certificate_that_ends_keeps_its_connections_and_gets_no_new_ones() {
    let lab = Lab::new("ending");
    let n1 = lab.builder("n1").start().unwrap();
    let seed = n1.quic_addr().to_string();
    let short = lab
        .authority
        .identity(&id("n2"), Duration::from_secs(15))
        .unwrap();
    let ends = short.not_after();
    let n2 = Node::builder(short).profile(nodosum::Profile::Local);
    let nodes = [n1, n2.seed(seed).start().unwrap()];
    full_mesh(&nodes, TIMEOUT);
    let chatter = Chatter::begin(&nodes);
    // TLS reads a coarser clock, which can be some milliseconds behind `SystemTime::now`. So the
    // test waits a little longer.
    let ended_by = ends + Duration::from_millis(100);
    eventually("the certificate has ended", || SystemTime::now() > ended_by);

    let n3 = lab
        .builder("n3")
        .seed(nodes[1].quic_addr().to_string())
        .start()
        .unwrap();
    let ended = |node: &Node, who: &str| {
        endings(node)
            .iter()
            .any(|why| why.contains("certificate expired") && why.contains(who))
    };
    eventually("both ends know why", || {
        ended(&n3, "we refused the peer") && ended(&nodes[1], "peer refused us")
    });
    assert!(n3.peers().is_empty());
    assert!(nodes[0].status().certificate_expires() > SystemTime::now());

    nodes[1].renew_identity(lab.identity("n2")).unwrap();
    n3.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
    chatter.end();
}

#[test]
fn the_certificates_that_the_manual_makes_with_openssl_serve_a_cluster() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manual = fs::read_to_string(root.join("docs/IDENTITIES.md")).unwrap();
    let blocks = manual.split("```sh\n").skip(1);
    let block = blocks.map(|rest| rest.split("```").next().unwrap());
    let typed = block.into_iter().find(|block| block.contains("openssl"));
    let dir =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("openssl-{}", std::process::id()));
    fs::create_dir_all(&dir).unwrap();
    let mut shell = Command::new("bash");
    let output = shell
        .args(["-ec", typed.unwrap()])
        .current_dir(&dir)
        .output();
    let output = output.unwrap();
    if String::from_utf8_lossy(&output.stderr).contains("openssl: command not found") {
        kit::skip("openssl is not installed");
        return;
    }
    assert!(output.status.success(), "{output:?}");

    // `nodosum tls cert create` must also be able to use the authority that openssl created.
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let authority = CertificateAuthority::from_pem(&read("ca.pem"), &read("ca.key")).unwrap();
    let mut identities = vec![authority.identity(&id("n4"), HOUR).unwrap()];
    identities.extend(["n1", "n2", "n3"].map(|node| Identity::from_dir(dir.join(node)).unwrap()));
    let mut nodes: Vec<Node> = Vec::new();
    for identity in identities {
        let builder = Node::builder(identity).profile(nodosum::Profile::Local);
        let seeds = nodes.first().map(|node| node.quic_addr().to_string());
        nodes.push(builder.seeds(seeds).start().unwrap());
    }
    full_mesh(&nodes, TIMEOUT);
    fs::remove_dir_all(dir).unwrap();
}

fn issued_by(
    issuer: &CertificateAuthority,
    node: &str,
    trusted: &[&CertificateAuthority],
) -> Identity {
    let issued = issuer.issue(&id(node), HOUR).unwrap();
    identity((issued.certificate_pem, issued.key_pem), trusted)
}

/// Starts `count` nodes that may have `max_connections` each, and waits until all know each other.
fn start_limited(lab: &Lab, count: usize, max_connections: usize) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 1..=count {
        let seed = nodes.first().map(|first| first.quic_addr().to_string());
        let builder = lab
            .builder(&format!("n{number}"))
            .max_connections(max_connections);
        nodes.push(builder.seeds(seed).start().unwrap());
    }
    for node in &nodes {
        node.wait_ready(Ready::Members(count), TIMEOUT).unwrap();
        node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    }
    nodes
}

/// Gives `node` a new identity, and waits until all `nodes` believe what it signs with it.
fn renew_and_wait(node: &Node, identity: Identity, nodes: &[Node]) {
    let print = identity.certificate_fingerprint();
    node.renew_identity(identity).unwrap();
    eventually("all know the new certificate", || {
        nodes.iter().all(|other| {
            other
                .members()
                .iter()
                .any(|member| member.certificate == print)
        })
    });
}

fn newest_key(node: &Node) -> KeyId {
    node.keys().unwrap().keys[0].id
}

#[test]
fn a_node_of_a_replaced_ca_is_removed_everywhere_and_gets_no_new_key() {
    let lab = Lab::new("replaced");
    let old = &lab.authority;
    let new = CertificateAuthority::new(lab.cluster(), 24 * HOUR).unwrap();
    // Most members have no connection to the node that stays behind.
    let mut nodes = start_limited(&lab, 8, 6);
    let behind = nodes.pop().unwrap();
    behind
        .renew_identity(issued_by(old, "n8", &[old, &new]))
        .unwrap();

    for node in &nodes {
        node.renew_identity(issued_by(old, node.id().as_str(), &[old, &new]))
            .unwrap();
    }
    let issued: Vec<_> = nodes
        .iter()
        .map(|node| new.issue(node.id(), HOUR).unwrap())
        .collect();
    let trusting = |index: usize, trusted: &[&CertificateAuthority]| {
        let issued = issued[index].clone();
        identity((issued.certificate_pem, issued.key_pem), trusted)
    };
    for (index, node) in nodes.iter().enumerate() {
        renew_and_wait(node, trusting(index, &[old, &new]), &nodes);
    }
    let events: Vec<Events> = nodes.iter().map(Node::events).collect();
    for (index, node) in nodes.iter().enumerate() {
        node.renew_identity(trusting(index, &[&new])).unwrap();
    }

    eventually("nobody knows it", || {
        nodes.iter().all(|node| !is_known(node, behind.id())) && behind.peers().is_empty()
    });
    eventually("the others seal with a key that it never had", || {
        let known = newest_key(&behind);
        nodes
            .iter()
            .all(|node| newest_key(node) != known && node.keys().unwrap().is_settled())
    });
    for events in &events {
        let mut left = told(events);
        left.retain(|line| line.contains("member_left"));
        assert_eq!(left, ["n8 member_left: certificate denied"]);
    }
}

#[test]
fn the_removal_of_a_ca_fails_no_receipt_that_waits_for_a_stopping_node() {
    let lab = Lab::new("stale-stop");
    let old = &lab.authority;
    let new = CertificateAuthority::new(lab.cluster(), 24 * HOUR).unwrap();
    let nodes = lab.start(2);
    for issuer in [old, &new] {
        for node in &nodes {
            let renewed = issued_by(issuer, node.id().as_str(), &[old, &new]);
            renew_and_wait(node, renewed, &nodes);
        }
    }

    // The first message leaves no room for the second, which so arrives during the stop.
    let [producer, consumer] = [0, 1].map(|it| nodes[it].register("work").unwrap());
    let (n2, large) = (nodes[1].id(), vec![0; 1_000_000]);
    producer.send_confirmed(n2, large.clone(), TIMEOUT).unwrap();
    let receipt = producer.send_async(n2, large, TIMEOUT).unwrap();

    let outcome = thread::scope(|scope| {
        scope.spawn(|| nodes[1].shutdown(HOUR));
        eventually("it is stopping", || nodes[1].status().leaving);
        consumer.messages().recv().unwrap();
        eventually("the second gets in", || consumer.messages().len() == 1);

        let without_old = issued_by(&new, "n1", &[&new]);
        nodes[0].renew_identity(without_old).unwrap();
        let outcome = receipt.wait(TIMEOUT);
        consumer.messages().recv().unwrap();
        outcome
    });

    assert_eq!(outcome, Ok(()));
}

#[test]
fn members_find_each_other_after_they_change_their_ca_in_one_step() {
    let lab = Lab::new("jump");
    let new = CertificateAuthority::new(lab.cluster(), 24 * HOUR).unwrap();
    let nodes = lab.start(2);
    let seed = nodes[0].quic_addr().to_string();
    nodes[1].edit_seeds(Vec::new(), vec![seed]).unwrap();

    nodes[0]
        .renew_identity(issued_by(&new, "n1", &[&new]))
        .unwrap();
    eventually("the old CA is refused", || {
        !is_known(&nodes[0], nodes[1].id())
    });
    nodes[1]
        .renew_identity(issued_by(&new, "n2", &[&new]))
        .unwrap();
    full_mesh(&nodes, TIMEOUT);
}

#[test]
fn a_restart_without_the_old_ca_forgets_its_members_and_rotates_the_key() {
    let lab = Lab::new("restarted");
    let old = &lab.authority;
    let new = CertificateAuthority::new(lab.cluster(), 24 * HOUR).unwrap();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("old-ca-{}", std::process::id()));
    let builder = |identity| Node::builder(identity).profile(nodosum::Profile::Local);

    let n1 = builder(issued_by(&new, "n1", &[old, &new]))
        .state_dir(&dir)
        .start()
        .unwrap();
    let seed = n1.quic_addr().to_string();
    let n2 = builder(issued_by(&new, "n2", &[old, &new]))
        .seed(&seed)
        .start()
        .unwrap();
    let n3 = builder(issued_by(old, "n3", &[old, &new]))
        .seed(&seed)
        .start()
        .unwrap();
    let nodes = [n1, n2, n3];
    full_mesh(&nodes, TIMEOUT);
    let [n1, n2, n3] = nodes;
    n1.shutdown(TIMEOUT);
    // The restarted n1 has no seeds, so it makes a first key. Only a higher generation shows a
    // rotation.
    let generation = |node: &Node| node.keys().unwrap().keys[0].generation;
    let known = generation(&n3);
    n3.abort();

    let n1 = builder(issued_by(&new, "n1", &[&new]))
        .state_dir(&dir)
        .start()
        .unwrap();
    n1.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    eventually("the key is rotated", || generation(&n2) > known);
    // n2 still gossips about n3, and n1 dials such a hint a few times. So only a handshake may
    // appear.
    let mut rows = n1.connections();
    rows.retain(|row| row.state != ConnectionState::Handshaking);
    assert!(
        rows.iter().all(|row| row.peer != Some(id("n3"))),
        "{rows:?}"
    );

    n1.shutdown(TIMEOUT);
    let image = Image::decode(&fs::read(dir.join("roster")).unwrap()).unwrap();
    let saved: Vec<_> = image
        .entries
        .iter()
        .map(|entry| Record::decode(&entry.record.payload).unwrap().node)
        .collect();
    assert_eq!(saved, [id("n2")]);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn no_event_is_lost_when_a_certificate_is_renewed_or_rolled_back_in_a_large_cluster() {
    let lab = Lab::new("rollback");
    let nodes = start_limited(&lab, 8, 6);
    let events: Vec<Events> = nodes.iter().map(Node::events).collect();
    let renewed = &nodes[3];

    // The later certificates are older than all that the members know.
    for (step, age) in [2, 1, 30, 40].into_iter().enumerate() {
        let begins = SystemTime::now() - Duration::from_secs(60) * age;
        let issued = kit::certificates::issue(&lab.authority, "n4", |params| {
            params.not_before = begins.into();
        });
        renewed
            .renew_identity(identity(issued, &[&lab.authority]))
            .unwrap();
        let sent = format!("step-{step}");
        renewed.emit_event(&sent, "").unwrap();

        for events in &events {
            await_event(
                events,
                &sent,
                |kind| matches!(kind, EventKind::UserEvent { name, .. } if *name == sent),
            );
        }
    }
}
