//! What stays the same during a run: the settings of the nodes, and their paths while no fault
//! touches them.

use std::{ops::RangeInclusive, time::Duration};

use nodosum::unversioned::{
    Rng,
    transport::{Budgets, Config},
};

use super::kernel::network::{Host, Link};
use crate::worlds::random::Draw as _;

pub(super) const HUB: Host = 0;

#[derive(Debug)]
pub(super) struct Setup {
    /// The path between the hub and each peer. Among themselves, the peers have a healthy LAN.
    paths: Vec<Link>,
    pub(super) max_connections: usize,
    /// Small windows and containers let a run reach the limits with few bytes.
    pub(super) stream_window: usize,
    pub(super) container_bytes: Option<usize>,
    /// If true, a connection without streams is replaced after 2 MiB.
    wears_keys: bool,
    /// If true, the first packets are slow, so that the first connection on a LAN is replaced.
    pub(super) starts_slowly: bool,
    pub(super) keep_streams_for: Option<Duration>,
    workers: usize,
    pub(super) has_offload: bool,
}

impl Setup {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        // The cost of a run grows with the square of its nodes.
        let peers = if rng.one_in(12) {
            rng.pick(&[4, 5, 6, 12])
        } else {
            rng.pick(&[1, 1, 1, 2])
        };
        Self {
            paths: (0..peers).map(|_| draw_path(rng)).collect(),
            max_connections: rng.pick(&[3, 3, 256]),
            stream_window: rng.pick(&[16 << 10, 128 << 10, 512 << 10, 512 << 10]),
            container_bytes: rng.pick(&[None, None, None, Some(16 << 20)]),
            wears_keys: rng.one_in(3),
            starts_slowly: rng.one_in(3),
            keep_streams_for: rng.pick(&[None, Some(Duration::from_secs(120))]),
            workers: rng.pick(&[0, 0, 0, 1]),
            has_offload: !rng.one_in(8),
        }
    }

    pub(super) fn peers(&self) -> RangeInclusive<Host> {
        1..=self.paths.len() as Host
    }

    pub(super) fn draw_peer(&self, rng: &mut Rng) -> Host {
        1 + rng.index(self.paths.len()) as Host
    }

    pub(super) fn path_to(&self, peer: Host) -> Link {
        self.paths[usize::from(peer) - 1]
    }

    /// Returns what LIMITS allows the paused readers of one connection to hold.
    pub(super) fn unread_bytes_of_connection(&self) -> usize {
        let of_process = self.container_bytes.map_or(256 << 20, |bytes| bytes / 4);
        of_process.min(self.config().connection_window as usize / 3)
    }

    /// Returns the settings of one node, which has its own budgets.
    pub(super) fn config(&self) -> Config {
        let mut config = Config {
            keep_streams_for: self.keep_streams_for,
            workers: self.workers,
            budgets: Budgets::new(self.container_bytes),
            ..Config::default()
        };
        config.connection_window /= config.stream_window / self.stream_window as u64;
        config.stream_window = self.stream_window as u64;
        config.offload.gso = self.has_offload;
        config.offload.gro = self.has_offload;
        config.offload.connected_accept = self.has_offload;
        if self.wears_keys {
            config.max_packets = 32_768;
        }
        config
    }
}

fn draw_path(rng: &mut Rng) -> Link {
    let mut link = Link {
        mbit: rng.pick(&[100, 1_000, 10_000]),
        queue_bytes: rng.pick(&[64 << 10, 256 << 10, 1 << 20]),
        host_mtu: rng.pick(&[1_500, 9_001]),
        router_mtu: rng.pick(&[1_400, 1_500, 9_001, 9_001]),
        has_icmp: !rng.one_in(3),
        ..Link::default()
    };
    if rng.one_in(3) {
        link.delay = rng.millis(4..40);
        link.mbit = rng.pick(&[20, 100, 200]);
    }
    link
}
