//! Counts what a cluster sends, by the counters of the loopback device. So nothing else should use
//! that meanwhile.

use std::fs;

/// Packets, and their bytes with the IP headers. A batch of datagrams counts as one packet.
#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) packets: f64,
    pub(crate) bytes: f64,
}

impl Traffic {
    /// Returns `None` on a system without Linux's counters.
    pub(crate) fn so_far() -> Option<Self> {
        let devices = fs::read_to_string("/proc/net/dev").ok()?;
        let line = devices
            .lines()
            .find_map(|line| line.trim_start().strip_prefix("lo:"))?;
        let mut columns = line.split_whitespace();
        let bytes = columns.next()?.parse().ok()?;
        let packets = columns.next()?.parse().ok()?;
        Some(Self { packets, bytes })
    }

    /// Returns one of so many equal `shares` of the traffic since `before`.
    pub(crate) fn since(before: Option<Self>, shares: f64) -> Option<Self> {
        let before = before?;
        let now = Self::so_far()?;
        Some(Self {
            packets: (now.packets - before.packets) / shares,
            bytes: (now.bytes - before.bytes) / shares,
        })
    }
}
