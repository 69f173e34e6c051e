//! Counts the bytes that nodes send and receive.

use std::{mem, time::Duration};

use super::Arena;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The IPv4 and UDP headers of a datagram.
pub(super) const HEADER_BYTES: usize = 28;
/// A QUIC packet without its frames: headers, flags, connection id, packet number and
/// authentication tag.
pub(super) const QUIC_PACKET_BYTES: usize = HEADER_BYTES + 1 + 8 + 3 + 16;

/// The bytes of one node.
#[derive(Default)]
pub(super) struct Usage {
    /// Since the last sample.
    pub(super) gossip: GossipBytes,
    pub(super) sync_bytes: usize,
    pub(super) quic_bytes: usize,
}

#[derive(Default)]
pub(super) struct GossipBytes {
    pub(super) sent: usize,
    pub(super) received: usize,
}

pub(super) struct Meter {
    started_at: Duration,
    next_sample_at: Duration,
    sent: Vec<f64>,
    received: Vec<f64>,
}

/// All figures are bytes a second and node.
pub(crate) struct Traffic {
    /// Gossip, with one value for each running node and second.
    pub(crate) sent: Vec<f64>,
    pub(crate) received: Vec<f64>,
    /// The mean of what is sent for syncs.
    pub(crate) syncs: f64,
    /// The mean of all else that is sent on connections, such as handshakes and pings.
    pub(crate) quic: f64,
}

impl Arena {
    pub(crate) fn start_meter(&mut self) {
        for node in &mut self.nodes {
            node.usage = Usage::default();
        }
        self.meter = Some(Meter {
            started_at: self.now(),
            next_sample_at: self.now() + SAMPLE_INTERVAL,
            sent: Vec::new(),
            received: Vec::new(),
        });
    }

    /// Returns the traffic since the meter was started.
    pub(crate) fn stop_meter(&mut self) -> Traffic {
        let meter = self.meter.take().expect("the meter was started");
        let seconds = (self.now() - meter.started_at).as_secs_f64();
        let nodes = self.running() as f64;

        let sync_bytes: usize = self.nodes.iter().map(|node| node.usage.sync_bytes).sum();
        let quic_bytes: usize = self.nodes.iter().map(|node| node.usage.quic_bytes).sum();
        Traffic {
            sent: meter.sent,
            received: meter.received,
            syncs: sync_bytes as f64 / nodes / seconds,
            quic: quic_bytes as f64 / nodes / seconds,
        }
    }

    pub(super) fn next_sample_at(&self) -> Option<Duration> {
        self.meter.as_ref().map(|meter| meter.next_sample_at)
    }

    pub(super) fn take_sample(&mut self) {
        let Some(meter) = &mut self.meter else {
            return;
        };

        for node in &mut self.nodes {
            let gossip = mem::take(&mut node.usage.gossip);
            if node.is_running() {
                meter.sent.push(gossip.sent as f64);
                meter.received.push(gossip.received as f64);
            }
        }
        meter.next_sample_at += SAMPLE_INTERVAL;
    }
}
