//! What the commands expect of guests, and what they refuse on one.

use std::process::Output;

use kit::{
    processes::{Node, Running, Site},
    wait::eventually,
};

fn guest<'site>(site: &'site Site, name: &str, seed: &Node<'_>, flags: &[&str]) -> Node<'site> {
    let mut guest = site.node(name).flags(flags);
    guest.add_flags(&["--role", "guest", "--seed", &seed.quic]);
    guest.start();
    guest.text(&["wait", "--in-contact", "--timeout", "60s"]);
    guest
}

/// Returns the standard error of a command that must exit with `code`.
#[track_caller]
fn error_of(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_guest_that_only_calls_fails_no_query_and_no_broadcast() {
    let site = Site::new(crate::PROGRAM, "guest-caller");
    let mut server = site.node("n1");
    server.start();
    let _answer = Running::script(&server, &["answer", "--app", "load"], "echo low").ready();
    let caller = guest(&site, "job", &server, &["--tag", "role=job"]);

    let query = ["query", "--app", "load", "--strict", "--timeout", "60s"];
    for node in [&server, &caller] {
        assert_eq!(node.text(&[&query[..], &["-o", "name"]].concat()), "n1\n");
    }
    let broadcast = server.client(&["broadcast", "--app", "news", "hello"]);
    assert!(!String::from_utf8_lossy(&broadcast.stdout).contains("job"));

    for choice in [["--node", "job"], ["--tag", "role=job"]] {
        let output = server.client(&[&query[..], &choice].concat());
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("no handler"));
    }
}

#[test]
fn a_strict_query_of_guests_must_be_told_whom_to_expect() {
    let site = Site::new(crate::PROGRAM, "guest-strict");
    let mut server = site.node("n1");
    server.start();
    let mut tills = ["till1", "till2"].map(|name| guest(&site, name, &server, &["--tag", "a=b"]));
    let query = |flags: &[&str]| {
        let query = ["query", "--app", "echo", "--tag", "a=b", "--timeout", "60s"];
        server.client(&[&query, flags].concat())
    };
    eventually("both answer", || query(&["--expect", "2"]).status.success());

    let error = error_of(&query(&["--strict"]), 1);
    assert!(error.contains("--node or --expect"), "{error}");
    error_of(&query(&["--strict", "--expect", "2"]), 0);
    error_of(&query(&["--strict", "--node", "till1"]), 0);

    tills[1].kill();
    eventually("the server forgets the guest", || {
        server.status()["guests"] == 1
    });
    let error = error_of(&query(&["--strict", "--expect", "2"]), 1);
    assert!(error.contains("only 1 of 2"), "{error}");
    let named = query(&["--strict", "--node", "till1", "--node", "till2"]);
    assert!(!named.status.success(), "{named:?}");
    error_of(&query(&[]), 0);
}

#[test]
fn state_hold_exits_with_the_cause_on_a_guest() {
    let site = Site::new(crate::PROGRAM, "guest-hold");
    let mut server = site.node("n1");
    server.start();
    let guest = guest(&site, "web", &server, &[]);

    let mut hold = Running::start(guest.command(&["state", "hold", "web", "up"]));

    hold.await_note("a guest cannot publish shared state");
    assert_ne!(hold.exit_code(), Some(0));
}
