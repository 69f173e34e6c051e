//! Compares what a blocking request costs with nodosum and with quiche alone: `./run bench cost`.
//! quiche is the QUIC library that nodosum uses.
//!
//! This program counts instructions and system calls, because other work on the machine does not
//! change these counts. So it notices a small increase that a measurement of time would not show.
//! The start and the end of a process also need instructions, but do not belong to the cost of a
//! request. So the program compares a long run with a short run. It divides the difference between
//! the two counts by the difference between the two numbers of requests.
//!
//! The program also measures how long a peer's requests wait while a node sends its own requests in
//! a loop. The thread with the loop reads the node's socket only while it waits for a reply. After
//! each reply, nobody reads the socket until the thread has sent its next request. This delays the
//! peer's requests.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::Duration,
};

use crate::{
    Result,
    certificates::Certificates,
    loopback::{self, Candidate, Job, PING_PONG, Side},
    options::{Argument, run_command},
};

const USAGE: &str = "\
usage: ./run bench cost [--against COMMIT]

Counts the instructions and system calls of a request, and fails if they exceed a limit.
The instructions depend on the CPU and the compiler, so only --against gives them one.

  --against COMMIT  allow 2 % more instructions than this commit takes on this host
";

/// The maximum ratio: the instructions per request, divided by those of the earlier commit.
const MAX_INSTRUCTION_RATIO: f64 = 1.02;

/// The limits for system calls per request. Both leave a little room for background work.
const MAX_SYSTEM_CALLS: Counts = Counts {
    server: 3.3,
    client: 2.3,
};

/// A node that sends its own requests in a loop must answer 99 % of its peer's requests within this
/// time.
const MAX_WAIT: Duration = Duration::from_millis(3);

/// The long run must have at least this many requests more than the short one.
const MIN_EXTRA_REQUESTS: f64 = 100.0;

#[derive(Debug, Clone, Copy)]
struct Counts {
    server: f64,
    client: f64,
}

impl Counts {
    fn at(self, side: Side) -> f64 {
        match side {
            Side::Server => self.server,
            Side::Client => self.client,
        }
    }
}

/// The totals of one run.
struct Sample {
    counts: Counts,
    requests: f64,
}

/// A program that runs another program and counts its instructions or system calls.
struct Counter {
    program: &'static str,
    options: &'static [&'static str],
    /// The option that names the output file.
    output_option: &'static str,
    /// Finds the count in that file.
    parse: fn(&str) -> Option<f64>,
    short_run: Duration,
    long_run: Duration,
}

/// Runs under valgrind are longer, because it slows a program down more than strace does.
const INSTRUCTIONS: Counter = Counter {
    program: "valgrind",
    options: &[
        "--tool=cachegrind",
        "--cache-sim=no",
        "--cachegrind-out-file=/dev/null",
    ],
    output_option: "--log-file",
    parse: parse_cachegrind,
    short_run: Duration::from_secs(3),
    long_run: Duration::from_secs(9),
};

const SYSTEM_CALLS: Counter = Counter {
    program: "strace",
    options: &["--follow-forks", "--summary-only"],
    output_option: "--output",
    parse: parse_strace,
    short_run: Duration::from_secs(2),
    long_run: Duration::from_secs(5),
};

fn parse_cachegrind(text: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.contains("I   refs:"))?;
    line.rsplit(' ').next()?.replace(',', "").parse().ok()
}

fn parse_strace(text: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.ends_with("total"))?;
    // The columns are: share, seconds, microseconds per call, calls.
    line.split_whitespace().nth(3)?.parse().ok()
}

