//! What can run, and how the parent describes a run to its two processes.

use std::{fmt, path::PathBuf, time::Duration};

use crate::{Result, loopback::HANDLER_THREADS, options::Choice};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Candidate {
    Nodosum,
    Nats,
}

impl Choice for Candidate {
    const KIND: &'static str = "candidate";
    const ALL: &'static [Self] = &[Self::Nodosum, Self::Nats];

    fn name(self) -> &'static str {
        match self {
            Self::Nodosum => "nodosum",
            Self::Nats => "nats",
        }
    }

    fn about(self) -> String {
        let about = match self {
            Self::Nodosum => "try_request_then and on_request, with the default settings",
            Self::Nats => "core NATS with a queue group, through nats-server",
        };
        about.to_owned()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handler {
    Sleeping,
    Computing,
}

impl Choice for Handler {
    const KIND: &'static str = "handler";
    const ALL: &'static [Self] = &[Self::Sleeping, Self::Computing];

    fn name(self) -> &'static str {
        match self {
            Self::Sleeping => "sleeping",
            Self::Computing => "computing",
        }
    }

    fn about(self) -> String {
        let about = match self {
            Self::Sleeping => "sleeps for the handler time, as if it waited for a database",
            Self::Computing => "uses the handler time as CPU time, on the cores of the caller",
        };
        about.to_owned()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Times {
    Equal,
    Random,
}

impl Choice for Times {
    const KIND: &'static str = "distribution";
    const ALL: &'static [Self] = &[Self::Equal, Self::Random];

    fn name(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Random => "random",
        }
    }

    fn about(self) -> String {
        let about = match self {
            Self::Equal => "every request takes the mean time",
            Self::Random => "exponential, with the number of the round as the seed",
        };
        about.to_owned()
    }
}

/// What the requests of all runs have in common.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requests {
    pub(super) payload_bytes: usize,
    pub(super) times: Times,
    /// The mean time that a handler spends on a request.
    pub(super) handler_time: Duration,
    pub(super) timeout: Duration,
}

/// Longer runs are refused. The NATS connections that only publish do not answer the broker's
/// pings, so it may close them after four minutes.
pub(super) const MAX_RUN_TIME: Duration = Duration::from_secs(200);

impl Requests {
    pub(super) const DEFAULT: Self = Self {
        payload_bytes: 100,
        times: Times::Equal,
        handler_time: Duration::from_millis(10),
        timeout: Duration::from_millis(250),
    };

    /// Returns how long the queue may fill before the measurement begins.
    ///
    /// Under overload, the wait in a FIFO queue grows by `load - 1` seconds in each second. Until
    /// it reaches the timeout, every service looks healthy. The warm-up lasts twice that long, and
    /// at least four timeouts.
    pub(super) fn warm_up(self, load: f64) -> Duration {
        let shortest = 4 * self.timeout;
        if load <= 1.0 {
            return shortest;
        }
        let time_to_fill = self.timeout.div_f64(load - 1.0);
        shortest.max(2 * time_to_fill)
    }

    pub(super) fn check_run_time(self, load: f64, duration: Duration) -> Result<()> {
        let warm_up = self.warm_up(load);
        if warm_up + duration > MAX_RUN_TIME {
            return Err(format!(
                "a run may take {MAX_RUN_TIME:?}, but load {load} needs a warm-up of {warm_up:.0?} and counts for \
                 {duration:?}; lower --seconds or --timeout-ms, or choose a load further from 1"
            ).into());
        }
        Ok(())
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} bytes, {HANDLER_THREADS} threads, {} times of {:?}, timeout {:?}",
            self.payload_bytes,
            self.times.name(),
            self.handler_time,
            self.timeout
        )
    }
}

/// The description of one candidate's runs in one round.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) candidate: Candidate,
    pub(super) handler: Handler,
    pub(super) requests: Requests,
    /// Seeds the random handler times, so all candidates of a round get the same.
    pub(super) round: usize,
    /// How long a run counts, after its warm-up.
    pub(super) duration: Duration,
    /// The directory with the certificates.
    pub(super) dir: PathBuf,
}

impl Job {
    pub(super) fn arguments(&self) -> [String; 9] {
        [
            self.candidate.name().to_owned(),
            self.handler.name().to_owned(),
            self.requests.payload_bytes.to_string(),
            self.requests.times.name().to_owned(),
            self.requests.handler_time.as_millis().to_string(),
            self.requests.timeout.as_millis().to_string(),
            self.round.to_string(),
            self.duration.as_secs_f64().to_string(),
            self.dir.display().to_string(),
        ]
    }

    pub(super) fn parse(words: &[String]) -> Result<Self> {
        let [
            candidate,
            handler,
            bytes,
            times,
            handler_ms,
            timeout_ms,
            round,
            seconds,
            dir,
        ] = words
        else {
            return Err(format!("not a job: {words:?}").into());
        };

        Ok(Self {
            candidate: Candidate::named(candidate)?,
            handler: Handler::named(handler)?,
            requests: Requests {
                payload_bytes: bytes.parse()?,
                times: Times::named(times)?,
                handler_time: Duration::from_millis(handler_ms.parse()?),
                timeout: Duration::from_millis(timeout_ms.parse()?),
            },
            round: round.parse()?,
            duration: Duration::try_from_secs_f64(seconds.parse()?)?,
            dir: dir.into(),
        })
    }
}

/// When the client sends a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Offer {
    /// After each reply. This measures the capacity.
    ClosedLoop,
    /// `load * capacity` times in a second, whatever comes back.
    OpenLoop { load: f64, capacity: f64 },
}

impl Offer {
    pub(super) fn argument(self) -> String {
        match self {
            Self::ClosedLoop => "closed".to_owned(),
            Self::OpenLoop { load, capacity } => format!("{load}x{capacity}"),
        }
    }

    pub(super) fn parse(word: &str) -> Result<Self> {
        if word == "closed" {
            return Ok(Self::ClosedLoop);
        }
        let (load, capacity) = word.split_once('x').ok_or("not an offer")?;
        Ok(Self::OpenLoop {
            load: load.parse()?,
            capacity: capacity.parse()?,
        })
    }
}
