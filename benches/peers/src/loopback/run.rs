//! One run: how the parent starts a server and a client, and how these two begin.
//!
//! The server prints `ready ADDRESS` with the address of its control connection. The client gets
//! that address as its first argument, and prints an [`Outcome`].

use std::{
    fmt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::{
    candidates::{self, Candidate},
    measure::{Control, serve_control},
    workloads::{Work, Workload},
};
use crate::{
    Result,
    cpus::{self, pin_to},
    nats,
    options::Choice as _,
    outcome::Outcome,
    process::{CLIENT, Process, RUN_TIMEOUT, SERVE},
    progress::show_phase,
};

/// The description of one run, for its two processes.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) candidate: Candidate,
    pub(crate) workload: Workload,
    /// How long the run counts, after its warm-up.
    pub(crate) duration: Duration,
    /// The directory with the certificates.
    pub(crate) dir: PathBuf,
}

impl Job {
    pub(super) fn work(&self) -> Work {
        self.workload.work
    }

    /// Returns how long buffers and caches may fill before the measurement begins.
    pub(super) fn warm_up(&self) -> Duration {
        (self.duration / 4).clamp(Duration::from_millis(200), Duration::from_secs(1))
    }

    fn arguments(&self) -> [String; 4] {
        [
            self.candidate.name().to_owned(),
            self.workload.name.to_owned(),
            self.duration.as_secs_f64().to_string(),
            self.dir.display().to_string(),
        ]
    }

    fn parse(words: &[String]) -> Result<Self> {
        let [candidate, workload, seconds, dir] = words else {
            return Err("a job wants a candidate, a workload, seconds, a directory".into());
        };
        Ok(Self {
            candidate: Candidate::named(candidate)?,
            workload: Workload::named(workload)?,
            duration: Duration::try_from_secs_f64(seconds.parse()?)?,
            dir: dir.into(),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Server,
    Client,
}

impl Side {
    pub(crate) const BOTH: [Self; 2] = [Self::Server, Self::Client];
}

impl fmt::Display for Side {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Server => "server",
            Self::Client => "client",
        })
    }
}

/// Returns the command line of a program such as `strace`, which then starts the process of one
/// side.
type Observer<'a> = &'a dyn Fn(Side) -> Command;

pub(super) fn run(program: &Path, job: &Job) -> Result<Outcome> {
    run_processes(program, job, None)
}

pub(crate) fn run_observed(program: &Path, job: &Job, observer: Observer<'_>) -> Result<Outcome> {
    run_processes(program, job, Some(observer))
}

fn run_processes(program: &Path, job: &Job, observer: Option<Observer<'_>>) -> Result<Outcome> {
    let deadline = Instant::now() + RUN_TIMEOUT + job.warm_up() + job.duration;
    let _broker = match job.candidate {
        Candidate::Nats => Some(nats::start_broker(&job.dir, deadline)?),
        _ => None,
    };

    let mut server = start(program, Side::Server, &[SERVE], job, observer)?;
    let line = server.first_line(deadline)?;
    let Some(control_addr) = line.strip_prefix("ready ") else {
        return Err(format!("the server did not start: {line}").into());
    };
    let mut client = start(
        program,
        Side::Client,
        &[CLIENT, control_addr],
        job,
        observer,
    )?;
    let outcome = client.outcome(deadline)?;

    // Observers write their counts when they exit. The server exits by itself after its client.
    if observer.is_some() {
        client.wait(deadline)?;
        server.wait(deadline)?;
    }
    Ok(outcome)
}

fn start(
    program: &Path,
    side: Side,
    role: &[&str],
    job: &Job,
    observer: Option<Observer<'_>>,
) -> Result<Process> {
    let mut command = match observer {
        Some(observer) => {
            let mut command = observer(side);
            command.arg(program);
            command
        }
        None => Command::new(program),
    };
    command
        .args(role)
        .args(job.arguments())
        .stdin(Stdio::null());
    Ok(Process::start(&mut command)?)
}

pub(super) fn server_main(words: &[String]) -> Result<()> {
    let job = Job::parse(words)?;
    raise_file_limit()?;
    if job.work().is_pinned()
        && let Some(cores) = Cores::choose()
    {
        pin_to(cores.server)?;
    }

    serve_control(&candidates::start_server(&job)?)
}

pub(super) fn client_main(words: &[String]) -> Result<()> {
    let [control_addr, words @ ..] = words else {
        return Err("a client wants its server's address".into());
    };
    let job = Job::parse(words)?;
    raise_file_limit()?;
    let cores = Cores::choose();
    if job.work().is_pinned()
        && let Some(cores) = cores
    {
        pin_to(cores.client)?;
    }

    show_phase("setting up");
    let mut control = Control::connect(control_addr.parse()?)?;
    let mut outcome = candidates::run_client(&job, &mut control)?;
    if job.work().is_pinned() && cores.is_none() {
        outcome = outcome.note("there is one core only, and both processes on it");
    }
    outcome.print();
    Ok(())
}

pub(super) fn raise_file_limit() -> Result<()> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?)
}

#[derive(Debug, Clone, Copy)]
struct Cores {
    client: usize,
    server: usize,
}

impl Cores {
    /// Returns `None` if there is only one core. Both processes inherit the same set of cores, so
    /// they choose alike.
    fn choose() -> Option<Self> {
        let mut cores = cpus::allowed().ok()?.into_iter();
        Some(Self {
            client: cores.next()?,
            server: cores.next()?,
        })
    }
}
