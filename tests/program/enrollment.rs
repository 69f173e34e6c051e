//! Clusters whose certificates need no person: a shared secret, issuers, and join tokens.
//!
//! Certificates last seconds here. With `NODOSUM_FULL=1`, ten nodes renew certificates of one
//! minute for ten minutes, and 50 nodes join with one token.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests fail by panicking, run against the real clock, and say what they have measured"
)]

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, UdpSocket},
    os::unix::fs::{PermissionsExt as _, symlink},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use boring::{ec::EcKey, x509::X509};
use nodosum::{
    CertificateSource, CloseCode, CredentialError, EnrollError, Enrollment, Fingerprint, Identity,
    IssuerRefusal, JoinToken, NodeId, Ready, Secret, StartError, TokenScope,
    ca::CertificateAuthority,
    unversioned::wire::{
        control::Control,
        enrollment::{Reply, decode_reply},
        framing::StreamKind,
    },
};
use prost::Message as _;
use rcgen::CertifiedIssuer;
use rustix::process::Signal;

use kit::{
    path::Path,
    ports::free_addr,
    processes::{Node, Site, meshed},
    raw_quic::{self, CONTROL, Certificate, End, Raw},
    wait::{TIMEOUT, eventually, for_a_while, poll},
    web,
};

const HOUR: Duration = Duration::from_secs(3_600);
const ENROLLMENT_ALPN: &[u8] = b"nodosum-enroll/1";

fn is_full() -> bool {
    std::env::var_os("NODOSUM_FULL").is_some()
}

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Replaces a file atomically, for this user alone.
fn write(site: &Site, name: &str, content: impl AsRef<[u8]>) {
    let temporary = site.path(&format!("{name}.new"));
    fs::write(&temporary, content).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(temporary, site.path(name)).unwrap();
}

fn read(site: &Site, name: &str) -> String {
    fs::read_to_string(site.path(name)).unwrap()
}

fn new_secret(site: &Site) -> String {
    let line = site.done(&["secret", "create", "--cluster", &site.cluster]);
    line.trim().to_owned()
}

/// Prepares a node whose directory has no certificate.
fn bare<'site>(site: &'site Site, name: &str) -> Node<'site> {
    fs::create_dir(site.path(name)).unwrap();
    site.node(name)
}

/// Prepares nodes with fixed addresses and hand-made certificates. The first `issuers` of them are
/// issuers, and all have the first two nodes as seeds.
fn with_issuers<'site>(
    site: &'site Site,
    count: usize,
    issuers: usize,
    lifetime: &str,
) -> Vec<Node<'site>> {
    let addresses: Vec<String> = (0..count).map(|_| free_addr().to_string()).collect();
    let seeds = addresses[..2].join(",");

    let mut nodes = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let name = format!("n{index}");
        // This is due for renewal at once, because its validity begins five minutes ago.
        site.done(&[
            "tls",
            "cert",
            "create",
            "--ca",
            "ca",
            "--node",
            &name,
            "--out",
            &name,
            "--valid-for",
            "3m",
        ]);

        let state = format!("{name}.state");
        let mut node = site
            .node(&name)
            .flags(&["--seed", &seeds, "--state-dir", &state]);
        if index < issuers {
            let config = format!("{name}.toml");
            write(
                site,
                &config,
                // A busy host can miss the renewal of so short a certificate.
                format!("ca = 'ca'\ncert_lifetime = '{lifetime}'\nrenewal_grace = '1h'\n"),
            );
            node.add_flags(&["--config", &config]);
        }
        node.bind(address);
        nodes.push(node);
    }
    nodes
}

fn start_all(nodes: &mut [Node<'_>]) {
    for node in nodes.iter_mut() {
        node.start();
    }
    meshed(nodes, TIMEOUT);
}

fn count(node: &Node<'_>, key: &str) -> u64 {
    node.status()[key].as_u64().unwrap()
}

fn await_renewals(nodes: &[Node<'_>], more: u64) {
    let before: Vec<u64> = nodes
        .iter()
        .map(|node| count(node, "certificate_renewals"))
        .collect();
    for (node, before) in nodes.iter().zip(before) {
        poll(&format!("{} renews", node.name), || {
            count(node, "certificate_renewals") >= before + more
        });
    }
}

fn await_issued(nodes: &[Node<'_>]) {
    for node in nodes {
        poll(
            &format!("{} has a certificate from an issuer", node.name),
            || node.status()["certificate_source"] == "issuer",
        );
    }
}

fn logged(site: &Site, node: &Node<'_>, text: &str) -> usize {
    read(site, &format!("{}.log", node.name))
        .matches(text)
        .count()
}

fn metric(node: &Node<'_>, series: &str) -> f64 {
    let http = node.status()["http"].as_str().unwrap().parse().unwrap();
    let body = web::get(http, "/metrics").body;
    let value = body.lines().find_map(|line| line.strip_prefix(series));
    value.unwrap().trim().parse().unwrap()
}

/// Runs a node that must refuse to start, and returns its error.
fn refusal(site: &Site, flags: &[&str]) -> String {
    let own = ["run", "--bind", "127.0.0.1:0", "--admin", "refused.sock"];
    let output = site.run(&[&own, flags].concat());
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(5), "{flags:?}: {error}");
    error
}

/// The node that requests must leave alone, because it restarts.
type Resting = Mutex<Option<String>>;

/// Runs `work` while the nodes `n0` to `n<count - 1>` send requests to each other. Fails if one
/// request fails.
fn under_load(site: &Site, count: usize, work: impl FnOnce(&Resting)) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, SeqCst);
        }
    }

    let resting = Resting::default();
    let is_over = AtomicBool::new(false);
    let answered = thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut answered = 0;
            for turn in 0.. {
                if is_over.load(SeqCst) {
                    break;
                }
                for_a_while(Duration::from_millis(100));

                let from = format!("n{}", turn % count);
                let to = format!("n{}", (turn + 1 + turn / count % (count - 1)) % count);
                let resting = resting.lock().unwrap();
                if resting
                    .as_ref()
                    .is_some_and(|node| [&from, &to].contains(&node))
                {
                    continue;
                }
                let admin = format!("{from}.sock");
                let args = [
                    "request",
                    "--admin",
                    &admin,
                    "--to",
                    &to,
                    "--app",
                    "echo",
                    "--timeout",
                    "60s",
                    "x",
                ];
                let output = site.run(&args);
                drop(resting);
                assert!(output.status.success(), "{from} to {to}: {output:?}");
                answered += 1;
            }
            answered
        });

        let stop = Stop(&is_over);
        work(&resting);
        drop(stop);
        load.join().unwrap()
    });
    assert!(answered > 0);
    eprintln!("{}: {answered} requests, none failed", site.cluster);
}

// ---- a shared secret

