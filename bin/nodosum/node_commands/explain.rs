//! `nodosum members NODE --explain` shows why the running node considers another node alive,
//! suspect or dead.
//!
//! The text output starts with the current state of the other node. A list of events follows, in
//! the order of time. These events show who has suspected the other node, and why. The last event
//! is the result of the suspicion. The JSON output is a single object.

use std::fmt::Write as _;

use nodosum::{
    ConnectionState, MemberStatus, NodeId,
    explain::FailureSign,
    unversioned::json::{self, Connection},
};

use crate::{
    admin::{
        Command, Reply, call,
        explanation::{Accusation, Evidence, Explanation, Outcome, OutcomeKind, Probe, Suspicion},
        unexpected,
    },
    args::Read,
    print::{Cell, Exit, Failure, Format, clean, plural, print},
};

pub(crate) fn run(read: &Read, node: NodeId) -> Result<Exit, Failure> {
    let Reply::Explanation(explanation) = call(&read.admin, Command::Explain { node })? else {
        return Err(unexpected());
    };

    match read.layout.output {
        Format::Json | Format::Jsonl => print(&json::line(&explanation)),
        Format::Table | Format::Wide => print(&story(&explanation)),
        Format::Tsv | Format::Name => {
            Err(Failure::usage("an explanation is not a table").hint("omit -o, or use -o json"))
        }
    }
}

fn story(view: &Explanation) -> String {
    let since = clean(&view.since);
    let status = match view.status {
        MemberStatus::Left => format!("left at {since}"),
        status => format!("is {status} since {since}"),
    };
    let mut out = format!(
        "{} {status}, incarnation {}\n",
        view.member, view.incarnation
    );

    if view.member == view.node {
        line(
            &mut out,
            "connection",
            "none: it is the node that was asked",
        );
    } else {
        line(
            &mut out,
            "connection",
            &connection(&view.connection, view.on_demand),
        );
    }
    evidence(&mut out, &view.evidence);
    line(
        &mut out,
        "own health",
        &format!("{} (0 is healthy)", view.health_score),
    );

    match &view.suspicion {
        None => out.push_str("\nIt was never suspected, or too long ago.\n"),
        Some(suspicion) => {
            let title = match suspicion.outcome {
                None => "The current suspicion",
                Some(_) => "The last suspicion",
            };
            history(&mut out, title, suspicion, view);
            if let Some(at) = &view.dead_at {
                line(
                    &mut out,
                    &clock(at),
                    "it is dead unless it answers or refutes",
                );
            }
        }
    }

    if let Some(suspicion) = &view.last_death {
        history(&mut out, "Its last death", suspicion, view);
    }
    out
}

fn line(out: &mut String, name: &str, value: &str) {
    let _ = writeln!(out, "  {name:<13}{}", clean(value));
}

/// Returns the time of day without the date. Only the first line of the output contains a date.
fn clock(at: &str) -> String {
    let time = at.split_once('T').map_or(at, |(_, time)| time);
    clean(time.trim_end_matches('Z').get(..12).unwrap_or(time))
}

fn connection(connection: &Connection, on_demand: bool) -> String {
    let mut words = match connection.state {
        ConnectionState::Down if on_demand => "none: it is opened on demand".to_owned(),
        ConnectionState::Established => format!(
            "established, up for {}, last datagram {} ago, last ping {}, {} unanswered",
            Cell::seconds(connection.up_seconds).readable(),
            Cell::seconds(connection.idle_seconds).readable(),
            Cell::seconds(connection.last_ping_seconds).readable(),
            plural(connection.ping_failures, "ping"),
        ),
        state => state.as_str().to_owned(),
    };

    if let Some(error) = &connection.last_error {
        let label = match connection.state {
            ConnectionState::Established => "earlier error",
            _ => "last error",
        };
        let _ = write!(words, "; {label}: {error}");
    }
    if let Some(next) = connection.next_dial_seconds {
        let _ = write!(
            words,
            "; {}, next in {next}",
            plural(connection.dials, "dial")
        );
    }
    words
}

fn evidence(out: &mut String, evidence: &Evidence) {
    if let Some(at) = &evidence.last_answer {
        line(
            out,
            "last answer",
            &format!("{} over the connection", clock(at)),
        );
    }
    for failure in &evidence.failures {
        let what = match failure.kind {
            FailureSign::Refused => "its host reported that the port is closed",
            FailureSign::Lost => "the connection was lost",
            FailureSign::Stalled => "sent data was not acknowledged",
            FailureSign::Unanswered => "pings were not answered",
        };
        line(out, "evidence", &format!("{} {what}", clock(&failure.at)));
    }
}

