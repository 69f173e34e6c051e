//! Tests the program as an operator uses it: configuration, reload, new certificates, a file with
//! seeds, the log filter, `doctor` and `debug bundle`.

#![expect(
    clippy::disallowed_methods,
    reason = "a certificate ends by the real clock"
)]

use std::{
    fs,
    io::{Read, Write as _},
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, SystemTime},
};

use nodosum::ca::CertificateAuthority;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};

use kit::{
    processes::{Node, Site},
    wait::{TIMEOUT, eventually},
};

/// Returns the last line of the log with this message.
fn line(node: &Node<'_>, msg: &str) -> Option<Value> {
    node.log().into_iter().rev().find(|line| line["msg"] == msg)
}

fn reloaded(node: &Node<'_>, how: &str) {
    let answers = || node.log().iter().filter(|line| line["msg"] == how).count();
    let before = answers();
    node.signal(Signal::HUP);
    eventually("HUP is answered", || answers() > before);
}

fn tags_seen(by: &Node<'_>, of: &str) -> Value {
    by.member(of)["tags"].clone()
}

#[test]
fn a_file_configures_a_node_and_hup_takes_over_what_changed_in_it() {
    let site = Site::new(crate::PROGRAM, "reload");
    let file = site.path("n1.toml");
    fs::write(
        &file,
        "log = \"info\"\nprofile = \"local\"\n[tags]\nzone = \"a\"\nrack = \"7\"\n",
    )
    .unwrap();
    let mut n1 = site.node("n1").flags(&["--config", "n1.toml"]);
    n1.start();
    let mut n2 = site.node("n2").flags(&["--seed", &n1.quic]);
    n2.start();
    n2.wait(2, 1, TIMEOUT);
    assert_eq!(tags_seen(&n2, "n1"), json!({"zone": "a", "rack": "7"}));
    // The reload must keep a tag that a command has set.
    n1.text(&["tags", "--set", "canary=yes"]);

    let changed =
        "log = \"debug\"\nprofile = \"lan\"\nremember_for = \"1d\"\n[tags]\nzone = \"b\"\n";
    fs::write(&file, changed).unwrap();
    reloaded(&n1, "reloaded");
    let expected = json!({"zone": "b", "canary": "yes"});
    eventually("the new tags are known", || {
        tags_seen(&n2, "n1") == expected
    });
    let told = line(&n1, "changed settings need a restart").unwrap();
    assert_eq!(told["keys"], "profile,remember_for");
    assert_eq!(n1.json(&["log", "show"])["filter"], "debug");

    // A file with a mistake changes nothing, and the log says why.
    fs::write(&file, "log = \"info\"\nzones = 3\n").unwrap();
    n1.signal(Signal::HUP);
    let why = || line(&n1, "configuration not reloaded; the previous one stays");
    eventually("the mistake is told", || why().is_some());
    let why = why().unwrap();
    assert_eq!(why["level"], "ERROR");
    assert_eq!(why["error"], "n1.toml:2: unknown key \"zones\"");
    assert_eq!(tags_seen(&n2, "n1"), expected);
    assert_eq!(n1.json(&["log", "show"])["configured"], "debug");

    // If the new tags are too large, the old ones stay. The next reload must still apply the
    // change.
    let tags = |large: &str| format!("{}large = \"{large}\"\n", changed.replace("\"b\"", "\"c\""));
    fs::write(&file, tags(&"x".repeat(600))).unwrap();
    reloaded(&n1, "reloaded in part");
    assert_eq!(tags_seen(&n2, "n1"), expected);
    fs::write(&file, tags("no")).unwrap();
    reloaded(&n1, "reloaded");
    eventually("the tags are taken over in the end", || {
        tags_seen(&n2, "n1") == json!({"zone": "c", "canary": "yes", "large": "no"})
    });
}

#[test]
fn a_reload_does_not_warn_of_an_address_that_only_a_restart_would_use() {
    let site = Site::new(crate::PROGRAM, "rebind");
    let configure = |bind: &str| {
        let text = format!("log = \"info\"\nbind = \"{bind}\"\n");
        fs::write(site.path("n1.toml"), text).unwrap();
    };
    configure("127.0.0.1:0");
    let mut n1 = site.node("n1").flags(&["--config", "n1.toml"]);
    n1.bind("");
    n1.start();
    // No host has this address (RFC 5737).
    configure("192.0.2.1:7000");
    // The node judges its address after each reload. The second reload shows that it has done so.
    reloaded(&n1, "reloaded");
    reloaded(&n1, "reloaded");
    let told = line(&n1, "changed settings need a restart").unwrap();
    assert_eq!(told["keys"], "bind");
    assert_eq!(line(&n1, "others cannot reach this node"), None);
}

