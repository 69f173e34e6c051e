//! What callers do to a service, and what the service owes them.

use std::{ops::Range, time::Duration};

use nodosum::unversioned::{Rng, schedule::Rejection};

use super::service::{Call, Ended, Event, Fate, Service};
use crate::{nodes::id, sim::Outcome, worlds::random::Draw as _};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The share of its capacity that an overloaded service must answer in time.
const MIN_GOODPUT: f64 = 0.9;

/// The same if the only evidence is a series of errors or withdrawals, which the service needs
/// again and again.
const MIN_HIDDEN_GOODPUT: f64 = 0.8;

fn require_in_time(ended: &[Ended], caller: &str, outcome: &mut Outcome) {
    let failed = ended.iter().find(|it| {
        it.call.caller.as_str() == caller && it.call.patience.is_none() && it.fate != Fate::InTime
    });
    if let Some(failed) = failed {
        outcome.violate(format!("{failed:?}"));
    }
}

/// Returns the share of the handlers' time that has gone to replies in time.
fn goodput(ended: &[Ended], measured: &Range<Duration>, threads: u32) -> f64 {
    let useful: Duration = ended
        .iter()
        .filter(|it| it.fate == Fate::InTime && measured.contains(&it.at))
        .map(|it| it.call.work)
        .sum();
    useful.div_duration_f64((measured.end - measured.start) * threads)
}

/// The handlers spend their time on replies that arrive. Afterwards, a batch that only just fits is
/// served again.
pub(super) fn steady_overload(rng: &mut Rng, outcome: &mut Outcome) {
    let threads = rng.pick(&[2, 4, 8]);
    let load = rng.pick(&[1.2, 2.0, 10.0]);
    let bytes = rng.pick(&[100, 16_000, 2_000_000]);
    let callers = rng.pick(&[1, 3, 20]);
    let is_random = rng.one_in(2);
    let work = rng.millis(if is_random { 20..70 } else { 20..300 });
    let mut service = Service::new(threads as usize);
    service.round_trip = rng.pick(&[0, 2, 150]) * MILLISECOND;

    let measured = 10 * SECOND..30 * SECOND;
    let mut at = Duration::ZERO;
    while at < measured.end {
        let caller = format!("n{}", rng.below(callers));
        let drawn = if is_random {
            rng.exponential(work)
        } else {
            work
        };
        service.call(Call {
            bytes,
            ..Call::new(&caller, at, drawn)
        });
        at += (work / threads).div_f64(load);
    }

    let rounds = (SECOND - service.round_trip).div_duration_f64(work) as u32;
    for _ in 0..rounds * threads {
        service.call(Call::new("batch", measured.end + 3 * SECOND, work));
    }

    let ended = service.run(outcome);
    let goodput = goodput(&ended, &measured, threads);
    if goodput < MIN_GOODPUT {
        outcome.violate(format!(
            "a goodput of {goodput:.2} at a load of {load}, with {threads} threads, {callers} callers, \
             {bytes} bytes and {work:?} (random: {is_random})"
        ));
    }
    require_in_time(&ended, "batch", outcome);
}

/// No reply is ever late, because the handlers give up before the deadline, or the callers do.
pub(super) fn hidden_overload(rng: &mut Rng, outcome: &mut Outcome) {
    let threads = rng.pick(&[4, 8]);
    let load = rng.pick(&[1.2, 2.0, 10.0]);
    let callers = rng.pick(&[1, 3]);
    let mut usual = Call::new("n1", Duration::ZERO, rng.millis(40..100));
    if rng.one_in(2) {
        usual.margin = Some(rng.millis(20..300));
    } else {
        usual.timeout = rng.pick(&[2, 10]) * SECOND;
        usual.patience = Some(rng.millis(700..1_500));
    }

    let mut service = Service::new(threads as usize);
    let measured = 10 * SECOND..30 * SECOND;
    let mut at = Duration::ZERO;
    while at < measured.end {
        service.call(Call {
            caller: id(&format!("n{}", rng.below(callers))),
            at,
            ..usual
        });
        at += (usual.work / threads).div_f64(load);
    }

    let goodput = goodput(&service.run(outcome), &measured, threads);
    if goodput < MIN_HIDDEN_GOODPUT {
        outcome.violate(format!(
            "a goodput of {goodput:.2} at a load of {load}, with {threads} threads, {callers} callers and {usual:?}"
        ));
    }
}

/// Errors that have nothing to do with the queue cost a batch that fits no request. Either some of
/// its requests are invalid, or all of its first ones are.
pub(super) fn unrelated_errors(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(5..20);
    let count = (800 * MILLISECOND).div_duration_f64(work) as u32;
    let is_scattered = rng.one_in(2);

    let mut service = Service::new(1);
    for i in 0..count {
        let fails = if is_scattered {
            i % 8 != 0
        } else {
            i < count / 2
        };
        service.call(Call {
            fails,
            ..Call::new("n1", Duration::ZERO, work)
        });
    }
    for i in 1..10 {
        service.call(Call::new("n1", 100 * MILLISECOND * i, MILLISECOND));
    }

    for ended in service.run(outcome) {
        if matches!(ended.fate, Fate::Refused(_)) {
            outcome.violate(format!("{ended:?}"));
        }
    }
}

