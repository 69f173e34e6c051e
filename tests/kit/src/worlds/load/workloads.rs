//! What callers do to a service, and what the service owes them.

use std::time::Duration;

use nodosum::{schedule::Rejection, unversioned::Rng};

use super::service::{Call, Ended, Event, Fate, Service};
use crate::{nodes::id, sim::Outcome, worlds::random::Draw as _};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The share of its capacity that an overloaded service must answer in time.
const MIN_GOODPUT: f64 = 0.9;

/// Returns a small request with a timeout of a second.
fn call(caller: &str, at: Duration, work: Duration) -> Call {
    Call {
        caller: id(caller),
        at,
        timeout: SECOND,
        work,
        bytes: 100,
        is_withdrawn: false,
    }
}

fn require_in_time(ended: &[Ended], caller: &str, outcome: &mut Outcome) {
    let failed = ended.iter().find(|it| {
        it.call.caller.as_str() == caller && !it.call.is_withdrawn && it.fate != Fate::InTime
    });
    if let Some(failed) = failed {
        outcome.violate(format!("{failed:?}"));
    }
}

/// The handlers spend their time on replies that arrive. Afterwards, a batch that only just fits is served again.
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
            ..call(&caller, at, drawn)
        });
        at += (work / threads).div_f64(load);
    }

    let rounds = (SECOND - service.round_trip).div_duration_f64(work) as u32;
    for _ in 0..rounds * threads {
        service.call(call("batch", measured.end + 3 * SECOND, work));
    }

    let ended = service.run(outcome);
    let useful: Duration = ended
        .iter()
        .filter(|it| it.fate == Fate::InTime && measured.contains(&it.at))
        .map(|it| it.call.work)
        .sum();
    let goodput = useful.div_duration_f64((measured.end - measured.start) * threads);
    if goodput < MIN_GOODPUT {
        outcome.violate(format!(
            "a goodput of {goodput:.2} at a load of {load}, with {threads} threads, {callers} callers, \
             {bytes} bytes and {work:?} (random: {is_random})"
        ));
    }
    require_in_time(&ended, "batch", outcome);
}

/// A batch needs nearly all of its timeout, while another caller overloads its own half of the service.
pub(super) fn batch_that_fits(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(30..100);
    let count = rng.within(100..300) as u32;
    let timeout = 2 * work * (count + 1);

    let mut service = Service::new(1);
    for i in 0..count {
        service.call(Call {
            timeout,
            ..call("batch", Duration::from_nanos(i.into()), work)
        });
    }
    for i in 0..3 * count {
        service.call(call("eager", work * i * 7 / 10, work));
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
        service.call(call("n1", at, work));
        at += rng.exponential(slow / 25);
    }

    for ended in service.run(outcome) {
        match ended.fate {
            // By chance, so many slow ones have come together that the service is overloaded.
            Fate::Refused(Rejection::Expired) => return,
            Fate::Refused(_) => outcome.violate(format!("{ended:?}")),
            Fate::InTime | Fate::Late | Fate::Withdrawn => {}
        }
    }
    outcome.tally.count("quick ones checked");
}

/// One caller overloads the service with slow requests. Another has many quick ones, with the same timeout.
pub(super) fn quick_caller(rng: &mut Rng, outcome: &mut Outcome) {
    let threads = rng.pick(&[1, 4]);
    let slow = rng.millis(200..400);
    let mut service = Service::new(threads as usize);
    for i in 0..100 * threads {
        service.call(call("slow", slow * i / (2 * threads), slow));
    }

    let begin = rng.up_to(6 * SECOND);
    for i in 0..400 {
        service.call(call("quick", begin + 20 * MILLISECOND * i, MILLISECOND));
    }

    require_in_time(&service.run(outcome), "quick", outcome);
}

/// Handlers need most of the timeout, so that refusals often empty the queue. That must not end the protection.
pub(super) fn slow_handlers(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(600..850);
    let mut service = Service::new(8);
    let mut at = Duration::ZERO;
    while at < 30 * SECOND {
        service.call(call("n1", at, work));
        at += rng.up_to(work / 8);
    }

    let mut ended = service.run(outcome);
    ended.retain(|it| it.at > 5 * SECOND && it.fate == Fate::Late);
    if !ended.is_empty() {
        outcome.violate(format!("{} replies were late after {work:?}", ended.len()));
    }
}

/// A quiet caller, which withdraws most of its requests, is served beside a batch and a caller that reads no replies.
pub(super) fn bad_neighbours(rng: &mut Rng, outcome: &mut Outcome) {
    let work = rng.millis(20..60);
    let bytes = rng.pick(&[100, 50_000, 2_000_000]);
    let mut service = Service::new(2);
    for caller in ["batch", "deaf"] {
        for _ in 0..300 {
            service.call(Call {
                bytes,
                timeout: 60 * SECOND,
                ..call(caller, Duration::ZERO, work)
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
        let is_withdrawn = i % 20 != 0;
        service.call(Call {
            is_withdrawn,
            ..call("quiet", 10 * MILLISECOND * i, work)
        });
    }

    let ended = service.run(outcome);
    for caller in ["quiet", "batch", "deaf"] {
        require_in_time(&ended, caller, outcome);
    }
}

/// Handlers reply later, and one caller's requests use up the budget for running ones. They still get all threads, and
/// the request of a replica, on which they may depend, gets through.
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
            ..call("client", Duration::ZERO, work)
        });
    }
    service.call(Call {
        bytes,
        ..call("replica", SECOND, MILLISECOND)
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
            ..call("n1", Duration::ZERO, work)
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
