//! A flood of handshakes from strangers.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use crate::chaos::{
    Outcome,
    checks::nothing_leaked,
    cluster::{Cluster, Plan},
    strangers::{Flood, flood},
    time::{let_pass, span},
    trial::{Row, Trial},
};

const VICTIM: usize = 1;

/// A node accepts at most 32 handshakes from unproven addresses at the same time
/// (docs/internals/ATTACKS.md).
const MAX_MORE_THREADS: usize = 32;
const MAX_MORE_BYTES: u64 = 64 << 20;

/// How many bytes a node may answer for each byte from an unproven address (RFC 9000 §8.1).
const MAX_AMPLIFICATION: f64 = 3.0;

pub(super) const INITIALS: Row = Row {
    name: "initials",
    fault: "5,000 strangers a second begin a handshake",
    required: "32 threads and 64 MiB more at most, at most 3 bytes answered for one, others half as fast at worst",
    plan: Plan {
        pause: Duration::from_millis(10),
        ..Plan::of(3)
    },
    act: initials,
};

/// Measures how fast members answer requests, first without a flood and then during one of the same
/// length.
fn initials(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(20));
    let cluster = &trial.cluster;

    cluster.books().take_latencies();
    let_pass(length)?;
    let quiet = take_p99_latency(cluster)?;

    let before = cluster.usage(VICTIM);
    let mut peak = before;
    let flood = flood(cluster, VICTIM, length, || {
        let now = cluster.usage(VICTIM);
        peak.threads = peak.threads.max(now.threads);
        peak.resident_bytes = peak.resident_bytes.max(now.resident_bytes);
    })?;
    let flooded = take_p99_latency(cluster)?;
    trial.injected = format!("{} first packets in {}", flood.packets, span(length));

    let answers = cluster.switch().unroutable();
    let amplification = largest_amplification(&flood, &answers);
    let more_threads = peak.threads - before.threads;
    let more_bytes = peak.resident_bytes - before.resident_bytes;
    let seen = format!(
        "{more_threads} more threads, {} MiB more, {} strangers answered, with {amplification:.2} bytes for one at \
         most, slowest hundredth of requests {} instead of {}",
        more_bytes >> 20,
        answers.len(),
        span(flooded),
        span(quiet),
    );

    if more_threads > MAX_MORE_THREADS
        || more_bytes > MAX_MORE_BYTES
        || answers.is_empty()
        || amplification > MAX_AMPLIFICATION
        || flooded > 2 * quiet
    {
        return Err(seen);
    }
    nothing_leaked(cluster, &[VICTIM], &[before])?;
    Ok(seen)
}

/// Returns the 99th percentile of the requests since the last call.
fn take_p99_latency(cluster: &Cluster) -> Outcome<Duration> {
    let mut latencies = cluster.books().take_latencies();
    if latencies.is_empty() {
        return Err("nobody was answered".to_owned());
    }
    latencies.sort_unstable();
    Ok(latencies[latencies.len() * 99 / 100])
}

fn largest_amplification(flood: &Flood, answers: &BTreeMap<Ipv4Addr, usize>) -> f64 {
    let mut largest: f64 = 0.0;
    for (stranger, &answered) in answers {
        if let Some(&sent) = flood.bytes_from.get(stranger) {
            largest = largest.max(answered as f64 / sent as f64);
        }
    }
    largest
}