/// Replaces the certificate of `node` with a new one.
fn renew(site: &Site, node: &str, valid_for: &str) {
    let fresh = format!("{node}.fresh");
    let _ = fs::remove_dir_all(site.path(&fresh));
    site.done(&[
        "tls",
        "cert",
        "create",
        "--ca",
        "ca",
        "--node",
        node,
        "--out",
        &fresh,
        "--valid-for",
        valid_for,
    ]);
    for file in ["ca.pem", "node.pem", "node.key"] {
        fs::rename(site.path(&fresh).join(file), site.path(node).join(file)).unwrap();
    }
}

#[test]
fn new_certificates_serve_new_handshakes_and_broken_ones_change_nothing() {
    let site = Site::new(crate::PROGRAM, "renewal");
    site.certify("n1");
    // The certificate is valid for 20 s, so both nodes have time to start. Later, the test waits
    // until this certificate has expired.
    renew(&site, "n1", "20s");
    let mut n1 = site.node("n1");
    n1.start();
    let mut n2 = site.node("n2").flags(&["--seed", &n1.quic]);
    n2.start();
    n2.wait(2, 1, TIMEOUT);
    let before = n1.status();
    assert!(before["certificate_remaining_seconds"].as_f64().unwrap() <= 20.0);
    assert!(line(&n1, "the certificate expires soon").is_some());

    // The node watches the files, so nobody has to tell it.
    renew(&site, "n1", "1d");
    eventually("the new certificate is taken over", || {
        line(&n1, "certificates reloaded").is_some()
    });
    let after = n1.status();
    assert!(after["certificate_remaining_seconds"].as_f64().unwrap() > 80_000.0);
    // n1 signs new information with its new key. n2 must accept it.
    n1.text(&["tags", "--set", "renewed=yes"]);
    eventually("n2 believes the new certificate", || {
        tags_seen(&n2, "n1") == json!({"renewed": "yes"})
    });

    // When the old certificate has expired, new connections need the new one.
    let over = before["certificate_ends"].clone();
    eventually("the old certificate has ended", || {
        SystemTime::now() >= kit::processes::time(&over)
    });
    let mut n3 = site.node("n3").flags(&["--seed", &n1.quic]);
    n3.start();
    n3.wait(3, 2, TIMEOUT);
    // A day is the whole life of the new certificate, so nobody has to renew it yet.
    let log = n1.log();
    let told = |msg: &str| log.iter().rposition(|line| line["msg"] == msg);
    assert!(told("the certificate expires soon") < told("certificates reloaded"));
    // The old connection must still exist.
    assert!(n2.events_about("disconnected", "n1").is_empty());
    assert!(n2.asks("n1") && n3.asks("n1"));

    fs::write(site.path("n1/node.pem"), "broken").unwrap();
    reloaded(&n1, "reloaded in part");
    let told = line(
        &n1,
        "certificates not reloaded; the previous ones stay in use",
    )
    .unwrap();
    assert_eq!(told["level"], "ERROR");
    assert!(
        told["error"].as_str().unwrap().contains("certificate"),
        "{told}"
    );
    let log = n1.log();
    let errors = log.iter().filter(|line| line["level"] == "ERROR");
    assert_eq!(errors.count(), 1, "one line says why");
    n3.signal(Signal::TERM);
    assert!(n3.ended(TIMEOUT).success());
    n3.start();
    n3.wait(3, 2, TIMEOUT);
    assert!(n3.asks("n1"));
}

#[test]
fn a_certificate_that_is_not_valid_yet_is_loaded_when_it_is() {
    let site = Site::new(crate::PROGRAM, "early");
    let mut n1 = site.node("n1");
    n1.start();

    let read = |name| fs::read_to_string(site.path(name)).unwrap();
    let authority = CertificateAuthority::from_pem(&read("ca/ca.pem"), &read("ca/ca.key")).unwrap();
    let begins = SystemTime::now() + Duration::from_secs(5);
    let (certificate, key) = kit::certificates::issue(&authority, "n1", |params| {
        params.not_before = begins.into();
    });
    fs::write(site.path("n1/node.key"), key).unwrap();
    fs::write(site.path("n1/node.pem"), certificate).unwrap();

    eventually("the certificate is loaded", || {
        line(&n1, "certificates reloaded").is_some()
    });
    let log = n1.log();
    let errors = log.iter().filter(|line| line["level"] == "ERROR");
    assert!(errors.count() <= 1, "{log:?}");
}

