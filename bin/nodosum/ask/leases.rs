//! `nodosum leases`, and what `nodosum doctor` says about the voters.

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Command, call},
    args::{Admin, Read},
    ask::doctor::{Finding, fail, warn},
    print::{Column, Exit, Failure, note, show},
};

const LEASE_COLUMNS: [Column; 4] = [
    Column::text("LEASE", "lease"),
    Column::text("NODE", "node"),
    Column::text("SINCE", "since"),
    Column::number("FENCE", "fence"),
];

/// Shows who holds which lease, and which voters answer.
pub(crate) fn leases(args: &Read) -> Result<Exit, Failure> {
    let view = call(&args.admin, Command::Leases)?;
    let leases = view.list("leases");
    show(args, &LEASE_COLUMNS, leases, &view)?;
    for voter in view.list("voters") {
        let told = voter["problem"].as_str().unwrap_or("it votes");
        note(&format!("voter {}: {told}", voter.text("node")));
    }
    Ok(Exit::Done)
}

/// Returns a finding for each voter that has a problem and therefore cannot vote about leases.
pub(super) fn findings(admin: &Admin) -> Vec<Finding> {
    let view = call(admin, Command::Leases).unwrap_or_default();
    let mut voters = view.list("voters").to_vec();
    let all = voters.len();
    voters.retain(|voter| !voter["problem"].is_null());
    // `voters` now holds only the voters with a problem. If they are half or more, no node can get a
    // lease.
    let finding = if 2 * voters.len() < all { warn } else { fail };
    let told = |voter: &Json| format!("voter {}: {}", voter.text("node"), voter.text("problem"));
    let mend = "start it with the same 'voters' and 'lease_time' as all nodes";
    let findings = voters.iter().map(|it| finding("leases", told(it), mend));
    findings.collect()
}
