//! Checks a running node.

use std::{net::SocketAddr, time::Duration};

use nodosum::{
    CertificateSource, ConnectionState, MemberStatus, NodeId,
    program::{
        is_here,
        json::{Connection, Status},
    },
};

use super::{
    clocks,
    finding::{Finding, Level, concern, expiry, fail, failed, finding, from_secret, ok, warn},
    seeds, versions,
};
use crate::{
    admin::client,
    args::Admin,
    print::{Failure, join, plural},
    serve::configure::wrong_address,
};

/// The doctor warns if the node's health score (Lifeguard's local health multiplier) is at least this number. 0 is
/// healthy, and a higher score means that the node itself is probably slow. When a member starts or dies, the score can
/// rise by one or two points for a short time. The HTTP page of the node warns at the same score.
const UNHEALTHY_SCORE: u32 = 3;

/// The doctor warns if the timers of the node fire at least this late. The host is then short of CPU time.
const HIGH_LAG: Duration = Duration::from_millis(100);

/// How long the node may take to answer at its own advertised address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const GOSSIP_PORT: &str = "allow UDP to and from the gossip port of every host (--gossip-bind, by \
                                      default the port after --bind)";

pub(super) fn check(admin: &Admin, status: Result<Status, Failure>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(failure) => {
            // If no node is running, the doctor only warns. Many users run the doctor first and start the node later.
            let hint = failure.hint.unwrap_or_else(|| "start one".to_owned());
            return vec![warn("node", failure.message, hint)];
        }
    };

    // Checks the certificate that the running node has loaded. The files on disk may have been replaced since then.
    let certificate = match status.certificate_source {
        CertificateSource::Secret => from_secret(status.node.as_str()),
        _ => expiry(
            status.node.as_str(),
            status.certificate_remaining_seconds.0,
            status.certificate_renewal_due,
        ),
    };
    let mut findings = vec![health(&status), certificate];
    if status.leaving {
        // The other checks make no sense for a node that is leaving the cluster or has left it.
        return findings;
    }

    findings.extend(renewal(&status));
    findings.extend(unreachable_seeds(&status));
    findings.extend(roster(&status));
    findings.extend(reloads(admin).unwrap_or_else(|why| vec![failed("reload", &why)]));
    findings.extend(connections(admin).unwrap_or_else(|why| vec![failed("connections", &why)]));
    findings.extend(address(admin).unwrap_or_else(|why| Some(failed("address", &why))));
    findings.extend(voters(admin));
    match client::members(admin) {
        Ok(answer) => findings.extend(versions::check(&answer.members)),
        Err(why) => findings.push(failed(versions::SUBJECT, &why)),
    }
    if status.members.alive > 1 {
        findings
            .push(clocks::check(admin, &status.node).unwrap_or_else(|why| failed("clocks", &why)));
    }
    findings
}

fn health(status: &Status) -> Finding {
    const OUR_VERSION: &str = env!("CARGO_PKG_VERSION");
    const MINORITY: &str = "check the network; 'nodosum conns' lists the missing members, and 'nodosum force-leave' \
                            removes one that is gone for good";

    let summary = format!(
        "{} of {}, version {}, {} alive",
        status.node,
        status.cluster,
        status.version,
        plural(status.members.alive, "member")
    );

    if status.leaving {
        let message = summary + ", has left the cluster";
        return warn("node", message, "restart it to bring it back");
    }
    if let Some(why) = &status.no_contact {
        let hint = match status.no_contact_reason.as_deref() {
            Some("minority") => MINORITY,
            Some("displaced") => "give each process a name and a state directory of its own",
            _ => "'nodosum conns' shows what is missing",
        };
        return warn("node", format!("{summary}, but {why}"), hint);
    }
    if !status.ready {
        let message = summary + ", not ready";
        return warn("node", message, "'nodosum conns' shows what is missing");
    }
    if status.gossip_blocked {
        let message = summary + "; they answer over their connections, but no gossip gets through";
        return warn("node", message, GOSSIP_PORT);
    }
    if status.scheduling_lag.0 >= HIGH_LAG {
        let lag = status.scheduling_lag;
        let message =
            format!("{summary}; its host is short of CPU time, the scheduling lag is {lag}");
        let hint = "give the host or container more CPU, or run less beside the node";
        return warn("node", message, hint);
    }
    if status.health_score >= UNHEALTHY_SCORE {
        let message = format!("{summary}, health score {}", status.health_score);
        let hint = format!("look for a lack of CPU or for packet loss; {GOSSIP_PORT}");
        return warn("node", message, hint);
    }
    if let Some(why) = &status.state_incomplete {
        let message = format!("{summary}; its shared state is incomplete: {why}");
        let hint = "if this lasts, check that the QUIC port of that member is open, and state_capacity on all nodes";
        return warn("node", message, hint);
    }
    if status.version != OUR_VERSION {
        let message = format!("{summary}; this command is {OUR_VERSION}");
        return warn(
            "node",
            message,
            "restart the node to run the installed version",
        );
    }
    ok("node", summary)
}

