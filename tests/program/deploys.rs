//! Follows the manual's section on deploys. The replicas are processes of this test binary.
#![allow(clippy::unwrap_used, reason = "tests panic, in their helpers too")]

use std::{env, iter, process::Command, time::Duration};

use kit::{
    deploys::{CONFIRMED, Network, Shop, TRUSTING, serve_if_replica},
    processes::Site,
};

const TEST: &str = "deploys::twenty_restarts_under_traffic_lose_nothing_and_repeat_nothing";

fn replica() -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", TEST, "--nocapture"]);
    command
}

#[test]
fn twenty_restarts_under_traffic_lose_nothing_and_repeat_nothing() {
    if let Some(report) = serve_if_replica() {
        assert!(report.unfinished.is_empty(), "{report:?}");
        return;
    }

    deploy(Network::default(), 20);
}

#[test]
fn restarts_lose_nothing_on_a_path_with_delay() {
    let delay = Duration::from_millis(10);
    deploy(
        Network {
            delay,
            ..Network::default()
        },
        4,
    );
}

#[test]
fn restarts_lose_nothing_beyond_max_connections() {
    deploy(
        Network {
            bystanders: 3,
            ..Network::default()
        },
        6,
    );
}

fn deploy(network: Network, restarts: usize) {
    let site = Site::new(crate::PROGRAM, "deploys");
    let mut shop = Shop::open(&site, network);
    shop.add_replica(replica());
    shop.add_replica(replica());

    let report = shop.deploy(
        &[CONFIRMED, TRUSTING].concat(),
        iter::repeat_with(replica).take(restarts),
    );
    assert!(report.faults.is_empty(), "{:#?}", report.faults);
}

#[test]
fn the_manual_shows_the_code_of_these_callers() {
    let manual = include_str!("../../docs/STOPPING.md");
    let (_, rest) = manual.split_once("```rust\nfn send_to_any").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("../kit/src/deploys/callers.rs").contains(code));
}