#[test]
fn a_changed_deny_list_applies_without_a_signal() {
    let site = Site::new(crate::PROGRAM, "watched-deny-list");
    fs::write(site.path("denied"), "").unwrap();
    let mut n1 = site.node("n1").flags(&["--denied-file", "denied"]);
    n1.start();
    let mut n2 = site.node("n2").flags(&["--seed", &n1.quic]);
    n2.start();
    n1.wait(2, 1, TIMEOUT);

    let print = n1.member("n2")["fingerprint_sha256"].clone();
    fs::write(site.path("denied"), print.as_str().unwrap()).unwrap();
    n1.await_event("member_left", "n2", 1);

    fs::remove_file(site.path("denied")).unwrap();
    eventually("a missing file lets nobody in", || {
        line(&n1, "deny-list not reloaded; the previous one stays in use").is_some()
    });
    assert_eq!(n1.status_of("n2"), "unknown");

    let doctor_warns = || {
        let findings = String::from_utf8(n1.client(&["doctor"]).stdout).unwrap();
        findings.contains("previous deny-list stays")
    };
    eventually("doctor warns", doctor_warns);
    fs::write(site.path("denied"), "# end\n").unwrap();
    eventually("doctor is content", || !doctor_warns());
}

#[test]
fn the_files_of_a_foreign_ca_are_loaded_with_a_warning() {
    let (site, staging) = (
        Site::new(crate::PROGRAM, "foreign"),
        Site::new(crate::PROGRAM, "staging"),
    );
    let mut n1 = site.node("n1");
    n1.start();

    staging.done(&[
        "tls",
        "ca",
        "create",
        "--cluster",
        "foreign",
        "--out",
        "other",
    ]);
    staging.done(&[
        "tls", "cert", "create", "--ca", "other", "--node", "n1", "--out", "n1",
    ]);
    for file in ["n1/ca.pem", "n1/node.pem", "n1/node.key"] {
        fs::copy(staging.path(file), site.path(file)).unwrap();
    }

    eventually("the log warns", || {
        n1.log().iter().any(|line| {
            line["level"] == "WARN"
                && line["msg"]
                    .as_str()
                    .unwrap()
                    .contains("did not trust before")
        })
    });
}

#[test]
fn doctor_and_status_describe_the_process_of_the_node() {
    let site = Site::new(crate::PROGRAM, "limits");
    let limited = ["sh", "-c", "ulimit -n 333 && exec \"$@\"", "sh"];
    let mut n1 = site.node("n1").within(&limited);
    n1.start();

    let doctor = n1.json(&["doctor"]);
    assert_eq!(level(&doctor, "open files"), ["warn"]);
    assert!(doctor.to_string().contains("up to 333"), "{doctor}");

    // The thread that answers the command exists only meanwhile.
    eventually("all threads are counted", || {
        let counted = n1.status()["threads"].as_u64().unwrap();
        let running = fs::read_dir(format!("/proc/{}/task", n1.pid()))
            .unwrap()
            .count();
        counted.abs_diff(running as u64) <= 1
    });
}

#[test]
fn the_end_of_a_certificate_is_told_before_and_when_it_comes() {
    let site = Site::new(crate::PROGRAM, "expiry");
    site.certify("n1");
    renew(&site, "n1", "15s");
    let mut n1 = site.node("n1");
    n1.start();
    eventually("the warning", || {
        line(&n1, "the certificate expires soon").is_some()
    });
    let ended = "the certificate has expired: no new connection is possible until it is renewed";
    eventually("the end is told", || line(&n1, ended).is_some());
    assert_eq!(line(&n1, ended).unwrap()["level"], "ERROR");
    let output = n1.client(&["doctor", "-o", "json"]);
    assert_eq!(output.status.code(), Some(1));
    let doctor = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(level(&doctor, "certificate"), ["fail"]);
    // A good certificate in a file does not help a node that has not taken it over.
    site.certify("n2");
    let doctor = n1.client(&["doctor", "--tls-dir", "n2", "-o", "json"]);
    let doctor = serde_json::from_slice(&doctor.stdout).unwrap();
    assert_eq!(level(&doctor, "certificate"), ["ok", "fail"]);
}

