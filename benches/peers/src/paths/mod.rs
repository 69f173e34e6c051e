//! Compares nodosum with TLS over TCP, plain TCP and quinn on a switch, and on paths with delay and loss: `./run bench paths`.
//!
//! - `plan` lists the paths, workloads and candidates, and `results` shows what they achieve.
//! - `run` starts a server and a client, each as a `host` in its own namespace. A `switch` or a `line` joins them.
//! - `workloads` has what these two do, and each `with_*` does it with one candidate.

mod byte_streams;
pub(crate) mod host;
mod line;
mod plan;
mod results;
mod run;
pub(crate) mod switch;
mod with_nodosum;
mod with_quinn;
mod with_tcp;
mod with_tls;
mod workloads;

use std::{fs, process::ExitCode, time::Duration};

use kit::report::{Machine, Runs};

use self::{
    plan::{Candidate, Job, Path, Workload},
    results::Row,
};
use crate::{
    Result,
    certificates::Certificates,
    options::{Argument, Choice, Options, run_command},
    outcome::{record, report_to_parent},
    process::{CLIENT, SERVE},
    progress::Progress,
    sockets,
};

const USAGE: &str = "\
usage: ./run bench paths [OPTIONS]

  --path NAME       one of the paths below; may be repeated (default: all)
  --workload NAME   one of the workloads below; may be repeated (default: all)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --runs N          runs of each candidate on each path (default: 3)
  --seconds S       how long a run counts, after a second of warm-up (default: 5)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg FILE        draw the rates of the workload `stream`

It needs root, /dev/net/tun, `ip` and `tc`. With the defaults, it takes about 45 minutes.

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
        let certificates = Certificates::create()?;
        let machine = Machine::detect()
            .with("offloads", sockets::offloads()?)
            .with("tcp_congestion_control", with_tcp::congestion_control());
        print!("{}", machine.render("paths", self.options.format));

        let runs_per_round = self.workloads.len() * self.paths.len() * self.candidates.len();
        let mut progress = Progress::new(runs_per_round, self.options.runs);
        let mut failures = 0;
        for &workload in &self.workloads {
            let mut rows = Vec::new();
            for &path in &self.paths {
                rows.push(self.compare(workload, path, &certificates, &mut progress)?);
            }
            progress.clear();

            self.report(workload, &rows)?;
            for failure in rows.iter().flat_map(Row::failures) {
                eprintln!("{failure}");
                failures += 1;
            }
        }

        if failures > 0 {
            return Err("some runs failed; see above".into());
        }
        Ok(())
    }

    fn compare(
        &self,
        workload: Workload,
        path: Path,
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
                let what = format!("{} on {}", candidate.name(), path.name);
                progress.start_run(workload.name(), &what, round);
                let job = Job {
                    candidate,
                    workload,
                    duration: self.options.duration,
                    dir: certificates.dir.clone(),
                };
                record(runs, run::run(path, &job)?);
            }
        }
        Ok(Row { path, candidates })
    }

    fn report(&self, workload: Workload, rows: &[Row]) -> Result<()> {
        let Options {
            runs,
            duration,
            format,
            svg,
        } = &self.options;
        for metric in workload.metrics() {
            print!("{}", results::render(rows, metric, *format));
        }

        if let (Workload::Stream, Some(file)) = (workload, svg) {
            let congestion_control = with_tcp::congestion_control();
            let conditions =
                format!("{runs} runs of {duration:?} each. TCP uses {congestion_control}.");
            fs::write(file, results::utilization_chart(rows, conditions).svg())?;
        }
        Ok(())
    }
}

fn or_all<C: Choice>(chosen: Vec<C>) -> Vec<C> {
    if chosen.is_empty() {
        return C::ALL.to_vec();
    }
    chosen
}
