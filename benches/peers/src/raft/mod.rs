//! Runs the store of `examples/raft` on nodosum and on TLS over TCP: `./run bench raft`.
//!
//! - `plan` lists the candidates and what is measured.
//! - `run` starts three replicas and a client on a switch, each in its own namespace.
//! - `roles` has what these processes do, and `usage` reads what they have used.
//! - Each `with_*` gives them the network of one candidate.

mod plan;
mod roles;
mod run;
mod usage;
mod with_nodosum;
mod with_tls;

use std::{process::ExitCode, time::Duration};

use kit::report::{Machine, Runs};

pub(crate) use self::plan::{COMMIT_RATE, Candidate};
use self::plan::{Job, METRICS};
use crate::{
    Result,
    cpus::Cpus,
    options::{Argument, Choice as _, Options, in_standard_order, run_command},
    outcome::report_to_parent,
    process::{CLIENT, SERVE},
    rounds::Rounds,
    rows::{Row, check_failures, render},
    sockets,
};

const USAGE: &str = "\
usage: ./run bench raft [OPTIONS]

Three replicas of examples/raft keep their logs in memory. Each client thread writes
a small value, waits for the commit, and writes the next.

  --clients N       client threads; may be repeated (default: 1 and 16)
  --cpus STATE      idle or busy; may be repeated (default: both)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --against COMMIT  add the candidate `earlier`: nodosum as it was in this commit
  --runs N          runs of each candidate in each row (default: 5)
  --seconds S       how long a run counts, after a second of warm-up (default: 3)
  -o FORMAT         table, json (one object a line) or markdown (default: table)

It needs root and `ip`. With the defaults, it takes four minutes.

example: ./run bench raft --clients 16 --runs 1
";

const DEFAULT_CLIENTS: [usize; 2] = [1, 16];

/// With `tls`, each client costs a replica one thread and one file descriptor.
const MAX_CLIENTS: usize = 256;

pub(crate) fn main(words: &[String]) -> ExitCode {
    match words.split_first() {
        Some((role, rest)) if role == SERVE => report_to_parent(roles::replica_main(rest)),
        Some((role, rest)) if role == CLIENT => report_to_parent(roles::client_main(rest)),
        _ => {
            let usage = [USAGE, &Cpus::help(), &Candidate::help()].concat();
            run_command(words, &usage, Benchmark::parse, Benchmark::run)
        }
    }
}

struct Benchmark {
    clients: Vec<usize>,
    cpus: Vec<Cpus>,
    candidates: Vec<Candidate>,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut clients = Vec::new();
        let mut cpus = Vec::new();
        let mut candidates = Vec::new();
        let mut options = Options::new(5, Duration::from_secs(3));
        for argument in Argument::split(words) {
            match argument.option {
                "--clients" => clients.push(argument.number(1..=MAX_CLIENTS)?),
                "--cpus" => cpus.push(argument.choice()?),
                "--candidate" => candidates.push(argument.choice()?),
                "--svg" => return Err("this benchmark draws no chart".into()),
                _ => options.set(&argument)?,
            }
        }

        if clients.is_empty() {
            clients = DEFAULT_CLIENTS.to_vec();
        }
        Ok(Self {
            clients,
            cpus: in_standard_order(&cpus),
            candidates: in_standard_order(&candidates),
            options,
        })
    }

    fn run(&self) -> Result<()> {
        let machine = Machine::detect().with("offloads", sockets::offloads()?);
        print!("{}", machine.render("raft", self.options.format));

        let row_count = self.cpus.len() * self.clients.len();
        let runs_per_round = row_count * self.options.runs_per_round(&self.candidates);
        let mut rounds = Rounds::new(&self.options, runs_per_round)?;
        let mut rows = Vec::new();
        for &cpus in &self.cpus {
            for &clients in &self.clients {
                rows.push(Row {
                    conditions: vec![("clients", clients.into()), ("cpus", cpus.name().into())],
                    candidates: play(&mut rounds, clients, cpus, &self.candidates)?,
                });
            }
        }

        for metric in &METRICS {
            print!("{}", render("raft", &rows, metric, self.options.format));
        }
        check_failures(&rows)
    }
}

pub(crate) fn play(
    rounds: &mut Rounds<'_>,
    clients: usize,
    cpus: Cpus,
    candidates: &[Candidate],
) -> Result<Vec<Runs>> {
    let workload = format!("raft_{clients} on {} CPUs", cpus.name());
    rounds.play(&workload, candidates, |run| {
        let job = Job {
            candidate: run.candidate,
            clients,
            duration: run.duration,
            dir: run.dir.to_owned(),
        };
        cpus.during(|| run::run(run.program, &job))
    })
}