#[test]
fn one_secret_makes_a_cluster_however_it_is_pasted_and_is_shown_nowhere() {
    let site = Site::new(crate::PROGRAM, "one-secret");
    let secret = new_secret(&site);
    write(&site, "plain", &secret);
    write(&site, "pasted", format!("\u{feff} \"{secret}\" \r\n"));
    write(&site, "other", new_secret(&site));
    let seed = free_addr().to_string();

    let variable = format!("NODOSUM_SECRET='{secret}'");
    let mut nodes = [
        bare(&site, "n0").flags(&["--secret-file", "plain"]),
        bare(&site, "n1").flags(&["--secret-file", "pasted"]),
        bare(&site, "n2").within(&["env", &variable]),
    ];
    nodes[0].bind(&seed);
    for node in &mut nodes {
        let name = node.name.clone();
        node.add_flags(&[
            "--node",
            &name,
            "--seed",
            &seed,
            "--log",
            "debug,quiche=warn",
        ]);
    }
    start_all(&mut nodes);

    let flags = ["--secret-file", "other", "--node", "n3", "--seed", &seed];
    let mut stranger = bare(&site, "n3").flags(&flags);
    stranger.start();
    eventually("the stranger says why it stays outside", || {
        logged(&site, &stranger, "the secret is of another cluster") > 0
    });
    assert_eq!(nodes[0].status_of("n3"), "unknown");

    let before = nodes[0].member("n2");
    nodes[2].kill();
    nodes[2].start();
    eventually("the restart is seen", || {
        nodes[0].member("n2")["incarnation"].as_u64() > before["incarnation"].as_u64()
    });
    let after = nodes[0].member("n2");
    assert_eq!(after["fingerprint_sha256"], before["fingerprint_sha256"]);

    let status = nodes[2].text(&["status"]);
    assert!(status.contains("every holder can be any node") && status.contains("never expires"));

    let mut show = nodes[2].command(&["config", "show", "--origin"]);
    let shown = show.env("NODOSUM_SECRET", &secret).output().unwrap().stdout;
    nodes[2].text(&["debug", "bundle", "--for", "1s", "--out", "bundle.tar"]);
    let parsed: Secret = secret.parse().unwrap();
    let identity = Identity::from_secret(&parsed, &id("n9")).unwrap();
    for text in [
        shown,
        fs::read(site.path("bundle.tar")).unwrap(),
        read(&site, "n0.log").into(),
        read(&site, "n2.log").into(),
        format!("{parsed:?} {:?}", nodosum::Node::builder(identity)).into(),
    ] {
        assert!(!text.is_empty());
        assert!(!String::from_utf8_lossy(&text).contains(&secret[secret.len() - 30..]));
    }
}

#[test]
fn a_wrong_secret_or_token_gets_an_error_that_says_why_and_does_not_repeat_it() {
    let site = Site::new(crate::PROGRAM, "wrong-text");
    let secret = new_secret(&site);
    let token = site
        .done(&["token", "create", "--ca", "ca", "--node", "n0"])
        .trim()
        .to_owned();
    let brief = site.done(&["token", "create", "--ca", "ca", "--valid-for", "1s"]);
    let expires = brief.parse::<JoinToken>().unwrap().expires();
    eventually("the token expires", || SystemTime::now() >= expires);

    let renamed = secret.replace("wrong-text", "other");
    let cases: [(&str, &str, &[&str], &str); 10] = [
        (
            "--secret-file",
            &secret[..secret.len() - 1],
            &[],
            "is damaged",
        ),
        ("--secret-file", &renamed, &[], "is damaged"),
        (
            "--secret-file",
            "correct horse battery staple",
            &[],
            "this is no secret",
        ),
        ("--secret-file", " \r\n", &[], "is empty"),
        ("--secret-file", &token, &[], "a token, not a secret"),
        (
            "--secret-file",
            &secret,
            &["--cluster", "shop"],
            "of another cluster",
        ),
        ("--token-file", &token[..token.len() - 9], &[], "is damaged"),
        ("--token-file", &brief, &[], "expired on"),
        (
            "--token-file",
            &token,
            &["--cluster", "shop"],
            "of another cluster",
        ),
        ("--token-file", &token, &[], "needs a seed"),
    ];
    for (flag, text, more, reason) in cases {
        write(&site, "text", text);
        let error = refusal(&site, &[&[flag, "text", "--node", "n0"], more].concat());
        assert!(error.contains(reason), "{error}");
        assert!(
            !error.contains("horse")
                && !error.contains(&secret[40..])
                && !error.contains(&token[40..80])
        );
    }

    write(&site, "typed.toml", format!("secret_file = {secret}\n"));
    for flags in [["--secret-file", &secret], ["--config", "typed.toml"]] {
        let error = refusal(&site, &flags);
        assert!(
            error.contains("secret") && !error.contains(&secret[40..]),
            "{error}"
        );
    }

    for at in 0..secret.len() {
        let mut changed = secret.clone();
        changed.replace_range(at..=at, if &secret[at..=at] == "a" { "b" } else { "a" });
        let error = changed.parse::<Secret>().unwrap_err();
        assert!(matches!(
            error,
            CredentialError::Damaged { .. } | CredentialError::Unrecognized { .. }
        ));
    }
    let wrapped = format!("'{}\r\n  {}'", &token[..70], &token[70..]);
    assert_eq!(wrapped.parse::<JoinToken>().unwrap().expose(), token);
}