#[test]
fn a_file_with_seeds_is_watched() {
    let site = Site::new(crate::PROGRAM, "watched");
    let mut n1 = site.node("n1");
    n1.start();
    fs::write(site.path("seeds"), "# nobody yet\n").unwrap();
    let mut n2 = site.node("n2").flags(&["--seeds-file", "seeds"]);
    n2.start();
    n2.text(&["wait", "--ready", "--timeout", "30s"]);
    assert_eq!(n2.status()["members"]["alive"], 1);
    fs::write(site.path("seeds.new"), format!("{} # n1\n", n1.quic)).unwrap();
    fs::rename(site.path("seeds.new"), site.path("seeds")).unwrap();
    n2.wait(2, 1, TIMEOUT);
    eventually("it is told", || line(&n2, "seeds changed").is_some());
    let told = line(&n2, "seeds changed").unwrap();
    assert_eq!(
        (&told["added"], &told["removed"]),
        (&json!(n1.quic), &json!(""))
    );
}

#[test]
fn a_log_filter_holds_for_a_while_and_goes_back_by_itself() {
    let site = Site::new(crate::PROGRAM, "filter");
    let mut n1 = site.node("n1").flags(&["--log", "info"]);
    n1.start();
    let view = n1.json(&["log", "set", "admin=trace,warn", "--for", "2s"]);
    assert_eq!(view["filter"], "admin=trace,warn");
    assert_eq!(view["configured"], "info");
    assert!(view["until"].as_str().unwrap().ends_with('Z'));
    eventually("the filter goes back", || {
        n1.json(&["log", "show"])["filter"] == "info"
    });
    assert_eq!(n1.exit_code(&["log", "set", "swim=loud"]), 2);
    assert_eq!(n1.exit_code(&["log", "set", "swym=debug"]), 2);
    // The filter `off` hides all lines, even the line `log filter set`.
    n1.text(&["log", "set", "off"]);
    n1.text(&["log", "set", "off"]);
    n1.text(&["log", "reset"]);
    // This filter hides everything and must still end by itself.
    n1.text(&["log", "set", "off", "--for", "100ms"]);
    eventually("the status is logged", || {
        n1.signal(Signal::USR1);
        line(&n1, "status").is_some()
    });
    let log = n1.log();
    let filters = log.iter().filter(|line| line["msg"] == "log filter set");
    assert_eq!(
        filters.count(),
        1,
        "that of the first filter, which let it pass"
    );
}

/// Returns the results of `doctor -o json` for one subject.
fn level<'view>(view: &'view Value, subject: &str) -> Vec<&'view str> {
    let findings = view["findings"].as_array().unwrap().iter();
    let of = findings.filter(|found| found["subject"] == subject);
    of.map(|found| found["level"].as_str().unwrap()).collect()
}

#[test]
fn the_doctor_tells_what_answers_and_what_does_not() {
    let site = Site::new(crate::PROGRAM, "doctor");
    let gone = kit::ports::free_addr().to_string();
    let mut n1 = site.node("n1").flags(&["--seed", &gone]);
    n1.start();
    let examined = || -> Value {
        let output = n1.client(&["doctor", "-o", "json"]);
        serde_json::from_slice(&output.stdout).unwrap()
    };
    eventually("no seed leads anywhere", || {
        level(&examined(), "seeds") == ["fail"]
    });
    // n2 has two problems. It cannot save its state, because a directory has the name of its
    // temporary file. This simulates a full disk. It also gets no gossip, because it advertises the
    // address of a socket that nobody reads. This simulates a closed port.
    site.create_dir("full/roster.tmp");
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = nobody.local_addr().unwrap().to_string();
    let flags = ["--state-dir", "full", "--gossip-advertise", &silent];
    let mut n2 = site.node("n2").flags(&["--seed", &n1.quic]).flags(&flags);
    n2.start();
    n2.wait(2, 1, TIMEOUT);
    let view = examined();
    assert_eq!(level(&view, "seeds"), ["warn"], "n2 makes up for the seed");
    // Queries also travel over connections, so n2 reports its time although it gets no gossip.
    eventually("the clock of n2 is compared", || {
        examined().to_string().contains("n2 has the largest offset")
    });
    eventually("the roster is not saved", || {
        n2.status()["roster_failures"] != 0
    });
    eventually("the closed port is noticed", || {
        let view = n2.json(&["doctor"]);
        let text = view.to_string();
        level(&view, "node") == ["warn"]
            && text.contains("no gossip gets through")
            && text.contains("--gossip-bind")
    });
    let good = n2.json(&["doctor", "--tls-dir", "n2", "--seed", &n1.quic]);
    let seed = format!("seed {}", n1.quic);
    for subject in ["certificate", &seed, "connections", "clocks"] {
        assert_eq!(level(&good, subject), ["ok"], "{subject}: {good}");
    }
    assert_eq!(good["fail"], 0);
    assert_eq!(level(&good, "state directory"), ["warn"]);
    let unnamed = n2.json(&["doctor"]);
    assert_eq!(level(&unnamed, "certificate"), ["ok"], "that of the node");

    let args = [
        "doctor",
        "--tls-dir",
        "ca",
        "--seed",
        &silent,
        "--timeout",
        "300ms",
        "-o",
        "json",
    ];
    let output = n2.client(&args);
    assert_eq!(output.status.code(), Some(1));
    let bad: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(level(&bad, "certificate"), ["fail"]);
    assert_eq!(level(&bad, &format!("seed {silent}")), ["fail"]);
    let mends = bad["findings"].as_array().unwrap().iter();
    for found in mends.filter(|found| found["level"] != "ok") {
        assert!(found["mend"].is_string(), "{found}");
    }
}

