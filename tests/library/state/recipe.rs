//! Runs the first example of the manual's page on shared state.

use std::{error::Error, fs, path::Path, process, time::Duration};

use nodosum::{MemberStatus, Node, Ready};

use crate::manual::assert_shown;
use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually},
};

fn list_services(node: &Node) -> Result<(), Box<dyn Error>> {
    let state = node.state();
    state.set("services/orders", "10.0.0.7:8080")?;

    // After a restart, the node waits 10 s or more for a member that has died meanwhile.
    state.wait_synced(Duration::from_secs(30))?;
    for entry in state.scan("services/") {
        let address = entry.text().unwrap_or("?");
        println!("{} has {} at {address}", entry.node, entry.key);
    }
    Ok(())
}

#[test]
fn the_manual_shows_the_example_that_is_tested() {
    for page in [
        include_str!("../../../docs/STATE.md"),
        include_str!("../../../src/node/state/mod.rs"),
    ] {
        assert_shown(page, "let state = node.state();", include_str!("recipe.rs"));
    }
}

#[test]
fn the_example_outwaits_a_member_that_has_died_during_a_restart() {
    let lab = Lab::new("state-recipe");
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("recipe-{}", process::id()));
    let nodes = lab.start_as(&["n1", "n2", "n3", "n4"]);
    let start_n5 = || {
        let seed = nodes[0].quic_addr().to_string();
        lab.builder("n5")
            .seed(seed)
            .state_dir(&dir)
            .start()
            .unwrap()
    };

    let n5 = start_n5();
    n5.wait_ready(Ready::Peers(4), TIMEOUT).unwrap();
    n5.shutdown(TIMEOUT);
    drop(n5);
    nodes[3].abort();
    eventually("n4 is dead", || {
        nodes[0]
            .members()
            .iter()
            .any(|it| it.node == *nodes[3].id() && it.status == MemberStatus::Dead)
    });

    let n5 = start_n5();
    list_services(&n5).unwrap();

    n5.shutdown(TIMEOUT);
    fs::remove_dir_all(&dir).unwrap();
}
