//! Runs the store of `examples/raft` on nodosum and on TLS over TCP: `./run bench raft`.
//!
//! - `plan` lists the candidates and what is measured, and `results` shows it.
//! - `run` starts three replicas and a client on a switch, each in its own namespace.
//! - `roles` has what these processes do, and `usage` reads what they have used.
//! - Each `with_*` gives them the network of one candidate. `tls_link` is one connection of `with_tls`.

mod plan;
mod results;
mod roles;
mod run;
mod tls_link;
mod usage;
mod with_nodosum;
mod with_tls;

use std::{process::ExitCode, time::Duration};

use kit::report::{Machine, Runs};

use self::{
    plan::{Candidate, Job},
    results::Row,
};
use crate::{
    Result,
    certificates::Certificates,
    options::{Argument, Choice as _, Options, in_standard_order, run_command},
    outcome::{record, report_to_parent},
    process::{CLIENT, SERVE},
    progress::Progress,
    sockets,
};

const USAGE: &str = "\
usage: ./run bench raft [OPTIONS]

Three replicas of examples/raft keep their logs in memory. Each client thread writes
a small value, waits for the commit, and writes the next.

  --clients N       client threads; may be repeated (default: 1 and 16)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --runs N          runs of each candidate with each number of clients (default: 5)
  --seconds S       how long a run counts, after a second of warm-up (default: 3)
  -o FORMAT         table, json (one object a line) or markdown (default: table)

It needs root and `ip`. With the defaults, it takes two minutes.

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
            let usage = [USAGE, &Candidate::help()].concat();
            run_command(words, &usage, Benchmark::parse, Benchmark::run)
        }
    }
}

struct Benchmark {
    clients: Vec<usize>,
    candidates: Vec<Candidate>,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut clients = Vec::new();
        let mut candidates = Vec::new();
        let mut options = Options::new(5, Duration::from_secs(3));
        for argument in Argument::split(words) {
            match argument.option {
                "--clients" => clients.push(argument.number(1..=MAX_CLIENTS)?),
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
            candidates: in_standard_order(&candidates),
            options,
        })
    }

    fn run(&self) -> Result<()> {
        let certificates = Certificates::create()?;
        let machine = Machine::detect().with("offloads", sockets::offloads()?);
        print!("{}", machine.render("raft", self.options.format));

        let runs_per_round = self.clients.len() * self.candidates.len();
        let mut progress = Progress::new(runs_per_round, self.options.runs);
        let mut rows = Vec::new();
        for &clients in &self.clients {
            rows.push(self.compare(clients, &certificates, &mut progress)?);
        }
        progress.clear();
        print!("{}", results::render(&rows, self.options.format));

        let failures: Vec<String> = rows.iter().flat_map(Row::failures).collect();
        if !failures.is_empty() {
            return Err(failures.join("\n").into());
        }
        Ok(())
    }

    fn compare(
        &self,
        clients: usize,
        certificates: &Certificates,
        progress: &mut Progress,
    ) -> Result<Row> {
        let mut candidates: Vec<Runs> = self
            .candidates
            .iter()
            .map(|candidate| Runs::new(candidate.name()))
            .collect();

        for round in 1..=self.options.runs {
            for (&candidate, runs) in self.candidates.iter().zip(&mut candidates) {
                let what = format!("{} with {clients} clients", candidate.name());
                progress.start_run("raft", &what, round);
                let job = Job {
                    candidate,
                    clients,
                    duration: self.options.duration,
                    dir: certificates.dir.clone(),
                };
                record(runs, run::run(&job)?);
            }
        }
        Ok(Row {
            clients,
            candidates,
        })
    }
}
