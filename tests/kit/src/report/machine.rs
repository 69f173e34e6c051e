//! Describes the machine, because results from different machines cannot be compared.

use std::{env, fmt, fs, thread};

use serde_json::{Map, json};

use super::{Format, SCHEMA};

const UNKNOWN: &str = "unknown";
const SEPARATOR: &str = "; ";

#[derive(Debug, Clone)]
pub struct Machine {
    facts: Vec<Fact>,
}

#[derive(Debug, Clone)]
struct Fact {
    key: &'static str,
    value: String,
}

impl fmt::Display for Fact {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.key.replace('_', " "), self.value)
    }
}

impl Machine {
    /// Describes this machine. `./run` passes the compiler and the commit in environment variables.
    pub fn detect() -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Self { facts: Vec::new() }
            .with("cpu", cpu_model())
            .with("cores", cores.to_string())
            .with_file("kernel", "/proc/sys/kernel/osrelease")
            .with_file("loopback_mtu", "/sys/class/net/lo/mtu")
            .with("rustc", variable("NODOSUM_RUSTC"))
            .with("commit", variable("NODOSUM_COMMIT"))
    }

    /// Adds a fact on which the results of one benchmark depend.
    pub fn with(mut self, key: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        self.facts.push(Fact { key, value });
        self
    }

    fn with_file(self, key: &'static str, path: &str) -> Self {
        let contents = fs::read_to_string(path);
        self.with(key, contents.as_deref().map_or(UNKNOWN, str::trim))
    }

    /// Returns the text with which the output of the benchmark `bench` begins.
    pub fn render(&self, bench: &str, format: Format) -> String {
        let line = self.lines(usize::MAX).concat();
        match format {
            Format::Table => format!("{line}\n\n"),
            Format::Markdown => format!("Measured on: {line}.\n\n"),
            Format::Json => {
                let mut machine = Map::new();
                for fact in &self.facts {
                    machine.insert(fact.key.to_owned(), json!(fact.value));
                }
                let object = json!({"schema": SCHEMA, "bench": bench, "machine": machine});
                format!("{object}\n")
            }
        }
    }

    /// Returns the description in lines of at most `width` characters. A longer fact has a line of
    /// its own.
    pub fn lines(&self, width: usize) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for fact in self.facts.iter().map(Fact::to_string) {
            match lines.last_mut() {
                Some(line) if line.len() + SEPARATOR.len() + fact.len() <= width => {
                    line.push_str(SEPARATOR);
                    line.push_str(&fact);
                }
                _ => lines.push(fact),
            }
        }
        lines
    }
}

fn cpu_model() -> String {
    fs::read_to_string("/proc/cpuinfo")
        .unwrap_or_default()
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .map_or(UNKNOWN, |rest| rest.trim_start_matches([' ', '\t', ':']))
        .to_owned()
}

fn variable(name: &str) -> String {
    match env::var(name) {
        Ok(value) if !value.is_empty() => value,
        _ => UNKNOWN.to_owned(),
    }
}
