//! Reads from `/proc` what the processes of a run have used.

use std::{fs, time::Duration};

use crate::Result;

/// The unit of the times in `/proc/PID/stat` (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The sums over several processes, each of which has its own namespace.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) cpu_time: Duration,
    pub(super) packets: u64,
}

impl Usage {
    pub(super) fn of(pids: &[String]) -> Result<Self> {
        let mut usage = Self::default();
        for pid in pids {
            usage.cpu_time += cpu_time(pid)?;
            usage.packets += packets_sent(pid)?;
        }
        Ok(usage)
    }
}

fn cpu_time(pid: &str) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name of the program comes in brackets, and may contain spaces.
    let (_, fields) = stat.rsplit_once(')').ok_or("a process has no name")?;
    let user = column(fields, 11)?;
    let system = column(fields, 12)?;
    Ok(CLOCK_TICK * u32::try_from(user + system)?)
}

/// A veth device passes a batch of segments on as it is, and counts it as one packet.
fn packets_sent(pid: &str) -> Result<u64> {
    let devices = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("eth0:"))
        .ok_or("a host has no eth0")?;
    column(counters, 9)
}

fn column(line: &str, index: usize) -> Result<u64> {
    let word = line.split_whitespace().nth(index);
    Ok(word.ok_or("a line in /proc is too short")?.parse()?)
}