#[test]
fn a_bundle_has_every_part_and_no_secret() {
    let site = Site::new(crate::PROGRAM, "bundle");
    let mut n1 = site.node("n1");
    n1.start();
    n1.text(&["event", "deploy", "a-payload-of-ours"]);
    let told = n1.text(&["debug", "bundle", "--for", "100ms", "--out", "n1.tar"]);
    assert_eq!(told, "n1.tar\n");
    let Ok(listed) = Command::new("tar")
        .arg("-tf")
        .arg(site.path("n1.tar"))
        .output()
    else {
        kit::skip("there is no tar to read the bundle with");
        return;
    };
    assert!(listed.status.success(), "{listed:?}");
    let listed = String::from_utf8(listed.stdout).unwrap();
    for part in [
        "about.txt",
        "status.json",
        "later/status.json",
        "conns.json",
        "members.json",
        "keys.json",
        "log.json",
        "events.jsonl",
        "settings.toml",
        "threads.tsv",
        "proc/limits",
        "doctor.txt",
    ] {
        let is_there = listed
            .lines()
            .any(|name| name.ends_with(&format!("/{part}")));
        assert!(is_there, "{part} is not in {listed}");
    }
    let bytes = fs::read(site.path("n1.tar")).unwrap();
    let text = String::from_utf8_lossy(&bytes);
    for secret in ["PRIVATE KEY", "a-payload-of-ours"] {
        assert!(!text.contains(secret), "{secret} is in the bundle");
    }
    assert!(text.contains("(17 bytes)"));
    // An existing file is never overwritten.
    assert_eq!(
        n1.exit_code(&["debug", "bundle", "--for", "0s", "--out", "n1.tar"]),
        1
    );
}

#[test]
fn top_prints_one_look_after_the_other_where_there_is_no_terminal() {
    let site = Site::new(crate::PROGRAM, "top");
    let nodes = site.three("local");
    let text = nodes[0].text(&["top", "-n", "2", "-d", "1.5"]);
    let looks: Vec<&str> = text.trim_end().split("\n\n").collect();
    assert_eq!(looks.len(), 2, "{text}");
    for look in &looks {
        assert!(look.starts_with("n1 of top  ready"), "{look}");
        let peers: Vec<&str> = look
            .lines()
            .skip_while(|line| !line.starts_with("PEER"))
            .skip(1)
            .map(|line| line.split_whitespace().next().unwrap())
            .collect();
        assert_eq!(peers, ["n2", "n3"]);
    }
    assert!(
        looks[1].contains("/s"),
        "the second look knows rates: {text}"
    );
    assert!(!text.contains('\u{1b}'));
    let dumb = Command::new("script")
        .args(["-qec", "\"$NODOSUM\" top -n 1 --admin n1.sock", "/dev/null"])
        .env("NODOSUM", env!("CARGO_BIN_EXE_nodosum"))
        .env("TERM", "dumb")
        .current_dir(site.path("."))
        .output();
    let Ok(dumb) = dumb else {
        kit::skip("there is no script(1) to make a terminal");
        return;
    };
    let text = String::from_utf8(dumb.stdout).unwrap();
    assert!(text.starts_with("n1 of top  ready"), "{text:?}");
    assert!(!text.contains('\u{1b}'), "{text:?}");
}

/// Reads the terminal's output until it contains `wanted`. The program draws its view again every
/// second.
fn shown(terminal: &mut impl Read, seen: &mut String, wanted: &str) {
    eventually(wanted, || {
        let mut piece = [0; 4_096];
        let length = terminal.read(&mut piece).unwrap();
        assert!(length > 0, "it ended without {wanted:?}: {seen:?}");
        seen.push_str(&String::from_utf8_lossy(&piece[..length]));
        seen.contains(wanted)
    });
}

