//! Compares the candidates on 127.0.0.1: `./run bench peers`.
//!
//! - `workloads` and `candidates` list what can run, and `run` starts the two processes of one run.
//! - `measure` has what all candidates use to count time, work and resources.
//! - Each `with_*` does the work with one library. `frames` has what several of them share.
//! - `one_process` runs both ends of bare quiche together, for `./run bench scale`.

mod candidates;
mod frames;
mod measure;
mod one_process;
mod run;
mod with_nats;
mod with_nodosum;
mod with_quiche;
mod with_quinn;
mod workloads;

use std::{fs, path::Path, process::ExitCode, time::Duration};

use kit::report::{Comparison, Machine, Runs, ratio_chart};

use self::workloads::Workload;
pub(crate) use self::{
    candidates::Candidate,
    one_process::measure_quiche,
    run::{Job, Side, run_observed},
    with_nodosum::{APP, HANDLER_THREADS, wait_beside_a_loop},
    workloads::{CHUNK_BYTES, PING_PONG, SMALL_BYTES},
};
use crate::{
    Result,
    certificates::Certificates,
    options::{Argument, Choice, Options, in_standard_order, run_command},
    outcome::{record, report_to_parent},
    process::{CLIENT, SERVE},
    progress::Progress,
    sockets,
};

const USAGE: &str = "\
usage: ./run bench peers [OPTIONS]

  --workload NAME   one of the workloads below; may be repeated (default: all)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --runs N          runs of each candidate in each workload (default: 5)
  --seconds S       how long a run counts, after its warm-up (default: 3)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg FILE        draw the ratios

./run bench cost counts what a blocking request takes, in instructions and system calls.
./run bench load offers a service more requests than it can answer.
./run bench paths measures on paths with delay, a bottleneck and loss.
./run bench scale sets nodosum beside bare quiche on 1 to 1,024 connections.

example: ./run bench peers --workload bulk_1350 --workload pingpong_64 --svg peers.svg
";

pub(crate) fn main(words: &[String]) -> ExitCode {
    match words.split_first() {
        Some((role, rest)) if role == SERVE => report_to_parent(run::server_main(rest)),
        Some((role, rest)) if role == CLIENT => report_to_parent(run::client_main(rest)),
        _ => {
            let usage = format!("{USAGE}{}{}", Workload::help(), Candidate::help());
            run_command(words, &usage, Benchmark::parse, Benchmark::run)
        }
    }
}

struct Benchmark {
    workloads: Vec<Workload>,
    candidates: Vec<Candidate>,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut workloads = Vec::new();
        let mut candidates = Vec::new();
        let mut options = Options::new(5, Duration::from_secs(3));
        for argument in Argument::split(words) {
            match argument.option {
                "--workload" => workloads.push(argument.choice()?),
                "--candidate" => candidates.push(argument.choice()?),
                _ => options.set(&argument)?,
            }
        }

        Ok(Self {
            workloads: in_standard_order(&workloads),
            candidates: in_standard_order(&candidates),
            options,
        })
    }

    fn run(&self) -> Result<()> {
        let certificates = Certificates::create()?;
        let offloads = format!("{} ({})", sockets::offloads()?, with_nodosum::offloads());
        let machine = Machine::detect().with("offloads", offloads);
        print!("{}", machine.render("peers", self.options.format));

        let mut progress = Progress::new(self.runs_per_round(), self.options.runs);
        let mut comparisons = Vec::new();
        for &workload in &self.workloads {
            let comparison = self.compare(workload, &certificates.dir, &mut progress);
            progress.clear();
            print!("{}", comparison.render(self.options.format));
            comparisons.push(comparison);
        }

        if let Some(file) = &self.options.svg {
            fs::write(file, ratio_chart(&comparisons, &machine).svg())?;
        }
        if comparisons.iter().any(Comparison::has_failures) {
            return Err("some runs failed; see above".into());
        }
        Ok(())
    }

    fn runs_per_round(&self) -> usize {
        let mut runs = 0;
        for workload in &self.workloads {
            for candidate in &self.candidates {
                if candidate.why_unsupported(workload.work).is_none() {
                    runs += 1;
                }
            }
        }
        runs
    }

    fn compare(&self, workload: Workload, dir: &Path, progress: &mut Progress) -> Comparison {
        let mut results = Vec::new();
        for candidate in &self.candidates {
            results.push(match candidate.why_unsupported(workload.work) {
                Some(why) => Runs::unsupported(candidate.name(), why),
                None => Runs::new(candidate.name()),
            });
        }

        for round in 1..=self.options.runs {
            for (&candidate, runs) in self.candidates.iter().zip(&mut results) {
                if runs.why_unsupported().is_some() {
                    continue;
                }
                progress.start_run(workload.name, candidate.name(), round);
                let job = Job {
                    candidate,
                    workload,
                    duration: self.options.duration,
                    dir: dir.to_owned(),
                };
                record(runs, run::run(&job));
            }
        }

        Comparison {
            workload: workload.name,
            about: workload.about,
            unit: workload.work.unit(),
            per: workload.work.unit_of_work(),
            candidates: results,
        }
    }
}
