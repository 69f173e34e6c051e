//! Plays the main workloads of the other benchmarks on the checkout and on an earlier commit, and
//! fails if the checkout is slower: `./run bench regressions`.

use std::{process::ExitCode, time::Duration};

use kit::report::{Format, Machine, Table, VALUE};

use crate::{
    Result,
    cpus::Cpus,
    loopback,
    options::{Argument, Choice, Options, in_standard_order, run_command},
    paths, raft,
    rounds::{EARLIER, NODOSUM, Rounds},
    rows::{Row, check_failures},
};

const USAGE: &str = "\
usage: ./run bench regressions --against COMMIT [OPTIONS]

The checkout and an earlier commit take turns. The command fails if, in the median round
of a workload, the checkout has less than 0.9 of the other's speed.

  --against COMMIT  the earlier commit, such as that of the last release
  --workload NAME   one of the workloads below; may be repeated (default: all)
  --runs N          rounds of each workload (default: 7)
  --seconds S       how long a run counts, after its warm-up (default: 1)
  -o FORMAT         table, json (one object a line) or markdown (default: table)

It needs root and `ip`. With the defaults, it takes six minutes after its builds.

example: ./run bench regressions --against HEAD --workload raft_16 --runs 21
";

/// On a shared host, a few rounds cannot tell a smaller loss from noise.
const MIN_SPEED: f64 = 0.9;

pub(crate) fn main(words: &[String]) -> ExitCode {
    let usage = [USAGE, &Workload::help()].concat();
    run_command(words, &usage, Benchmark::parse, Benchmark::run)
}

struct Benchmark {
    workloads: Vec<Workload>,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut workloads = Vec::new();
        let mut options = Options::new(7, Duration::from_secs(1));
        for argument in Argument::split(words) {
            match argument.option {
                "--workload" => workloads.push(argument.choice()?),
                "--svg" => return Err("this benchmark draws no chart".into()),
                _ => options.set(&argument)?,
            }
        }

        if options.against.is_none() {
            return Err("--against is missing".into());
        }
        Ok(Self {
            workloads: in_standard_order(&workloads),
            options,
        })
    }

    fn run(&self) -> Result<()> {
        print!(
            "{}",
            Machine::detect().render("regressions", self.options.format)
        );

        let mut rounds = Rounds::new(&self.options, 2 * self.workloads.len())?;
        let mut rows = Vec::new();
        let mut slower = Vec::new();
        for workload in &self.workloads {
            let row = workload.play(&mut rounds)?;
            if workload.speed(&row).is_none_or(|speed| speed < MIN_SPEED) {
                slower.push(workload.name());
            }
            rows.push(row);
        }

        print!("{}", self.render(&rows));
        check_failures(&rows)?;
        if !slower.is_empty() {
            return Err(format!(
                "slower than the earlier commit: {}\nIf a range includes 1, repeat that workload with more --runs.",
                slower.join(", ")
            )
            .into());
        }
        Ok(())
    }

    fn render(&self, rows: &[Row]) -> String {
        let mut table = Table::new(rows[0].header());
        let mut json = String::new();
        for (workload, row) in self.workloads.iter().zip(rows) {
            table.add_row(row.cells(workload.key()));
            json += &row.json_lines("regressions", workload.key());
        }

        match self.options.format {
            Format::Table => table.text(),
            Format::Markdown => table.markdown(),
            Format::Json => json,
        }
    }
}

/// A workload of another benchmark.
#[derive(Clone, Copy, PartialEq)]
enum Workload {
    Raft {
        name: &'static str,
        clients: usize,
        cpus: Cpus,
    },
    /// One of `paths`. Only on its switch is the CPU the limit.
    Switch(paths::Workload),
    /// A stream on the path of this name.
    Line(&'static str),
    /// The name of one of `peers`, whose result must be a rate.
    Loopback(&'static str),
}

impl Choice for Workload {
    const KIND: &'static str = "workload";
    const ALL: &'static [Self] = &[
        Self::Raft {
            name: "raft_1",
            clients: 1,
            cpus: Cpus::Idle,
        },
        Self::Raft {
            name: "raft_16",
            clients: 16,
            cpus: Cpus::Idle,
        },
        Self::Raft {
            name: "raft_16_busy",
            clients: 16,
            cpus: Cpus::Busy,
        },
        Self::Switch(paths::Workload::Small),
        Self::Switch(paths::Workload::Callers(Cpus::Idle)),
        Self::Switch(paths::Workload::Callers(Cpus::Busy)),
        Self::Switch(paths::Workload::Flush),
        Self::Switch(paths::Workload::Stream),
        Self::Line("continents"),
        Self::Line("lossy"),
        Self::Loopback("messages_64"),
        Self::Loopback("pipelined_64"),
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Raft { name, .. } | Self::Line(name) | Self::Loopback(name) => name,
            Self::Switch(workload) => workload.name(),
        }
    }

    fn about(self) -> String {
        match self {
            Self::Raft { clients, cpus, .. } => {
                format!("raft --clients {clients} --cpus {}", cpus.name())
            }
            Self::Switch(workload) => format!("paths --path switch --workload {}", workload.name()),
            Self::Line(name) => format!("paths --path {name} --workload stream"),
            Self::Loopback(name) => format!("peers --workload {name}"),
        }
    }
}

impl Workload {
    fn play(self, rounds: &mut Rounds<'_>) -> Result<Row> {
        let candidates = match self {
            Self::Raft { clients, cpus, .. } => {
                raft::play(rounds, clients, cpus, &[raft::Candidate::Nodosum])
            }
            Self::Switch(workload) => {
                let path = paths::Path::named("switch")?;
                paths::play(rounds, workload, path, &[paths::Candidate::Nodosum])
            }
            Self::Line(name) => {
                let path = paths::Path::named(name)?;
                paths::play(
                    rounds,
                    paths::Workload::Stream,
                    path,
                    &[paths::Candidate::Nodosum],
                )
            }
            Self::Loopback(name) => {
                let workload = loopback::Workload::named(name)?;
                loopback::play(rounds, workload, &[loopback::Candidate::Nodosum])
            }
        }?;

        Ok(Row {
            conditions: vec![
                ("workload", self.name().into()),
                ("unit", self.unit().into()),
            ],
            candidates,
        })
    }

    /// Returns the key of the figure that decides.
    fn key(self) -> &'static str {
        match self {
            Self::Raft { .. } => raft::COMMIT_RATE.key,
            Self::Switch(workload) => workload.metrics()[0].key,
            Self::Line(_) => paths::Workload::Stream.metrics()[0].key,
            Self::Loopback(_) => VALUE,
        }
    }

    fn is_time(self) -> bool {
        self == Self::Switch(paths::Workload::Small)
    }

    fn unit(self) -> &'static str {
        match self {
            Self::Switch(paths::Workload::Stream) | Self::Line(_) => "Mbit/s",
            _ if self.is_time() => "µs (lower is better)",
            _ => "a second",
        }
    }

    /// Returns how many times as fast as the earlier commit the checkout is.
    fn speed(self, row: &Row) -> Option<f64> {
        let ratio = row.ratio(NODOSUM, EARLIER, self.key())?.median;
        if self.is_time() {
            return Some(1.0 / ratio);
        }
        Some(ratio)
    }
}