impl Counter {
    fn is_installed(&self) -> bool {
        Command::new(self.program)
            .arg("--version")
            .stdout(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    }

    fn per_request(&self, program: &Path, candidate: Candidate, dir: &Path) -> Result<Counts> {
        let short = self.sample(program, candidate, self.short_run, dir)?;
        let long = self.sample(program, candidate, self.long_run, dir)?;

        let requests = long.requests - short.requests;
        if requests < MIN_EXTRA_REQUESTS {
            return Err(format!(
                "{} requests after {} are too few to tell",
                long.requests, short.requests
            )
            .into());
        }
        Ok(Counts {
            server: (long.counts.server - short.counts.server) / requests,
            client: (long.counts.client - short.counts.client) / requests,
        })
    }

    fn sample(
        &self,
        program: &Path,
        candidate: Candidate,
        duration: Duration,
        dir: &Path,
    ) -> Result<Sample> {
        let job = Job {
            candidate,
            workload: PING_PONG,
            duration,
            dir: dir.to_owned(),
        };
        let outcome =
            loopback::run_observed(program, &job, &|side| self.command(&output_file(dir, side)))?;

        Ok(Sample {
            requests: outcome
                .figure("done")
                .ok_or("the client counted no requests")?,
            counts: Counts {
                server: self.read(&output_file(dir, Side::Server))?,
                client: self.read(&output_file(dir, Side::Client))?,
            },
        })
    }

    fn command(&self, output: &Path) -> Command {
        let mut command = Command::new(self.program);
        command
            .args(self.options)
            .arg(format!("{}={}", self.output_option, output.display()));
        command
    }

    fn read(&self, output: &Path) -> Result<f64> {
        let text = fs::read_to_string(output)?;
        (self.parse)(&text)
            .ok_or_else(|| format!("{} has counted nothing:\n{text}", self.program).into())
    }
}

fn output_file(dir: &Path, side: Side) -> PathBuf {
    dir.join(format!("{side}.count"))
}

/// Prints figures beside their limits.
#[derive(Default)]
struct Verdict {
    is_exceeded: bool,
}

impl Verdict {
    fn judge(&mut self, what: &str, figure: f64, max: f64, unit: &str) {
        let mark = if figure <= max {
            "ok  "
        } else {
            self.is_exceeded = true;
            "MORE"
        };
        println!("{mark} {what}: {figure:.2}{unit}, at most {max}{unit}");
    }
}

pub(crate) fn main(words: &[String]) -> ExitCode {
    run_command(words, USAGE, parse, |earlier| check(earlier.as_deref()))
}

/// Returns the path of this program's build with the earlier library, if there is one.
fn parse(words: &[String]) -> Result<Option<PathBuf>> {
    let mut earlier = None;
    for argument in Argument::split(words) {
        match argument.option {
            "--against" => earlier = Some(argument.value()?.into()),
            other => return Err(format!("unknown argument {other:?}").into()),
        }
    }
    Ok(earlier)
}

/// Prints one line for each figure, and fails if one exceeds its limit.
fn check(earlier: Option<&Path>) -> Result<()> {
    for counter in [INSTRUCTIONS, SYSTEM_CALLS] {
        if !counter.is_installed() {
            return Err(format!("{} is not installed", counter.program).into());
        }
    }
    let certificates = Certificates::create()?;
    let dir = &certificates.dir;
    let program = env::current_exe()?;
    let mut verdict = Verdict::default();

    let nodosum = INSTRUCTIONS.per_request(&program, Candidate::Nodosum, dir)?;
    let quiche = INSTRUCTIONS.per_request(&program, Candidate::Quiche, dir)?;
    for side in Side::BOTH {
        let own = nodosum.at(side);
        let bare = quiche.at(side);
        let ratio = own / bare;
        println!(
            "     instructions a request, {side}: {own:.0}, quiche {bare:.0}; ratio: {ratio:.2}"
        );
    }

    if let Some(earlier) = earlier {
        let counts = INSTRUCTIONS.per_request(earlier, Candidate::Nodosum, dir)?;
        for side in Side::BOTH {
            let own = nodosum.at(side);
            let before = counts.at(side);
            let what =
                format!("instructions a request, {side}: {own:.0}, earlier {before:.0}; ratio");
            verdict.judge(&what, own / before, MAX_INSTRUCTION_RATIO, "");
        }
    }

    let calls = SYSTEM_CALLS.per_request(&program, Candidate::Nodosum, dir)?;
    for side in Side::BOTH {
        let what = format!("system calls a request, {side}");
        verdict.judge(&what, calls.at(side), MAX_SYSTEM_CALLS.at(side), "");
    }

    let wait = loopback::wait_beside_a_loop(dir)?;
    verdict.judge(
        "a request of the peer while a caller loops, p99",
        wait.as_secs_f64() * 1e3,
        MAX_WAIT.as_secs_f64() * 1e3,
        " ms",
    );

    if verdict.is_exceeded {
        return Err("a figure exceeds its limit; see above".into());
    }
    Ok(())
}
