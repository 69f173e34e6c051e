//! Prints the progress and the result of the demo, as text or as JSON.

use std::{net::SocketAddr, path::Path, time::Instant};

use nodosum::{
    Node, NodeId,
    unversioned::json::{self, SCHEMA, Seconds},
};
use serde::Serialize;

use crate::{
    args::TextOrJson,
    print::{Cell, Failure, Paint, clean, clock, duration, is_terminal, print},
};

/// The number of steps in the demo. Each heading contains this number, for example `2/7`.
const STEPS: usize = 7;

/// Something that has happened in the demo, with the details that the JSON output shows.
#[derive(Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub(super) enum Step<'a> {
    Certificates {
        dir: &'a str,
    },
    Started {
        ready_seconds: Seconds,
    },
    Formed {
        formation_seconds: Seconds,
        members: Vec<Formed>,
    },
    Requests(Requests),
    Killed {
        node: &'a NodeId,
    },
    Suspected {
        node: &'a NodeId,
        by: &'a NodeId,
        reason: &'a str,
        after_seconds: Seconds,
    },
    Dead {
        node: &'a NodeId,
        detection_seconds: Seconds,
    },
    Restarted {
        node: &'a NodeId,
    },
    Rejoined {
        node: &'a NodeId,
        rejoin_seconds: Seconds,
    },
    RequestsAgain(Requests),
    Served(Requests),
    Kept {
        dir: &'a str,
    },
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Requests {
    #[serde(rename = "requests")]
    pub(super) sent: usize,
    #[serde(rename = "failed_requests")]
    pub(super) failed: usize,
}

/// The addresses of a node, and how many members and connections it has.
#[derive(Serialize)]
pub(super) struct Formed {
    pub(super) node: NodeId,
    pub(super) quic_addr: SocketAddr,
    pub(super) gossip_addr: SocketAddr,
    pub(super) alive: usize,
    pub(super) dialed: usize,
    pub(super) accepted: usize,
}

#[derive(Serialize)]
struct Line<'a> {
    schema: u32,
    #[serde(flatten)]
    step: Step<'a>,
    at_seconds: Seconds,
}

/// The durations that the steps have measured.
#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Timings {
    ready_seconds: Option<Seconds>,
    formation_seconds: Option<Seconds>,
    detection_seconds: Option<Seconds>,
    rejoin_seconds: Option<Seconds>,
}

/// The last line.
#[derive(Serialize)]
struct Summary<'a> {
    schema: u32,
    nodes: usize,
    #[serde(flatten)]
    requests: Requests,
    #[serde(flatten)]
    outcome: Outcome<'a>,
    #[serde(flatten)]
    timings: Timings,
}

#[derive(Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(super) enum Outcome<'a> {
    Pass,
    Fail { why: &'a str },
}

pub(super) struct Report {
    format: TextOrJson,
    begun: Instant,
    step: usize,
    timings: Timings,
}

impl Report {
    pub(super) fn new(format: TextOrJson) -> Self {
        Self {
            format,
            begun: clock::now(),
            step: 0,
            timings: Timings::default(),
        }
    }

    pub(super) fn open(&self, total: usize) -> Result<(), Failure> {
        let version = env!("CARGO_PKG_VERSION");
        let what = format!("nodosum {version}: {total} nodes in this process");
        self.text(&format!("{what}, on loopback\n"))
    }

    /// Prints the heading of the next step. Call this function at the start of the step, so that
    /// the user knows what the demo is doing.
    pub(super) fn heading(&mut self, what: &str) -> Result<(), Failure> {
        self.step += 1;
        let paint = Paint::stdout();
        let number = paint.dim(&format!("{}/{STEPS}", self.step));
        self.text(&format!("\n{number} {}\n", paint.bold(what)))
    }

    /// Prints something that has happened during a step.
    pub(super) fn event(&self, step: Step<'_>, text: &str) -> Result<(), Failure> {
        let at = clock::now() - self.begun;
        let mut lines = text.lines();
        let first = lines.next().unwrap_or_default();
        let rest: String = lines.map(|line| format!("          {line}\n")).collect();
        let shown = Paint::stdout().dim(&format!("{:>8}", duration(at)));

        let line = Line {
            schema: SCHEMA,
            step,
            at_seconds: Seconds(at),
        };
        self.show(&format!("{shown}  {first}\n{rest}"), &line)
    }

