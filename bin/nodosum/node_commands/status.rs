//! `nodosum status` shows the state of a running node.

use nodosum::{
    CertificateSource, SeedInfo, Severity,
    unversioned::{Counters as _, json::Status},
};

use crate::{
    admin::client,
    args::Watch,
    print::{
        Cell, Column, Exit, Failure, bytes, cell, clean,
        counters::{counts, in_words},
        join, plural, render_one, watch,
    },
};

/// More problems would push the other lines off the screen. The worst come first.
const MAX_PROBLEMS: usize = 8;

/// TSV shows the whole status in a single row.
const COLUMNS: [Column<Status>; 22] = [
    Column::tsv("node", |row| cell(&row.node)),
    Column::tsv("cluster", |row| cell(&row.cluster)),
    Column::tsv("version", |row| cell(&row.version)),
    Column::tsv("pid", |row| cell(row.pid)),
    Column::tsv("uptime_seconds", |row| Cell::Seconds(row.uptime_seconds)),
    Column::tsv("ready", |row| cell(row.ready)),
    Column::tsv("members_alive", |row| cell(row.members.alive)),
    Column::tsv("members_suspect", |row| cell(row.members.suspect)),
    Column::tsv("members_dead", |row| cell(row.members.dead)),
    Column::tsv("members_left", |row| cell(row.members.left)),
    Column::tsv("connections_established", |row| {
        cell(row.connections.established)
    }),
    Column::tsv("connections_handshaking", |row| {
        cell(row.connections.handshaking)
    }),
    Column::tsv("connections_draining", |row| cell(row.connections.draining)),
    Column::tsv("connections_down", |row| cell(row.connections.down)),
    Column::tsv("health_score", |row| cell(row.health_score)),
    Column::tsv("threads", |row| cell(row.threads)),
    Column::tsv("open_fds", |row| Cell::optional(row.open_fds)),
    Column::tsv("rss_bytes", |row| Cell::optional(row.rss_bytes)),
    Column::tsv("roster_saves", |row| cell(row.roster_saves)),
    Column::tsv("roster_failures", |row| cell(row.roster_failures)),
    Column::tsv("certificate_ends", |row| cell(&row.certificate_expires)),
    Column::tsv("certificate_remaining_seconds", |row| {
        Cell::Seconds(row.certificate_remaining_seconds)
    }),
];

pub(crate) fn run(args: &Watch) -> Result<Exit, Failure> {
    let layout = args.read.layout;
    watch(layout.output, args.interval, || {
        let status = client::status(&args.read.admin)?;
        let text = if layout.output.is_table() {
            page(&status)
        } else {
            render_one(layout, &COLUMNS, &status)
        };
        Ok((text, Exit::Done))
    })
}

fn page(status: &Status) -> String {
    let ready = if status.ready {
        "yes"
    } else if status.leaving && status.in_contact {
        "no, it is finishing its work before it leaves"
    } else if status.leaving {
        "no, it has left the cluster"
    } else {
        "no"
    };
    let roster = format!(
        "{}, {} failed",
        plural(status.roster_saves, "save"),
        status.roster_failures
    );

    let mut lines = vec![
        ("node", status.node.to_string()),
        ("cluster", status.cluster.to_string()),
        ("version", status.version.clone()),
        ("address", status.quic_addr.to_string()),
        ("pid", status.pid.to_string()),
        ("uptime", status.uptime_seconds.to_string()),
        ("ready", ready.to_owned()),
        ("in contact", contact(status)),
    ];
    lines.extend(missing(status));
    lines.extend([
        ("shared state", shared_state(status)),
        ("members", members(status)),
        ("connections", in_words(status.connections.by_name())),
        ("seeds", seeds_in_words(&status.seeds)),
        (
            "health score",
            format!("{} (0 is healthy)", status.health_score),
        ),
        ("sched. lag", status.scheduling_lag.to_string()),
        ("threads", status.threads.to_string()),
        ("open files", or_unknown(status.open_fds)),
        ("memory", or_unknown(status.rss_bytes.map(bytes))),
        ("roster", roster),
        ("certificate", certificate(status)),
    ]);
    if let Some(grants) = &status.grants {
        lines.push(("grants", grants_in_words(grants)));
    }
    lines.extend(renewal(status));
    lines.extend([
        ("refused", counts(&status.refused)),
        ("dropped", counts(&status.dropped)),
        ("events", counts(&status.events)),
    ]);
    lines.extend(problems(status));
    lines
        .iter()
        .map(|(name, value)| format!("{name:<14}{}\n", clean(value)))
        .collect()
}

