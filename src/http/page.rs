//! Creates the page `/debug/quic`. The first part describes problems in sentences. The other parts
//! show connections, round-trip times, gossip, applications, events, threads, members, and closed
//! connections. Further parts, such as those about streams, guests and denials, appear only while
//! they have something to say.
//!
//! The node writes the complete HTML. So people can read the page without scripts, in a text
//! browser or from a file. While the page is visible, a short script requests new data every second
//! and updates the page, or says that the node does not answer. The page loads nothing from other
//! servers. The content security policy allows only the script and the style of the page, by their
//! hashes. The page shows each state by a word and a shape, not only by a colour.
//!
//! The templates escape all text as HTML. Afterwards, [`clean`] escapes control characters and
//! invisible Unicode characters in all parts of the page. So text from another node cannot use them
//! to deceive the reader.

#![expect(
    clippy::disallowed_methods,
    reason = "ages are measured by the real clock"
)]

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use maud::{Html, ToHtml, html};

use super::{
    filter::Filter,
    health::{Level, Sentence},
    peers::Peers,
    text::{bytes, clean, clock, count, duration, plural},
    trust::Trust,
    watch::{Memory, Rates, Watch},
};
use crate::{
    apps::events::Event,
    observe::{
        counts::{AppStats, Durations, Stats},
        problem::{Problem, Severity},
        rows::{ClosedConnection, MemberStatus, MissingGrant, RelayedStream, Status, by_peer},
    },
    snapshot::Stage,
    sys::process,
};

/// The HTML that never changes. It has placeholders such as `{{node}}` for the changing parts.
const FRAME: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// Returns the value of the `Content-Security-Policy` header.
pub(crate) fn policy() -> String {
    let hash = |text: &str| {
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        let digest = boring::base64::encode_block(digest.as_ref());
        format!("'sha256-{digest}'")
    };
    format!(
        "default-src 'none'; script-src {}; style-src {}; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    )
}

/// All data that the page shows. The node collects this data at one moment.
pub(crate) struct Page<'a> {
    pub(super) now: Instant,
    pub(super) wall: SystemTime,
    pub(super) stage: Stage,
    pub(super) problems: Vec<Problem>,
    pub(super) status: Status,
    pub(super) peers: Peers,
    pub(super) closed: Vec<ClosedConnection>,
    pub(super) events: VecDeque<Arc<Event>>,
    pub(super) relayed: Vec<RelayedStream>,
    pub(super) missing_grants: Vec<MissingGrant>,
    pub(super) trust: Trust,
    pub(super) stats: Stats,
    /// The node's counters from about a minute ago. The page subtracts them from `stats`, to show
    /// what happened in the last minute.
    pub(super) before: &'a Stats,
    pub(super) memory: &'a Memory,
    /// If a table has too many rows, the page contains only those that match.
    pub(super) filter: Filter,
}

impl<'a> Page<'a> {
    pub(crate) fn of(watch: &'a Watch, filter: Filter) -> Self {
        let shared = &watch.shared;
        let memory = &watch.memory;
        let before = &memory
            .samples
            .front()
            .expect("a sample is older than any request")
            .stats;

        Self {
            now: Instant::now(),
            wall: SystemTime::now(),
            stage: shared.snapshot.stage(),
            problems: shared.problems(),
            status: shared.status(),
            peers: Peers::of(shared),
            closed: shared.snapshot.closed(),
            events: shared.subscribers.recent(),
            relayed: shared.relay.streams(),
            missing_grants: shared.context.refusals.missing_grants(),
            trust: Trust::of(shared),
            stats: shared.stats(),
            before,
            memory,
            filter,
        }
    }

    /// Returns the complete HTML document.
    pub(crate) fn whole(&self) -> String {
        // `{{parts}}` is replaced last, because the parts contain text from other nodes. If that
        // text contains a placeholder such as `{{script}}`, it must stay as it is.
        FRAME
            .replace("{{style}}", STYLE)
            .replace("{{script}}", SCRIPT)
            .replace("{{node}}", self.status.node.as_str())
            .replace("{{title}}", &clean(&self.title().into_string()))
            .replace("{{parts}}", &clean(&self.parts().into_string()))
    }

    /// Returns only the parts of the page that change. The script in the page requests these parts
    /// every second.
    pub(crate) fn part(&self) -> String {
        clean(&(self.title().into_string() + &self.parts().into_string()))
    }

