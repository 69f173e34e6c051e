//! Prints the progress and the result of the demo, as text or as JSON.

use std::{path::Path, time::Instant};

use nodosum::{Node, unversioned::json::Json};
use serde_json::Value;

use crate::{
    args::DemoFormat,
    print::{Failure, Paint, clean, clock, duration, is_terminal, print, readable},
};

/// The number of steps in the demo. Each heading contains this number, for example `2/7`.
const STEPS: usize = 7;

/// The JSON keys of the measured durations that the final summary shows.
const SECONDS: [&str; 4] = [
    "ready_seconds",
    "formation_seconds",
    "detection_seconds",
    "rejoin_seconds",
];

pub(super) struct Report {
    format: DemoFormat,
    begun: Instant,
    step: usize,
    /// The details of all steps that have succeeded.
    results: Json,
}

impl Report {
    pub(super) fn new(format: DemoFormat) -> Self {
        Self {
            format,
            begun: clock::now(),
            step: 0,
            results: Json::object(),
        }
    }

    pub(super) fn open(&self, total: usize) -> Result<(), Failure> {
        let version = env!("CARGO_PKG_VERSION");
        let what = format!("nodosum {version}: {total} nodes in this process");
        self.text(&format!("{what}, on loopback\n"))
    }

    /// Prints the heading of the next step. Call this function at the start of the step, so that the user knows what
    /// the demo is doing.
    pub(super) fn heading(&mut self, what: &str) -> Result<(), Failure> {
        self.step += 1;
        let paint = Paint::stdout();
        let number = paint.dim(&format!("{}/{STEPS}", self.step));
        self.text(&format!("\n{number} {}\n", paint.bold(what)))
    }

    /// Prints something that has happened during a step.
    pub(super) fn event(&self, step: &str, text: &str, detail: Value) -> Result<(), Failure> {
        let at = clock::now() - self.begun;
        let mut lines = text.lines();
        let first = lines.next().unwrap_or_default();
        let rest: String = lines.map(|line| format!("          {line}\n")).collect();
        let shown = Paint::stdout().dim(&format!("{:>8}", duration(at)));
        let mut line = Json::object()
            .with("schema", 1)
            .with("step", step)
            .with("at_seconds", at);
        line.complete(Json::of(&detail));
        self.show(&format!("{shown}  {first}\n{rest}"), &line)
    }

    /// Prints that a step has succeeded.
    pub(super) fn done(&mut self, step: &str, text: &str, detail: Value) -> Result<(), Failure> {
        self.results.complete(Json::of(&detail));
        let mark = Paint::stdout().state("ok");
        self.event(step, &format!("{mark} {text}"), detail)
    }

    pub(super) fn look_around(&self, socket: &Path, node: &Node) -> Result<(), Failure> {
        let command = format!("nodosum members --admin {}", socket.display());
        let command = Paint::stdout().bold(&command);
        self.text(&format!("\nserving; look around with: {command}\n"))?;
        if let Some(page) = node.http_addr() {
            let page = Paint::stdout().bold(&format!("http://{page}/debug/quic"));
            self.text(&format!("and with a browser: {page}\n"))?;
        }
        match is_terminal() {
            true => self.text("Ctrl-C ends the demo\n"),
            false => Ok(()),
        }
    }

    /// Replaces the current line of the terminal. Prints nothing if the output is not a terminal.
    pub(super) fn progress(&self, text: &str) -> Result<(), Failure> {
        match is_terminal() {
            true => self.text(&format!("\r\x1b[K{text}")),
            false => Ok(()),
        }
    }

    pub(super) fn kept(&self, dir: &Path) -> Result<(), Failure> {
        let dir = dir.display().to_string();
        let line = Json::object().with("schema", 1).with("step", "kept");
        self.show(&format!("\nkept {dir}\n"), &line.with("dir", &*dir))
    }

    /// Prints the last line, which contains `summary` and the durations that the steps have measured.
    pub(super) fn close(&self, mut summary: Json) -> Result<(), Failure> {
        for key in SECONDS {
            summary = summary.with(key, self.results[key].clone());
        }
        self.show(&verdict(&summary, Paint::stdout()), &summary)
    }

    fn show(&self, text: &str, object: &Json) -> Result<(), Failure> {
        match self.format {
            DemoFormat::Json => print(&format!("{object}\n")),
            DemoFormat::Text => print(text),
        }
        .map(drop)
    }

    /// Prints `text` if the user has chosen the text format. With the JSON format, this function prints nothing.
    fn text(&self, text: &str) -> Result<(), Failure> {
        match self.format {
            DemoFormat::Json => Ok(()),
            DemoFormat::Text => print(text).map(drop),
        }
    }
}

fn verdict(summary: &Json, paint: Paint) -> String {
    if let Some(why) = summary["why"].as_str() {
        return format!("\n{}: {}\n", paint.red("FAIL"), clean(why));
    }
    let [ready, formed, dead, back] = SECONDS.map(|key| readable(summary, key));
    let [nodes, requests, failed] =
        ["nodes", "requests", "failed_requests"].map(|key| summary.number(key));
    format!(
        "\n{nodes} nodes: ready after {ready}, formed after {formed}, a death noticed after \
         {dead}, rejoined after {back}, {requests} requests, {failed} failed\n{}\n",
        paint.state("PASS"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_says_what_came_of_it() {
        let summary = Json::object().with("nodes", 3).with("requests", 12);
        let passed = verdict(&summary, Paint::default());
        assert!(
            passed.ends_with("12 requests, 0 failed\nPASS\n"),
            "{passed}"
        );
        let failed = summary.with("why", "n2\x1b gone");
        assert_eq!(
            verdict(&failed, Paint::default()),
            "\nFAIL: n2\\u{1b} gone\n"
        );
    }
}