#[test]
fn a_secret_is_rotated_and_exchanged_for_a_ca_under_load() {
    let site = Site::new(crate::PROGRAM, "rotation");
    let [old, new] = [(); 2].map(|()| new_secret(&site));
    let seed = free_addr().to_string();
    let mut nodes = ["n0", "n1", "n2"].map(|name| {
        write(&site, &format!("{name}.secret"), &old);
        write(
            &site,
            &format!("{name}.toml"),
            format!("secret_file = '{name}.secret'\n"),
        );
        let config = format!("{name}.toml");
        bare(&site, name).flags(&["--node", name, "--seed", &seed, "--config", &config])
    });
    nodes[0].bind(&seed);
    start_all(&mut nodes);

    let round = |change: &dyn Fn(&Node<'_>)| {
        let certificate = |node: &Node<'_>| node.member(&node.name)["fingerprint_sha256"].clone();
        let reloads = nodes
            .each_ref()
            .map(|node| logged(&site, node, "certificates reloaded"));
        for node in &nodes {
            change(node);
        }
        for (node, before) in nodes.iter().zip(reloads) {
            eventually("a reload", || {
                logged(&site, node, "certificates reloaded") > before
            });
        }
        for node in &nodes {
            for other in &nodes {
                poll("all know each certificate", || {
                    other.member(&node.name)["fingerprint_sha256"] == certificate(node)
                });
            }
        }
    };
    let is_admitted = |secret: &str| {
        let identity = Identity::from_secret(&secret.parse().unwrap(), &id("visitor")).unwrap();
        let visitor = nodosum::Node::builder(identity).start().unwrap();
        visitor.join_cluster(&[&seed], TIMEOUT).is_ok()
    };

    under_load(&site, 3, |_| {
        for secrets in [
            format!("{old}\n{new}"),
            format!("{new}\n{old}"),
            new.clone(),
        ] {
            round(&|node| write(&site, &format!("{}.secret", node.name), &secrets));
        }
        assert!(!is_admitted(&old));

        round(&|node| {
            write(
                &site,
                &format!("{}/ca.pem", node.name),
                read(&site, "ca/ca.pem"),
            )
        });
        round(&|node| {
            let issued = site.authority().issue(&id(&node.name), HOUR).unwrap();
            write(&site, &format!("{}/node.key", node.name), issued.key_pem);
            write(
                &site,
                &format!("{}/node.pem", node.name),
                issued.certificate_pem,
            );
            poll("the node uses it", || {
                node.status()["certificate_source"] == "manual"
            });
        });
        round(&|node| {
            write(&site, &format!("{}.toml", node.name), "");
            node.signal(Signal::HUP);
        });
        assert!(!is_admitted(&new));
    });

    for node in &nodes {
        let status = node.status();
        assert_eq!(status["certificate_source"], "manual");
        assert_eq!(status["trusts_secret"], false);
        assert_eq!(logged(&site, node, "member removed"), 0);
    }
}

// ---- issuers

#[test]
fn certificates_renew_themselves_under_requests_and_restarts() {
    let site = Site::new(crate::PROGRAM, "renewing");
    let (size, lifetime, length) = if is_full() {
        (10, "1m", Duration::from_secs(600))
    } else {
        (4, "8s", Duration::ZERO)
    };
    let mut nodes = with_issuers(&site, size, 2, lifetime);
    start_all(&mut nodes);

    let begun = Instant::now();
    let mut restarts = 0;
    under_load(&site, size, |resting| {
        while restarts < 2 || begun.elapsed() < length {
            await_renewals(&nodes, 1);

            let index = restarts * 3 % size;
            *resting.lock().unwrap() = Some(nodes[index].name.clone());
            nodes[index].kill();
            nodes[index].start();
            let name = &nodes[index].name;
            for other in nodes.iter().filter(|other| other.name != *name) {
                poll("the node is back", || {
                    other.asks(name) && nodes[index].asks(&other.name)
                });
            }
            *resting.lock().unwrap() = None;
            restarts += 1;
        }
    });

    let renewals: usize = nodes
        .iter()
        .map(|node| logged(&site, node, "certificate renewed"))
        .sum();
    eprintln!(
        "{size} nodes, {restarts} restarts, {renewals} renewals in {:?}",
        begun.elapsed()
    );
    for node in &nodes {
        let saved = Identity::from_dir(site.path(&node.name)).unwrap();
        assert_eq!(saved.source(), CertificateSource::Issuer);
    }
}

#[test]
fn without_issuers_nothing_stops_and_renewals_catch_up() {
    let site = Site::new(crate::PROGRAM, "no-issuer");
    let mut nodes = with_issuers(&site, 4, 2, "8s");
    nodes[2].add_flags(&["--http", "127.0.0.1:0"]);
    start_all(&mut nodes);
    await_issued(&nodes);

    nodes[0].kill();
    await_renewals(&nodes[2..], 1);

    nodes[1].kill();
    poll("the certificate expires", || {
        nodes[2].status()["certificate_remaining_seconds"] == 0.0
    });
    poll("status tells", || {
        nodes[2]
            .text(&["status"])
            .contains("cannot renew the certificate")
    });
    assert!(nodes[2].asks("n3") && nodes[3].asks("n2"));
    eventually("a warning", || {
        logged(&site, &nodes[2], "cannot renew the certificate") > 0
    });
    assert_eq!(
        metric(&nodes[2], "nodosum_certificate_renewal_failing"),
        1.0
    );
    let doctor = String::from_utf8(nodes[2].client(&["doctor"]).stdout).unwrap();
    assert!(doctor.contains("cannot renew the certificate"), "{doctor}");

    // The issuer cannot verify the last record of its earlier process, and must still sign a newer
    // one.
    let expires = Identity::from_dir(site.path("n1")).unwrap().not_after();
    eventually("its certificate expires", || SystemTime::now() >= expires);
    fs::remove_dir_all(site.path("n1.state")).unwrap();
    write(&site, "n1.toml", "ca = 'ca'\nrenewal_grace = '1h'\n");
    nodes[1].start();
    for node in &nodes[2..] {
        poll("the renewal catches up", || {
            node.status()["certificate_remaining_seconds"].as_f64() > Some(3_600.0)
        });
    }
    assert_eq!(
        metric(&nodes[2], "nodosum_certificate_renewal_failing"),
        0.0
    );
    meshed(&nodes[1..], TIMEOUT);
}

#[test]
fn a_cluster_that_was_off_for_three_lifetimes_comes_back_within_the_grace_period() {
    let site = Site::new(crate::PROGRAM, "all-off");
    let mut nodes = with_issuers(&site, 3, 1, "5s");
    start_all(&mut nodes);
    for node in &nodes {
        poll("the renewed certificate is saved", || {
            Identity::from_dir(site.path(&node.name)).unwrap().source() == CertificateSource::Issuer
        });
    }
    for node in &mut nodes {
        node.kill();
    }
    // Another test could take a free port meanwhile. Only the issuer needs its old one.
    let reserved = [&nodes[0].quic, &nodes[0].gossip].map(UdpSocket::bind);
    nodes[1].bind("127.0.0.1:0");
    nodes[2].bind("127.0.0.1:0");
    for_a_while(Duration::from_secs(15));

    // The issuer comes last. A slow machine must not make the new certificates expire too.
    write(&site, "n0.toml", "ca = 'ca'\nrenewal_grace = '1h'\n");
    nodes[2].spawn();
    nodes[1].spawn();
    eventually("a node says that it waits", || {
        logged(&site, &nodes[2], "waiting for a certificate") > 0
    });
    drop(reserved);
    nodes[0].spawn();
    meshed(&nodes, TIMEOUT);
    assert!(nodes[2].asks("n1"));
}

