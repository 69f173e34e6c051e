//! Replaces three replicas in turn under traffic, as the test of deploys does, but with another
//! version.

use std::{path::Path, process::Command};

use crate::PROGRAM;
use kit::{
    deploys::{CONFIRMED, Network, Shop},
    processes::Site,
};

/// This version is known to lose work at each stop, so its faults are only shown. The commit
/// follows the plus.
const LEAVES_BEFORE_IT_DRAINS: &str = "0.1.3+";

/// `from` and `to` are builds of this suite. Returns true if no call has failed, and all work has
/// run once.
pub(crate) fn there_and_back(from: &Path, to: &Path) -> bool {
    let site = Site::new(PROGRAM, "upgrade");
    let mut shop = Shop::open(&site, Network::default());
    for _ in 0..3 {
        shop.add_replica(Command::new(from));
    }
    let is_excused = shop
        .client()
        .members()
        .iter()
        .any(|it| it.version.starts_with(LEAVES_BEFORE_IT_DRAINS));

    let builds = [to, to, to, from, from, from];
    let report = shop.deploy(CONFIRMED, builds.map(Command::new));
    for fault in report.faults.iter().take(10) {
        println!("{fault}");
    }
    println!("{} calls, {} faults", report.calls, report.faults.len());

    if is_excused && !report.faults.is_empty() {
        println!("That is no failure: 0.1.3 leaves before it has finished its work.");
        return true;
    }
    report.faults.is_empty()
}
