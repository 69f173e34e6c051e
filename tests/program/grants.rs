//! Guest certificates on real processes: the guide, the commands, and the limit of memory.

use std::{fs, process::Command};

use kit::{
    ports::free_addr,
    processes::{Node, Running, Site},
    tools::find,
    wait::eventually,
};

use crate::documents::typed;

const GUIDE: &str = include_str!("../../docs/GUESTS.md");

fn blocks(language: &str) -> Vec<&'static str> {
    GUIDE
        .split(&format!("```{language}\n"))
        .skip(1)
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect()
}

fn certify(site: &Site, node: &str, grants: &str) {
    let create = ["tls", "cert", "create", "--ca", "ca", "--guest"];
    site.done(
        &[
            &create[..],
            &["--node", node, "--out", node, "--allow", grants],
        ]
        .concat(),
    );
}

fn join<'site>(site: &'site Site, name: &str, member: &Node<'_>) -> Node<'site> {
    let mut guest = site
        .node(name)
        .flags(&["--seed", &member.quic, "--voter", "n1"]);
    guest.start();
    guest.text(&["wait", "--in-contact", "--timeout", "60s"]);
    guest
}

#[test]
fn the_guide_prints_what_it_says() {
    let mut script = blocks("sh").concat();
    for port in ["7946", "7956", "7966"] {
        script = script.replace(&format!("127.0.0.1:{port}"), &format!("@{port}@"));
    }
    for port in ["7946", "7956", "7966"] {
        script = script.replace(&format!("@{port}@"), &free_addr().to_string());
    }

    let end = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT";
    let output = typed("guests", &format!("{end}\n{script}"));

    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(printed.contains(blocks("text")[0]), "{printed}");
}

#[test]
fn a_certificate_of_openssl_with_the_extensions_of_the_guide_makes_a_guest() {
    if find("openssl").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "prod");
    site.create_dir("ci");
    fs::write(site.path("ci.ext"), blocks("ini")[0]).unwrap();
    let script = "umask 077 && cp ca/ca.pem ci
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ci -keyout ci/node.key -out ci.csr
        openssl x509 -req -in ci.csr -extfile ci.ext -days 9 -CA ca/ca.pem -CAkey ca/ca.key -set_serial 1 -out ci/node.pem";
    let mut shell = Command::new("sh");
    let made = shell
        .args(["-ec", script])
        .current_dir(site.path(""))
        .output();
    assert!(made.as_ref().unwrap().status.success(), "{made:?}");

    let mut member = site
        .node("n1")
        .flags(&["--voter", "n1", "--profile", "local"]);
    member.start();
    let guest = join(&site, "ci", &member);

    assert_eq!(member.member("ci")["guest"], true);
    let grants = member.member("ci")["grants"].to_string();
    assert_eq!(grants, r#"["call:deploy","lease:ci/*"]"#);
    assert_eq!(
        guest.exit_code(&["request", "--to", "n1", "--app", "echo", "x"]),
        5
    );
    for uri in ["nodosum:call:deploy", "nodosum:lease:ci/*"] {
        assert!(blocks("yaml")[0].contains(uri));
    }
}

#[test]
fn the_commands_show_the_grants_and_name_the_missing_one() {
    const GRANTS: &str = "call:orders,tag:site=*";
    let site = Site::new(crate::PROGRAM, "shown");
    let token = [
        "token", "create", "--ca", "ca", "--guest", "--out", "token", "--allow",
    ];
    let mistyped = site.run(&[&token[..], &["cal:orders"]].concat());
    assert_eq!(mistyped.status.code(), Some(2), "{mistyped:?}");
    assert!(!site.path("token").exists());
    site.done(&[&token[..], &[GRANTS]].concat());

    certify(&site, "edge", GRANTS);
    let mut member = site.node("n1").flags(&["--voter", "n1"]);
    member.start();
    let guest = join(&site, "edge", &member);
    let doctor = String::from_utf8(guest.client(&["doctor"]).stdout).unwrap();
    for shown in [
        site.done(&["token", "inspect", "token"]),
        site.done(&["tls", "inspect", "edge"]),
        guest.text(&["status"]),
        member.text(&["members", "-o", "wide"]),
        doctor,
    ] {
        assert!(shown.contains(GRANTS), "{shown}");
    }

    for (command, code, grant) in [
        ("state list", 5, "state:*"),
        ("state get db", 5, "state:*"),
        ("request --to n1 --app echo x", 5, "call:echo"),
        ("request --app echo x", 5, "call:echo"),
        ("query --app echo x", 5, "call:echo"),
        ("send --to n1 --app echo x", 5, "call:echo"),
        ("broadcast --app echo x", 5, "call:echo"),
        ("stream --to n1 --app echo", 5, "call:echo"),
        ("wait --app echo", 5, "call:echo"),
        ("events --event deploy", 5, "hear:deploy"),
        ("events --event deploy --follow", 5, "hear:deploy"),
        ("events --event deploy -- cat", 5, "hear:deploy"),
        ("events -- cat", 5, "hear:*"),
        ("event deploy x", 5, "emit:deploy"),
        ("tags --set role=web", 5, "tag:role=web"),
        ("leases", 5, "watch:*"),
    ] {
        let output = guest.client(&Vec::from_iter(command.split(' ')));
        assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
        assert!(
            format!("{output:?}").contains(grant),
            "{command}: {output:?}"
        );
    }

    assert_eq!(member.status()["refused"]["not_granted"], 2);
    let lines = || {
        member
            .log()
            .into_iter()
            .filter(|line| line["guest"] == "edge" && line["needs"] == "call:echo")
    };
    eventually("the member logs the refusal", || lines().count() == 1);
}