#[test]
fn a_denied_node_neither_renews_nor_returns_with_an_earlier_certificate() {
    let site = Site::new(crate::PROGRAM, "final");
    write(&site, "denied", "");
    let mut nodes = with_issuers(&site, 2, 1, "1h");
    for node in &mut nodes {
        node.add_flags(&["--denied-file", "denied"]);
    }
    start_all(&mut nodes);
    let addresses: Vec<SocketAddr> = nodes
        .iter()
        .map(|node| node.quic.parse().unwrap())
        .collect();
    let ca = site.authority();

    // Each thief has a hand-made certificate, and collects two renewed ones.
    let thieves = ["by-first", "by-last", "by-name"].map(|name| {
        let first = Certificate::from(ca.issue(&id(name), HOUR).unwrap());
        let second = renewed(&ca, &first, addresses[0]);
        let issued_at = identity_of(&ca, &second).not_before();
        let mut third = renewed(&ca, &second, addresses[0]);
        while identity_of(&ca, &third).not_before() == issued_at {
            for_a_while(Duration::from_secs(1));
            third = renewed(&ca, &second, addresses[0]);
        }
        [first, second, third]
    });
    let last = identity_of(&ca, &thieves[1][2]);
    let member = nodosum::Node::builder(last.clone())
        .seed(&nodes[0].quic)
        .start()
        .unwrap();
    member.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
    for node in &nodes {
        eventually("the thief is a member", || {
            node.status_of("by-last") == "alive"
        });
    }

    let first = identity_of(&ca, &thieves[0][0]).certificate_fingerprint();
    let last = last.certificate_fingerprint();
    write(
        &site,
        "denied",
        format!("{first}\n{last}\nnode by-name  # stolen\n"),
    );
    for node in &nodes {
        eventually("the list is in use", || {
            logged(&site, node, "deny-list changed") > 0
        });
        eventually("the thief is gone", || {
            node.status_of("by-last") == "unknown"
        });
    }
    member.abort();

    for is_restarted in [false, true] {
        if is_restarted {
            for node in &mut nodes {
                node.kill();
                node.start();
            }
        }
        for certificate in thieves.iter().flatten() {
            for address in &addresses {
                for alpn in [raw_quic::ALPN, ENROLLMENT_ALPN] {
                    let end = verdict(|| dial(*address, certificate, alpn));
                    assert_eq!(end, End::Code(CloseCode::Denied.to_wire()));
                }
            }
        }
    }

    let innocent = Certificate::from(ca.issue(&id("by-last"), HOUR).unwrap());
    renewed(&ca, &innocent, addresses[0]);
}

fn identity_of(ca: &CertificateAuthority, own: &Certificate) -> Identity {
    let authority = ca.certificate_pem();
    Identity::from_pem(
        own.certificate_pem.as_bytes(),
        own.key_pem.as_bytes(),
        authority.as_bytes(),
    )
    .unwrap()
}

fn dial(address: SocketAddr, own: &Certificate, alpn: &[u8]) -> Raw {
    Raw::dial(address, None, &mut raw_quic::config(Some(own), &[alpn]))
}

/// Returns how a node closes the connection that `open` makes. Tries again if a busy machine lets
/// it time out.
fn verdict(open: impl Fn() -> Raw) -> End {
    let timed_out = [End::Silent, End::Code(CloseCode::Overloaded.to_wire())];
    let mut end = End::Silent;
    eventually("a verdict", || {
        end = open().end();
        !timed_out.contains(&end)
    });
    end
}

/// Sends `request` to a node, with the certificate `own` in the handshake.
fn ask(address: SocketAddr, own: &Certificate, request: &[u8]) -> Reply {
    let mut reply = None;
    // On a busy machine, the node may close the connection before it has answered.
    eventually("a reply", || {
        let mut raw = dial(address, own, ENROLLMENT_ALPN);
        raw.push(CONTROL, raw_quic::preamble(StreamKind::Control, ""));
        raw.push(
            CONTROL,
            raw_quic::control(Control::Enroll(request.to_vec())),
        );
        raw.until("a reply or the end", |raw| {
            !raw.control_frames().is_empty()
                || raw.quic.peer_error().is_some()
                || raw.quic.is_closed()
        });
        if let Some(Control::Enrolled(bytes)) = raw.control_frames().pop() {
            reply = Some(decode_reply(&bytes).unwrap());
        }
        let _ = raw.quic.close(true, 0, b"");
        raw.cycle();
        reply.is_some()
    });
    reply.unwrap()
}

fn ask_to_renew(ca: &CertificateAuthority, own: &Certificate, address: SocketAddr) -> Reply {
    let request = identity_of(ca, own).renewal_request().unwrap();
    ask(address, own, &request.to_bytes())
}

fn renewed(ca: &CertificateAuthority, own: &Certificate, address: SocketAddr) -> Certificate {
    let chain = ask_to_renew(ca, own, address).unwrap().chain;
    let pem = X509::from_der(&chain[0]).unwrap().to_pem().unwrap();
    Certificate {
        certificate_pem: String::from_utf8(pem).unwrap(),
        key_pem: own.key_pem.clone(),
    }
}

fn new_authority(valid_for: Duration) -> CertificateAuthority {
    CertificateAuthority::new(&"shop".parse().unwrap(), valid_for).unwrap()
}

fn issuer(ca: &CertificateAuthority) -> nodosum::Builder {
    nodosum::Node::builder(ca.identity(&id("issuer"), HOUR).unwrap()).issuer(ca)
}

/// Returns a certificate that has expired this long ago.
fn expired(ca: &CertificateAuthority, name: &str, ago: Duration) -> Certificate {
    let (certificate_pem, key_pem) = kit::certificates::issue(ca, name, |params| {
        params.not_before = (SystemTime::now() - ago - HOUR).into();
        params.not_after = (SystemTime::now() - ago).into();
    });
    Certificate {
        certificate_pem,
        key_pem,
    }
}

