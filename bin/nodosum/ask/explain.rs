//! `nodosum members NODE --explain` shows why the running node considers another node alive, suspect or dead.
//!
//! The text output starts with the current state of the other node. A list of events follows, in the order of time.
//! These events show who has suspected the other node, and why. The last event is the result of the suspicion. The JSON
//! output is a single object.

use std::fmt::Write as _;

use nodosum::{NodeId, unversioned::json::Json};

use crate::{
    admin::{Command, call},
    args::Read,
    print::{Exit, Failure, Format, clean, plural, print, readable},
};

pub(crate) fn run(read: &Read, node: NodeId) -> Result<Exit, Failure> {
    let view = call(&read.admin, Command::Explain { node })?;
    match read.layout.output {
        Format::Json | Format::Jsonl => print(&format!("{view}\n")),
        Format::Table | Format::Wide => print(&story(&view)),
        Format::Tsv | Format::Name => {
            let why = "an explanation is no row";
            Err(Failure::usage(why).hint("leave -o out, or use -o json"))
        }
    }
}

fn story(view: &Json) -> String {
    let [member, status, since] = ["member", "status", "since"].map(|key| clean(view.text(key)));
    let status = match &*status {
        "left" => format!("left at {since}"),
        status => format!("is {status} since {since}"),
    };
    let incarnation = view.number("incarnation");
    let mut out = format!("{member} {status}, incarnation {incarnation}\n");
    let connection = match view["member"] == view["node"] {
        true => "none: it is the node that was asked".to_owned(),
        false => connection(&view["connection"], view.holds("on_demand")),
    };
    line(&mut out, "connection", &connection);
    evidence(&mut out, &view["evidence"]);
    let health = format!("{} (0 is healthy)", view.number("health_score"));
    line(&mut out, "own health", &health);
    let case = &view["case"];
    if case.is_null() {
        out.push_str("\nIt was never suspected, or too long ago.\n");
    } else {
        let title = match case["verdict"].is_null() {
            true => "The suspicion now",
            false => "The last suspicion",
        };
        tell(&mut out, title, case, view);
        if let Some(at) = view["dead_at"].as_str() {
            let then = "it is dead unless it answers or refutes";
            line(&mut out, &clock(at), then);
        }
    }
    if !view["last_death"].is_null() {
        tell(&mut out, "Its last death", &view["last_death"], view);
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

fn connection(view: &Json, on_demand: bool) -> String {
    let mut words = match view.text("state") {
        "down" if on_demand => "none: it is opened on demand".to_owned(),
        state => state.to_owned(),
    };
    let mut when = "last error";
    if words == "established" {
        let [up, idle, ping] =
            ["up_seconds", "idle_seconds", "last_ping_seconds"].map(|key| readable(view, key));
        let lost = plural(view.number("ping_failures"), "ping");
        words += &format!(
            ", up for {up}, last datagram {idle} ago, last ping {ping}, {lost} unanswered"
        );
        when = "the one before, or a dial, ended";
    }
    if let Some(error) = view["last_error"].as_str() {
        let _ = write!(words, "; {when}: {error}");
    }
    if !view["next_dial_seconds"].is_null() {
        let dials = plural(view.number("dials"), "dial");
        let next = readable(view, "next_dial_seconds");
        let _ = write!(words, "; {dials}, next in {next}");
    }
    words
}

fn evidence(out: &mut String, evidence: &Json) {
    if let Some(at) = evidence["last_answer"].as_str() {
        let at = clock(at);
        line(out, "last answer", &format!("{at} over the connection"));
    }
    for doubt in evidence.list("doubts") {
        let why = match doubt.text("doubt") {
            "refused" => "its host said that nobody is at that port",
            "lost" => "the connection was lost",
            "stalled" => "nothing that was sent was taken",
            "unanswered" => "pings were not answered",
            other => other,
        };
        let at = clock(doubt.text("at"));
        line(out, "doubt", &format!("{at} {why}"));
    }
}

/// Appends the history of the suspicion `case` to `out`, oldest first. The history lists the accusations, this node's
/// probes of the member, and the state of the connection at two moments: when the member became a suspect, and when it
/// was declared dead.
fn tell(out: &mut String, title: &str, case: &Json, view: &Json) {
    let confirmations = match case.number("confirmations_wanted") {
        0 => "so few need no confirmation",
        1 => "one confirmation makes it shortest",
        wanted => &format!("{wanted} confirmations make it shortest"),
    };
    let [shortest, longest] =
        ["shortest_seconds", "longest_seconds"].map(|key| readable(case, key));
    let range = match shortest == longest {
        true => longest,
        false => format!("{shortest} to {longest}"),
    };
    let (incarnation, members) = (case.number("incarnation"), case.number("members"));
    *out += &format!(
        "\n{title}: incarnation {incarnation}, {members} members, {range}; {confirmations}\n"
    );
    let accusations = case.list("accusations").iter();
    let accusations = accusations.map(|accused| (accused.text("at"), accusation(accused, view)));
    let probes = case.list("probes").iter();
    let probes = probes.map(|ended| (ended.text("ended"), probe(ended)));
    let mut told: Vec<(&str, String)> = accusations.chain(probes).collect();
    let verdict = &case["verdict"];
    for (key, when) in [
        ("when_suspected", "when it was suspected"),
        ("when_dead", "when it was declared dead"),
    ] {
        let at = view[key].text("at");
        let is_before_the_end = verdict.is_null() || at <= verdict.text("at");
        if !view[key].is_null() && at >= case.text("began") && is_before_the_end {
            let then = connection(&view[key]["connection"], view.holds("on_demand"));
            told.push((at, format!("the connection {when}: {then}")));
        }
    }
    told.sort_by_key(|(at, _)| *at);
    let more = case.number("more_accusations") + case.number("more_probes");
    if more > 0 {
        told.push(("", format!("and {more} more of accusations and probes")));
    }
    let vetoes = case.number("vetoes");
    if vetoes > 0 {
        let vetoes = format!("claims of its death that an answer outweighed: {vetoes}");
        told.push(("", vetoes));
    }
    for (at, text) in told {
        line(out, &clock(at), &text);
    }
    if verdict.is_null() {
        return;
    }
    let ending = match (verdict.text("ending"), verdict.text("from")) {
        ("dead", _) if verdict.holds("fast") => "dead, sooner because its ports refused",
        ("taken_over", from) if !from.is_empty() => &format!("dead by the word of {from}"),
        (ending, _) => ending,
    };
    let ending = format!("{ending}; own health {}", verdict.number("health_score"));
    line(out, &clock(verdict.text("at")), &ending);
    // Also prints the evidence as it was when the suspicion ended, if it has changed since. Evidence is
    // the member's last answer, and any signs that its connection has failed.
    if verdict["evidence"] != view["evidence"] {
        out.push_str("  What was known then:\n");
        evidence(out, &verdict["evidence"]);
    }
}

fn accusation(accused: &Json, view: &Json) -> String {
    let what = match accused.holds("dead") {
        true => "says it is dead",
        false => "accuses it",
    };
    let mut words = format!("{} {what}", accused.text("by"));
    if accused["by"] == view["node"] {
        words.push_str(" (this node)");
    } else if !accused.holds("first_hand") {
        words.push_str(", as others tell");
    }
    if accused.holds("counted") {
        words.push_str("; counts as a confirmation");
    }
    words
}

fn probe(probe: &Json) -> String {
    let outcome = match probe.holds("answered") {
        true => "was answered",
        false => "failed",
    };
    let took = readable(probe, "took_seconds");
    let mut words = format!("this node's probe {outcome} after {took}");
    let (helpers, nacks) = (probe.number("helpers"), probe.number("nacks"));
    if helpers > 0 {
        words += &format!("; helpers that tried: {helpers}, of whom {nacks} heard nothing either");
    }
    if probe.holds("over_connection") {
        words.push_str("; the connection was tried as well");
    }
    words
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(second: u32) -> String {
        format!("2026-01-02T03:04:{second:02}.500Z")
    }

    fn view() -> Value {
        let established = json!({
            "state": "established", "last_error": null, "next_dial_seconds": null,
            "up_seconds": 60.0, "idle_seconds": 3.0, "last_ping_seconds": 0.002, "ping_failures": 2,
        });
        let down = json!({
            "state": "down", "last_error": "idle time-out", "next_dial_seconds": 12.0, "dials": 2,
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
            "last_death": null, "connection": down,
            "when_suspected": { "at": at(5), "connection": established }, "when_dead": null,
        })
    }

    #[test]
    fn a_suspicion_that_runs_says_when_it_ends() {
        let mut view = view();
        view["dead_at"] = at(13).into();
        assert!(
            story(&Json::of(&view))
                .contains("03:04:13.500 it is dead unless it answers or refutes\n")
        );
    }

    #[test]
    fn an_explanation_is_told_in_the_order_of_time() {
        assert_eq!(
            story(&Json::of(&view())),
            "n3 is dead since 2026-01-02T03:04:09.500Z, incarnation 4
  connection   down; last error: idle time-out; 2 dials, next in 12.0 s
  last answer  03:04:01.500 over the connection
  doubt        03:04:04.500 pings were not answered
  own health   0 (0 is healthy)

The last suspicion: incarnation 4, 3 members, 3.0 s to 18.0 s; one confirmation makes it shortest
  03:04:05.500 n1 accuses it (this node)
  03:04:05.500 this node's probe failed after 1.0 s; helpers that tried: 1, of whom 1 heard nothing either; the connection was tried as well
  03:04:05.500 the connection when it was suspected: established, up for 1m 00s, last datagram 3.0 s ago, last ping 2.00 ms, 2 pings unanswered
  03:04:06.500 n2 accuses it; counts as a confirmation
               and 2 more of accusations and probes
  03:04:09.500 dead; own health 1
"
        );
    }

    #[test]
    fn what_was_known_at_a_death_is_told_where_more_is_known_since() {
        let mut view = view();
        view["evidence"]["last_answer"] = at(20).into();
        assert!(
            story(&Json::of(&view)).ends_with(
                "own health 1
  What was known then:
  last answer  03:04:01.500 over the connection
  doubt        03:04:04.500 pings were not answered
"
            ),
            "{}",
            story(&Json::of(&view))
        );
    }

    #[test]
    fn who_was_never_suspected_has_no_story_and_names_are_harmless() {
        let mut view = view();
        view["case"] = Value::Null;
        view["status"] = "alive\u{1b}[31m".into();
        let text = story(&Json::of(&view));
        assert!(
            text.contains("never suspected") && !text.contains('\u{1b}'),
            "{text}"
        );
    }
}
