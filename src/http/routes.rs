//! Creates the answer for each path.

use serde::Serialize;

use super::{
    filter::Filter,
    head::Head,
    json, metrics,
    page::{self, Page},
    server::Response,
    watch::Watch,
};
use crate::{
    lease::VoterState,
    observe::{contact::NoContact, rows::MemberStatus},
    snapshot::{Stage, seeds_in_words},
    sys::clock::now,
};

const OK: &str = "200 OK";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// The result of one health check.
struct Check {
    name: &'static str,
    /// Why the check has failed.
    problem: Option<String>,
}

impl Check {
    fn passed(name: &'static str) -> Self {
        Self {
            name,
            problem: None,
        }
    }
}

/// The health checks that follow from the stage of the node.
struct StageChecks {
    reactor: Check,
    joined: Check,
    member: Check,
}

impl Watch {
    pub(super) fn answer(&mut self, head: &Head) -> Response {
        let shared = &self.shared;
        match head.path.as_str() {
            "/" => redirect("debug/quic"),
            "/debug/quic" | "/debug/quic/" => self.quic(head),
            "/debug/members" => {
                let members = shared.members();
                object(&json::members(&shared.node, &shared.cluster, &members))
            }
            "/debug/status" => object(&json::status(&shared.status(), &shared.problems())),
            "/debug/events" => self.events(),
            "/metrics" => self.metrics(head),
            "/livez" => health(head, &[self.checks().reactor]),
            "/readyz" => self.readiness(head),
            "/healthz" => {
                let checks = self.checks();
                health(
                    head,
                    &[
                        checks.reactor,
                        checks.joined,
                        checks.member,
                        self.connected(),
                    ],
                )
            }
            _ => Response::text(
                "404 Not Found",
                "not here; try /debug/quic, /debug/members, /debug/events, /debug/status, /metrics, \
                 /livez, /readyz, /healthz\n",
            ),
        }
    }

    fn events(&self) -> Response {
        let recent = self.shared.subscribers.recent();
        object(&json::Events {
            schema: json::SCHEMA,
            node: self.shared.node.clone(),
            events: recent
                .iter()
                .map(|event| json::event(event.seq, event.at, &event.kind))
                .collect(),
        })
    }

    fn quic(&mut self, head: &Head) -> Response {
        let shared = &self.shared;
        let wants_json = match head.value("format").as_deref() {
            Some("") | None => prefers_json(&head.accept),
            Some(format) => format == "json",
        };
        if wants_json {
            let closed = shared.snapshot.closed().into_iter().rev();
            return object(&json::Quic {
                open: json::connections(&shared.node, &shared.connections()),
                closed: closed.map(json::closed_connection).collect(),
            });
        }

        // Redirects to the path without the trailing slash, which would break the page's relative
        // links. The links are relative so that a reverse proxy can put a prefix before all paths.
        if head.path.ends_with('/') {
            return redirect("../quic");
        }

        self.refresh();
        let filter = Filter::parse(&head.value("find").unwrap_or_default());
        let page = Page::of(self, filter);
        let is_part = head.value("part").is_some();
        let body = if is_part { page.part() } else { page.whole() };
        let policy = page::policy();
        Response {
            headers: format!("Content-Security-Policy: {policy}\r\nVary: Accept\r\n"),
            ..Response::new(OK, "text/html; charset=utf-8", body)
        }
    }

    fn metrics(&self, head: &Head) -> Response {
        // Prometheus 2.5 and later versions request the OpenMetrics format. Many other tools, for
        // example `promtool`, can read only the older format.
        let (format, content_type) = if head.accept.contains("openmetrics") {
            (
                metrics::Format::OpenMetrics,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
            )
        } else {
            (
                metrics::Format::Prometheus,
                "text/plain; version=0.0.4; charset=utf-8",
            )
        };
        Response::new(OK, content_type, metrics::encode(&self.shared, format))
    }