/// A batch needs nearly all of its timeout, while other callers overload their own part of the
/// service.
pub(super) fn batch_that_fits(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(30..100);
    let count = rng.within(100..300) as u32;
    let others = rng.pick(&[1, 8]);
    let timeout = (others + 1) * work * (count + 1);

    let mut service = Service::new(1);
    for i in 0..count {
        service.call(Call {
            timeout,
            ..Call::new("batch", Duration::from_nanos(i.into()), work)
        });
    }
    for i in 0..(others + 1) * count * 3 / 2 {
        let caller = format!("eager-{}", i % others);
        service.call(Call::new(&caller, work * i * 7 / 10, work));
    }

    require_in_time(&service.run(outcome), "batch", outcome);
}

/// Some slow requests are late, but that is no reason to refuse quick ones that have time left.
pub(super) fn quick_and_slow(rng: &mut Rng, outcome: &mut Outcome) {
    let slow = rng.millis(300..900);
    let mut service = Service::new(4);
    let mut at = Duration::ZERO;
    for _ in 0..1_000 {
        let work = if rng.one_in(10) { slow } else { MILLISECOND };
        service.call(Call::new("n1", at, work));
        at += rng.exponential(slow / 25);
    }

    for ended in service.run(outcome) {
        match ended.fate {
            // By chance, so many slow ones have come together that the service is overloaded.
            Fate::Refused(Rejection::Expired) => return,
            Fate::Refused(_) => outcome.violate(format!("{ended:?}")),
            Fate::InTime | Fate::Late | Fate::Failed | Fate::Withdrawn => {}
        }
    }
    outcome.tally.count("quick ones checked");
}

/// One caller overloads the service with slow requests. Another has many quick ones, with the same
/// timeout.
pub(super) fn quick_caller(rng: &mut Rng, outcome: &mut Outcome) {
    let threads = rng.pick(&[1, 4]);
    let slow = rng.millis(200..400);
    let mut service = Service::new(threads as usize);
    for i in 0..100 * threads {
        service.call(Call::new("slow", slow * i / (2 * threads), slow));
    }

    let begin = rng.up_to(6 * SECOND);
    for i in 0..400 {
        service.call(Call::new(
            "quick",
            begin + 20 * MILLISECOND * i,
            MILLISECOND,
        ));
    }

    require_in_time(&service.run(outcome), "quick", outcome);
}

/// Handlers need most of the timeout, so that refusals often empty the queue. That must not end the
/// protection.
pub(super) fn slow_handlers(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(600..850);
    let mut service = Service::new(8);
    let mut at = Duration::ZERO;
    while at < 30 * SECOND {
        service.call(Call::new("n1", at, work));
        at += rng.up_to(work / 8);
    }

    let mut ended = service.run(outcome);
    // The very last requests have no newer ones to make way for.
    ended.retain(|it| (5 * SECOND..30 * SECOND).contains(&it.at) && it.fate == Fate::Late);
    if !ended.is_empty() {
        outcome.violate(format!("{} replies were late after {work:?}", ended.len()));
    }
}

/// A quiet caller, which withdraws most of its requests, is served beside a batch and a caller that
/// reads no replies.
pub(super) fn bad_neighbours(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(20..60);
    let bytes = rng.pick(&[100, 50_000, 2_000_000]);
    let mut service = Service::new(2);
    for caller in ["batch", "deaf"] {
        for _ in 0..300 {
            service.call(Call {
                bytes,
                timeout: 60 * SECOND,
                ..Call::new(caller, Duration::ZERO, work)
            });
        }
    }
    service
        .clock
        .schedule_at(rng.up_to(SECOND), Event::Pause(id("deaf")));
    service
        .clock
        .schedule_at(20 * SECOND, Event::Resume(id("deaf")));

    for i in 0..1_000 {
        service.call(Call {
            patience: (i % 20 != 0).then_some(Duration::ZERO),
            ..Call::new("quiet", 10 * MILLISECOND * i, work)
        });
    }

    let ended = service.run(outcome);
    for caller in ["quiet", "batch", "deaf"] {
        require_in_time(&ended, caller, outcome);
    }
}

/// Handlers reply later, and one caller's requests use up the budget for running ones. They still
/// get all threads, and the request of a replica, on which they may depend, gets through.
pub(super) fn large_requests(rng: &mut Rng, outcome: &mut Outcome) {
    let threads = rng.pick(&[1, 12]);
    let bytes = rng.pick(&[150_000, 4_000_000]);
    let work = 5 * SECOND;
    let mut service = Service::new(threads);
    service.queue.limits.max_running = None;
    for _ in 0..500 {
        service.call(Call {
            bytes,
            timeout: 600 * SECOND,
            ..Call::new("client", Duration::ZERO, work)
        });
    }
    service.call(Call {
        bytes,
        ..Call::new("replica", SECOND, MILLISECOND)
    });

    let ended = service.run(outcome);
    require_in_time(&ended, "replica", outcome);
    let at_once = ended.iter().filter(|it| it.at == work).count();
    if at_once < threads || at_once * bytes > 64 << 20 {
        outcome.violate(format!(
            "{at_once} requests of {bytes} bytes ran at once on {threads} threads"
        ));
    }
}

/// A node that stops uses its time, and starts nothing that it cannot finish.
pub(super) fn shutdown(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(50..1_000);
    let deadline = rng.millis(3_000..5_000);
    let mut service = Service::new(2);
    for _ in 0..300 {
        service.call(Call {
            timeout: 60 * SECOND,
            ..Call::new("n1", Duration::ZERO, work)
        });
    }
    service
        .clock
        .schedule_at(rng.up_to(SECOND), Event::StopBy(deadline));

    for ended in service.run(outcome) {
        let is_early = ended.fate != Fate::InTime && ended.at + 2 * work < deadline;
        if is_early || ended.at > deadline {
            outcome.violate(format!("{ended:?}, and the node stops at {deadline:?}"));
        }
    }
}