#[test]
fn a_guest_waits_and_listens_for_all_that_it_may_and_a_member_names_what_it_lacks() {
    let site = Site::new(crate::PROGRAM, "granted");
    certify(&site, "edge", "call:echo,serve:agent,hear:conf*");
    let mut member = site.node("n1").flags(&["--voter", "n1"]);
    member.start();
    let guest = join(&site, "edge", &member);
    let wait = |app, timeout| guest.client(&["wait", "--app", app, "--timeout", timeout]);

    assert!(wait("echo", "60s").status.success());
    guest.text(&["events"]);
    for flags in [&["events"][..], &["events", "--event", "config"]] {
        let _events = Running::script(&guest, flags, "cat").ready();
    }

    // Without `call`, only the guest's own application counts.
    let _remote = Running::script(&member, &["answer", "--app", "agent"], "cat").ready();
    let unmet = wait("agent", "500ms");
    assert_eq!(unmet.status.code(), Some(4), "{unmet:?}");
    assert!(format!("{unmet:?}").contains("call:agent"), "{unmet:?}");
    let _own = Running::script(&guest, &["answer", "--app", "agent"], "cat").ready();
    assert!(wait("agent", "60s").status.success());

    let sent = member.client(&["send", "--to", "edge", "--app", "news", "x"]);
    assert_eq!(sent.status.code(), Some(5), "{sent:?}");
    assert!(format!("{sent:?}").contains("serve:news"), "{sent:?}");
}

#[cfg(target_os = "linux")]
mod floods {
    use std::{thread, time::Duration};

    use kit::{
        raw_quic::{
            ALPN, CONTROL, Certificate, Forger, KeyLog, Raw, config, control, hello, preamble,
        },
        wait::within,
    };
    use nodosum::unversioned::wire::{control::Control, framing::StreamKind};

    use super::*;

    /// Without a container, guests may hold 512 MiB and an overdraft. The node needs some itself.
    const MAX_RESIDENT_KIB: u64 = 700 << 10;

    /// This limit also counts the addresses whose pages the node has given back.
    const LIMIT_KIB: u64 = 1_536 << 10;

    const PACKET_BYTES: usize = 30_000;
    const TIMEOUT: Duration = Duration::from_secs(300);

    /// A stream takes no byte beyond its first window of 512 KiB.
    const MAX_OFFSET: u32 = 480_000;

    fn connect(site: &Site, name: &str, member: &Node<'_>) -> Forger {
        let read = |file| fs::read_to_string(site.path(name).join(file)).unwrap();
        let certificate = Certificate {
            certificate_pem: read("node.pem"),
            key_pem: read("node.key"),
        };
        let mut config = config(Some(&certificate), &[ALPN]);
        config.log_keys();
        let log = KeyLog::default();
        let mut raw = Raw::dial(member.quic.parse().unwrap(), None, &mut config);
        raw.quic.set_keylog(Box::new(log.clone()));

        let hello = hello(name, &site.cluster.parse().unwrap());
        raw.push(CONTROL, preamble(StreamKind::Control, ""));
        for frame in [
            Control::Hello(hello.into()),
            Control::Ready(true),
            Control::Probe(1),
        ] {
            raw.push(CONTROL, control(frame));
        }
        raw.until("the connection is up", |raw| {
            raw.control_frames().contains(&Control::ProbeAck(1))
        });
        Forger::new(raw, &log)
    }

    /// Sends pieces of `bytes`, each `step` after the last, behind a gap at the start of each
    /// stream. Goes on until the member has closed `closed` connections in all.
    fn flood(guests: &mut [Forger], member: &Node<'_>, bytes: u32, step: u32, closed: u64) {
        let (mut stream, mut offset) = (CONTROL as u32 + 4, 1);
        within(TIMEOUT, "the member closes the connections", || {
            for _ in 0..200 {
                let mut frames = Vec::new();
                while frames.len() < PACKET_BYTES {
                    frames.extend(Forger::stream_frame(stream, offset, bytes));
                    offset += step;
                    if offset > MAX_OFFSET {
                        (stream, offset) = (stream + 4, 1);
                    }
                }
                for guest in &mut *guests {
                    guest.send(frames.clone());
                }
                // What the member's socket drops only uses up the window of the connection.
                thread::sleep(Duration::from_micros(500));
            }
            member.status()["refused"]["guest_floods"].as_u64() >= Some(closed)
        });
    }

    #[test]
    fn a_member_under_a_memory_limit_outlives_pieces_that_are_tiny_or_overlap() {
        let site = Site::new(crate::PROGRAM, "floods");
        let limit = format!("ulimit -d {LIMIT_KIB} && exec \"$0\" \"$@\"");
        let mut member = site.node("n1").within(&["sh", "-c", &limit]);
        member.add_flags(&["--voter", "n1"]);
        member.start();
        for name in ["honest", "a", "b", "c", "d", "e"] {
            certify(&site, name, "call:echo");
        }
        let honest = join(&site, "honest", &member);

        flood(&mut [connect(&site, "a", &member)], &member, 1, 2, 1);
        flood(
            &mut [connect(&site, "b", &member)],
            &member,
            30_000,
            1_000,
            2,
        );
        let mut several = ["c", "d", "e"].map(|name| connect(&site, name, &member));
        flood(&mut several, &member, 30_000, 1_000, 5);

        assert!(honest.asks("n1"));
        let status = fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak_kib: u64 = peak.unwrap().trim_end_matches("kB").trim().parse().unwrap();
        assert!(peak_kib < MAX_RESIDENT_KIB, "{peak_kib} KiB");
    }
}
