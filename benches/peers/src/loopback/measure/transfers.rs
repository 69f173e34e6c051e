//! Measures the rate of a stream or of messages. The time ends when the server has received
//! everything.

use std::{
    io,
    time::{Duration, Instant},
};

use super::{
    Control,
    control::INCOMPLETE,
    usage::{Snapshot, Window},
};
use crate::{
    Result,
    loopback::{CHUNK_BYTES, Job},
    outcome::Outcome,
};

/// The number of messages between two readings of the clock.
const MESSAGE_BATCH: u64 = 1_000;

/// A stream that is written, but not confirmed yet.
pub(crate) struct Transfer {
    pub(crate) begin: Snapshot,
    pub(crate) warm_up_chunks: u64,
    pub(crate) counted_chunks: u64,
}

impl Transfer {
    /// Warms up and measures. Each call of `send_chunk` writes [`CHUNK_BYTES`].
    pub(crate) fn send(
        job: &Job,
        control: &mut Control,
        mut send_chunk: impl FnMut() -> io::Result<()>,
    ) -> Result<Self> {
        let warm_up_chunks = repeat_for(job.warm_up(), &mut send_chunk)?;
        let begin = control.begin_window()?;
        let counted_chunks = repeat_for(job.duration, &mut send_chunk)?;
        Ok(Self {
            begin,
            warm_up_chunks,
            counted_chunks,
        })
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        (self.warm_up_chunks + self.counted_chunks) * CHUNK_BYTES as u64
    }

    /// Ends the measurement, now that the server has confirmed this number of bytes.
    pub(crate) fn finish(self, control: &mut Control, confirmed_bytes: u64) -> Result<Outcome> {
        let window = control.end_window(self.begin)?;
        if confirmed_bytes != self.total_bytes() {
            return Err(INCOMPLETE.into());
        }
        Ok(window.stream_outcome(self.counted_chunks * CHUNK_BYTES as u64))
    }
}

/// Measures how many messages a second arrive. `send` sends the given number of messages.
pub(crate) fn measure_messages(
    job: &Job,
    control: &mut Control,
    mut send: impl FnMut(u64) -> Result<()>,
) -> Result<Outcome> {
    let warm_up = MESSAGE_BATCH * repeat_for(job.warm_up(), || send(MESSAGE_BATCH))?;
    control.await_received(warm_up)?;

    let begin = control.begin_window()?;
    let counted = MESSAGE_BATCH * repeat_for(job.duration, || send(MESSAGE_BATCH))?;
    control.await_received(warm_up + counted)?;

    let window = Window::between(begin, control.snapshot()?);
    Ok(window.outcome(window.per_second(counted as f64), counted as f64))
}

/// Returns the number of calls.
fn repeat_for<E>(duration: Duration, mut work: impl FnMut() -> Result<(), E>) -> Result<u64, E> {
    let started_at = Instant::now();
    let mut calls = 0;
    while started_at.elapsed() < duration {
        work()?;
        calls += 1;
    }
    Ok(calls)
}