    /// With `?contact`, the node is ready only while it is in contact with its cluster. With
    /// `?voter`, a voter needs that too, and must vote. A rolling restart then stops one voter at a
    /// time. `?joined` and `?quorum` are their counterparts that survive the loss of other members.
    fn readiness(&self, head: &Head) -> Response {
        let stage = self.checks();
        let mut checks = vec![stage.reactor, stage.joined, stage.member];

        // Unknown parameters are ignored, so the spellings of `nodosum wait` would otherwise always
        // pass.
        let wants_voter = head.value("voter").is_some() || head.value("voting").is_some();
        let wants_contact = head.value("contact").is_some() || head.value("in-contact").is_some();
        let state = self
            .shared
            .leases
            .as_ref()
            .and_then(|leases| leases.own_state());
        if wants_contact || (wants_voter && state.is_some()) {
            let contact = self.shared.snapshot.standing().contact;
            checks.push(Check {
                name: "contact",
                problem: contact.err().map(|why| why.to_string()),
            });
        }

        if head.value("joined").is_some() {
            let standing = self.shared.snapshot.standing();
            let mut check = Check::passed("cluster");
            if !standing.has_joined {
                check.problem = standing.contact.err().map(|why| why.to_string());
            }
            checks.push(check);
        }

        let wants_quorum = head.value("quorum").is_some();
        if wants_quorum {
            let mut check = Check::passed("quorum");
            if self
                .shared
                .leases
                .as_ref()
                .and_then(|it| it.reaches_quorum())
                == Some(false)
            {
                check.problem = Some(
                    "this voter reaches no quorum of the voters, or its list conflicts with theirs"
                        .to_owned(),
                );
            }
            checks.push(check);
        }

        if wants_voter || wants_quorum {
            let problem = match state {
                None | Some(VoterState::Voting) => None,
                Some(state) => Some(state.to_string()),
            };
            checks.push(Check {
                name: "voter",
                problem,
            });
        }
        health(head, &checks)
    }

    fn checks(&self) -> StageChecks {
        let mut checks = StageChecks {
            reactor: Check::passed("reactor"),
            joined: Check::passed("joined"),
            member: Check::passed("member"),
        };

        if self.shared.snapshot.pulse.look(now()) {
            checks.reactor.problem =
                Some("hangs, for example in the logger of the program".to_owned());
        }

        match self.shared.snapshot.stage() {
            Stage::Joining => {
                let seeds = seeds_in_words(&self.shared.snapshot.seeds());
                checks.joined.problem = Some(seeds.join("; "));
            }
            Stage::Started => {
                if let Err(why @ NoContact::Displaced) = self.shared.snapshot.standing().contact {
                    checks.member.problem = Some(why.to_string());
                }
            }
            Stage::Draining | Stage::Leaving => checks.member.problem = Some("leaving".to_owned()),
            Stage::Failed(why) => checks.reactor.problem = Some(why),
            Stage::Stopped => {
                checks.reactor.problem = Some("shut down".to_owned());
                checks.member.problem = Some("leaving".to_owned());
            }
        }
        checks
    }

    /// Fails if other members are alive, but this node is connected to none of them.
    fn connected(&self) -> Check {
        let mut others = self.shared.members();
        others.retain(|member| member.status == MemberStatus::Alive && !member.is_self);

        let mut check = Check::passed("quic");
        if !others.is_empty() && !others.iter().any(|member| member.connected) {
            check.problem = Some(format!("connected to none of {} members", others.len()));
        }
        check
    }
}

/// Returns true if `accept` names only JSON, or names JSON before HTML. Browsers name HTML first,
/// so they get the HTML page.
fn prefers_json(accept: &str) -> bool {
    match (accept.find("application/json"), accept.find("text/html")) {
        (Some(json), Some(html)) => json < html,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

fn redirect(path: &str) -> Response {
    Response {
        headers: format!("Location: {path}\r\n"),
        ..Response::text("302 Found", "see /debug/quic\n")
    }
}

fn object(object: &impl Serialize) -> Response {
    Response::new(OK, "application/json", json::line(object))
}

fn health(head: &Head, checks: &[Check]) -> Response {
    let is_healthy = checks.iter().all(|check| check.problem.is_none());
    if is_healthy && head.value("verbose").is_none() {
        return Response::text(OK, "ok\n");
    }

    let lines = checks.iter().map(|Check { name, problem }| match problem {
        None => format!("[+]{name} ok\n"),
        // A reason can contain text from a peer. The server escapes this text, so that a peer
        // cannot add lines to the answer.
        Some(why) => format!("[-]{name} {}\n", why.escape_debug()),
    });
    let status = if is_healthy { OK } else { UNAVAILABLE };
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
