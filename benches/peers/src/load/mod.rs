//! Offers a service requests at a fixed rate, up to many times what it can answer:
//! `./run bench load`.
//!
//! In each round, a first run measures each candidate's *capacity*: how many requests it answers in
//! a second. Each further run offers a multiple of that capacity, the *load*. Every run has new
//! processes, so it inherits no backlog.
//!
//! - `plan` lists the candidates and settings, and `results` shows what they achieve.
//! - `run` starts a server, which runs the `service`, and a client, which runs the `generator`.
//! - Each `with_*` carries the requests with one candidate.

mod generator;
mod plan;
mod results;
mod run;
mod service;
mod with_nats;
mod with_nodosum;

use std::{fs, path::Path, process::ExitCode, time::Duration};

use kit::report::Machine;

use self::{
    generator::CAPACITY,
    plan::{Candidate, Handler, Job, Offer, Requests, Times},
    results::Curve,
};
use crate::{
    Result,
    certificates::Certificates,
    nats,
    options::{Argument, Choice as _, Options, in_standard_order, run_command},
    outcome::{record, report_to_parent},
    process::{CLIENT, SERVE},
    progress::Progress,
};

const USAGE: &str = "\
usage: ./run bench load [OPTIONS]

  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --handler NAME    one of the handlers below; may be repeated (default: all)
  --load X          offer X times the capacity; may be repeated (default: 0.5, 0.9, 1.2, 2, 10)
  --bytes N         the payload of a request; a reply has 8 bytes (default: 100)
  --times NAME      one of the distributions of handler times below (default: equal)
  --handler-ms N    the mean handler time (default: 10)
  --timeout-ms N    the timeout of a request (default: 250)
  --runs N          rounds, of which the results show median and range (default: 1)
  --seconds S       how long a run counts, after its warm-up (default: 2.5)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg DIRECTORY   draw load_answers_HANDLER.svg and load_latency_HANDLER.svg

Each round measures the capacity of each candidate first. With the defaults, it takes about 100 s.
Timeout and latency count from the time for which a request was scheduled. The columns are:

  in time   answers that came within the timeout; p50 and p99 are the latency of these alone
  not run   requests of which the caller learned that they have certainly not run
  timeout   all other requests, which may have run
  lag       how long after its scheduled time a request was sent

example: ./run bench load --handler sleeping --bytes 16000 --times random --runs 3 --svg plots
";

const DEFAULT_LOADS: [f64; 5] = [0.5, 0.9, 1.2, 2.0, 10.0];

pub(crate) fn main(words: &[String]) -> ExitCode {
    match words.split_first() {
        Some((role, rest)) if role == SERVE => report_to_parent(run::server_main(rest)),
        Some((role, rest)) if role == CLIENT => report_to_parent(run::client_main(rest)),
        _ => {
            let usage = [USAGE, &Candidate::help(), &Handler::help(), &Times::help()].concat();
            run_command(words, &usage, Benchmark::parse, Benchmark::run)
        }
    }
}

struct Benchmark {
    candidates: Vec<Candidate>,
    handlers: Vec<Handler>,
    loads: Vec<f64>,
    requests: Requests,
    options: Options,
}