#[test]
fn top_takes_keys_on_a_terminal_and_gives_it_back_when_it_is_ended() {
    let site = Site::new(crate::PROGRAM, "live");
    let mut n1 = site.node("n1");
    n1.start();
    // The script prints the terminal's settings before and after the program. It also prints the
    // program's process id.
    let script =
        "stty -g; sh -c 'echo $$; exec \"$NODOSUM\" top --admin n1.sock'; echo exit $?; stty -g";
    let terminal = Command::new("script")
        .args(["-qefc", script, "/dev/null"])
        .env("NODOSUM", env!("CARGO_BIN_EXE_nodosum"))
        .env("TERM", "xterm")
        .current_dir(site.path("."))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map(kit::processes::Process);
    let Ok(mut terminal) = terminal else {
        kit::skip("there is no script(1) to make a terminal");
        return;
    };
    let mut output = terminal.stdout.take().unwrap();
    let mut seen = String::new();
    shown(&mut output, &mut seen, "order peer");
    terminal.stdin.as_mut().unwrap().write_all(b"o").unwrap();
    shown(&mut output, &mut seen, "order state");

    // The keys work while the node hangs, and the screen recovers with the node.
    n1.signal(Signal::STOP);
    shown(
        &mut output,
        &mut String::new(),
        "old: the node does not answer",
    );
    terminal.stdin.as_mut().unwrap().write_all(b"/n7").unwrap();
    shown(&mut output, &mut String::new(), "filter: n7_");
    n1.signal(Signal::CONT);
    shown(&mut output, &mut String::new(), "ready");

    let mut lines = seen.split("\r\n");
    let (before, pid) = (lines.next().unwrap().to_owned(), lines.next().unwrap());
    let pid = Pid::from_raw(pid.parse().unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert!(terminal.wait().unwrap().success());
    // At the end, the cursor, the earlier content and all settings of the terminal must be back.
    assert!(
        rest.ends_with(&format!("\u{1b}[?25h\u{1b}[?1049lexit 0\r\n{before}\r\n")),
        "{rest:?}"
    );
}

#[test]
fn a_node_ends_with_its_terminal_unless_nohup_protects_it() {
    let site = Site::new(crate::PROGRAM, "hangup");
    for (name, how) in [("n1", ""), ("n2", "nohup ")] {
        site.certify(name);
        let run = format!(
            "exec {how}\"$NODOSUM\" run --tls-dir {name} --bind 127.0.0.1:0 --admin {name}.sock"
        );
        let terminal = Command::new("script")
            .args(["-qefc", &run, "/dev/null"])
            .env("NODOSUM", env!("CARGO_BIN_EXE_nodosum"))
            .current_dir(site.path("."))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let Ok(mut terminal) = terminal else {
            kit::skip("there is no script(1) to make a terminal");
            return;
        };
        let admin = ["--admin", &format!("{name}.sock")];
        let status = || site.run(&[&["status", "-o", "json"], &admin[..]].concat());
        eventually("the node runs", || status().status.success());
        let found: Value = serde_json::from_slice(&status().stdout).unwrap();
        // Without this program, the terminal is gone.
        terminal.kill().unwrap();
        terminal.wait().unwrap();
        if how.is_empty() {
            eventually("the node ends", || !status().status.success());
        } else {
            let pid = i32::try_from(found["pid"].as_i64().unwrap()).unwrap();
            let pid = Pid::from_raw(pid).unwrap();
            kill_process(pid, Signal::HUP).unwrap();
            assert!(status().status.success());
            kill_process(pid, Signal::KILL).unwrap();
        }
    }
}

#[test]
fn nobody_can_read_the_memory_of_a_running_node_but_root() {
    let site = Site::new(crate::PROGRAM, "memory");
    let mut n1 = site.node("n1");
    if geteuid().is_root() {
        // With this group, the files of a usual process do not belong to root alone.
        n1 = n1.within(&["setpriv", "--regid=1", "--clear-groups"]);
    }
    n1.start();
    let memory = fs::metadata(format!("/proc/{}/mem", n1.pid())).unwrap();
    assert_eq!((memory.uid(), memory.gid()), (0, 0));
}

#[test]
fn connections_share_the_threads_that_the_configuration_says() {
    let site = Site::new(crate::PROGRAM, "workers");
    let mut n1 = site.node("n1").flags(&["--workers", "1"]);
    n1.start();
    let mut others = ["n2", "n3", "n4"].map(|name| site.node(name).flags(&["--seed", &n1.quic]));
    for node in &mut others {
        node.start();
    }
    n1.wait(4, 3, TIMEOUT);
    let threads: Vec<String> = fs::read_dir(format!("/proc/{}/task", n1.pid()))
        .unwrap()
        // The thread may have ended since the directory was read.
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok())
        .collect();
    let named = |prefix: &str| {
        threads
            .iter()
            .filter(|name| name.starts_with(prefix))
            .count()
    };
    assert_eq!(
        (named("nd-peers-"), named("nd-peer-")),
        (1, 0),
        "{threads:?}"
    );
    for node in &others {
        assert!(n1.asks(&node.name) && node.asks("n1"));
    }
}

