//! Creates the answer for each path.

use super::{
    head::Head,
    json::{self, Json},
    metrics,
    page::{self, Page},
    server::Response,
    watch::Watch,
};
use crate::{
    lease::VoterState,
    observe::rows::{MemberInfo, MemberStatus},
    published::{Stage, seeds_in_words},
};

const OK: &str = "200 OK";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// The name of a health check and its result. The error contains the reason why the check failed.
type Check = (&'static str, Result<(), String>);

impl Watch {
    pub(super) fn answer(&mut self, head: &Head) -> Response {
        let shared = &self.shared;
        match head.path.as_str() {
            "/" => elsewhere("debug/quic"),
            "/debug/quic" | "/debug/quic/" => self.quic(head),
            "/debug/members" => {
                let members = shared.members();
                object(&json::members(&shared.node, &shared.cluster, &members))
            }
            "/debug/status" => object(&json::status(&shared.status())),
            "/debug/events" => object(&json::events(&shared.node, &shared.subscribers.recent())),
            "/metrics" => self.metrics(head),
            "/livez" => health(head, &self.checks()[..1]),
            "/readyz" => self.readiness(head),
            "/healthz" => health(head, &self.checks()),
            _ => Response::text(
                "404 Not Found",
                "not here; try /debug/quic, /debug/members, /debug/events, /debug/status, /metrics, \
                 /livez, /readyz, /healthz\n",
            ),
        }
    }

    fn quic(&mut self, head: &Head) -> Response {
        let shared = &self.shared;
        let wants_json = match head.value("format") {
            Some("") | None => prefers_json(&head.accept),
            Some(format) => format == "json",
        };
        if wants_json {
            let connections = json::connections(&shared.node, &shared.connections());
            let closed = shared.snapshot.closed().into_iter().rev();
            return object(&connections.with_all("closed", closed.map(|it| json::ended(&it))));
        }
        // Redirects to the path without the trailing slash, which would break the page's relative links.
        // The links are relative so that a reverse proxy can put a prefix before all paths.
        if head.path.ends_with('/') {
            return elsewhere("../quic");
        }
        self.renew();
        let page = Page::of(self, head.value("find").unwrap_or_default());
        let is_part = head.value("part").is_some();
        let body = if is_part { page.part() } else { page.whole() };
        let policy = page::policy();
        Response {
            headers: format!("Content-Security-Policy: {policy}\r\nVary: Accept\r\n"),
            ..Response::new(OK, "text/html; charset=utf-8", body)
        }
    }

    fn metrics(&self, head: &Head) -> Response {
        // Prometheus 2.5 and later versions request the OpenMetrics format. Many other tools, for example
        // `promtool`, can read only the older format.
        let is_open = head.accept.contains("openmetrics");
        let kind = if is_open {
            "application/openmetrics-text; version=1.0.0; charset=utf-8"
        } else {
            "text/plain; version=0.0.4; charset=utf-8"
        };
        Response::new(OK, kind, metrics::encode(&self.shared, is_open))
    }

    /// With `?voter`, a voter is ready only once it votes. A rolling restart then stops one voter at a time.
    fn readiness(&self, head: &Head) -> Response {
        let mut checks = self.checks()[..3].to_vec();
        if head.value("voter").is_some() {
            let leases = self.shared.leases.as_ref();
            let outcome = match leases.and_then(|leases| leases.own_state()) {
                None | Some(VoterState::Voting) => Ok(()),
                Some(state) => Err(state.to_string()),
            };
            checks.push(("voter", outcome));
        }
        health(head, &checks)
    }

    /// Returns the results of the health checks `reactor`, `joined`, `member` and `quic`. `/livez` uses
    /// only `reactor`, `/readyz` uses the first three, and `/healthz` uses all four.
    fn checks(&self) -> [Check; 4] {
        let (mut reactor, mut joined, mut member) = (Ok(()), Ok(()), Ok(()));
        match self.shared.snapshot.stage() {
            Stage::Joining => {
                joined = Err(seeds_in_words(&self.shared.snapshot.seeds()).join("; "))
            }
            Stage::Started => {}
            Stage::Leaving => member = Err("leaving".to_owned()),
            Stage::Failed(why) => reactor = Err(why),
            Stage::Stopped => {
                reactor = Err("shut down".to_owned());
                member = Err("leaving".to_owned());
            }
        }
        [
            ("reactor", reactor),
            ("joined", joined),
            ("member", member),
            ("quic", self.connected()),
        ]
    }

    /// Returns an error if other members are alive, but this node is connected to none of them.
    fn connected(&self) -> Result<(), String> {
        let members = self.shared.members();
        let is_other = |m: &&MemberInfo| m.status == MemberStatus::Alive && !m.is_self;
        let others: Vec<_> = members.iter().filter(is_other).collect();
        if others.is_empty() || others.iter().any(|member| member.connected) {
            return Ok(());
        }
        Err(format!("connected to none of {} members", others.len()))
    }
}

/// Returns true if `accept` names only JSON, or names JSON before HTML. Browsers name HTML first, so they get
/// the HTML page.
fn prefers_json(accept: &str) -> bool {
    let at = |kind| accept.find(kind);
    match (at("application/json"), at("text/html")) {
        (Some(json), Some(html)) => json < html,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

fn elsewhere(path: &str) -> Response {
    Response {
        headers: format!("Location: {path}\r\n"),
        ..Response::text("302 Found", "see /debug/quic\n")
    }
}

fn object(object: &Json) -> Response {
    Response::new(OK, "application/json", format!("{object}\n"))
}

fn health(head: &Head, checks: &[Check]) -> Response {
    let is_well = checks.iter().all(|(_, outcome)| outcome.is_ok());
    if is_well && head.value("verbose").is_none() {
        return Response::text(OK, "ok\n");
    }
    let lines = checks.iter().map(|(name, outcome)| match outcome {
        Ok(()) => format!("[+]{name} ok\n"),
        // A reason can contain text from a peer. The server escapes this text, so that a peer cannot add lines to the
        // answer.
        Err(why) => format!("[-]{name} {}\n", why.escape_debug()),
    });
    let status = if is_well { OK } else { UNAVAILABLE };
    Response::text(status, lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_browser_gets_the_page_and_a_script_what_it_asks_for() {
        let browser = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
        assert!(!prefers_json(browser));
        assert!(!prefers_json("*/*") && !prefers_json(""));
        assert!(prefers_json("application/json"));
        assert!(prefers_json("application/json, text/html;q=0.5"));
    }
}