/// Appends the history of a suspicion to `out`.
fn history(out: &mut String, title: &str, suspicion: &Suspicion, view: &Explanation) {
    let _ = writeln!(
        out,
        "\n{title}: incarnation {}, {} members, {}",
        suspicion.incarnation,
        suspicion.members,
        timeout(suspicion)
    );
    for (at, text) in timeline(suspicion, view) {
        line(out, &clock(at), &text);
    }

    let more = suspicion
        .more_accusations
        .saturating_add(suspicion.more_probes);
    if more > 0 {
        line(out, "", &format!("and {more} more accusations or probes"));
    }
    if suspicion.vetoes > 0 {
        let text = format!(
            "claims of its death that an answer outweighed: {}",
            suspicion.vetoes
        );
        line(out, "", &text);
    }

    let Some(outcome) = &suspicion.outcome else {
        return;
    };
    let text = format!(
        "{}; own health {}",
        outcome_text(outcome),
        outcome.health_score
    );
    line(out, &clock(&outcome.at), &text);
    if outcome.evidence != view.evidence {
        out.push_str("  What was known then:\n");
        evidence(out, &outcome.evidence);
    }
}

/// Describes the timeout of a suspicion, which shrinks with each confirmation.
fn timeout(suspicion: &Suspicion) -> String {
    let shortest = suspicion.shortest_seconds.to_string();
    let longest = suspicion.longest_seconds.to_string();
    let range = if shortest == longest {
        longest
    } else {
        format!("{shortest} to {longest}")
    };

    match suspicion.confirmations_wanted {
        0 => format!("timeout {range}; no confirmation is needed"),
        wanted => format!(
            "timeout {range}; the shortest needs {}",
            plural(wanted, "confirmation")
        ),
    }
}

/// Returns what happened during a suspicion, each with its time, oldest first: the accusations,
/// this node's probes, and the state of the connection when the member became suspect and when it
/// was declared dead.
fn timeline<'a>(suspicion: &'a Suspicion, view: &'a Explanation) -> Vec<(&'a str, String)> {
    let mut entries: Vec<(&str, String)> = Vec::new();
    for entry in &suspicion.accusations {
        entries.push((&entry.at, accusation(entry, &view.node)));
    }
    for entry in &suspicion.probes {
        entries.push((&entry.ended, probe(entry)));
    }

    for (moment, when) in [
        (&view.when_suspected, "when it was suspected"),
        (&view.when_dead, "when it was declared dead"),
    ] {
        let Some(moment) = moment else { continue };
        let is_after = suspicion
            .outcome
            .as_ref()
            .is_some_and(|outcome| moment.at > outcome.at);
        if moment.at >= suspicion.began && !is_after {
            let state = connection(&moment.connection, view.on_demand);
            entries.push((&moment.at, format!("the connection {when}: {state}")));
        }
    }

    entries.sort_by_key(|(at, _)| *at);
    entries
}

fn accusation(accusation: &Accusation, this_node: &NodeId) -> String {
    let what = if accusation.dead {
        "says it is dead"
    } else {
        "accuses it"
    };
    let mut words = format!("{} {what}", accusation.by);
    if accusation.by == *this_node {
        words.push_str(" (this node)");
    } else if !accusation.first_hand {
        words.push_str(", as others report");
    }
    if accusation.counted {
        words.push_str("; counts as a confirmation");
    }
    words
}

fn probe(probe: &Probe) -> String {
    let outcome = if probe.answered {
        "was answered"
    } else {
        "failed"
    };
    let mut words = format!("this node's probe {outcome} after {}", probe.took_seconds);
    if probe.helpers > 0 {
        let _ = write!(
            words,
            "; {}, {}",
            plural(probe.helpers, "indirect probe"),
            plural(probe.nacks, "nack")
        );
    }
    if probe.over_connection {
        words.push_str("; the connection was tried as well");
    }
    words
}