fn problems(status: &Status) -> Vec<(&'static str, String)> {
    let problems = &status.problems;
    if problems.is_empty() {
        return vec![("problems", "none".to_owned())];
    }

    let mut lines = vec![(
        "problems",
        format!("{}; 'nodosum doctor' says what to do", problems.len()),
    )];
    for problem in problems.iter().take(MAX_PROBLEMS) {
        let label = match problem.severity {
            Severity::Warning => "  warning",
            _ => "  CRITICAL",
        };
        lines.push((label, problem.message.clone()));
    }
    lines
}

fn contact(status: &Status) -> String {
    match &status.no_contact {
        Some(why) => format!("NO: {why}"),
        None => "yes".to_owned(),
    }
}

/// Returns the line about the members that the node misses, if there are any.
fn missing(status: &Status) -> Option<(&'static str, String)> {
    if status.missing.is_empty() {
        return None;
    }

    let mut phrases = Vec::new();
    let mut endless = Vec::new();
    for member in &status.missing {
        match member.remaining_seconds {
            Some(remaining) => phrases.push(format!("{} for another {remaining}", member.node)),
            None => endless.push(member.node.as_str()),
        }
    }
    if !endless.is_empty() {
        phrases.push(format!(
            "{} until more members answer, or force-leave --missing",
            endless.join(", ")
        ));
    }
    Some(("missing", phrases.join(", ")))
}

fn members(status: &Status) -> String {
    let members = in_words(status.members.by_name());
    if status.guest {
        return format!("{members}; this node is a guest");
    }
    if status.guests > 0 {
        return format!("{members}; {}", plural(status.guests, "guest"));
    }
    members
}

pub(super) fn grants_in_words(grants: &[String]) -> String {
    if grants.is_empty() {
        return "nothing".to_owned();
    }
    grants.join(",")
}

fn shared_state(status: &Status) -> String {
    match &status.state_incomplete {
        Some(_) if !status.in_contact => "INCOMPLETE without contact".to_owned(),
        Some(why) => format!("INCOMPLETE: {why}"),
        None => "complete".to_owned(),
    }
}

/// Returns the lines about a shared secret and about issuers.
fn renewal(status: &Status) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    if status.trusts_secret {
        lines.push(("shared secret", "every holder can be any node".to_owned()));
    }

    if !status.issuers.is_empty() {
        lines.push(("issuers", join(&status.issuers, ", ")));
    }

    let issued = status.certificates_issued;
    let refused = status.certificate_requests_refused;
    if issued > 0 || refused > 0 {
        let issued = plural(issued, "certificate");
        lines.push(("issued", format!("{issued}, {refused} refused")));
    }
    lines
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
}

/// Returns a text with the number of connected seeds. For each seed that the node could not reach,
/// the text also contains the reason.
fn seeds_in_words(seeds: &[SeedInfo]) -> String {
    if seeds.is_empty() {
        return "none".to_owned();
    }

    let connected = seeds.iter().filter(|seed| seed.connected).count();
    let mut text = format!("{connected} of {} connected", seeds.len());
    for seed in seeds {
        if let Some(why) = seed.trouble() {
            text += &format!(
                "; {} failed {}: {why}",
                seed.seed,
                plural(seed.failures, "time")
            );
        }
    }
    text
}

/// Returns a text with the day on which the certificate expires. If the certificate expires soon or
/// has expired, the text also tells the user to renew the certificate.
fn certificate(status: &Status) -> String {
    let day = status
        .certificate_expires
        .split('T')
        .next()
        .unwrap_or_default();
    let remaining = status.certificate_remaining_seconds;

    if status.certificate_source == CertificateSource::Secret {
        "from the shared secret, never expires".to_owned()
    } else if remaining.0.is_zero() {
        format!("EXPIRED on {day}: renew it")
    } else if status.certificate_renewal_due {
        format!("expires on {day}, in {remaining}: renew it")
    } else {
        format!("expires on {day}, in {remaining}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn of_seeds_those_are_named_that_lead_nowhere() {
        let told = |seeds: Value| seeds_in_words(&serde_json::from_value::<Vec<_>>(seeds).unwrap());
        assert_eq!(told(json!([])), "none");
        let seeds = json!([
            {"seed": "a:1", "node": "n1", "connected": true, "failures": 0, "last_error": "an old one", "from_command": false},
            {"seed": "b:1", "node": null, "connected": false, "failures": 2, "last_error": "no answer", "from_command": false},
            {"seed": "c:1", "node": null, "connected": false, "failures": 0, "last_error": null, "from_command": false},
        ]);
        assert_eq!(
            told(seeds),
            "1 of 3 connected; b:1 failed 2 times: no answer"
        );
    }
}
