//! Shows the problems of a running node, and adds the checks that need questions to other hosts.

use std::{net::SocketAddr, time::Duration};

use nodosum::{
    CertificateSource, NodeId, ProblemKind, Severity,
    unversioned::new_certificate_advice,
    unversioned::{
        is_here,
        json::{Problem, Status},
    },
};

use super::{
    clocks,
    finding::{Finding, expiry, fail, failed, from_secret, ok, warn},
    seeds,
};
use crate::{
    admin::client,
    args::Admin,
    node_commands::status::grants_in_words,
    print::{Failure, join, plural},
};

/// How long the node may take to answer at its own advertised address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn check(admin: &Admin, status: Result<Status, Failure>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(failure) if client::is_node_hanging(&failure) => return vec![failed("node", &failure)],
        Err(failure) => {
            // If no node is running, the doctor only warns. Many users run the doctor first and
            // start the node later.
            let hint = failure.hint.unwrap_or_else(|| "start one".to_owned());
            return vec![warn("node", failure.message, hint)];
        }
    };

    let problems = &status.problems;
    let mut findings = summaries(&status);
    findings.retain(|summary| {
        !problems
            .iter()
            .any(|problem| problem.subject == summary.subject)
    });
    findings.extend(problems.iter().map(of_problem));
    if status.leaving {
        // The other checks make no sense for a node that is leaving the cluster or has left it.
        return findings;
    }

    findings.extend(own_seed(&status));
    if !status.guest {
        findings.extend(behind_nat(status.quic_addr));
    }
    if let Some(grants) = &status.grants {
        // The remaining checks would need grants of their own.
        findings.push(ok("grants", grants_in_words(grants)));
        return findings;
    }
    findings.extend(voters(admin, problems));
    if status.members.alive + status.guests > 1 {
        findings
            .push(clocks::check(admin, &status.node).unwrap_or_else(|why| failed("clocks", &why)));
    }
    findings
}

fn of_problem(problem: &Problem) -> Finding {
    match problem.severity {
        Severity::Warning => warn(&problem.subject, &problem.message, &problem.remedy),
        _ => fail(&problem.subject, &problem.message, &problem.remedy),
    }
}

/// Returns what to say about the main subjects if the node has no problem with them.
fn summaries(status: &Status) -> Vec<Finding> {
    const OUR_VERSION: &str = env!("CARGO_PKG_VERSION");
    const RESTART: &str = "restart the node to run the installed version";

    let name = status.node.as_str();
    let certificate = match status.certificate_source {
        CertificateSource::Secret => from_secret(name),
        _ => expiry(
            name,
            status.certificate_remaining_seconds.0,
            status.certificate_renewal_due,
            new_certificate_advice(name, status.grants.as_ref()),
        ),
    };
    let alive = plural(status.members.alive, "member");
    let summary = format!(
        "{name} of {}, version {}, {alive} alive",
        status.cluster, status.version
    );

    let node = if status.version == OUR_VERSION {
        ok("node", summary)
    } else {
        warn(
            "node",
            format!("{summary}; this command is {OUR_VERSION}"),
            RESTART,
        )
    };

    let mut findings = vec![node, certificate];
    if !status.issuers.is_empty() {
        findings.push(ok("renewal", format!("by {}", join(&status.issuers, ", "))));
    }
    if status.connections.down == 0 && !status.leaving {
        let up = plural(status.connections.established, "connection");
        findings.push(ok("connections", format!("{up}, none down")));
    }
    findings
}

/// The node lists itself among its seeds only if it has no other.
fn own_seed(status: &Status) -> Option<Finding> {
    let own = status.seeds.iter().find(|seed| seed.is_this_node())?;
    let message = format!("its only seed, {}, is this node itself", own.seed);
    let hint =
        "name two or three nodes as seeds, so that this one finds its cluster after a restart";
    Some(warn("seeds", message, hint))
}

/// Warns if the advertised address does not belong to this host and does not answer a test
/// datagram. That is not an error, because the address may still work from other hosts. For
/// example, a router may lack NAT hairpinning.
fn behind_nat(advertised: SocketAddr) -> Option<Finding> {
    if is_here(advertised.ip()) || seeds::is_reachable(advertised, ADDRESS_TIMEOUT) {
        return None;
    }
    let message = format!("nobody answers at {advertised}, the address that this node advertises");
    let hint =
        "try it from another host; it must lead to the port of --bind (--advertise, --publish)";
    Some(warn("address", message, hint))
}

/// Returns a finding for each voter that does not vote, unless the node's `problems` name it
/// already.
fn voters(admin: &Admin, problems: &[Problem]) -> Vec<Finding> {
    let leases = match client::leases_if_configured(admin) {
        Ok(Some(leases)) => leases,
        Ok(None) => return Vec::new(),
        Err(failure) => {
            let text = format!("cannot ask about the voters: {}", failure.message);
            return vec![warn("leases", text, "try 'nodosum leases'")];
        }
    };

    let mut findings = Vec::new();
    let mut is_any_missing = false;
    for voter in &leases.voters {
        let Some(problem) = &voter.problem else {
            continue;
        };
        if problems.iter().any(|it| names_voter(it, &voter.node)) {
            if !voter.starting {
                is_any_missing = true;
            }
            continue;
        }

        let text = format!("voter {}: {problem}", voter.node);
        let advice = "start it with the same 'voters' and 'lease_time' as all nodes; \
                      'nodosum wait --voting' on its host waits until it votes";
        if voter.starting {
            findings.push(warn(
                "leases",
                text,
                "wait; 'nodosum wait --voting' on its host returns when it votes",
            ));
        } else if leases.quorum {
            findings.push(warn("leases", text, advice));
        } else {
            findings.push(fail("leases", text, advice));
        }
    }

    // The node only warns of a missing voter while another one starts, but no lease can be had
    // meanwhile.
    if is_any_missing && !leases.quorum && !problems.iter().any(is_lack_of_quorum) {
        let hint = "'nodosum leases' shows each voter";
        findings.push(fail("leases", "the voters have no quorum now", hint));
    }
    findings
}

fn is_lack_of_quorum(problem: &Problem) -> bool {
    problem.kind == ProblemKind::NoQuorum.as_str()
}

fn names_voter(problem: &Problem, voter: &NodeId) -> bool {
    if is_lack_of_quorum(problem) {
        // This problem concerns several voters, so only its message has their names.
        return problem.message.contains(&format!(" {voter}: "));
    }
    problem.kind == ProblemKind::VoterMissing.as_str() && problem.member.as_ref() == Some(voter)
}
