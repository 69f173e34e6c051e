//! The limits that Linux sets for a process. A running node reports its own, because those of the
//! shell in which somebody types `nodosum doctor` differ from those of a service or a container.

use std::{fs, io};

use nodosum::unversioned::{group, transport::Offload};
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use crate::sys;

/// `None` means that there is no limit, unless a field says otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// `net.core.rmem_max`, or `None` if it cannot be read.
    pub(crate) receive_buffer_bytes: Option<u64>,
    /// `net.core.wmem_max`, or `None` if it cannot be read.
    pub(crate) send_buffer_bytes: Option<u64>,
    pub(crate) gso: bool,
    pub(crate) gro: bool,
    pub(crate) open_files: Option<u64>,
    pub(crate) threads: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
    /// The share of the scheduling periods in which the control group, or a parent, has used up its
    /// CPU quota.
    pub(crate) throttled_percent: Option<u64>,
}

impl Limits {
    pub(crate) fn of_this_process() -> Self {
        let offload = Offload::ALL.granted();
        let thread_limits = [
            getrlimit(Resource::Nproc).current,
            number_in("/proc/sys/kernel/threads-max"),
            group::limit("pids", "pids.max"),
        ];
        let cpu_stats = group::read_with_parents("cpu", "cpu.stat");

        Self {
            receive_buffer_bytes: number_in("/proc/sys/net/core/rmem_max")
                .or_else(|| largest_buffer(Socket::set_recv_buffer_size, Socket::recv_buffer_size)),
            send_buffer_bytes: number_in("/proc/sys/net/core/wmem_max")
                .or_else(|| largest_buffer(Socket::set_send_buffer_size, Socket::send_buffer_size)),
            gso: offload.gso,
            gro: offload.gro,
            // A node raises its soft limit to the hard limit.
            open_files: getrlimit(Resource::Nofile).maximum,
            threads: thread_limits.into_iter().flatten().min(),
            memory_bytes: group::memory().map(|bytes| bytes as u64),
            throttled_percent: cpu_stats
                .iter()
                .filter_map(|stat| throttled_percent(stat))
                .max(),
        }
    }
}

fn number_in(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Finds the limit for a socket's buffer by asking for more, because a unit with `ProcSubset=pid`
/// hides `/proc/sys`.
fn largest_buffer(
    set: fn(&Socket, usize) -> io::Result<()>,
    get: fn(&Socket) -> io::Result<usize>,
) -> Option<u64> {
    if !sys::HAS_PROC {
        return None;
    }

    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None).ok()?;
    set(&socket, i32::MAX as usize).ok()?;
    // Linux doubles what it grants, to make room for its bookkeeping.
    Some(get(&socket).ok()? as u64 / 2)
}

/// Reads a file `cpu.stat`. Returns `None` if the group has no quota.
fn throttled_percent(stat: &str) -> Option<u64> {
    let periods = counter(stat, "nr_periods")?;
    let throttled = counter(stat, "nr_throttled")?;
    throttled.saturating_mul(100).checked_div(periods)
}

fn counter(stat: &str, name: &str) -> Option<u64> {
    let (_, count) = stat
        .lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(key, _)| *key == name)?;
    count.parse().ok()
}
