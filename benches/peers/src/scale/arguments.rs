//! Reads those arguments of `nodosum bench` with which bare quiche can take part.

use std::{path::PathBuf, time::Duration};

use kit::report::Format;

use crate::{Result, loopback::SMALL_BYTES};

// The defaults and the limits are those of `nodosum bench`.
const DEFAULT_CONNECTIONS: [usize; 11] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024];
const MAX_CONNECTIONS: usize = 4_096;
const MAX_RUNS: usize = 100;
const MIN_DURATION: Duration = Duration::from_millis(100);
const MAX_DURATION: Duration = Duration::from_secs(86_400);

pub(super) struct Arguments {
    pub(super) connections: Vec<usize>,
    /// How long a run counts, after its warm-up.
    pub(super) duration: Duration,
    pub(super) runs: usize,
    pub(super) format: Format,
    pub(super) svg: Option<PathBuf>,
}

impl Arguments {
    /// The error is the first option that the comparison cannot follow.
    pub(super) fn parse(words: &[String]) -> Result<Self, &str> {
        let mut arguments = Self {
            connections: DEFAULT_CONNECTIONS.to_vec(),
            duration: Duration::from_secs(3),
            runs: 3,
            format: Format::Table,
            svg: None,
        };

        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (option, value) = match word.split_once('=') {
                Some(parts) => parts,
                None => (word, words.next().ok_or(word)?),
            };
            arguments.set(option, value).ok_or(option)?;
        }
        Ok(arguments)
    }

    fn set(&mut self, option: &str, value: &str) -> Option<()> {
        match option {
            "--peers" => {
                self.connections = value
                    .split(',')
                    .map(|count| count_up_to(MAX_CONNECTIONS, count))
                    .collect::<Option<_>>()?;
            }
            "--for" => self.duration = duration(value)?,
            "--runs" => self.runs = count_up_to(MAX_RUNS, value)?,
            "-o" | "--output" => self.format = value.parse().ok()?,
            "--svg" => self.svg = Some(value.into()),
            // These two only repeat a default.
            "--workers" if value == "0" => {}
            "--payload" if value.parse() == Ok(SMALL_BYTES) => {}
            _ => return None,
        }
        Some(())
    }
}

fn count_up_to(max: usize, text: &str) -> Option<usize> {
    text.parse().ok().filter(|count| (1..=max).contains(count))
}

/// Reads a number with one unit, such as `500ms` or `1.5s`.
fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let unit_seconds = match unit {
        "ms" => 0.001,
        "s" => 1.0,
        "m" => 60.0,
        "h" => 3_600.0,
        _ => return None,
    };
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit_seconds)
        .ok()
        .filter(|duration| (MIN_DURATION..=MAX_DURATION).contains(duration))
}