#[test]
fn an_issuer_signs_only_what_the_proof_allows() {
    let ca = new_authority(1_000 * HOUR);
    let secret = Secret::generate(ca.cluster()).unwrap();
    let identity = ca
        .identity(&id("issuer"), HOUR)
        .unwrap()
        .trusting_secret(&secret)
        .unwrap();
    let builder = nodosum::Node::builder(identity)
        .issuer(&ca)
        .renewal_grace(2 * HOUR);
    let node = builder.start().unwrap();
    let address = node.quic_addr();

    let recent = expired(&ca, "n1", HOUR);
    assert_eq!(
        identity_of(&ca, &renewed(&ca, &recent, address)).node(),
        &id("n1")
    );
    assert!(matches!(
        verdict(|| dial(address, &recent, raw_quic::ALPN)),
        End::Alert(_)
    ));
    let ancient = expired(&ca, "n1", 3 * HOUR);
    assert_eq!(
        ask_to_renew(&ca, &ancient, address),
        Err(IssuerRefusal::Expired)
    );

    let honest = identity_of(&ca, &recent).renewal_request().unwrap();
    let victim = ca
        .identity(&id("voter"), HOUR)
        .unwrap()
        .renewal_request()
        .unwrap();
    let mut forged = [honest.clone(), honest.clone(), honest];
    forged[0].name = victim.name;
    forged[1].proof = victim.proof;
    forged[2].key_info = victim.key_info;
    for request in forged {
        assert_eq!(
            ask(address, &recent, &request.to_bytes()),
            Err(IssuerRefusal::Invalid)
        );
    }

    // The issuer's node trusts the secret, but a certificate for it would outlast the secret.
    let of_secret = Identity::from_secret(&secret, &id("voter")).unwrap();
    let request = of_secret.renewal_request().unwrap().to_bytes();
    assert_eq!(
        ask(address, &recent, &request),
        Err(IssuerRefusal::Untrusted)
    );

    // A member that passes the request on may lack the deny-list, so the issuer checks it too.
    node.set_denied([Fingerprint::of_node(&id("n2"))]).unwrap();
    let request = ca
        .identity(&id("n2"), HOUR)
        .unwrap()
        .renewal_request()
        .unwrap();
    assert_eq!(
        ask(address, &recent, &request.to_bytes()),
        Err(IssuerRefusal::Denied)
    );

    eventually("endless renewals are slowed down", || {
        thread::scope(|scope| {
            let askers = [(); 12].map(|()| scope.spawn(|| ask_to_renew(&ca, &recent, address)));
            let replies = askers.map(|asker| asker.join().unwrap());
            replies.contains(&Err(IssuerRefusal::Busy))
        })
    });
    renewed(&ca, &expired(&ca, "n3", HOUR), address);
}

#[test]
fn an_issuer_replaces_a_certificate_from_a_time_when_its_clock_was_ahead() {
    let ca = new_authority(1_000 * HOUR);
    let (certificate_pem, key_pem) = kit::certificates::issue(&ca, "issuer", |params| {
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "nodosum issuer");
        params.not_before = (SystemTime::now() + HOUR).into();
    });
    let early = identity_of(
        &ca,
        &Certificate {
            certificate_pem,
            key_pem,
        },
    );

    let node = nodosum::Node::builder(early).issuer(&ca).start().unwrap();
    assert!(node.status().certificate_valid_from() <= SystemTime::now());
}

#[test]
fn a_postdated_certificate_is_replaced_only_if_an_issuer_has_made_it() {
    let ca = new_authority(1_000 * HOUR);
    let issuer = issuer(&ca).start().unwrap();
    let postdated = |origin: Option<Fingerprint>| {
        let (certificate_pem, key_pem) = kit::certificates::issue(&ca, "n1", |params| {
            params.not_before = (SystemTime::now() + HOUR).into();
            if let Some(origin) = origin {
                params
                    .distinguished_name
                    .push(rcgen::DnType::OrganizationalUnitName, origin.to_string());
            }
        });
        Certificate {
            certificate_pem,
            key_pem,
        }
    };

    let by_hand = postdated(None);
    assert_eq!(
        ask_to_renew(&ca, &by_hand, issuer.quic_addr()),
        Err(IssuerRefusal::Expired)
    );

    let by_issuer = postdated(Some(Fingerprint([7; 32])));
    let node = nodosum::Node::builder(identity_of(&ca, &by_issuer))
        .seed(issuer.quic_addr().to_string())
        .start()
        .unwrap();
    node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
}

/// Gives `job` a certificate with `remaining` of its 100 hours, in a directory of that name.
/// `origin` makes it one from an issuer.
fn store_aged(site: &Site, remaining: Duration, origin: Option<Fingerprint>) -> Identity {
    let (certificate, key) = kit::certificates::issue(&site.authority(), "job", |params| {
        let not_after = SystemTime::now() + remaining;
        params.not_before = (not_after - 100 * HOUR).into();
        params.not_after = not_after.into();
        if let Some(origin) = origin {
            params
                .distinguished_name
                .push(rcgen::DnType::OrganizationalUnitName, origin.to_string());
        }
    });

    fs::create_dir_all(site.path("job")).unwrap();
    write(site, "job/node.pem", certificate);
    write(site, "job/node.key", key);
    write(site, "job/ca.pem", read(site, "ca/ca.pem"));
    Identity::from_dir(site.path("job")).unwrap()
}

#[test]
fn a_job_that_exits_at_once_has_renewed_a_certificate_that_was_due() {
    let site = Site::new(crate::PROGRAM, "short-job");
    let issuer = issuer(&site.authority()).start().unwrap();

    for origin in [None, Some(Fingerprint([7; 32]))] {
        let first = store_aged(&site, 45 * HOUR, origin);
        // A busy host can miss the time limit of one start.
        eventually("a run renews the certificate", || {
            let stored = Identity::from_dir(site.path("job")).unwrap();
            let job = nodosum::Node::builder(stored)
                .seed(issuer.quic_addr().to_string())
                .start()
                .unwrap();
            let expires_at = job.status().certificate_expires();
            job.shutdown(Duration::ZERO);
            expires_at > first.not_after()
        });

        let stored = Identity::from_dir(site.path("job")).unwrap();
        assert!(stored.not_after() > first.not_after());
    }
}

#[test]
fn a_start_keeps_a_certificate_that_is_not_due_or_that_nobody_renews() {
    let site = Site::new(crate::PROGRAM, "kept-job");
    let ca = site.authority();
    let issuer = issuer(&ca).start().unwrap();
    let member = nodosum::Node::builder(ca.identity(&id("member"), HOUR).unwrap())
        .start()
        .unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();

    for (remaining, seed) in [
        (55 * HOUR, issuer.quic_addr()),
        (45 * HOUR, member.quic_addr()),
        (45 * HOUR, silent.local_addr().unwrap()),
    ] {
        let stored = store_aged(&site, remaining, None);
        let job = nodosum::Node::builder(stored.clone())
            .seed(seed.to_string())
            .start()
            .unwrap();
        assert_eq!(job.status().certificate_expires(), stored.not_after());
    }
}

#[test]
fn a_start_asks_no_denied_issuer_for_a_renewal_but_any_other() {
    let site = Site::new(crate::PROGRAM, "wary-job");
    let ca = site.authority();
    let denied = issuer(&ca).start().unwrap();
    let other = nodosum::Node::builder(ca.identity(&id("other"), 100 * HOUR).unwrap());
    let other = other.issuer(&ca).start().unwrap();
    let stored = store_aged(&site, 20 * HOUR, None);
    let run = |seeds: &[&nodosum::Node]| {
        let job = nodosum::Node::builder(stored.clone())
            .denied([Fingerprint::of_node(denied.id())])
            .seeds(seeds.iter().map(|it| it.quic_addr().to_string()))
            .start()
            .unwrap();
        let expires_at = job.status().certificate_expires();
        job.shutdown(Duration::ZERO);
        expires_at
    };

    assert_eq!(run(&[&denied]), stored.not_after());
    eventually("the other issuer renews the certificate", || {
        run(&[&denied, &other]) > stored.not_after()
    });
    assert_eq!(denied.status().certificate.issued, 0);
}

