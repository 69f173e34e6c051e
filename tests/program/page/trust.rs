//! Denials and the replacement of a CA on the page.

use std::fs;

use rustix::process::Signal;

use kit::{
    ports::free_addr,
    processes::{Node, Running, Site},
    wait::TIMEOUT,
};

use super::browser::Browser;

fn start<'site>(site: &'site Site, name: &str, flags: &[&str]) -> Node<'site> {
    let state = format!("{name}.state");
    let mut node = site.node(name).flags(flags);
    node.add_flags(&["--profile", "local", "--state-dir", &state]);
    node.start();
    node.text(&["wait", "--in-contact", "--timeout", "60s"]);
    node
}

#[test]
fn the_page_lists_the_denials_and_the_members_that_lack_some() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-denials");
    let http = free_addr();
    for list in ["n1.denied", "n2.denied"] {
        fs::write(site.path(list), "").unwrap();
    }
    let flags = ["--http", &http.to_string(), "--denied-file", "n1.denied"];
    let n1 = start(&site, "n1", &flags);
    let flags = ["--seed", &n1.quic, "--denied-file", "n2.denied"];
    let n2 = start(&site, "n2", &flags);
    let mut n3 = start(&site, "n3", &["--seed", &n1.quic]);
    browser.open(http, "");
    browser.until("!$('#denials')");

    n1.text(&["deny", "stolen", "--ca", "ca"]);
    let ca = n1.status()["ca"].take();
    browser.await_row(
        "#denials",
        &format!("^node stolen {}", ca.as_str().unwrap()),
    );
    browser.await_text("#denials", "2 connected members have the same");

    n3.kill();
    n1.await_event("member_dead", "n3", 1);
    browser.await_row("#denials", "^n3 .*not connected");

    let deny_by_file = |node: &Node<'_>| {
        fs::write(site.path(&format!("{}.denied", node.name)), "node lost\n").unwrap();
        node.text(&["reload"]);
    };
    deny_by_file(&n1);
    browser.await_text("#denials", "own deny-list has 1 more");
    browser.await_row("#denials", "^n2 .*lacks denials of n1");
    deny_by_file(&n2);
    browser.await_text("#denials", "1 connected member has the same");
    assert!(!browser.text("#denials").contains("n2"));

    n1.text(&["deny", "--lift", "stolen", "--ca", "ca"]);
    browser.until("!$('#denials').innerText.includes('stolen')");
}

#[test]
fn the_page_follows_the_replacement_of_the_ca_until_the_old_one_is_retired() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-replacement");
    let http = free_addr();
    let copy_to_issuer = |from: &str| {
        for file in ["ca.pem", "ca.key"] {
            let [from, to] = [from, "issuing"].map(|dir| site.path(&format!("{dir}/{file}")));
            fs::copy(from, to).unwrap();
        }
    };
    site.create_dir("issuing");
    copy_to_issuer("ca");
    let n1 = start(&site, "n1", &["--ca", "issuing"]);
    let flags = ["--seed", &n1.quic, "--http", &http.to_string()];
    let n2 = start(&site, "n2", &flags);
    let old = n2.status()["ca"].take();
    let old = old.as_str().unwrap();
    browser.open(http, "");
    browser.until("!$('#replacement')");

    let replace = ["tls", "ca", "replace", "--ca", "ca", "--out", "ca.new"];
    let mut replace = Running::start(n1.command(&replace));
    replace.await_note("now copy");
    browser.await_row("#replacement", &format!("^n1 .*{old} .*issuer.*new key"));
    browser.await_row("#replacement", &format!("^n2 .*{old} "));
    assert!(!browser.text("#replacement").contains("tls ca retire"));

    copy_to_issuer("ca.new");
    n1.signal(Signal::HUP);
    replace.stderr.iter().for_each(drop);
    assert_eq!(replace.exit_code(), Some(0));
    let new = n2.status()["ca"].take();
    browser.await_text("#replacement", new.as_str().unwrap());
    browser.await_text("#replacement", "'nodosum tls ca retire'");
    browser.until("!$('#replacement table')");

    let timeout = format!("{}s", TIMEOUT.as_secs());
    n1.text(&[
        "tls",
        "ca",
        "retire",
        "--ca",
        "ca.new",
        "--timeout",
        &timeout,
    ]);
    browser.until("!$('#replacement')");
}
