//! Replaces three replicas in turn under traffic, as the test of deploys does, but with another
//! version.

use std::{path::Path, process::Command};

use crate::PROGRAM;
use kit::{
    deploys::{CONFIRMED, Network, Shop},
    processes::Site,
};

/// `from` and `to` are builds of this suite. Returns true if no call has failed, and all work has
/// run once.
pub(crate) fn there_and_back(from: &Path, to: &Path) -> bool {
    let site = Site::new(PROGRAM, "upgrade");
    let mut shop = Shop::open(&site, Network::default());
    for _ in 0..3 {
        shop.add_replica(Command::new(from));
    }

    let builds = [to, to, to, from, from, from];
    let report = shop.deploy(CONFIRMED, builds.map(Command::new));
    for fault in report.faults.iter().take(10) {
        println!("{fault}");
    }
    println!("{} calls, {} faults", report.calls, report.faults.len());

    report.faults.is_empty()
}
