//! The requests and the handler, which are the same for all candidates.
//!
//! A request has its number, its handler time in nanoseconds, and padding. The reply is that
//! number.

use std::{hint::black_box, ops::RangeInclusive, thread, time::Duration};

use rustix::time::{ClockId, clock_gettime};

use super::plan::Handler;
use crate::Result;

/// A request needs room for its two fields, and NATS carries at most 1 MiB by default.
pub(super) const PAYLOAD_BYTES: RangeInclusive<usize> = 16..=1_000_000;

pub(super) fn request(number: usize, handler_time: Duration, payload_bytes: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(payload_bytes);
    payload.extend((number as u64).to_le_bytes());
    payload.extend((handler_time.as_nanos() as u64).to_le_bytes());
    payload.resize(payload_bytes, 0);
    payload
}

/// Returns the number of the request that a reply answers.
pub(super) fn number_of(reply: &[u8]) -> Result<usize> {
    Ok(u64::from_le_bytes(reply.try_into()?).try_into()?)
}

pub(super) fn handle(handler: Handler, request: &[u8]) -> Result<Vec<u8>, String> {
    let ([number, nanos, ..], _) = request.as_chunks::<8>() else {
        return Err("the request is too short".to_owned());
    };

    let handler_time = Duration::from_nanos(u64::from_le_bytes(*nanos));
    match handler {
        Handler::Sleeping => thread::sleep(handler_time),
        Handler::Computing => compute(handler_time),
    }
    Ok(number.to_vec())
}

/// Uses CPU time. The wall clock would also count the time in which this thread waits for a core.
fn compute(cpu_time: Duration) {
    let end = thread_cpu_time() + cpu_time;
    while thread_cpu_time() < end {
        // Reading that clock is a system call, so the thread computes for some microseconds in
        // between.
        for step in 0..50_000_u32 {
            black_box(step);
        }
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}
