//! Measures the memory of idle connections.

use std::{thread, time::Duration};

use super::{
    Control,
    usage::{Snapshot, Window},
};
use crate::{
    Result,
    loopback::{Job, Side},
    outcome::Outcome,
};

/// How long connections rest before their memory is measured.
pub(crate) const SETTLE: Duration = Duration::from_secs(2);

/// Returns the memory that one connection adds to a process, as the mean of the client and the
/// server. The `connections` were opened after the snapshot `before`.
pub(crate) fn measure_idle(
    job: &Job,
    control: &mut Control,
    before: &Snapshot,
    connections: usize,
) -> Result<Outcome> {
    thread::sleep(SETTLE);
    let begin = control.begin_window()?;
    thread::sleep(job.duration);
    let window = Window::between(begin, control.snapshot()?);

    let connections = connections as f64;
    let [client, server] = [Side::Client, Side::Server].map(|side| {
        let growth = window.end.of(side).rss_bytes as f64 - before.of(side).rss_bytes as f64;
        growth / connections
    });
    let connection_seconds = connections * window.duration.as_secs_f64();
    Ok(window
        .outcome(f64::midpoint(client, server), connection_seconds)
        .with("client_rss_bytes_per_connection", client)
        .with("server_rss_bytes_per_connection", server))
}