fn outcome_text(outcome: &Outcome) -> String {
    match (outcome.kind, &outcome.from) {
        (OutcomeKind::Refuted, _) => "refuted".to_owned(),
        (OutcomeKind::Left, _) => "left".to_owned(),
        (OutcomeKind::Dead, _) if outcome.fast => {
            "dead, sooner because its ports refused".to_owned()
        }
        (OutcomeKind::TakenOver, Some(from)) => format!("declared dead by {from}"),
        (OutcomeKind::Dead | OutcomeKind::TakenOver, _) => "dead".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::node_commands::samples;

    fn told(view: Value) -> String {
        story(&serde_json::from_value(view).unwrap())
    }

    fn at(second: u32) -> String {
        format!("2026-01-02T03:04:{second:02}.500Z")
    }

    fn view() -> Value {
        let established = json!({
            "state": "established", "last_error": null, "next_dial_seconds": null,
            "up_seconds": 60.0, "idle_seconds": 3.0, "last_ping_seconds": 0.002, "ping_failures": 2,
        });
        let down = json!({
            "state": "down", "last_error": "idle timeout", "next_dial_seconds": 12.0, "dials": 2,
        });
        let evidence = json!({
            "last_answer": at(1),
            "doubts": [{ "doubt": "unanswered", "at": at(4) }],
        });
        let accused = |by: &str, second, counted: bool| {
            json!({
                "by": by, "at": at(second), "first_hand": true, "dead": false, "counted": counted,
            })
        };
        json!({
            "schema": 1, "node": "n1", "member": "n3", "status": "dead", "since": at(9),
            "on_demand": false,
            "incarnation": 4, "health_score": 0, "evidence": evidence, "dead_at": null,
            "case": {
                "incarnation": 4, "began": at(5), "members": 3,
                "shortest_seconds": 3.0, "longest_seconds": 18.0, "confirmations_wanted": 1,
                "accusations": [accused("n1", 5, false), accused("n2", 6, true)],
                "more_accusations": 0,
                "probes": [{
                    "started": at(4), "ended": at(5), "took_seconds": 1.0, "helpers": 1, "nacks": 1,
                    "over_connection": true, "answered": false,
                }],
                "more_probes": 2, "vetoes": 0,
                "verdict": {
                    "at": at(9), "ending": "dead", "fast": false, "from": null, "health_score": 1,
                    "evidence": evidence,
                },
            },
            "last_death": null, "connection": samples::connection(&down),
            "when_suspected": { "at": at(5), "connection": samples::connection(&established) }, "when_dead": null,
        })
    }

    #[test]
    fn a_suspicion_that_runs_says_when_it_ends() {
        let mut view = view();
        view["dead_at"] = at(13).into();
        assert!(told(view).contains("03:04:13.500 it is dead unless it answers or refutes\n"));
    }

    #[test]
    fn an_explanation_is_told_in_the_order_of_time() {
        assert_eq!(
            told(view()),
            "n3 is dead since 2026-01-02T03:04:09.500Z, incarnation 4
  connection   down; last error: idle timeout; 2 dials, next in 12.0 s
  last answer  03:04:01.500 over the connection
  evidence     03:04:04.500 pings were not answered
  own health   0 (0 is healthy)

The last suspicion: incarnation 4, 3 members, timeout 3.0 s to 18.0 s; the shortest needs 1 confirmation
  03:04:05.500 n1 accuses it (this node)
  03:04:05.500 this node's probe failed after 1.0 s; 1 indirect probe, 1 nack; the connection was tried as well
  03:04:05.500 the connection when it was suspected: established, up for 1m 00s, last datagram 3.0 s ago, last ping 2.00 ms, 2 pings unanswered
  03:04:06.500 n2 accuses it; counts as a confirmation
               and 2 more accusations or probes
  03:04:09.500 dead; own health 1
"
        );
    }

    #[test]
    fn what_was_known_at_a_death_is_told_where_more_is_known_since() {
        let mut view = view();
        view["evidence"]["last_answer"] = at(20).into();
        assert!(
            told(view.clone()).ends_with(
                "own health 1
  What was known then:
  last answer  03:04:01.500 over the connection
  evidence     03:04:04.500 pings were not answered
"
            ),
            "{}",
            told(view)
        );
    }

    #[test]
    fn who_was_never_suspected_has_no_story_and_names_are_harmless() {
        let mut view = view();
        view["case"] = Value::Null;
        view["connection"]["last_error"] = "gone\u{1b}[31m".into();
        let text = told(view);
        assert!(
            text.contains("never suspected") && !text.contains('\u{1b}'),
            "{text}"
        );
    }
}
