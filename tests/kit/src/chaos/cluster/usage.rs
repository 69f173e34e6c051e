//! Reads from `/proc` what a process uses.

use std::{fs, time::Duration};

use super::Cluster;

/// The unit of CPU times in `/proc/PID/stat`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
pub(in crate::chaos) struct Usage {
    pub(in crate::chaos) threads: usize,
    pub(in crate::chaos) descriptors: usize,
    pub(in crate::chaos) resident_bytes: u64,
}

impl Cluster {
    pub(in crate::chaos) fn usage(&self, host: usize) -> Usage {
        let pid = self.pid(host);
        Usage {
            threads: count_entries(pid, "task"),
            descriptors: count_entries(pid, "fd"),
            resident_bytes: resident_kib(pid).unwrap_or_default() * 1_024,
        }
    }

    /// Returns the CPU time that a process has used so far, in user mode and in the kernel.
    pub(in crate::chaos) fn cpu_time(&self, host: usize) -> Duration {
        let ticks: u32 = stat(self.pid(host))
            .split_whitespace()
            .skip(11)
            .take(2)
            .filter_map(|field| field.parse::<u32>().ok())
            .sum();
        ticks * CLOCK_TICK
    }
}

/// Returns whether a signal has stopped the process.
pub(super) fn is_stopped(pid: u32) -> bool {
    stat(pid).starts_with('T')
}

/// Returns the fields after the name of the process. The first is its state (see
/// `proc_pid_stat(5)`).
fn stat(pid: u32) -> String {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let (_, fields) = stat.rsplit_once(") ").unwrap_or_default();
    fields.to_owned()
}

fn count_entries(pid: u32, dir: &str) -> usize {
    fs::read_dir(format!("/proc/{pid}/{dir}")).map_or(0, Iterator::count)
}

fn resident_kib(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    value.split_whitespace().next()?.parse().ok()
}
