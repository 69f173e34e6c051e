//! Measures requests and handshakes. They run in *lanes*: threads or tasks that each repeat their
//! work until the run is over.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{Control, Tally, Usage, usage::Window};
use crate::{
    Result,
    figures::{IN_FLIGHT, SERVED_CALLERS},
    loopback::Job,
    outcome::Outcome,
    progress::show_phase,
    threads::{join, spawn_small},
    window::{self, Replies, WARM_REPLIES},
};

#[derive(Debug, Clone, Copy)]
enum Phase {
    WarmingUp,
    Counting,
    Over,
}

/// Says whether the measurement is on. A request counts if its reply arrives during the
/// measurement. So some requests from the warm-up count, and about as many are left out at the end.
#[derive(Debug, Clone)]
pub(crate) struct Meter {
    phase: Arc<AtomicU8>,
    /// If set, it decides which requests count, as in `nodosum bench`.
    window: Arc<OnceLock<window::Window>>,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self {
            phase: Arc::new(AtomicU8::new(Phase::WarmingUp as u8)),
            window: Arc::default(),
        }
    }

    /// Returns true if the latency of a reply that has just arrived counts.
    pub(super) fn counts(&self, replies: &mut Replies, latency: Duration) -> bool {
        let Some(window) = self.window.get() else {
            return self.phase.load(Relaxed) == Phase::Counting as u8;
        };
        let now = Instant::now();
        replies.add(window, now - latency, now)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.phase.load(Relaxed) == Phase::Over as u8
    }

    /// Calls `work` until the run is over, and counts how long each call takes.
    pub(crate) fn repeat(
        &self,
        tally: &mut Tally,
        mut work: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        while !self.is_over() {
            let started_at = Instant::now();
            work()?;
            tally.add_reply(self, started_at.elapsed());
        }
        Ok(())
    }

    /// Starts a thread that begins and ends the measurement. A separate thread does not depend on
    /// how a candidate schedules its own work.
    pub(crate) fn start(&self, job: &Job, control: &Control) -> Result<JoinHandle<Result<Window>>> {
        let meter = self.clone();
        let job = job.clone();
        let mut control = control.try_clone()?;
        Ok(thread::spawn(move || {
            let window = meter.time(&job, &mut control);
            // Ends the run even after an error. Otherwise the lanes would never stop.
            meter.enter(Phase::Over);
            window
        }))
    }

    fn time(&self, job: &Job, control: &mut Control) -> Result<Window> {
        show_phase("warming up");
        thread::sleep(job.warm_up());

        let begin = control.begin_window()?;
        self.enter(Phase::Counting);
        thread::sleep(job.duration);
        self.enter(Phase::Over);
        control.end_window(begin)
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Relaxed);
    }
}

/// Lanes that are threads.
pub(crate) struct Lanes {
    meter: Meter,
    /// The lanes wait until this is set. Otherwise the first ones would take the CPU from the
    /// thread that starts the others, whose connections could time out meanwhile.
    start: Arc<OnceLock<()>>,
    threads: Vec<JoinHandle<Result<Tally>>>,
    count: usize,
}

impl Lanes {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            meter: Meter::new(),
            start: Arc::default(),
            threads: Vec::new(),
            count,
        }
    }

    pub(crate) fn spawn(
        &mut self,
        lane: impl FnOnce(&Meter, &mut Tally) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let meter = self.meter.clone();
        let start = Arc::clone(&self.start);
        let count = self.count;
        self.threads.push(spawn_small(move || {
            let mut tally = Tally::new(count);
            start.wait();
            lane(&meter, &mut tally)?;
            Ok(tally)
        })?);
        Ok(())
    }

    /// Warms up, measures, and waits for all threads. Fails if one of them has failed.
    pub(crate) fn measure(self, job: &Job, control: &Control) -> Result<Outcome> {
        self.release();
        let timer = self.meter.start(job, control)?;
        self.join()?.outcome(job, &join(timer)?)
    }

    /// Measures lanes whose server runs in this process too. The warm-up and the figures are those
    /// of `nodosum bench`. `at_start` is what the process had used before it had connections.
    pub(crate) fn measure_in_one_process(
        self,
        duration: Duration,
        at_start: Usage,
    ) -> Result<Outcome> {
        let window = self
            .meter
            .window
            .get_or_init(|| window::Window::new(self.count, WARM_REPLIES));
        self.release();
        show_phase("warming up");
        window.warm_up(duration);

        show_phase("measuring");
        let begin = Usage::of_this_process()?;
        let length = window.open_for(duration);
        // Reads the usage first, because the threads free their memory as soon as the run is over.
        let end = Usage::of_this_process()?;
        self.meter.enter(Phase::Over);

        let connections = self.count as f64;
        let total = self.join()?;
        let requests = total.replies.in_window as f64;
        let cpu_seconds = end.cpu_time.saturating_sub(begin.cpu_time).as_secs_f64();
        let switches = end.context_switches.saturating_sub(begin.context_switches) as f64;
        let added_bytes = end.anonymous_bytes.saturating_sub(at_start.anonymous_bytes) as f64;

        Ok(Outcome::default()
            .with("throughput", requests / length.as_secs_f64())
            .with(IN_FLIGHT, total.replies.in_flight(length))
            .with(SERVED_CALLERS, total.replies.served_callers as f64)
            .with("p50", total.quantile(0.5)?.as_secs_f64())
            .with("p99", total.quantile(0.99)?.as_secs_f64())
            .with("p999", total.quantile(0.999)?.as_secs_f64())
            .with("cpu_per_request", cpu_seconds / requests)
            .with("context_switches_per_request", switches / requests)
            .with("rss", end.rss_bytes as f64)
            .with("rss_per_connection", added_bytes / connections)
            .with("threads", begin.threads as f64))
    }

    fn release(&self) {
        self.start.set(()).expect("lanes are measured once");
    }

    fn join(self) -> Result<Tally> {
        let mut total = Tally::new(self.count);
        for thread in self.threads {
            total.merge(&join(thread)?);
        }
        Ok(total)
    }
}