impl Benchmark {
    fn parse(words: &[String]) -> Result<Self> {
        let mut candidates = Vec::new();
        let mut handlers = Vec::new();
        let mut loads = Vec::new();
        let mut requests = Requests::DEFAULT;
        let mut options = Options::new(1, Duration::from_millis(2_500));
        for argument in Argument::split(words) {
            match argument.option {
                "--candidate" => candidates.push(argument.choice()?),
                "--handler" => handlers.push(argument.choice()?),
                "--load" => loads.push(argument.number(0.1..=100.0)?),
                "--bytes" => requests.payload_bytes = argument.number(service::PAYLOAD_BYTES)?,
                "--times" => requests.times = argument.choice()?,
                "--handler-ms" => {
                    requests.handler_time = Duration::from_millis(argument.number(1..=1_000)?)
                }
                "--timeout-ms" => {
                    requests.timeout = Duration::from_millis(argument.number(1..=10_000)?)
                }
                "--against" => return Err("this benchmark takes no earlier commit".into()),
                _ => options.set(&argument)?,
            }
        }

        if loads.is_empty() {
            loads = DEFAULT_LOADS.to_vec();
        }
        loads.sort_by(f64::total_cmp);
        loads.dedup();
        for &load in &loads {
            requests.check_run_time(load, options.duration)?;
        }

        if candidates.is_empty() && nats::version().is_none() {
            eprintln!("NATS does not take part, because nats-server is not installed");
            candidates.push(Candidate::Nodosum);
        }
        Ok(Self {
            candidates: in_standard_order(&candidates),
            handlers: in_standard_order(&handlers),
            loads,
            requests,
            options,
        })
    }

    fn run(&self) -> Result<()> {
        if let Some(dir) = &self.options.svg {
            fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        }
        let certificates = Certificates::create()?;
        print!("{}", self.machine().render("load", self.options.format));

        let runs_per_round = self.handlers.len() * self.candidates.len() * (1 + self.loads.len());
        let mut progress = Progress::new(runs_per_round, self.options.runs);
        let mut failures = 0;
        for &handler in &self.handlers {
            let curves = self.compare(handler, &certificates.dir, &mut progress);
            progress.clear();

            self.report(handler, &curves)?;
            for failure in curves.iter().flat_map(Curve::failures) {
                eprintln!("{failure}");
                failures += 1;
            }
        }

        if failures > 0 {
            return Err("some runs failed; see above".into());
        }
        Ok(())
    }

    fn machine(&self) -> Machine {
        let Options { runs, duration, .. } = self.options;
        let machine = Machine::detect()
            .with("requests", self.requests.to_string())
            .with("runs", format!("{runs} of {duration:?} at each load"));
        if self.candidates.contains(&Candidate::Nats) {
            return machine.with("broker", with_nats::settings());
        }
        machine
    }

    fn compare(&self, handler: Handler, dir: &Path, progress: &mut Progress) -> Vec<Curve> {
        let mut curves: Vec<Curve> = self
            .candidates
            .iter()
            .map(|&candidate| Curve::new(candidate, &self.loads))
            .collect();

        for round in 1..=self.options.runs {
            for curve in &mut curves {
                let job = Job {
                    candidate: curve.candidate,
                    handler,
                    requests: self.requests,
                    round,
                    duration: self.options.duration,
                    dir: dir.to_owned(),
                };
                add_round(curve, &job, progress);
            }
        }
        curves
    }

    fn report(&self, handler: Handler, curves: &[Curve]) -> Result<()> {
        print!("{}", results::render(handler, curves, self.options.format));

        if let Some(dir) = &self.options.svg {
            for plot in results::plots(handler, self.requests, curves) {
                let file = format!("{}_{}.svg", plot.file, handler.name());
                fs::write(dir.join(file), plot.svg())?;
            }
        }
        Ok(())
    }
}

/// Measures the capacity of one candidate, and then offers it each load.
fn add_round(curve: &mut Curve, job: &Job, progress: &mut Progress) {
    let handler = job.handler.name();
    let candidate = job.candidate.name();

    progress.start_run(handler, &format!("capacity of {candidate}"), job.round);
    let result = run::run(job, Offer::ClosedLoop);
    let capacity = result
        .as_ref()
        .ok()
        .and_then(|outcome| outcome.figure(CAPACITY));
    record(&mut curve.capacity, result);
    let Some(capacity) = capacity else {
        return;
    };

    for point in &mut curve.points {
        let load = point.load;
        progress.start_run(handler, &format!("{candidate} at {load}"), job.round);
        record(
            &mut point.runs,
            run::run(job, Offer::OpenLoop { load, capacity }),
        );
    }
}
