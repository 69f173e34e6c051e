//! Compares nodosum with TLS over TCP, plain TCP, quinn and gRPC on a switch, and on paths with
//! delay and loss: `./run bench paths`.
//!
//! - `plan` lists the paths, workloads and candidates, and `chart` draws what a stream achieves.
//! - `run` starts a server and a client, each as a `host` in its own namespace. A `switch` or a
//!   `line` joins them.
//! - `workloads` has what these two do, and each `with_*` does it with one candidate.

mod byte_streams;
mod chart;
pub(crate) mod host;
mod line;
mod plan;
mod run;
pub(crate) mod switch;
mod with_nodosum;
mod with_quinn;
mod with_shared_tls;
mod with_tcp;
mod with_tls;
mod with_tonic;
mod workloads;

use std::{fs, process::ExitCode, time::Duration};

use kit::report::{Machine, Runs};

use self::plan::Job;
pub(crate) use self::plan::{Candidate, Path, Workload};
use crate::{
    Result,
    options::{Argument, Choice, Options, run_command},
    outcome::report_to_parent,
    process::{CLIENT, SERVE},
    rounds::Rounds,
    rows::{Row, check_failures, render},
    sockets,
};

const USAGE: &str = "\
usage: ./run bench paths [OPTIONS]

  --path NAME       one of the paths below; may be repeated (default: all)
  --workload NAME   one of the workloads below; may be repeated (default: all)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --against COMMIT  add the candidate `earlier`: nodosum as it was in this commit
  --runs N          runs of each candidate on each path (default: 3)
  --seconds S       how long a run counts, after its warm-up (default: 5)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg FILE        draw the rates of the workload `stream`

It needs root, /dev/net/tun, `ip` and `tc`. With the defaults, it takes over an hour.

example: ./run bench paths --path lossy --workload stream --runs 1
";

pub(crate) fn main(words: &[String]) -> ExitCode {
    match words.split_first() {
        Some((role, rest)) if role == SERVE => report_to_parent(workloads::server_main(rest)),
        Some((role, rest)) if role == CLIENT => report_to_parent(workloads::client_main(rest)),
        _ => {
            let usage = [USAGE, &Path::help(), &Workload::help(), &Candidate::help()].concat();
            run_command(words, &usage, Benchmark::parse, Benchmark::run)
        }
    }
}

struct Benchmark {
    paths: Vec<Path>,
    workloads: Vec<Workload>,
    candidates: Vec<Candidate>,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut paths = Vec::new();
        let mut workloads = Vec::new();
        let mut candidates = Vec::new();
        let mut options = Options::new(3, Duration::from_secs(5));
        for argument in Argument::split(words) {
            match argument.option {
                "--path" => paths.push(argument.choice()?),
                "--workload" => workloads.push(argument.choice()?),
                "--candidate" => candidates.push(argument.choice()?),
                _ => options.set(&argument)?,
            }
        }

        let workloads = or_all(workloads);
        if options.svg.is_some() && !workloads.contains(&Workload::Stream) {
            return Err("--svg needs the workload `stream`".into());
        }
        Ok(Self {
            paths: or_all(paths),
            workloads,
            candidates: or_all(candidates),
            options,
        })
    }

    fn run(&self) -> Result<()> {
        let machine = Machine::detect()
            .with("offloads", sockets::offloads()?)
            .with("tcp_congestion_control", with_tcp::congestion_control());
        print!("{}", machine.render("paths", self.options.format));

        let row_count = self.workloads.len() * self.paths.len();
        let runs_per_round = row_count * self.options.runs_per_round(&self.candidates);
        let mut rounds = Rounds::new(&self.options, runs_per_round)?;
        let mut all_rows = Vec::new();
        for &workload in &self.workloads {
            let mut rows = Vec::new();
            for &path in &self.paths {
                rows.push(Row {
                    conditions: vec![
                        ("workload", workload.name().into()),
                        ("path", path.name.into()),
                    ],
                    candidates: play(&mut rounds, workload, path, &self.candidates)?,
                });
            }
            self.report(workload, &rows)?;
            all_rows.extend(rows);
        }
        check_failures(&all_rows)
    }

    fn report(&self, workload: Workload, rows: &[Row]) -> Result<()> {
        let Options {
            runs,
            duration,
            format,
            svg,
            ..
        } = &self.options;
        for metric in workload.metrics() {
            print!("{}", render("paths", rows, metric, *format));
        }

        if let (Workload::Stream, Some(file)) = (workload, svg) {
            let congestion_control = with_tcp::congestion_control();
            let conditions =
                format!("{runs} runs of {duration:?} each. TCP uses {congestion_control}.");
            fs::write(
                file,
                chart::utilization_chart(&self.paths, rows, conditions).svg(),
            )?;
        }
        Ok(())
    }
}

pub(crate) fn play(
    rounds: &mut Rounds<'_>,
    workload: Workload,
    path: Path,
    candidates: &[Candidate],
) -> Result<Vec<Runs>> {
    let name = format!("{} on {}", workload.name(), path.name);
    rounds.play(&name, candidates, |run| {
        let job = Job {
            candidate: run.candidate,
            workload,
            duration: run.duration,
            dir: run.dir.to_owned(),
        };
        workload.cpus().during(|| run::run(run.program, path, &job))
    })
}

fn or_all<C: Choice>(chosen: Vec<C>) -> Vec<C> {
    if chosen.is_empty() {
        return C::ALL.to_vec();
    }
    chosen
}