    fn parts(&self) -> Html {
        let mut sections = vec![
            ("missing", "Missing members", self.missing()),
            ("connections", "Connections", Some(self.connections())),
            ("matrix", "Round-trip times", Some(self.matrix())),
            ("gossip", "Gossip", Some(self.gossip())),
            ("applications", "Applications", Some(self.applications())),
            ("streams", "Streams", self.streams()),
            ("relayed", "Relayed streams", self.relayed()),
            ("leases", "Leases", self.leases()),
            ("state", "Shared state", self.shared_state()),
            ("events", "Events", Some(self.events())),
            ("threads", "Threads", Some(self.threads())),
            ("members", "Members", Some(self.members())),
            ("guests", "Guests", self.guests()),
            ("refusals", "Missing grants", self.refusals()),
            ("denials", "Denials", self.denials()),
            ("replacement", "Replacement of the CA", self.replacement()),
            ("closed", "Closed connections", Some(self.closed())),
        ];
        sections.retain(|(_, _, section)| section.is_some());

        html! {
            nav id="jump" class="wide jump" data-part aria-label="Parts of this page" {
                @for (id, title, _) in &sections { (link(id, title)) }
            }
            (self.health())
            (self.overview())
            @for (_, _, section) in sections { (section.unwrap_or_default()) }
            p id="made" class="wide" data-part {
                "Made by " (self.status.node) " at " (clock(self.wall)) " UTC."
            }
        }
    }

    fn title(&self) -> Html {
        let is_critical = self
            .problems
            .iter()
            .any(|problem| problem.severity() == Severity::Critical);
        let has_warning = self.sentences().iter().any(|it| it.level == Level::Warning);
        let (mark, word, class) = match &self.stage {
            // A node counts as ready after its first attempt to join, even if that has failed.
            Stage::Started if is_critical => ("✕", "critical", "bad"),
            Stage::Started if self.status.contact.is_err() => ("▲", "no contact", "warn"),
            Stage::Started if has_warning => ("▲", "warning", "warn"),
            Stage::Started => ("●", "ready", "good"),
            Stage::Joining => ("◌", "joining", "warn"),
            Stage::Draining => ("○", "leaving", "warn"),
            Stage::Leaving => ("○", "left", "warn"),
            Stage::Failed(_) => ("✕", "failed", "bad"),
            Stage::Stopped => ("✕", "stopped", "bad"),
        };
        let status = &self.status;
        html! {
            h1 id="title" data-part {
                (status.node) " " (pill(class, mark, word)) " "
                small {
                    "cluster " (status.cluster) " · nodosum " (status.version)
                    " · up " (duration(status.uptime))
                }
            }
        }
    }

    fn health(&self) -> Html {
        let look = |level| match level {
            Level::Bad => ("bad", "✕", "Problem"),
            Level::Warning => ("warn", "▲", "Note"),
            Level::Good => ("good", "✓", "Good"),
        };
        html! {
            section id="health" class="wide" data-part aria-label="Health" {
                ul class="says" {
                    @for Sentence { level, text, remedy } in self.sentences() {
                        @let (class, mark, word) = look(level);
                        li class=(class) {
                            span class="mark" title=(word) { (mark) } " " span class="what" {
                                (text)
                                @if let Some(remedy) = remedy { " " small { (remedy) } }
                            }
                        }
                    }
                }
            }
        }
    }

    fn overview(&self) -> Html {
        let status = &self.status;
        let members = status.members;
        let all = members.alive + members.suspect + members.dead;
        let others = also(&[(members.suspect, "suspect"), (members.dead, "dead")]);
        let guests = self.guests_in_words();
        let rates = self.total_rates();

        // A dead member is a peer too, because this node goes on dialling it.
        let mut peers: Vec<_> = self.peers.members.iter().collect();
        peers.retain(|member| !member.is_self && member.status != MemberStatus::Left);
        peers.retain(|member| member.connected || !member.on_demand);
        let connected = peers.iter().filter(|member| member.connected).count();
        let wanted = peers.len();

        let before = all_requests(self.before.apps.values());
        let requests = all_requests(self.stats.apps.values()).since(&before);
        let p99 = requests
            .quantile(0.99)
            .map_or_else(String::new, |p99| format!(", p99 ≤ {}", duration(p99)));
        let fds = process::open_fds().unwrap_or(0);

        html! {
            section id="overview" class="wide" data-part aria-label="Overview" {
                div class="tiles" {
                    (tile(format!("{} / {all}", members.alive), format!("members alive{others}{guests}")))
                    (tile(format!("{connected} / {wanted}"), "peers connected"))
                    (tile(rate(rates.sent), "sent to peers"))
                    (tile(rate(rates.received), "received from peers"))
                    (tile(self.per_second(requests.count()), format!("requests sent{p99}")))
                    (tile(status.health_score, "gossip health score (0 is healthy)"))
                    (tile(status.threads, "threads of this node"))
                    @if let Some(memory) = process::resident_bytes() {
                        (tile(bytes(memory), format!("memory of the process, {fds} open files")))
                    }
                }
            }
        }
    }