/// Shell functions that replace `ssh`, `scp`, `apt-get` and `systemctl`, and so simulate three
/// hosts. The directory `at/n1` replaces `/etc/nodosum` on the host `n1`. The service `nodosum` is
/// a normal process.
pub(crate) const HOSTS: &str = r#"
scp() {
    local to=${@: -1} host
    host=${to#root@} host=${host%%:*} to=${to#*:}
    cp "${@:1:$#-1}" "at/$host/${to/#\/etc\/nodosum/.}"
}
ssh() {
    local host=${1#root@} typed=${*:2}
    (cd "at/$host" && eval "${typed//\/etc\/nodosum/.}")
}
soon() {
    for _ in $(seq 600); do ("$@") > /dev/null 2>&1 && return; sleep 0.1; done
    echo "not in time: $*" >&2
    return 1
}
chown() { :; }
apt-get() { [ -e "${@: -1}" ] && if [ -e sock ]; then systemctl restart nodosum; fi; }
reloads() { grep -c '"msg":"reloaded' log || true; }
has_reloaded() { [ "$(reloads)" -gt "$1" ]; }
systemctl() {
    case $1 in
    reload) local before; before=$(reloads); kill -HUP "$(cat pid)"; soon has_reloaded "$before" ;;
    stop | restart) kill "$(cat pid)"; soon [ ! -e sock ] ;;&
    enable | restart) nodosum run --config nodosum.toml --log-format json >> log 2>&1 & echo $! > pid; soon nodosum status ;;
    esac
}
new_host() {
    mkdir -p at/$1/tls
    sed 's|/etc/nodosum|.|; s|/var/lib/nodosum|state|' "$PACKAGED" > at/$1/nodosum.toml
    echo 'profile = "local"' >> at/$1/nodosum.toml
}
trap 'kill $(cat at/*/pid); wait' EXIT
export NODOSUM_ADMIN=sock
touch nodosum_1.deb
for n in n1 n2 n3; do new_host $n; done
# Where the reader is on no host in particular, n1 answers.
ln -s at/n1/sock sock
"#;

/// Returns the blocks of shell commands under this heading of the manual.
pub(crate) fn typed_under<'text>(manual: &'text str, heading: &str) -> Vec<&'text str> {
    let (_, section) = manual.split_once(&format!("\n## {heading}\n")).unwrap();
    let section = section.split("\n## ").next().unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks
        .map(|rest| rest.split("```").next().unwrap())
        .collect()
}