/// Checks the issuers, if the cluster has any.
fn renewal(status: &Status) -> Option<Finding> {
    const RENEWAL: &str = "renewal";
    const HINT: &str =
        "keep two or three nodes with --ca running; their 'nodosum status' counts what they refuse";

    if let Some(why) = &status.certificate_renewal_error {
        return Some(fail(
            RENEWAL,
            format!("cannot renew the certificate: {why}"),
            HINT,
        ));
    }
    if let Some(why) = &status.certificate_save_error {
        let message = format!("a restart would lose the renewed certificate: {why}");
        let hint = "set state_dir, or let the node write to node.pem";
        return Some(warn(RENEWAL, message, hint));
    }
    if !status.issuers.is_empty() {
        return Some(ok(RENEWAL, format!("by {}", join(&status.issuers, ", "))));
    }
    if status.certificate_source == CertificateSource::Issuer {
        return Some(warn(RENEWAL, "no issuer is alive", HINT));
    }
    None
}

/// An unreachable seed is a failure if the node has no connection, and otherwise a warning. It is also only a warning
/// if the node's only seed is itself, as is normal for a cluster's first node.
fn unreachable_seeds(status: &Status) -> Vec<Finding> {
    let is_alone = status.connections.established == 0;
    let has_other = status.seeds.iter().any(|seed| !seed.is_this_node());
    let level = if is_alone && has_other {
        Level::Fail
    } else {
        Level::Warn
    };
    let hint = "check that a node of this cluster runs there and that UDP gets through, or remove the seed; \
                after a TLS error, compare the certificates with 'nodosum tls inspect'";

    let mut findings = Vec::new();
    for seed in status.seeds.iter().take(seeds::MAX_SEEDS) {
        if seed.is_this_node() {
            let message = format!("its only seed, {}, is this node itself", seed.seed);
            let hint = "name two or three nodes as seeds, so that this one finds its cluster after a restart";
            findings.push(warn("seeds", message, hint));
        } else if let Some(why) = seed.trouble() {
            let message = format!("{} is unreachable: {why}", seed.seed);
            findings.push(finding(level, "seeds", message, hint));
        }
    }
    findings
}

fn roster(status: &Status) -> Option<Finding> {
    if status.roster_failures == 0 {
        return None;
    }
    let times = plural(status.roster_failures, "time");
    let message = format!("the node could not save its roster, {times} since its start");
    let hint = "free space in the directory of --state-dir, and let the node write there; its log has the reason, \
                and 'the roster is saved again' after a success";
    Some(warn("state directory", message, hint))
}

/// Warns of changed files that the node has refused, and of its concerns. A node of an earlier version reports none.
fn reloads(admin: &Admin) -> Result<Vec<Finding>, Failure> {
    let hint =
        "correct the file; the node then loads it by itself, but would not start with it as it is";
    let in_use = client::settings(admin)?;
    let errors = in_use.reload_errors.into_iter();
    let errors = errors.map(|error| warn("reload", error, hint));
    Ok(errors
        .chain(in_use.concerns.into_iter().map(concern))
        .collect())
}

