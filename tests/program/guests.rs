//! Guests of real processes: their commands, their identities, and what they leave behind.

#![expect(clippy::disallowed_methods, reason = "real threads and the real clock")]

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use nodosum::{Ready, ca::CertificateAuthority, unversioned::Rng};

use kit::{
    nodes::{has_many_descriptors, id},
    ports::free_addr,
    processes::{Node, Site},
    wait::{TIMEOUT, eventually, for_a_while},
};

/// What the allocator may keep of the peak.
const MEMORY_TOLERANCE_KB: u64 = 8_192;

fn lists(node: &Node<'_>, name: &str) -> bool {
    let members = node.json(&["members"]);
    let mut members = members["members"].as_array().unwrap().iter();
    members.any(|member| member["node"] == name)
}

#[test]
fn commands_show_a_guest_as_one_and_a_guest_does_not_speak_for_the_cluster() {
    let site = Site::new(crate::PROGRAM, "guest-commands");
    let mut server = site.node("n1");
    server.start();
    let mut guest = site
        .node("job")
        .flags(&["--role", "guest", "--seed", &server.quic]);
    guest.start();
    guest.text(&["wait", "--in-contact"]);

    let table = server.text(&["members", "--status", "guest", "--no-header"]);
    let row: Vec<&str> = table.split_whitespace().take(2).collect();
    assert_eq!(row, ["job", "guest"]);
    assert_eq!(server.status()["guests"], 1);
    assert!(guest.text(&["status"]).contains("this node is a guest"));
    let wait = ["wait", "--members", "2", "--timeout", "0s"];
    assert_eq!(server.exit_code(&wait), 4);

    for command in [
        ["keys", "list"],
        ["keys", "rotate"],
        ["tls", "status"],
        ["force-leave", "n1"],
    ] {
        let output = guest.client(&command);
        assert!(!output.status.success(), "{output:?}");
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("ask a member"), "{error}");
    }

    guest.kill();
    eventually("the guest is forgotten", || !lists(&server, "job"));
    server.assert_no_problems();
}

#[test]
fn a_guest_joins_with_a_token_renews_its_certificate_and_can_be_denied() {
    let site = Site::new(crate::PROGRAM, "guest-token");
    site.done(&[
        "token", "create", "--ca", "ca", "--node", "job", "--out", "token",
    ]);
    fs::write(site.path("denied"), "# nobody\n").unwrap();
    let mut issuer = site
        .node("n1")
        .flags(&["--ca", "ca", "--denied-file", "denied"]);
    issuer.start();
    site.create_dir("job");
    let flags = ["--role", "guest", "--token-file", "token"];
    let mut guest = site.node("job").flags(&flags);
    guest.add_flags(&["--seed", &issuer.quic]);
    guest.start();
    guest.text(&["wait", "--in-contact"]);

    let first = issuer.member("job")["fingerprint_sha256"].clone();
    guest.text(&["tls", "renew"]);
    eventually("the issuer sees the renewal", || {
        issuer.member("job")["fingerprint_sha256"] != first
    });

    let key = issuer.member("job")["key_sha256"].clone();
    let list = format!("key {}\n", key.as_str().unwrap());
    fs::write(site.path("denied"), list).unwrap();
    issuer.text(&["reload"]);
    eventually("the guest is locked out", || {
        !lists(&issuer, "job") && guest.status()["in_contact"] == false
    });
}

#[derive(Debug)]
struct Footprint {
    resident_kb: u64,
    threads: u64,
    descriptors: u64,
}

impl Footprint {
    fn at_rest(server: &Node<'_>) -> Self {
        eventually("all guests are gone", || {
            let status = server.status();
            status["guests"] == 0 && server.conns().len() == 2
        });

        let status = server.status();
        Self {
            resident_kb: status["rss_bytes"].as_u64().unwrap() / 1_024,
            threads: status["threads"].as_u64().unwrap(),
            descriptors: status["open_fds"].as_u64().unwrap(),
        }
    }
}

/// Keeps about `count` guests coming and going. Each has a new name and calls a server, and one in
/// four crashes.
fn come_and_go(site: &Site, seed: &str, round: &str, count: u64, length: Duration) {
    let read = |name| fs::read_to_string(site.path(name)).unwrap();
    let authority = CertificateAuthority::from_pem(&read("ca/ca.pem"), &read("ca/ca.key")).unwrap();
    let end = Instant::now() + length;

    thread::scope(|scope| {
        for slot in 0..count {
            let authority = &authority;
            scope.spawn(move || {
                let mut rng = Rng::new(slot);
                let longest_stay = length / 10;
                for_a_while(rng.between(Duration::ZERO, longest_stay));
                for visit in 0.. {
                    let name = id(&format!("{round}-{slot}-{visit}"));
                    let identity = authority.identity(&name, 100 * TIMEOUT).unwrap();
                    let builder = nodosum::Node::builder(identity).guest().seed(seed);
                    let guest = builder.start().unwrap();
                    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();
                    let echo = guest.client("echo").unwrap();
                    echo.request(&id("n1"), "hi", TIMEOUT).unwrap();

                    for_a_while(rng.between(Duration::ZERO, longest_stay));
                    if rng.below(4) == 0 {
                        guest.abort();
                    } else {
                        guest.shutdown(TIMEOUT);
                    }
                    if Instant::now() >= end {
                        return;
                    }
                }
            });
        }
    });
}

#[test]
fn guests_that_come_and_go_leave_nothing_behind() {
    let (count, length) = match std::env::var_os("NODOSUM_FULL") {
        Some(_) => (200, Duration::from_secs(600)),
        None => (4, Duration::from_secs(10)),
    };
    if !has_many_descriptors() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "guest-churn");
    let servers = site.three("lan");
    let server = &servers[0];

    // The first round lets the allocator and the pools of threads reach their sizes.
    come_and_go(&site, &server.quic, "first", count, length / 5);
    let before = Footprint::at_rest(server);
    come_and_go(&site, &server.quic, "second", count, length);

    let mut after = Footprint::at_rest(server);
    eventually("the threads and descriptors return", || {
        after = Footprint::at_rest(server);
        after.threads <= before.threads && after.descriptors <= before.descriptors
    });
    println!("{before:?} before, and {after:?} after");
    assert!(
        after.resident_kb <= before.resident_kb + MEMORY_TOLERANCE_KB,
        "{before:?}, {after:?}"
    );
    for server in &servers {
        for member in ["n1", "n2", "n3"] {
            let explained = server.json(&["members", member, "--explain"]);
            assert_eq!(explained.get("case"), Some(&serde_json::Value::Null));
        }
    }
}

#[test]
fn a_guest_takes_a_free_port_unless_bind_names_one() {
    let site = Site::new(crate::PROGRAM, "guest-ports");
    let mut guest = site.node("job").flags(&["--role", "guest"]);
    guest.bind("");
    guest.start();
    assert!(!guest.quic.ends_with(":7946"), "{}", guest.quic);
    guest.kill();

    let addr = free_addr().to_string();
    guest.bind(&addr);
    guest.start();
    assert_eq!([&guest.quic, &guest.gossip], [&addr; 2]);
}