    /// Prints that a step has succeeded.
    pub(super) fn done(&mut self, step: Step<'_>, text: &str) -> Result<(), Failure> {
        let timings = &mut self.timings;
        match step {
            Step::Started { ready_seconds } => timings.ready_seconds = Some(ready_seconds),
            Step::Formed {
                formation_seconds, ..
            } => timings.formation_seconds = Some(formation_seconds),
            Step::Dead {
                detection_seconds, ..
            } => timings.detection_seconds = Some(detection_seconds),
            Step::Rejoined { rejoin_seconds, .. } => timings.rejoin_seconds = Some(rejoin_seconds),
            _ => {}
        }

        let mark = Paint::stdout().state("ok");
        self.event(step, &format!("{mark} {text}"))
    }

    pub(super) fn look_around(&self, socket: &Path, node: &Node) -> Result<(), Failure> {
        let command = format!("nodosum members --admin {}", socket.display());
        let command = Paint::stdout().bold(&command);
        self.text(&format!("\nserving; look around with: {command}\n"))?;
        if let Some(page) = node.http_addr() {
            let page = Paint::stdout().bold(&format!("http://{page}/debug/quic"));
            self.text(&format!("and with a browser: {page}\n"))?;
        }
        if is_terminal() {
            self.text("Ctrl-C ends the demo\n")?;
        }
        Ok(())
    }

    /// Replaces the current line of the terminal. Prints nothing if the output is not a terminal.
    pub(super) fn progress(&self, text: &str) -> Result<(), Failure> {
        if is_terminal() {
            self.text(&format!("\r\x1b[K{text}"))?;
        }
        Ok(())
    }

    pub(super) fn kept(&self, dir: &Path) -> Result<(), Failure> {
        let dir = dir.display().to_string();
        let line = Line {
            schema: SCHEMA,
            step: Step::Kept { dir: &dir },
            at_seconds: Seconds(clock::now() - self.begun),
        };
        self.show(&format!("\nkept {dir}\n"), &line)
    }

    /// Prints the last line, which contains the outcome and the durations that the steps have
    /// measured.
    pub(super) fn close(
        &self,
        nodes: usize,
        requests: Requests,
        outcome: Outcome<'_>,
    ) -> Result<(), Failure> {
        let summary = Summary {
            schema: SCHEMA,
            nodes,
            requests,
            outcome,
            timings: self.timings,
        };
        self.show(&verdict(&summary, Paint::stdout()), &summary)
    }

    fn show(&self, text: &str, object: &impl Serialize) -> Result<(), Failure> {
        match self.format {
            TextOrJson::Json => print(&json::line(object)),
            TextOrJson::Text => print(text),
        }
        .map(drop)
    }

    /// Prints `text` if the user has chosen the text format. With the JSON format, this function
    /// prints nothing.
    fn text(&self, text: &str) -> Result<(), Failure> {
        match self.format {
            TextOrJson::Json => Ok(()),
            TextOrJson::Text => print(text).map(drop),
        }
    }
}

fn verdict(summary: &Summary<'_>, paint: Paint) -> String {
    if let Outcome::Fail { why } = summary.outcome {
        return format!("\n{}: {}\n", paint.red("FAIL"), clean(why));
    }

    let timings = summary.timings;
    format!(
        "\n{} nodes: ready after {}, formed after {}, a crash detected after {}, rejoined after {}, \
         {} requests, {} failed\n{}\n",
        summary.nodes,
        Cell::seconds(timings.ready_seconds).readable(),
        Cell::seconds(timings.formation_seconds).readable(),
        Cell::seconds(timings.detection_seconds).readable(),
        Cell::seconds(timings.rejoin_seconds).readable(),
        summary.requests.sent,
        summary.requests.failed,
        paint.state("PASS"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_says_what_came_of_it() {
        let summary = Summary {
            schema: SCHEMA,
            nodes: 3,
            requests: Requests {
                sent: 12,
                failed: 0,
            },
            outcome: Outcome::Pass,
            timings: Timings::default(),
        };
        let passed = verdict(&summary, Paint::default());
        assert!(
            passed.ends_with("12 requests, 0 failed\nPASS\n"),
            "{passed}"
        );
        let failed = Summary {
            outcome: Outcome::Fail { why: "n2\x1b gone" },
            ..summary
        };
        assert_eq!(
            verdict(&failed, Paint::default()),
            "\nFAIL: n2\\u{1b} gone\n"
        );
    }
}