/// Runs the manual's procedures in a row. Each must leave a cluster on which the next one works.
#[test]
fn the_procedures_of_the_manual_work_one_after_the_other() {
    let site = Site::new(crate::PROGRAM, "year");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manual = fs::read_to_string(root.join("docs/OPERATING.md")).unwrap();
    // Uses loopback addresses that contain the process id, so that no other test has the same ones.
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let manual = manual.replace("10.0.0.", &format!("127.{}.{low}.", high | 1));
    let [install, settle] = typed_under(&manual, "Three hosts from nothing")[..] else {
        panic!("other blocks than one for here and one for each host")
    };
    let settle = settle.replace("/etc/nodosum", ".");
    for host in 1..=3 {
        let own = settle.replace(".2:7946\"\nseeds", &format!(".{host}:7946\"\nseeds"));
        fs::write(site.path(&format!("n{host}.sh")), own).unwrap();
    }
    let identities = fs::read_to_string(root.join("docs/IDENTITIES.md")).unwrap();
    let internals = fs::read_to_string(root.join("docs/internals/BY-HAND.md")).unwrap();
    let renew = typed_under(&identities, "Renewing certificates")[0];
    let [begin, _, first, _, by_hand, _, third, end] =
        typed_under(&internals, "Replacing the CA")[..]
    else {
        panic!("other blocks than those of the three rounds")
    };
    let replace = [begin, "issuers=\n", first, by_hand, third, end].concat();
    let upgrade = typed_under(&manual, "Upgrading")[0];
    let rotate = typed_under(&identities, "Rotating gossip keys")[0];
    // The next two procedures contain placeholders. A reader of the manual replaces each
    // placeholder with a value from the output of the previous command.
    let deny = typed_under(&internals, "Locking a node out")[0]
        .replace("-o wide", "-o wide | grep -o '[0-9a-f]\\{64\\}$' > hash")
        .replace("HASH", "$(cat hash)");
    // The machine with the CA has no node that could answer.
    let deny = format!("mv sock no-sock\n{deny}mv no-sock sock");
    let previous = "$(nodosum keys list | grep -A 1 ' yes ' | tail -n 1 | cut -d' ' -f1)";
    let rotate = rotate.replace("PREVIOUS-KEY", previous);
    let renew_denied = renew.replace("n2", "n3");
    let (_, install_one) = install.split_once('\n').unwrap();
    let install_one = install_one.replace("n1 n2 n3", "n2");
    let script = format!(
        r#"
rm -r ca
{install}
settled=; for n in n1 n2 n3; do ssh root@$n . ../../$n.sh > $n.told & settled="$settled $!"; done
for one in $settled; do wait $one; done
# A cluster that has just come up is in order. Only a busy host may cause a warning, which then passes.
[ "$(cat n?.told | grep -cE '^\[ok\]   node |^\[warn\] node .*the scheduling lag is')" = 3 ]
is_in_order() {{ (ssh root@$1 nodosum doctor || true) | grep '^\[ok\]   node '; }}
for n in n1 n2 n3; do soon is_in_order $n; done

certificate() {{ nodosum tls inspect at/$1/tls/node.pem | grep sha-256 | grep -o '[0-9a-f]\{{64\}}'; }}
is_known() {{ nodosum members $1 -o wide | grep "$(certificate $1)"; }}
is_past() {{ [ "$(date +%s)" -gt "$1" ]; }}
# Of the certificates of a node the latest two are known, by the second.
a_second_later() {{ soon is_past "$(date +%s)"; }}
known() {{ [ "$(nodosum members -o name | wc -l)" = "$1" ]; }}
has_status() {{ nodosum members $1 | grep " $2 "; }}
undisturbed() {{ ! grep -E 'disconnected|"level":"(ERROR|WARN)"' at/*/log; }}
for n in n1 n2 n3; do : > at/$n/log; done
first=$(certificate n2)
{renew}
soon is_known n2
second=$(certificate n2)
a_second_later
{renew}
soon is_known n2
third=$(certificate n2)
[ "$first" != "$second" ] && [ "$second" != "$third" ]
{replace}
a_second_later
{renew}
soon is_known n2
{replace}
undisturbed

{deny}
soon known 2
soon grep 'closed by the peer: certificate denied' at/n3/log
{renew_denied}
nodosum wait --members 3 --connected 2 --timeout 60s
nodosum keys rotate
nodosum keys list -o name > old_keys
{rotate}
[ "$(nodosum keys list | grep -cFf old_keys)" = 0 ]
# An upgrade that cannot copy its package fails.
mv nodosum_1.deb hidden.deb
if ({upgrade}); then exit 1; fi
mv hidden.deb nodosum_1.deb
last_process=$(cat at/n3/pid)
{upgrade}
[ "$(cat at/n3/pid)" != "$last_process" ]

kill -9 "$(cat at/n2/pid)" && rm -r at/n2
soon has_status n2 dead
nodosum force-leave n2
new_host n2
{install_one}
ssh root@n2 . ../../n2.sh
ssh root@n3 systemctl stop nodosum
soon has_status n3 left
# The upgrade restarts no second voter.
first_process=$(cat at/n1/pid)
if ({upgrade}); then exit 1; fi
[ "$(cat at/n1/pid)" = "$first_process" ]
# A mistake in the list lets nobody in.
echo "not a fingerprint" > at/n1/denied
ssh root@n1 systemctl reload nodosum
grep '"msg":"deny-list not reloaded; the previous one stays in use"' at/n1/log
"#
    );
    let program = Path::new(env!("CARGO_BIN_EXE_nodosum")).parent().unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let output = Command::new("bash")
        .args(["-e", "-o", "pipefail", "-c", &format!("{HOSTS}{script}")])
        .current_dir(site.path("."))
        .env_clear()
        .env("PATH", format!("{}:{path}", program.display()))
        .env("PACKAGED", root.join("docs/deployment/debian/nodosum.toml"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}
