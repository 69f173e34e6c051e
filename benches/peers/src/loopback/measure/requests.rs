//! Measures requests and handshakes. They run in *lanes*: threads or tasks that each repeat their work until the run is
//! over.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use super::{Control, Tally, usage::Window};
use crate::{
    Result,
    loopback::Job,
    outcome::Outcome,
    progress::show_phase,
    threads::{join, spawn_small},
};

#[derive(Debug, Clone, Copy)]
enum Phase {
    WarmingUp,
    Counting,
    Over,
}

/// Says whether the measurement is on. A request counts if its reply arrives during the measurement. So some requests
/// from the warm-up count, and about as many are left out at the end.
#[derive(Debug, Clone)]
pub(crate) struct Meter {
    phase: Arc<AtomicU8>,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self {
            phase: Arc::new(AtomicU8::new(Phase::WarmingUp as u8)),
        }
    }

    pub(super) fn is_counting(&self) -> bool {
        self.phase.load(Relaxed) == Phase::Counting as u8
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

    /// Starts a thread that begins and ends the measurement. A separate thread does not depend on how a candidate
    /// schedules its own work.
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
    threads: Vec<JoinHandle<Result<Tally>>>,
    count: usize,
}

impl Lanes {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            meter: Meter::new(),
            threads: Vec::new(),
            count,
        }
    }

    pub(crate) fn spawn(
        &mut self,
        lane: impl FnOnce(&Meter, &mut Tally) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let meter = self.meter.clone();
        let count = self.count;
        self.threads.push(spawn_small(move || {
            let mut tally = Tally::new(count);
            lane(&meter, &mut tally)?;
            Ok(tally)
        })?);
        Ok(())
    }

    /// Warms up, measures, and waits for all threads. Fails if one of them has failed.
    pub(crate) fn measure(self, job: &Job, control: &Control) -> Result<Outcome> {
        let timer = self.meter.start(job, control)?;
        let mut total = Tally::new(self.count);
        for thread in self.threads {
            total.merge(&join(thread)?);
        }
        total.outcome(job, &join(timer)?)
    }
}
