//! A service gets the same batches with and without a trigger. Some time after it, both runs must
//! have the same failures.

use std::time::Duration;

use nodosum::unversioned::Rng;

use super::service::{Call, Ended, Fate, Service};
use crate::{sim::Outcome, worlds::random::Draw as _};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The trigger comes with this batch.
const TRIGGER_BATCH: u32 = 2;

/// Each trigger is over after this time.
const TRIGGER_TIME: Duration = Duration::from_secs(2);

/// How long after that the runs may differ, if the service is idle now and then, and if it never
/// is.
const RECOVERY_WITH_PAUSES: Duration = Duration::from_secs(1);
const RECOVERY_WITHOUT_PAUSES: Duration = Duration::from_secs(16);

/// The runs are compared for this long.
const COMPARED: Duration = Duration::from_secs(5);

/// The failures of the runs may differ by one in so many requests.
const TOLERANCE: usize = 100;

#[derive(Debug, Clone, Copy)]
enum Trigger {
    /// A batch is four times as large.
    Burst,
    /// All handlers hang for longer than the timeout.
    Stall,
    /// All requests fail for a while, as if a database were down.
    Errors,
}

/// Batches that come more often than they time out, and that the service can answer.
#[derive(Debug)]
struct Workload {
    threads: u32,
    period: Duration,
    size: u32,
    work: Duration,
    /// The first request of each batch takes this long.
    first_work: Duration,
    bytes: usize,
    /// Single requests of the same caller come between the batches.
    has_trickle: bool,
    /// One more thread works on a request that lasts throughout.
    is_never_idle: bool,
}

pub(super) fn service_recovers(rng: &mut Rng, outcome: &mut Outcome) {
    let workload = Workload::draw(rng);
    let trigger = rng.pick(&[Trigger::Burst, Trigger::Stall, Trigger::Errors]);
    let recovery = if workload.is_never_idle {
        RECOVERY_WITHOUT_PAUSES
    } else {
        RECOVERY_WITH_PAUSES
    };
    let from = workload.period * TRIGGER_BATCH + TRIGGER_TIME + recovery;

    let mut calm = workload.play(None, from + COMPARED, outcome);
    let mut troubled = workload.play(Some(trigger), from + COMPARED, outcome);
    if failures(&troubled) > failures(&calm) {
        outcome.tally.count("trigger cost requests");
    }

    calm.retain(|it| it.call.at >= from);
    troubled.retain(|it| it.call.at >= from);
    if failures(&troubled).abs_diff(failures(&calm)) > calm.len() / TOLERANCE {
        outcome.violate(format!(
            "{} of {} requests fail long after {trigger:?}, and {} without it: {workload:?}",
            failures(&troubled),
            calm.len(),
            failures(&calm),
        ));
    }
}

fn failures(ended: &[Ended]) -> usize {
    ended.iter().filter(|it| it.fate != Fate::InTime).count()
}

impl Workload {
    fn draw(rng: &mut Rng) -> Self {
        let threads = rng.pick(&[2, 4, 8]);
        let period = rng.millis(750..980);
        let work = rng.millis(10..40);
        let first_work = if rng.one_in(2) {
            work
        } else {
            rng.millis(200..400)
        };

        let batch_time = period * rng.within(60..88) as u32 / 100;
        let size = (batch_time * threads - first_work).div_duration_f64(work) as u32;
        Self {
            threads,
            period,
            size,
            work,
            first_work,
            bytes: rng.pick(&[100, 16_000]),
            has_trickle: rng.one_in(2),
            is_never_idle: rng.one_in(2),
        }
    }

    fn play(&self, trigger: Option<Trigger>, end: Duration, outcome: &mut Outcome) -> Vec<Ended> {
        let mut service = Service::new(self.threads as usize + usize::from(self.is_never_idle));
        if self.is_never_idle {
            service.call(Call {
                timeout: 3 * end,
                ..Call::new("report", Duration::ZERO, 2 * end)
            });
        }

        let batches = end.div_duration_f64(self.period) as u32;
        for batch in 0..=batches {
            let at = self.period * batch;
            let mut calls = self.batch(at);
            match trigger {
                Some(Trigger::Burst) if batch == TRIGGER_BATCH => {
                    for _ in 0..3 {
                        calls.extend(self.batch(at));
                    }
                }
                Some(Trigger::Stall) if batch == TRIGGER_BATCH => {
                    for call in &mut calls[..self.threads as usize] {
                        call.work = TIMEOUT * 3 / 2;
                    }
                }
                Some(Trigger::Errors) if (TRIGGER_BATCH..TRIGGER_BATCH + 2).contains(&batch) => {
                    for call in &mut calls {
                        call.fails = true;
                    }
                }
                Some(_) | None => {}
            }

            for call in calls {
                service.call(call);
            }
        }

        if self.has_trickle {
            for i in 0..10 * batches {
                service.call(Call::new("n1", self.period * i / 10, self.work / 10));
            }
        }
        service.run(outcome)
    }

    fn batch(&self, at: Duration) -> Vec<Call> {
        let usual = Call {
            bytes: self.bytes,
            ..Call::new("n1", at, self.work)
        };
        let mut calls = vec![usual; self.size as usize];
        calls[0].work = self.first_work;
        calls
    }
}
