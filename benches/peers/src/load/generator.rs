//! Sends the requests of a run, and counts what becomes of them.
//!
//! The open loop schedules requests at equal intervals. Timeout and latency count from the
//! scheduled time, so a sender that falls behind hides no waiting. It skips nothing, and reports
//! its lag. The results cover the requests that are scheduled in the measured time. The load
//! continues for one more timeout, so that the last of them get no easier time.

use std::{
    ops::Range,
    sync::mpsc::{Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;

use super::{
    plan::{Job, Requests, Times},
    service,
};
use crate::{Result, loopback::HANDLER_THREADS, outcome::Outcome};

// The names of the results.
pub(super) const CAPACITY: &str = "capacity_per_s";
pub(super) const OFFERED: &str = "offered_per_s";
pub(super) const IN_TIME: &str = "in_time_to_capacity";
pub(super) const NOT_RUN: &str = "not_run_percent";
pub(super) const TIMED_OUT: &str = "timeout_percent";
pub(super) const LATENCY_P50: &str = "p50_ms";
pub(super) const LATENCY_P99: &str = "p99_ms";
pub(super) const LAG_P99: &str = "lag_p99_ms";
/// The share of the requests whose lag is above a tenth of the timeout.
pub(super) const SENT_LATE: &str = "sent_late_percent";

/// The client of one candidate.
pub(super) trait Caller {
    /// Sends a request without waiting for its reply. It causes at most one [`Completion`].
    fn send(&mut self, number: usize, payload: &[u8], timeout: Duration) -> Result<()>;
}

pub(super) struct Completion {
    number: usize,
    status: Status,
    completed_at: Instant,
}

pub(super) enum Status {
    Answered,
    /// The request has certainly not run.
    NotRun(String),
    TimedOut,
    /// Overload does not explain this error, so the run fails.
    Failed(String),
}

pub(super) fn complete(completions: &Sender<Completion>, number: usize, status: Status) {
    // An error only means that the run is over.
    let _ = completions.send(Completion {
        number,
        status,
        completed_at: Instant::now(),
    });
}

/// With this many requests in flight, a handler thread always finds its next one waiting.
const IN_FLIGHT: usize = 4 * HANDLER_THREADS;

/// No request of the closed loop comes near this timeout, so none is refused.
const CLOSED_LOOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures how many requests the service answers in a second when its threads are never idle.
///
/// All requests take the mean handler time. A sample of random times would only add its error to
/// every load.
pub(super) fn measure_capacity(
    job: &Job,
    caller: &mut dyn Caller,
    completions: &Receiver<Completion>,
) -> Result<Outcome> {
    let request = service::request(0, job.requests.handler_time, job.requests.payload_bytes);
    for _ in 0..IN_FLIGHT {
        caller.send(0, &request, CLOSED_LOOP_TIMEOUT)?;
    }

    // The threads finish at about the same time, so the measurement begins and ends after a whole
    // batch.
    let started_at = run_batch(&request, caller, completions)?;
    let mut elapsed = Duration::ZERO;
    let mut answers = 0;
    while elapsed < job.duration {
        elapsed = run_batch(&request, caller, completions)? - started_at;
        answers += IN_FLIGHT;
    }
    Ok(Outcome::default().with(CAPACITY, answers as f64 / elapsed.as_secs_f64()))
}

/// Waits for [`IN_FLIGHT`] replies, and sends a request after each. Returns the time of the last
/// reply.
fn run_batch(
    request: &[u8],
    caller: &mut dyn Caller,
    completions: &Receiver<Completion>,
) -> Result<Instant> {
    let mut answered_at = Instant::now();
    for _ in 0..IN_FLIGHT {
        let completion = completions.recv_timeout(CLOSED_LOOP_TIMEOUT)?;
        match completion.status {
            Status::Answered => answered_at = completion.completed_at,
            Status::NotRun(why) | Status::Failed(why) => return Err(why.into()),
            Status::TimedOut => return Err("a request timed out".into()),
        }
        caller.send(0, request, CLOSED_LOOP_TIMEOUT)?;
    }
    Ok(answered_at)
}

/// A caller may learn only just after the deadline that its request has not run. The run lasts this
/// much longer.
const GRACE: Duration = Duration::from_millis(50);

/// Sends `load * capacity` requests in a second, whatever comes back.
pub(super) fn offer_load(
    job: &Job,
    load: f64,
    capacity: f64,
    caller: &mut dyn Caller,
    completions: &Receiver<Completion>,
) -> Result<Outcome> {
    let requests = job.requests;
    let schedule = Schedule {
        started_at: Instant::now(),
        rate: load * capacity,
    };
    let first = schedule.requests_in(requests.warm_up(load));
    let measured = first..first + schedule.requests_in(job.duration);
    let total = measured.end + schedule.requests_in(requests.timeout + GRACE);

    let mut rng = Rng::new(job.round as u64);
    let mut lags = Vec::with_capacity(measured.len());
    for number in 0..total {
        let handler_time = draw_handler_time(requests, &mut rng);
        let request = service::request(number, handler_time, requests.payload_bytes);
        let scheduled_at = schedule.time_of(number);
        thread::sleep(scheduled_at.saturating_duration_since(Instant::now()));

        let lag = scheduled_at.elapsed();
        caller.send(number, &request, requests.timeout.saturating_sub(lag))?;
        if measured.contains(&number) {
            lags.push(lag);
        }
    }

    let tally = Tally::of(completions, &schedule, &measured, requests.timeout)?;
    let offered = measured.len();
    let in_time = tally.latencies.len();
    let sent_late = lags
        .iter()
        .filter(|lag| **lag > requests.timeout / 10)
        .count();
    let mut outcome = Outcome::default()
        .with(OFFERED, schedule.rate)
        .with(IN_TIME, load * in_time as f64 / offered as f64)
        .with(NOT_RUN, percent(tally.not_run, offered))
        .with(
            TIMED_OUT,
            percent(offered - in_time - tally.not_run, offered),
        )
        .with(SENT_LATE, percent(sent_late, offered))
        .with(LAG_P99, percentile_ms(&lags, 99));
    if in_time > 0 {
        outcome = outcome
            .with(LATENCY_P50, percentile_ms(&tally.latencies, 50))
            .with(LATENCY_P99, percentile_ms(&tally.latencies, 99));
    }
    Ok(outcome)
}

struct Schedule {
    started_at: Instant,
    /// Requests in a second.
    rate: f64,
}

impl Schedule {
    fn time_of(&self, number: usize) -> Instant {
        self.started_at + Duration::from_secs_f64(number as f64 / self.rate)
    }

    fn requests_in(&self, duration: Duration) -> usize {
        (duration.as_secs_f64() * self.rate).ceil() as usize
    }
}

fn draw_handler_time(requests: Requests, rng: &mut Rng) -> Duration {
    match requests.times {
        Times::Equal => requests.handler_time,
        Times::Random => {
            const STEPS: u64 = 1 << 53;
            // This is never 0, which has no logarithm.
            let uniform = (rng.below(STEPS) + 1) as f64 / STEPS as f64;
            requests.handler_time.mul_f64(uniform.recip().ln())
        }
    }
}

/// What has become of the measured requests. Those that are missing here have timed out.
#[derive(Default)]
struct Tally {
    /// The latency of each answer in time.
    latencies: Vec<Duration>,
    not_run: usize,
}

impl Tally {
    fn of(
        completions: &Receiver<Completion>,
        schedule: &Schedule,
        measured: &Range<usize>,
        timeout: Duration,
    ) -> Result<Self> {
        let mut tally = Self::default();
        for completion in completions.try_iter() {
            let is_measured = measured.contains(&completion.number);
            let latency = completion.completed_at - schedule.time_of(completion.number);
            match completion.status {
                Status::Answered if is_measured && latency <= timeout => {
                    tally.latencies.push(latency)
                }
                Status::NotRun(_) if is_measured => tally.not_run += 1,
                Status::Answered | Status::NotRun(_) | Status::TimedOut => {}
                Status::Failed(why) => return Err(why.into()),
            }
        }
        Ok(tally)
    }
}

fn percent(part: usize, whole: usize) -> f64 {
    100.0 * part as f64 / whole as f64
}

/// Returns the percentile by nearest rank. There must be at least one time.
fn percentile_ms(times: &[Duration], percentile: usize) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percentile).div_ceil(100);
    sorted[rank - 1].as_secs_f64() * 1e3
}
