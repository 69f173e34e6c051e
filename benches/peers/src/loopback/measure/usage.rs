//! The resources that the two processes of a run use.

use std::{
    fmt, fs,
    time::{Duration, Instant},
};

use kit::report::VALUE;
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike as _,
};

use crate::{Result, loopback::Side, outcome::Outcome};

/// CPU time and context switches since the process started, and its current memory and threads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(super) cpu_time: Duration,
    pub(super) context_switches: u64,
    pub(super) rss_bytes: u64,
    /// The part of `rss_bytes` that is heap and stacks, and not the program's code.
    pub(super) anonymous_bytes: u64,
    pub(super) threads: u64,
}

impl Usage {
    pub(crate) fn of_this_process() -> Result<Self> {
        let usage = getrusage(UsageWho::RUSAGE_SELF)?;
        let cpu_time = usage.user_time() + usage.system_time();
        let switches = usage.voluntary_context_switches() + usage.involuntary_context_switches();

        let status = fs::read_to_string("/proc/self/status")?;
        Ok(Self {
            cpu_time: Duration::from_micros(cpu_time.num_microseconds().try_into()?),
            context_switches: switches.try_into()?,
            rss_bytes: status_field(&status, "VmRSS:")? * 1_024,
            anonymous_bytes: status_field(&status, "RssAnon:")? * 1_024,
            threads: status_field(&status, "Threads:")?,
        })
    }

    /// Reads what `Display` writes.
    pub(super) fn parse(line: &str) -> Result<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [
            microseconds,
            context_switches,
            rss_bytes,
            anonymous_bytes,
            threads,
        ] = words[..]
        else {
            return Err(format!("no usage in {line:?}").into());
        };
        Ok(Self {
            cpu_time: Duration::from_micros(microseconds.parse()?),
            context_switches: context_switches.parse()?,
            rss_bytes: rss_bytes.parse()?,
            anonymous_bytes: anonymous_bytes.parse()?,
            threads: threads.parse()?,
        })
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} {} {} {} {}",
            self.cpu_time.as_micros(),
            self.context_switches,
            self.rss_bytes,
            self.anonymous_bytes,
            self.threads
        )
    }
}

fn status_field(status: &str, name: &str) -> Result<u64> {
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
        .ok_or_else(|| format!("/proc/self/status has no {name}"))?;
    Ok(value.parse()?)
}

/// What both processes have used up to one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Snapshot {
    pub(super) client: Usage,
    pub(super) server: Usage,
    pub(super) at: Instant,
}

impl Snapshot {
    pub(super) fn of(&self, side: Side) -> Usage {
        match side {
            Side::Client => self.client,
            Side::Server => self.server,
        }
    }
}

/// The part of a run that counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    pub(super) begin: Snapshot,
    pub(super) end: Snapshot,
    pub(super) duration: Duration,
}

impl Window {
    pub(super) fn between(begin: Snapshot, end: Snapshot) -> Self {
        Self {
            begin,
            end,
            duration: end.at - begin.at,
        }
    }

    pub(super) fn per_second(&self, amount: f64) -> f64 {
        amount / self.duration.as_secs_f64()
    }

    /// Returns a result with the main figure `value`, and the resources of both processes. CPU time
    /// and context switches are divided by `units`, the amount of work.
    pub(super) fn outcome(&self, value: f64, units: f64) -> Outcome {
        let mut outcome = Outcome::default().with(VALUE, value);
        for side in Side::BOTH {
            let begin = self.begin.of(side);
            let end = self.end.of(side);
            let cpu_seconds = end.cpu_time.saturating_sub(begin.cpu_time).as_secs_f64();
            let switches = end.context_switches.saturating_sub(begin.context_switches) as f64;

            outcome = outcome
                .with(&format!("{side}_cpu_seconds_per_unit"), cpu_seconds / units)
                .with(
                    &format!("{side}_context_switches_per_unit"),
                    switches / units,
                )
                .with(&format!("{side}_rss_bytes"), end.rss_bytes as f64)
                // Counts the threads at the beginning, because some may have exited later.
                .with(&format!("{side}_threads"), begin.threads as f64);
        }
        outcome
    }

    /// Returns the result of a stream of which `bytes` have arrived.
    pub(crate) fn stream_outcome(&self, bytes: u64) -> Outcome {
        let gigabytes = bytes as f64 / 1e9;
        self.outcome(self.per_second(gigabytes * 8.0), gigabytes)
    }
}
