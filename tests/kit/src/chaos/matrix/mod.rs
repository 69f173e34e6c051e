//! The fault matrix: one row for each kind of fault. Each row stands beside the function that
//! causes its fault and checks its requirements. [`trial`](super::trial) has what all rows require.

mod clock;
mod datagrams;
mod flood;
mod keys;
mod leaks;
mod outage;
mod partitions;
mod pauses;
mod resources;
mod restarts;
mod storage;
mod system_calls;

use super::{Outcome, limits::Quota, nemesis, trial::Row};
use crate::namespaces::has;

/// All rows, in the order in which they run.
pub const ROWS: &[Row] = &[
    restarts::CRASH,
    restarts::VANISH,
    restarts::LEAVE,
    restarts::REJOIN,
    restarts::ROLLING,
    restarts::MASS,
    restarts::CROWD,
    restarts::NEW_ADDRESS,
    leaks::VISITS,
    leaks::DIALS,
    pauses::PAUSE_SHORT,
    pauses::PAUSE_LONG,
    partitions::HALVES,
    partitions::ONE_WAY,
    partitions::DEAF,
    partitions::BRIDGE,
    partitions::RING,
    partitions::QUIC_BLOCKED,
    partitions::GOSSIP_BLOCKED,
    datagrams::LOSS_5,
    datagrams::LOSS_20,
    datagrams::LOSS_40,
    datagrams::DELAY,
    datagrams::REORDER,
    datagrams::DUPLICATE,
    datagrams::CORRUPT,
    datagrams::BLACK_HOLE,
    datagrams::NARROW,
    flood::INITIALS,
    resources::DESCRIPTORS,
    resources::THREADS,
    system_calls::SYSTEM_CALLS,
    resources::MEMORY,
    resources::PROCESSOR,
    resources::PROCESSORS,
    clock::CLOCK,
    storage::DISK,
    storage::BROKEN_STATE,
    keys::KEYS,
    nemesis::LEASES,
];

impl Row {
    /// Checks whether this system has what the row needs besides namespaces. If not, returns what
    /// it lacks.
    pub fn check_supported(&self) -> Outcome<()> {
        let checked = match self.name {
            "clock" if clock::libfaketime().is_none() => {
                Err("there is no libfaketime; it comes with the package faketime".to_owned())
            }
            "system-calls" if !has("strace") => Err("there is no strace".to_owned()),
            "threads" => Quota::Threads(10).check_supported(),
            "memory" => Quota::MemoryBytes(64 << 20).check_supported(),
            "processor" | "processors" => Quota::CpuPercent(50).check_supported(),
            _ => Ok(()),
        };
        checked.map_err(|why| format!("{}: {why}", self.name))
    }
}