/// Returns a warning for each connection that is down, and for each member that is dead or suspect. If a member has
/// both problems, there is only the warning about its connection.
fn connections(admin: &Admin) -> Result<Vec<Finding>, Failure> {
    let conns = client::conns(admin)?.connections;
    let members = client::members(admin)?.members;
    let down: Vec<&Connection> = conns
        .iter()
        .filter(|conn| conn.state == ConnectionState::Down)
        .collect();

    let mut findings = Vec::new();
    for conn in &down {
        let peer = conn.peer.as_ref().map_or("?", NodeId::as_str);
        let why = conn.last_error.as_deref().unwrap_or("not dialled yet");
        let hint = format!(
            "check the node at {}; 'nodosum members {peer} --explain'",
            conn.addr
        );
        findings.push(warn("connections", format!("{peer} is down: {why}"), hint));
    }

    if down.is_empty() {
        let up = conns
            .iter()
            .filter(|conn| conn.state == ConnectionState::Established)
            .count();
        let mut message = format!("{}, none down", plural(up, "connection"));
        if conns.len() > up {
            message += &format!(", {} being made or replaced", conns.len() - up);
        }
        findings.push(ok("connections", message));
    }

    for member in &members {
        let node = &member.node;
        let is_reported = down.iter().any(|conn| conn.peer.as_ref() == Some(node));
        if matches!(member.status, MemberStatus::Dead | MemberStatus::Suspect) && !is_reported {
            let hint = format!("'nodosum members {node} --explain' shows why");
            findings.push(warn(
                "members",
                format!("{node} is {}", member.status),
                hint,
            ));
        }
    }
    Ok(findings)
}

/// Checks the addresses that the running node advertises. Returns a finding if other hosts may be unable to reach them.
fn address(admin: &Admin) -> Result<Option<Finding>, Failure> {
    let bind = client::settings(admin)?.bind();
    let members = client::members(admin)?.members;
    let Some(own) = members.iter().find(|member| member.is_self) else {
        return Ok(None);
    };

    let others = members
        .iter()
        .flat_map(|member| [member.quic_addr, member.gossip_addr]);
    if let Some(bind) = bind
        && let Some(wrong) = wrong_address(bind, &[own.quic_addr, own.gossip_addr], others)
    {
        return Ok(Some(fail("address", wrong.problem, wrong.hint)));
    }
    Ok(behind_nat(own.quic_addr))
}

/// Warns if the advertised address does not belong to this host and does not answer a test datagram. That is not an
/// error, because the address may still work from other hosts. For example, a router may lack NAT hairpinning.
fn behind_nat(advertised: SocketAddr) -> Option<Finding> {
    if is_here(advertised.ip()) || seeds::is_reachable(advertised, ADDRESS_TIMEOUT) {
        return None;
    }
    let message = format!("nobody answers at {advertised}, the address that this node advertises");
    let hint =
        "try it from another host; it must lead to the port of --bind (--advertise, --publish)";
    Some(warn("address", message, hint))
}

/// Returns a finding for each voter that does not vote, and for each mistake in the lists of voters.
fn voters(admin: &Admin) -> Vec<Finding> {
    let leases = match client::leases_if_configured(admin) {
        Ok(Some(leases)) => leases,
        Ok(None) => return Vec::new(),
        Err(failure) => {
            let text = format!("cannot ask about the voters: {}", failure.message);
            return vec![warn("leases", text, "try 'nodosum leases'")];
        }
    };

    let mut findings = Vec::new();
    for voter in &leases.voters {
        let Some(problem) = &voter.problem else {
            continue;
        };
        let text = format!("voter {}: {problem}", voter.node);
        let advice = "start it with the same 'voters' and 'lease_time' as all nodes; \
                      'nodosum wait --voting' on its host waits until it votes";
        if leases.has_quorum() {
            findings.push(warn("leases", text, advice));
        } else {
            findings.push(fail("leases", text, advice));
        }
    }

    for warning in leases.warnings {
        let advice = "give every node the same three or five 'voters'; \
                      add or remove only one voter at a time";
        findings.push(warn("leases", warning, advice));
    }
    findings
}
