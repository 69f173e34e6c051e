//! Reads what this process has used.

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::host::text;

static HANDLED: AtomicU64 = AtomicU64::new(0);

pub(super) fn count_handled_request() {
    HANDLED.fetch_add(1, Relaxed);
}

#[derive(Serialize, Deserialize)]
pub(super) struct Usage {
    pub(super) cpu_seconds: f64,
    /// Read together with the CPU time. So their ratio holds even if a busy process reads them
    /// late.
    pub(super) handled_requests: f64,
    pub(super) rss_bytes: f64,
    /// The heap and the stacks. The rest of `rss_bytes` is the program's code, which the system
    /// loads when it first runs.
    pub(super) anonymous_bytes: f64,
    pub(super) threads: f64,
}

impl Usage {
    pub(super) fn now() -> Result<Self, String> {
        let status = status("/proc/self/status")?;
        let handled = HANDLED.load(Relaxed);
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        Ok(Self {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            handled_requests: handled as f64,
            rss_bytes: field(&status, "VmRSS:")? * 1_024.0,
            anonymous_bytes: field(&status, "RssAnon:")? * 1_024.0,
            threads: field(&status, "Threads:")?,
        })
    }
}

/// What takes a file for each thread to find out. That can last a minute while a thousand threads
/// compete for the CPU, so read it only while there is no load.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Threads {
    pub(super) context_switches: f64,
    /// The threads that serve one connection each.
    pub(super) dedicated: usize,
}

impl Threads {
    pub(super) fn now() -> Result<Self, String> {
        let mut threads = Self::default();
        for entry in fs::read_dir("/proc/self/task").map_err(text)? {
            let path = entry.map_err(text)?.path().join("status");
            // The thread may have exited since the directory was read.
            let Ok(status) = fs::read_to_string(path) else {
                continue;
            };

            threads.context_switches += field(&status, "voluntary_ctxt_switches:")?;
            threads.context_switches += field(&status, "nonvoluntary_ctxt_switches:")?;
            if status.starts_with("Name:\tnd-peer-") {
                threads.dedicated += 1;
            }
        }
        Ok(threads)
    }
}

fn status(path: &str) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))
}

fn field(status: &str, name: &str) -> Result<f64, String> {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| format!("no {name} in the status of a thread"))
}