#[test]
fn an_expired_node_asks_no_issuer_whose_key_it_has_noted_as_denied() {
    let site = Site::new(crate::PROGRAM, "wary-expired");
    let ca = new_authority(1_000 * HOUR);
    let identity = ca.identity(&id("issuer"), HOUR).unwrap();
    let earlier_certificate = Fingerprint([7; 32]);
    let note = format!("{earlier_certificate} {}\n", identity.key_fingerprint());
    fs::create_dir(site.path("state")).unwrap();
    write(&site, "state/denied-keys", note);

    let issuer = nodosum::Node::builder(identity).issuer(&ca);
    let issuer = issuer.renewal_grace(2 * HOUR).start().unwrap();
    let renew = |denied: &[Fingerprint]| {
        nodosum::Node::builder(identity_of(&ca, &expired(&ca, "job", HOUR)))
            .state_dir(site.path("state"))
            .denied(denied.iter().copied())
            .seed(issuer.quic_addr().to_string())
            .renew_if_expired(TIMEOUT)
    };

    assert!(renew(&[earlier_certificate]).is_err());
    assert_eq!(issuer.status().certificate.issued, 0);
    eventually("the issuer renews once it is not denied", || {
        renew(&[]).is_ok()
    });
}

#[test]
fn an_expired_node_names_the_kept_denial_that_prevents_its_renewal() {
    const KEPT: &str = "keeps 1 denial that the deny-list no longer has: node issuer";

    let site = Site::new(crate::PROGRAM, "kept-denial");
    let issuer = issuer(&site.authority()).renewal_grace(2 * HOUR);
    let issuer = issuer.start().unwrap();
    let seed = issuer.quic_addr().to_string();

    site.create_dir("state");
    write(&site, "state/last-deny-list", "node issuer\n");
    write(&site, "denied", "");
    let flags = [
        "--seed",
        &seed,
        "--state-dir",
        "state",
        "--denied-file",
        "denied",
    ];

    // With a certificate that was made by hand, the node asks only once.
    store_aged(&site, Duration::ZERO, None);
    let error = refusal(&site, &[&flags[..], &["--tls-dir", "job"]].concat());
    assert!(error.contains(KEPT) && error.contains("# end"), "{error}");

    store_aged(&site, Duration::ZERO, Some(Fingerprint([7; 32])));
    let mut node = site.node("job").flags(&flags);
    node.spawn();
    eventually("the node says that it waits", || {
        logged(&site, &node, "waiting for a certificate") > 0
    });
    assert_eq!(logged(&site, &node, KEPT), 1);

    // The node reads the deny-list in each round, and must not repeat the warning each time.
    write(&site, "denied", "node other\n");
    store_aged(&site, 90 * HOUR, None);
    eventually("the node starts", || site.path("job.ports").exists());
    assert_eq!(logged(&site, &node, KEPT), 1);
}

/// A member without a deny-list, whose only issuer signs with an intermediate CA.
struct Relay {
    root: CertificateAuthority,
    intermediate: Fingerprint,
    issuer: nodosum::Node,
    member: nodosum::Node,
}

impl Relay {
    fn start() -> Self {
        let root_key = kit::certificates::p256_key();
        let root_key_pem = root_key.serialize_pem();
        let signer = CertifiedIssuer::self_signed(shop_ca("root"), root_key).unwrap();
        let root = CertificateAuthority::from_pem(&signer.pem(), &root_key_pem).unwrap();

        let key = kit::certificates::p256_key();
        let certificate = shop_ca("intermediate").signed_by(&key, &signer).unwrap();
        let both = certificate.pem() + &signer.pem();
        let ca = CertificateAuthority::from_pem(&both, &key.serialize_pem()).unwrap();

        let member = nodosum::Node::builder(root.identity(&id("member"), 100 * HOUR).unwrap())
            .start()
            .unwrap();
        let issuer = nodosum::Node::builder(root.identity(&id("issuer"), 100 * HOUR).unwrap())
            .issuer(&ca)
            .renewal_grace(HOUR)
            .seed(member.quic_addr().to_string())
            .start()
            .unwrap();
        eventually("the member knows the issuer", || {
            !member.status().certificate.issuers.is_empty()
        });

        Self {
            root,
            intermediate: Fingerprint(boring::sha::sha256(certificate.der())),
            issuer,
            member,
        }
    }

    /// Returns an identity of the root CA that has this much of its 100 hours left.
    fn aged(&self, remaining: Duration) -> Identity {
        let (certificate_pem, key_pem) = kit::certificates::issue(&self.root, "job", |params| {
            let not_after = SystemTime::now() + remaining;
            params.not_before = (not_after - 100 * HOUR).into();
            params.not_after = not_after.into();
        });
        let certificate = Certificate {
            certificate_pem,
            key_pem,
        };
        identity_of(&self.root, &certificate)
    }

    fn issued(&self) -> u64 {
        self.issuer.status().certificate.issued
    }
}

#[test]
fn a_start_takes_no_certificate_of_a_denied_ca_that_a_member_passes_on() {
    let site = Site::new(crate::PROGRAM, "relayed-job");
    let relay = Relay::start();
    let aged = relay.aged(20 * HOUR);
    let mut runs = 0;
    let mut is_renewed = |denied: Fingerprint| {
        runs += 1;
        let job = nodosum::Node::builder(aged.clone())
            .state_dir(site.path(&format!("state-{runs}")))
            .denied([denied])
            .seed(relay.member.quic_addr().to_string())
            .start()
            .unwrap();
        let expires_at = job.status().certificate_expires();
        job.shutdown(Duration::ZERO);
        expires_at > aged.not_after()
    };

    // A busy host can miss the time limit of one start.
    eventually("the request reaches the issuer", || {
        assert!(!is_renewed(relay.intermediate));
        relay.issued() > 0
    });
    eventually("another denial does not prevent the renewal", || {
        is_renewed(Fingerprint([7; 32]))
    });
}

#[test]
fn an_expired_node_takes_a_certificate_that_a_member_passes_on_once_its_ca_is_not_denied() {
    let relay = Relay::start();
    let aged = relay.aged(Duration::from_secs(4));
    let job = nodosum::Node::builder(aged.clone())
        .denied([relay.intermediate, Fingerprint::of_node(relay.issuer.id())])
        .seed(relay.member.quic_addr().to_string())
        .start()
        .unwrap();

    // The second request shows that the node has judged the first reply.
    eventually("the node asks twice", || relay.issued() >= 2);
    assert_eq!(job.status().certificate_expires(), aged.not_after());

    job.set_denied([]).unwrap();
    eventually("the node renews its certificate", || {
        job.status().certificate_expires() > aged.not_after()
    });
}

