//! The workloads of orders: denials, and the replacement of the CA.

use std::fs;

use kit::{
    processes::{Running, Site, meshed},
    wait::TIMEOUT,
};
use nodosum::{Denied, Node, Ready};
use serde_json::json;

use crate::{
    PROGRAM,
    cost::Payers,
    scene::{Interface, Scene},
};

/// Nodes keep each order, so many repetitions would change the size of the workload.
const ORDERS: u32 = 5;

pub(crate) fn members(scene: &Scene<'_>, count: usize) {
    let added: Vec<Node> = (3..count)
        .map(|i| scene.add_member(&format!("member{i}")))
        .collect();
    for node in &added {
        node.wait_ready(Ready::Peers(count - 1), TIMEOUT).unwrap();
    }
    time_orders(scene);
}

pub(crate) fn denials(scene: &Scene<'_>, count: usize) {
    let ca = scene.site.authority();
    for number in 0..count {
        let denied = Denied::Node(format!("earlier{number}").parse().unwrap());
        scene.client.deny(&ca, denied, TIMEOUT).unwrap();
    }
    time_orders(scene);
}

fn time_orders(scene: &Scene<'_>) {
    scene.time_rest();
    scene.time_command("list the denials", &["deny", "--list"]);
    let request = json!({"command": "denials"});
    scene.time_socket("list the denials", &request, "denials");

    let ca = scene.site.authority();
    let denied = Denied::Node("thief".parse().unwrap());
    scene.at_most(ORDERS, || {
        scene.time("deny and lift", Interface::Library, || {
            scene.client.deny(&ca, denied.clone(), TIMEOUT).unwrap();
            scene.client.lift(&ca, &denied, TIMEOUT).unwrap();
        });
    });
    // The command also replaces the gossip key, which takes seconds.
    scene.at_most(1, || {
        scene.time("deny and lift", Interface::Command, || {
            scene.host.text(&["deny", "thief", "--ca", "ca"]);
            scene.host.text(&["deny", "thief", "--ca", "ca", "--lift"]);
        });
    });
}

/// Times the replacement of the CA, in a cluster of `count` processes with one issuer.
pub(crate) fn succession(scene: &Scene<'_>, count: usize) {
    let site = Site::new(PROGRAM, "succession");
    site.create_dir("issuing");
    install_ca(&site, "ca");

    let mut nodes = Vec::new();
    let mut flags = ["--ca".to_owned(), "issuing".to_owned()];
    for number in 0..count {
        let name = format!("n{number}");
        let mut node = site.node(&name).flags(&[&flags[0], &flags[1]]);
        node.add_flags(&["--state-dir", &format!("{name}.state")]);
        node.start();
        nodes.push(node);
        flags = ["--seed".to_owned(), nodes[0].quic.clone()];
    }
    meshed(&nodes, TIMEOUT);

    let pids: Vec<u32> = nodes.iter().map(|node| node.pid()).collect();
    let mut old = "ca".to_owned();
    scene.at_most(1, || {
        let payers = Payers::Only(&pids);
        scene.add_row("replace and retire", Interface::Command, payers, || {
            let new = format!("{old}.new");
            let args = ["tls", "ca", "replace", "--ca", &old, "--out", &new];
            let mut replace = Running::start(nodes[0].command(&args));
            replace.await_note("now copy");
            install_ca(&site, &new);
            assert_eq!(replace.exit_code(), Some(0));

            nodes[0].text(&["tls", "ca", "retire", "--ca", &new]);
            old = new;
        });
    });
}

/// Gives the issuer the CA in the directory `from`.
fn install_ca(site: &Site, from: &str) {
    for file in ["ca.pem", "ca.key"] {
        fs::copy(site.path(from).join(file), site.path("issuing").join(file)).unwrap();
    }
}