    /// Returns the traffic with all peers together.
    pub(super) fn total_rates(&self) -> Rates {
        let members = by_peer(&self.peers.connections);
        let mut total = Rates::default();
        for peer in members.into_keys().chain(self.peers.guests.keys()) {
            let rates = self.memory.rates(peer);
            total.sent += rates.sent;
            total.received += rates.received;
        }
        total
    }

    /// Returns what `nodosum status` adds to its count of the members, such as `; 2 guests`.
    pub(super) fn guests_in_words(&self) -> String {
        let guests = &self.peers.guests;
        if guests.contains_key(&self.status.node) {
            "; this node is a guest".to_owned()
        } else if guests.is_empty() {
            String::new()
        } else {
            format!("; {}", plural(guests.len(), "guest"))
        }
    }

    /// Converts a total over the last minute to an average per second, as text.
    pub(super) fn per_second(&self, number: u64) -> String {
        match self.rate_of(number) {
            0.0 => "0/s".to_owned(),
            rate if rate < 0.095 => "< 0.1/s".to_owned(),
            rate if rate < 9.95 => format!("{rate:.1}/s"),
            rate => count(rate.round() as u64) + "/s",
        }
    }

    /// Converts a total over the last minute to an average per second. The node takes one sample
    /// per second, so the number of samples is the number of seconds that the total covers.
    pub(super) fn rate_of(&self, number: u64) -> f64 {
        number as f64 / self.memory.samples.len() as f64
    }

    pub(super) fn ago(&self, at: Instant) -> Duration {
        self.now.saturating_duration_since(at)
    }
}

/// Returns the durations of all requests of these applications, both successful and failed ones.
pub(super) fn all_requests<'a>(apps: impl IntoIterator<Item = &'a AppStats>) -> Durations {
    let mut all = Durations::default();
    for durations in apps.into_iter().flat_map(|app| app.requests.values()) {
        all.merge(durations);
    }
    all
}

/// Returns text such as `, 1 suspect, 2 dead`. Leaves out each entry whose number is 0.
pub(super) fn also(numbers: &[(usize, &str)]) -> String {
    numbers
        .iter()
        .filter(|(number, _)| *number > 0)
        .map(|(number, word)| format!(", {number} {word}"))
        .collect()
}

/// Returns a part of the page with its heading. `remark` is a remark in small print beside the
/// title.
pub(super) fn section(id: &str, title: &str, remark: &str, content: &Html) -> Html {
    // These form two pairs. A section that comes and goes would leave a hole beside its partner.
    let is_wide = !matches!(id, "matrix" | "gossip" | "events" | "threads");
    html! {
        section id=(id) class=[is_wide.then_some("wide")] data-part {
            h2 { (title) " " small { (remark) } }
            (content)
        }
    }
}

/// Returns a link to a section. The space separates the links in a browser without styles.
fn link(id: &str, title: &str) -> Html {
    html! { a href={ "#" (id) } { (title) } " " }
}

pub(super) fn tile(value: impl ToHtml, what: impl ToHtml) -> Html {
    html! {
        div class="tile" { b { (value) } " " span { (what) } }
    }
}

/// Shows a state as a coloured shape and a word.
pub(super) fn pill(class: &str, mark: &str, word: &str) -> Html {
    html! {
        span class={ "pill " (class) } { (mark) " " (word) }
    }
}

pub(super) fn rate(bytes_per_second: f64) -> String {
    format!("{}/s", bytes(bytes_per_second.round() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_names_this_script_and_style_and_nothing_else() {
        let policy = policy();
        assert!(policy.starts_with("default-src 'none'; script-src 'sha256-"));
        assert_eq!(policy.matches("'sha256-").count(), 2);
        assert!(!policy.contains("unsafe"));
        // The script and the style must not contain `</`. Otherwise, a browser could treat this
        // `</` as the end of the `script` or `style` element.
        assert!(!SCRIPT.contains("</") && !STYLE.contains("</"));
        // They must not contain a placeholder such as `{{node}}` either, because `whole` would
        // replace it.
        assert!(!SCRIPT.contains("{{") && !STYLE.contains("{{"));
    }
}
