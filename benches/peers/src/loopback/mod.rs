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

use std::{fs, process::ExitCode, time::Duration};

use kit::report::{Comparison, Machine, Runs, ratio_chart};

pub(crate) use self::{
    candidates::Candidate,
    one_process::measure_quiche,
    run::{Job, Side, run_observed},
    with_nodosum::{APP, HANDLER_THREADS, wait_beside_a_loop},
    workloads::{CHUNK_BYTES, PING_PONG, SMALL_BYTES, Workload},
};
use crate::{
    Result,
    options::{Argument, Choice, Options, in_standard_order, run_command},
    outcome::report_to_parent,
    process::{CLIENT, SERVE},
    rounds::Rounds,
    sockets,
};

const USAGE: &str = "\
usage: ./run bench peers [OPTIONS]

  --workload NAME   one of the workloads below; may be repeated (default: all)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --against COMMIT  add the candidate `earlier`: nodosum as it was in this commit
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
        let offloads = format!("{} ({})", sockets::offloads()?, with_nodosum::offloads());
        let machine = Machine::detect().with("offloads", offloads);
        print!("{}", machine.render("peers", self.options.format));

        let mut rounds = Rounds::new(&self.options, self.runs_per_round())?;
        let mut comparisons = Vec::new();
        for &workload in &self.workloads {
            let comparison = self.compare(workload, &mut rounds)?;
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
        self.workloads
            .iter()
            .map(|workload| self.options.runs_per_round(&self.able_to(*workload)))
            .sum()
    }

    fn able_to(&self, workload: Workload) -> Vec<Candidate> {
        self.candidates
            .iter()
            .filter(|candidate| candidate.why_unsupported(workload.work).is_none())
            .copied()
            .collect()
    }

    fn compare(&self, workload: Workload, rounds: &mut Rounds<'_>) -> Result<Comparison> {
        let mut results = play(rounds, workload, &self.able_to(workload))?;
        for candidate in &self.candidates {
            if let Some(why) = candidate.why_unsupported(workload.work) {
                results.push(Runs::unsupported(candidate.name(), why));
            }
        }

        Ok(Comparison {
            workload: workload.name,
            about: workload.about,
            unit: workload.work.unit(),
            per: workload.work.unit_of_work(),
            candidates: results,
        })
    }
}

pub(crate) fn play(
    rounds: &mut Rounds<'_>,
    workload: Workload,
    candidates: &[Candidate],
) -> Result<Vec<Runs>> {
    rounds.play(workload.name, candidates, |run| {
        let job = Job {
            candidate: run.candidate,
            workload,
            duration: run.duration,
            dir: run.dir.to_owned(),
        };
        Ok(run::run(run.program, &job))
    })
}