#[test]
fn a_node_that_restarts_without_the_ca_no_longer_counts_as_an_issuer() {
    let site = Site::new(crate::PROGRAM, "retired");
    let ca = new_authority(100_000 * HOUR);
    let remaining = issuer(&ca).start().unwrap();
    let identity = ca.identity(&id("n1"), HOUR).unwrap();
    let builder = || {
        nodosum::Node::builder(identity.clone())
            .seed(remaining.quic_addr().to_string())
            .state_dir(site.path("state"))
    };
    let issuers = |node: &nodosum::Node| node.status().certificate.issuers;

    let before = builder().issuer(&ca).start().unwrap();
    poll("both are issuers", || issuers(&remaining).len() == 2);
    before.shutdown(TIMEOUT);

    let after = builder().start().unwrap();
    assert!(!issuers(&after).contains(after.id()));
    poll("it renews", || after.status().certificate.renewals == 1);
    remaining.wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    poll("one issuer is left", || {
        issuers(&remaining) == [id("issuer")]
    });
}

#[test]
fn an_issuer_of_the_old_ca_passes_a_token_of_the_new_one_on() {
    let [old, new] = [(); 2].map(|()| new_authority(1_000 * HOUR));
    let builder = |name: &str, own: &CertificateAuthority, other: &CertificateAuthority| {
        let identity = own.identity(&id(name), HOUR).unwrap();
        let identity = identity.trusting_ca(other.certificate_pem().as_bytes());
        nodosum::Node::builder(identity.unwrap()).issuer(own)
    };
    let first = builder("n1", &old, &new).start().unwrap();
    let seed = first.quic_addr().to_string();
    let _second = builder("n2", &new, &old).seed(&seed).start().unwrap();

    let both = new.certificate_pem() + &old.certificate_pem();
    let both = CertificateAuthority::from_pem(&both, &new.key_pem()).unwrap();
    let token = both.join_token(&TokenScope::Node(id("n3")), HOUR).unwrap();
    let enrollment = Enrollment::new(token).seeds([seed]);
    poll("the token is accepted", || {
        enrollment.identity(TIMEOUT).is_ok()
    });
}

#[test]
fn nothing_is_issued_beyond_the_end_of_the_ca() {
    let ca = new_authority(2 * HOUR);
    let node = issuer(&ca).start().unwrap();
    let end = ca.issue(&id("n1"), 9 * HOUR).unwrap().not_after;

    let own = Certificate::from(ca.issue(&id("n1"), HOUR).unwrap());
    let last = renewed(&ca, &own, node.quic_addr());
    assert_eq!(identity_of(&ca, &last).not_after(), end);
    assert_eq!(
        ask_to_renew(&ca, &last, node.quic_addr()),
        Err(IssuerRefusal::CaExpiring)
    );
}

#[test]
fn a_program_renews_under_an_intermediate_ca_and_keeps_that_in_its_state_directory() {
    let site = Site::new(crate::PROGRAM, "linked");
    let (root_pem, ca) = intermediate_authority();
    let issuer = issuer(&ca).renewal_grace(2 * HOUR).start().unwrap();

    // Nodes do not write through links, with which Kubernetes mounts its read-only secrets.
    let own = expired(&ca, "n1", HOUR);
    let original = own.certificate_pem + &ca.certificate_pem();
    write(&site, "mounted.pem", &original);
    symlink("mounted.pem", site.path("node.pem")).unwrap();
    write(&site, "node.key", own.key_pem);
    write(&site, "ca.pem", root_pem);
    let from_files = || Identity::from_dir(site.path("")).unwrap();
    let builder = || nodosum::Node::builder(from_files()).state_dir(site.path("state"));

    let alone = builder().start().unwrap_err();
    assert!(matches!(alone, StartError::Identity(_)), "{alone}");

    let mut node = None;
    eventually("the node starts", || {
        node = builder().seed(issuer.quic_addr().to_string()).start().ok();
        node.is_some()
    });
    let node = node.unwrap();
    node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    let expires = node.status().certificate_expires();
    node.renew_identity(from_files()).unwrap();
    assert_eq!(node.status().certificate_expires(), expires);
    node.shutdown(TIMEOUT);
    issuer.shutdown(TIMEOUT);

    assert_eq!(read(&site, "node.pem"), original);
    // A process that another test is starting can hold the directory's lock for a moment.
    eventually("the node starts without an issuer", || {
        builder()
            .start()
            .is_ok_and(|node| node.status().certificate_expires() == expires)
    });
}

/// Returns the certificate of a company's root CA, and an intermediate CA with a P-384 key for the
/// cluster.
fn intermediate_authority() -> (String, CertificateAuthority) {
    let mut company = shop_ca("company");
    company.name_constraints = None;
    let root = CertifiedIssuer::self_signed(company, kit::certificates::p256_key()).unwrap();

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let certificate = shop_ca("shop").signed_by(&key, &root).unwrap();
    let ca = CertificateAuthority::from_pem(&certificate.pem(), &key.serialize_pem()).unwrap();
    (root.pem(), ca)
}

/// Describes a CA that is limited to the cluster `shop`.
fn shop_ca(owner: &str) -> rcgen::CertificateParams {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, NameConstraints,
    };

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "shop");
    params
        .distinguished_name
        .push(DnType::OrganizationName, owner);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("shop.nodosum".into())],
        excluded_subtrees: Vec::new(),
    });
    params
}

// ---- join tokens

#[test]
fn nodes_that_start_at_once_with_one_token_get_their_own_names_and_keep_them() {
    let site = Site::new(crate::PROGRAM, "autoscaling");
    let size = if is_full() { 50 } else { 5 };
    site.done(&[
        "token", "create", "--ca", "ca", "--prefix", "web", "--out", "token",
    ]);
    let mut issuer = bare(&site, "n0").flags(&["--ca", "ca", "--node", "n0"]);
    issuer.start();
    let mut seed = site.node("n1").flags(&["--seed", &issuer.quic]);
    seed.start();
    seed.wait(2, 1, TIMEOUT);

    let flags = [
        "--token-file",
        "token",
        "--seed",
        &seed.quic,
        "--workers",
        "1",
    ];
    let mut nodes: Vec<Node<'_>> = (0..size)
        .map(|index| bare(&site, &format!("host{index}")).flags(&flags))
        .collect();
    let begun = Instant::now();
    for node in &mut nodes {
        node.spawn();
    }
    for node in &nodes {
        node.wait(size + 2, size + 1, 3 * TIMEOUT);
    }
    eprintln!(
        "{size} nodes with one token were one cluster after {:?}",
        begun.elapsed()
    );

    let name_of = |node: &Node<'_>| node.status()["node"].as_str().unwrap().to_owned();
    let names: BTreeSet<String> = nodes.iter().map(name_of).collect();
    assert_eq!(names.len(), size);
    assert!(
        names.iter().all(|name| name.starts_with("web-")),
        "{names:?}"
    );

    let name = name_of(&nodes[0]);
    fs::remove_file(site.path("token")).unwrap();
    issuer.kill();
    nodes[0].kill();
    nodes[0].spawn();
    nodes[0].wait(size + 1, size, TIMEOUT);
    assert_eq!(name_of(&nodes[0]), name);
}

