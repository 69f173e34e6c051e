//! Requests that wait at their caller for a slow link, with the real rule for dropping them.

use std::{collections::VecDeque, ops::Range, time::Duration};

use nodosum::unversioned::{
    Rng,
    schedule::{Congestion, Timing},
};

use crate::{
    sim::{Clock, Outcome},
    worlds::random::Draw as _,
};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The link takes one request in this time.
const STEP: Duration = Duration::from_millis(10);

const OUTAGE: Range<Duration> = Duration::from_secs(2)..Duration::from_millis(3_500);

/// The runs with and without an outage are compared for this long.
const COMPARED: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
enum Offer {
    /// So many requests come in each step, on average.
    Steady(f64),
    /// `size` requests come every `steps` steps.
    Batches { size: u32, steps: u32 },
    /// The caller keeps so many requests in the queue, and can replace two of them in each step.
    ClosedLoop(usize),
}

/// What the link carries during [`OUTAGE`].
#[derive(Debug, Clone, Copy)]
enum Outage {
    Total,
    /// Half of the usual.
    Partial,
}

/// When the requests were made that have arrived in time, and those that have not.
#[derive(Default)]
struct Fates {
    in_time: Vec<Duration>,
    lost: Vec<Duration>,
}

/// At twice the capacity of the link or more, nine tenths of what it carries arrive in time.
pub(super) fn slow_link(rng: &mut Rng, outcome: &mut Outcome) {
    let offer = Offer::Steady(rng.pick(&[2.0, 3.0, 10.0]));
    let delay = rng.millis(20..400);
    let measured = 5 * TIMEOUT..45 * TIMEOUT;

    let fates = play(offer, delay, None, measured.end + TIMEOUT);
    let capacity = (measured.end - measured.start).div_duration_f64(STEP);
    let goodput = count(&fates.in_time, &measured) as f64 / capacity;
    if goodput < 0.9 {
        outcome.violate(format!(
            "a goodput of {goodput:.2} with {offer:?} and a delay of {delay:?}"
        ));
    }
}

/// Requests that the link can carry are lost no more often after an outage than without it. That
/// holds three timeouts later if the queue is empty now and then, and otherwise seventeen.
pub(super) fn link_recovers(rng: &mut Rng, outcome: &mut Outcome) {
    let size = rng.within(30..70) as u32;
    let (offer, recovery) = if rng.one_in(2) {
        let steps = size + rng.within(15..30) as u32;
        (Offer::Batches { size, steps }, 3 * TIMEOUT)
    } else {
        (Offer::ClosedLoop(size as usize), 17 * TIMEOUT)
    };
    let delay = rng.millis(20..250);
    let compared = OUTAGE.end + recovery..OUTAGE.end + recovery + COMPARED;

    let calm = play(offer, delay, None, compared.end + TIMEOUT);
    let outage = rng.pick(&[Outage::Total, Outage::Partial]);
    let troubled = play(offer, delay, Some(outage), compared.end + TIMEOUT);
    if troubled.lost.len() > calm.lost.len() {
        outcome.tally.count("outage cost requests");
    }

    let lost = count(&troubled.lost, &compared);
    let usual = count(&calm.lost, &compared);
    if lost != usual {
        outcome.violate(format!(
            "{lost} requests are lost long after an outage, and {usual} without it: {outage:?}, {offer:?}"
        ));
    }
}

fn count(times: &[Duration], range: &Range<Duration>) -> usize {
    times.iter().filter(|at| range.contains(*at)).count()
}

/// `delay` is the time that a request needs after it has left the queue, mostly in QUIC's buffer.
fn play(offer: Offer, delay: Duration, outage: Option<Outage>, end: Duration) -> Fates {
    let clock: Clock<()> = Clock::new();
    let timing_of = |at: Duration| Timing {
        deadline: clock.instant_at(at + TIMEOUT),
        timeout: TIMEOUT,
        round_trip: Duration::ZERO,
    };

    let mut queue = VecDeque::new();
    let mut congestion = None;
    let mut fates = Fates::default();
    for step in 0..end.div_duration_f64(STEP) as u32 {
        let now = STEP * step;
        let instant = clock.instant_at(now);
        queue.resize(queue.len() + offer.new_requests(step, queue.len()), now);

        while let Some(&at) = queue.front()
            && now >= at + TIMEOUT
        {
            queue.pop_front();
            congestion = Some(Congestion::new(instant, &timing_of(at)));
            fates.lost.push(at);
        }
        congestion.take_if(|it| it.is_over(instant));
        while let Some(congestion) = &mut congestion
            && let Some(&at) = queue.front()
            && congestion.drops(instant, &timing_of(at))
        {
            queue.pop_front();
            fates.lost.push(at);
        }

        if OUTAGE.contains(&now) && outage.is_some_and(|it| it.blocks(step)) {
            continue;
        }
        match queue.pop_front() {
            Some(at) if now + delay <= at + TIMEOUT => fates.in_time.push(at),
            Some(at) => fates.lost.push(at),
            None => {}
        }
    }
    fates
}

impl Outage {
    fn blocks(self, step: u32) -> bool {
        match self {
            Self::Total => true,
            Self::Partial => !step.is_multiple_of(2),
        }
    }
}

impl Offer {
    fn new_requests(self, step: u32, queued: usize) -> usize {
        match self {
            Self::Steady(rate) => {
                (rate * f64::from(step + 1)) as usize - (rate * f64::from(step)) as usize
            }
            Self::Batches { size, steps } if step.is_multiple_of(steps) => size as usize,
            Self::Batches { .. } => 0,
            Self::ClosedLoop(size) => (size - queued).min(2),
        }
    }
}
