//! `nodosum status` shows the state of a running node.

use std::{slice, time::Duration};

use nodosum::{SeedInfo, unversioned::json::Json};

use crate::{
    admin::{Command, call},
    args::Watch,
    print::{Column, Exit, Failure, Format, clean, duration, plural, readable, render, watch},
};

/// The columns of the TSV output, as JSON keys. TSV shows the whole status in a single row.
const KEYS: &str = "node cluster version pid uptime_seconds ready \
    members_alive members_suspect members_dead members_left \
    connections_established connections_handshaking connections_draining connections_down \
    health_score threads open_fds rss_bytes roster_saves roster_failures \
    certificate_ends certificate_remaining_seconds";

pub(crate) fn run(args: &Watch) -> Result<Exit, Failure> {
    let read = &args.read;
    watch(args, || {
        let status = call(&read.admin, Command::Status)?;
        let text = match read.layout.output {
            Format::Table | Format::Wide => page(&status),
            Format::Json | Format::Jsonl | Format::Tsv | Format::Name => {
                let rows = slice::from_ref(&status);
                let columns = KEYS.split(' ').map(|key| Column::text("", key));
                let columns: Vec<_> = columns.collect();
                render(read.layout, &columns, rows, &status)
            }
        };
        Ok((text, Exit::Done))
    })
}

fn page(status: &Json) -> String {
    let shown = |key| match &status[key] {
        value if value.is_null() => "unknown".to_owned(),
        _ => readable(status, key),
    };
    let ready = match (status.holds("ready"), status.holds("leaving")) {
        (true, _) => "yes",
        (false, false) => "no",
        (false, true) => "no, it has left the cluster",
    };
    let saves = plural(status.number("roster_saves"), "save");
    let roster = format!("{saves}, {} failed", shown("roster_failures"));
    let lines = [
        ("node", shown("node")),
        ("cluster", shown("cluster")),
        ("version", shown("version")),
        ("address", shown("quic_addr")),
        ("pid", shown("pid")),
        ("uptime", shown("uptime_seconds")),
        ("ready", ready.to_owned()),
        ("members", by_word(&status["members"])),
        ("connections", by_word(&status["connections"])),
        ("seeds", seeds_in_words(&seeds(status))),
        ("health score", shown("health_score") + " (0 is healthy)"),
        ("strain", shown("strain_seconds") + " late"),
        ("threads", shown("threads")),
        ("open files", shown("open_fds")),
        ("memory", shown("rss_bytes")),
        ("roster", roster),
        ("certificate", certificate(status)),
        ("refused", counts(&status["refused"])),
        ("lost", counts(&status["lost"])),
        ("events", counts(&status["events"])),
    ];
    let lines = lines.map(|(name, value)| format!("{name:<14}{}\n", clean(&value)));
    lines.concat()
}

/// Returns the counts with their names, such as `2 alive, 0 suspect`.
fn by_word(counts: &Json) -> String {
    let counts = counts.fields().iter();
    let counts = counts.map(|(word, count)| format!("{count} {word}"));
    counts.collect::<Vec<_>>().join(", ")
}

/// Returns the seeds from the status of a node. A seed is the address of another node.
pub(crate) fn seeds(status: &Json) -> Vec<SeedInfo> {
    status["seeds"].to().unwrap_or_default()
}

/// Returns a text with the number of connected seeds. For each seed that the node could not reach, the text also
/// contains the reason.
fn seeds_in_words(seeds: &[SeedInfo]) -> String {
    if seeds.is_empty() {
        return "none".to_owned();
    }
    let connected = seeds.iter().filter(|seed| seed.connected).count();
    let mut told = vec![format!("{connected} of {} connected", seeds.len())];
    told.extend(seeds.iter().filter_map(|seed| {
        let why = seed.trouble()?;
        let times = plural(seed.failures, "time");
        Some(format!("{} failed {times}: {why}", seed.seed))
    }));
    told.join("; ")
}

/// Returns the time until the certificate of the node expires.
pub(crate) fn certificate_remaining(status: &Json) -> Duration {
    let seconds = status["certificate_remaining_seconds"].as_f64();
    Duration::try_from_secs_f64(seconds.unwrap_or_default()).unwrap_or_default()
}

/// Returns a text with the day on which the certificate expires. If the certificate expires soon or has expired, the
/// text also tells the user to renew the certificate.
fn certificate(status: &Json) -> String {
    let day = status.text("certificate_ends").split('T').next();
    let Some(day) = day.filter(|day| !day.is_empty()) else {
        return "unknown".to_owned();
    };
    let left = certificate_remaining(status);
    match status.holds("certificate_renewal_due") {
        _ if left.is_zero() => format!("ENDED on {day}: renew it"),
        true => format!("ends on {day}, in {}: renew it", duration(left)),
        false => format!("ends on {day}, in {}", duration(left)),
    }
}

/// Returns all counts that are not zero, sorted by name.
pub(super) fn counts(counts: &Json) -> String {
    let counts = counts.fields().iter();
    let counts = counts.map(|(name, count)| (name.replace('_', " "), count.as_u64()));
    let mut named: Vec<_> = counts.filter(|(_, count)| *count != Some(0)).collect();
    if named.is_empty() {
        return "none".to_owned();
    }
    named.sort();
    let named = named.iter();
    let named = named.map(|(name, count)| format!("{} {name}", count.unwrap_or_default()));
    named.collect::<Vec<_>>().join(", ")
}

/// Writes the status to the log, in a single line.
pub(crate) fn log(status: &Json) {
    let (members, connections) = (&status["members"], &status["connections"]);
    log::info!(
        target: "node",
        node = status.text("node"),
        cluster = status.text("cluster"),
        uptime = readable(status, "uptime_seconds").as_str(),
        ready = status.holds("ready"),
        alive = members.number("alive"),
        suspect = members.number("suspect"),
        dead = members.number("dead"),
        left = members.number("left"),
        established = connections.number("established"),
        handshaking = connections.number("handshaking"),
        draining = connections.number("draining"),
        down = connections.number("down"),
        health_score = status.number("health_score"),
        threads = status.number("threads"),
        open_fds = status["open_fds"].as_u64(),
        rss_bytes = status["rss_bytes"].as_u64(),
        roster_saves = status.number("roster_saves"),
        roster_failures = status.number("roster_failures"),
        refused = counts(&status["refused"]).as_str(),
        lost = counts(&status["lost"]).as_str(),
        events = counts(&status["events"]).as_str();
        "status"
    );
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn of_many_counts_only_those_that_are_something_are_shown() {
        // A node that runs an older release may omit counts.
        assert_eq!(counts(&Json::default()), "none");
        assert_eq!(counts(&Json::of(&json!({"quic": 0}))), "none");
        let some = json!({"unproven_records": 1, "quic": 0, "gossip": 3});
        assert_eq!(counts(&Json::of(&some)), "3 gossip, 1 unproven records");
    }

    #[test]
    fn of_seeds_those_are_named_that_lead_nowhere() {
        let told = |status: Value| seeds_in_words(&seeds(&Json::of(&status)));
        assert_eq!(told(json!({})), "none");
        let seeds = json!([
            {"seed": "a:1", "node": "n1", "connected": true, "failures": 0, "last_error": "an old one"},
            {"seed": "b:1", "node": null, "connected": false, "failures": 2, "last_error": "no answer"},
            {"seed": "c:1", "node": null, "connected": false, "failures": 0, "last_error": null},
        ]);
        assert_eq!(
            told(json!({ "seeds": seeds })),
            "1 of 3 connected; b:1 failed 2 times: no answer"
        );
    }
}