#[test]
fn a_token_works_over_a_bad_path_and_beyond_max_connections() {
    let ca = new_authority(1_000 * HOUR);
    let first = issuer(&ca).certificate_lifetime(Duration::from_secs(12));
    let mut nodes = vec![first.max_connections(3).start().unwrap()];
    let token = ca.join_token(&TokenScope::Prefix(id("web")), HOUR).unwrap();

    for _ in 0..6 {
        let seed = nodes.last().unwrap().quic_addr();
        let path = Path::to(seed);
        path.set_delay(Duration::from_millis(20));
        path.set_loss(10);
        let enrollment = Enrollment::new(token.clone()).seeds([path.addr.to_string()]);
        let builder = nodosum::Node::builder(enrollment.identity(TIMEOUT).unwrap());
        nodes.push(
            builder
                .max_connections(3)
                .seed(seed.to_string())
                .start()
                .unwrap(),
        );
    }
    for node in &nodes {
        eventually("each node renews", || {
            node.status().certificate.renewals > 0
        });
    }
}

/// Takes a token apart, as its holder can.
fn certificate_of(token: &JoinToken) -> Certificate {
    #[derive(prost::Message)]
    struct Payload {
        #[prost(bytes = "vec", tag = "1")]
        scalar: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")]
        certificate: Vec<u8>,
    }

    let text = token.expose();
    let mut data = text
        .splitn(4, '_')
        .nth(3)
        .unwrap()
        .replace('-', "+")
        .replace('_', "/");
    while !data.len().is_multiple_of(4) {
        data.push('=');
    }
    let data = boring::base64::decode_block(&data).unwrap();
    let payload = Payload::decode(&data[1..data.len() - 4]).unwrap();

    let curve = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let key = [&b"\x30\x31\x02\x01\x01\x04\x20"[..], &payload.scalar, curve].concat();
    let key = EcKey::private_key_from_der(&key)
        .unwrap()
        .private_key_to_pem();
    let certificate = X509::from_der(&payload.certificate).unwrap().to_pem();
    Certificate {
        certificate_pem: String::from_utf8(certificate.unwrap()).unwrap(),
        key_pem: String::from_utf8(key.unwrap()).unwrap(),
    }
}

#[test]
fn the_holder_of_a_token_gets_no_other_name_is_no_member_and_cannot_flood() {
    let site = Site::new(crate::PROGRAM, "token-holder");
    write(&site, "denied", "");
    let flags = [
        "--ca",
        "ca",
        "--voter",
        "n0",
        "--http",
        "127.0.0.1:0",
        "--denied-file",
        "denied",
    ];
    let mut issuer = site.node("n0").flags(&flags);
    issuer.start();
    let address = issuer.quic.parse().unwrap();
    let requests = |outcome: &str| {
        metric(
            &issuer,
            &format!("nodosum_certificate_requests_total{{outcome=\"{outcome}\"}}"),
        )
    };
    site.done(&["token", "create", "--ca", "ca", "--out", "token"]);
    let token: JoinToken = read(&site, "token").parse().unwrap();
    let with_token = ["--token-file", "token", "--seed", &issuer.quic];

    let error = refusal(&site, &[&with_token[..], &["--node", "n0"]].concat());
    assert!(error.contains("does not allow this node name"), "{error}");
    // The program knows that without asking, so this asks the issuer.
    let as_voter = Enrollment::new(token.clone()).expect_node(id("n0"));
    let refused = as_voter.seeds([&issuer.quic]).identity(TIMEOUT);
    assert!(matches!(
        refused,
        Err(EnrollError::Refused(IssuerRefusal::Name))
    ));
    assert!(requests("name") >= 1.0);

    let own = certificate_of(&token);
    let hello = || {
        let hello = raw_quic::hello("n1", token.cluster());
        let preamble = raw_quic::preamble(StreamKind::Control, "");
        [preamble, raw_quic::control(Control::Hello(hello.into()))].concat()
    };
    for (alpn, code) in [
        (raw_quic::ALPN, CloseCode::Identity),
        (ENROLLMENT_ALPN, CloseCode::Protocol),
    ] {
        let end = verdict(|| {
            let mut raw = dial(address, &own, alpn);
            raw.push(CONTROL, hello());
            raw
        });
        assert_eq!(end, End::Code(code.to_wire()));
    }
    eventually("the attempt is counted", || {
        metric(
            &issuer,
            "nodosum_quic_connection_errors_total{kind=\"identity\"}",
        ) >= 1.0
    });

    let mut raw = dial(address, &own, ENROLLMENT_ALPN);
    raw.push(2, vec![0; 400_000]);
    let end = raw.end();
    assert!(
        [End::Code(CloseCode::Overloaded.to_wire()), End::Silent].contains(&end),
        "{end:?}"
    );
    assert!(raw.quic.stats().sent_bytes < 400_000);

    // An issuer signs 100 certificates for a token in ten seconds.
    let enrollment = Enrollment::new(token.clone()).seeds([&issuer.quic]);
    let begun = Instant::now();
    for _ in 0..100 {
        enrollment.identity(TIMEOUT).unwrap();
    }
    let joined = enrollment.identity(TIMEOUT).unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(10));
    assert!(requests("issued") >= 101.0);

    let member = nodosum::Node::builder(joined)
        .seed(&issuer.quic)
        .start()
        .unwrap();
    eventually("the node joins", || {
        issuer.status_of(member.id().as_str()) == "alive"
    });
    let inspected = site.done(&["token", "inspect", "token"]);
    write(
        &site,
        "denied",
        inspected.split_whitespace().last().unwrap(),
    );
    eventually("its token is denied", || {
        issuer.status_of(member.id().as_str()) == "unknown"
    });
    assert!(refusal(&site, &with_token).contains("on the deny-list"));

    let of_name = site
        .authority()
        .join_token(&TokenScope::Node(id("n4")), HOUR)
        .unwrap();
    let named = Enrollment::new(of_name)
        .seeds([&issuer.quic])
        .identity(TIMEOUT);
    assert_eq!(named.unwrap().node(), &id("n4"));

    let foreign = new_authority(HOUR)
        .join_token(&TokenScope::Node(id("n4")), HOUR)
        .unwrap();
    let error = Enrollment::new(foreign)
        .seeds([&issuer.quic])
        .identity(TIMEOUT)
        .unwrap_err();
    assert!(matches!(error, EnrollError::OtherCluster { .. }), "{error}");
}
