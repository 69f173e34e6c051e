//! The workloads, and the settings that are the same for all candidates.

use std::time::Duration;

use kit::report::Unit;

use crate::options::Choice;

/// An Ethernet frame has room for a datagram of this size, even inside a tunnel.
pub(super) const DATAGRAM_BYTES: usize = 1_350;

/// The flow-control window of a stream.
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The flow-control window of a connection. nodosum gets a larger one, because it refuses a window
/// that is too small for its maximum number of streams.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 3 << 20;

/// The sender of a stream writes this many bytes at a time.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// The size of a request, a reply or a message, unless the workload has another.
pub(crate) const SMALL_BYTES: usize = 64;

/// In the `pipelined_*` workloads, how many requests are in flight.
const PIPELINE_DEPTH: usize = 64;

/// How often an idle QUIC connection sends a packet to stay open.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// If a single request or handshake takes longer than this, the run has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Sends one stream as fast as possible.
    Bulk,
    /// Sends one request at a time. Each process has its own CPU core. With `spin`, a thread polls
    /// its socket for this long before it sleeps.
    PingPong { spin: Option<Duration> },
    /// Several threads send requests to the same peer. Each waits for its reply.
    Callers { threads: usize },
    /// One thread sends messages as fast as possible, and one thread of the peer takes them.
    Messages,
    /// Keeps [`PIPELINE_DEPTH`] requests in flight on one connection.
    Pipelined { payload_bytes: usize },
    /// Sends one request at a time on each connection.
    FanOut {
        connections: usize,
        threads: Threads,
    },
    /// Keeps connections open that do nothing.
    Idle { connections: usize },
    /// Connects, authenticates both ends, sends one request and closes, again and again.
    Handshakes { at_once: usize },
}

/// How nodosum serves many connections. The other candidates have no such choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Threads {
    PerConnection,
    /// One thread serves all connections of a node.
    Shared,
}

impl Work {
    /// Returns the size of a request, which is also the size of its reply.
    pub(super) fn payload_bytes(self) -> usize {
        match self {
            Self::Pipelined { payload_bytes } => payload_bytes,
            _ => SMALL_BYTES,
        }
    }

    /// Returns the number of requests in flight on each connection.
    pub(super) fn depth(self) -> usize {
        match self {
            Self::Pipelined { .. } => PIPELINE_DEPTH,
            _ => 1,
        }
    }

    /// Returns the number of connections that are open at the same time.
    pub(super) fn connections(self) -> usize {
        match self {
            Self::FanOut { connections, .. } | Self::Idle { connections } => connections,
            Self::Handshakes { at_once } => at_once,
            _ => 1,
        }
    }

    pub(super) fn spin(self) -> Option<Duration> {
        match self {
            Self::PingPong { spin } => spin,
            _ => None,
        }
    }

    pub(super) fn is_pinned(self) -> bool {
        matches!(self, Self::PingPong { .. })
    }

    pub(super) fn unit(self) -> Unit {
        match self {
            Self::Bulk => Unit::Rate("Gbit/s"),
            Self::PingPong { .. } => Unit::Seconds,
            Self::Callers { .. } | Self::Pipelined { .. } | Self::FanOut { .. } => {
                Unit::Rate("requests/s")
            }
            Self::Messages => Unit::Rate("messages/s"),
            Self::Idle { .. } => Unit::BytesPerConnection,
            Self::Handshakes { .. } => Unit::Rate("handshakes/s"),
        }
    }

    /// Returns the unit for which CPU time and context switches are reported.
    pub(super) fn unit_of_work(self) -> &'static str {
        match self {
            Self::Bulk => "GB",
            Self::PingPong { .. }
            | Self::Callers { .. }
            | Self::Pipelined { .. }
            | Self::FanOut { .. } => "request",
            Self::Messages => "message",
            Self::Idle { .. } => "connection and second",
            Self::Handshakes { .. } => "handshake",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(super) name: &'static str,
    pub(super) work: Work,
    pub(super) about: &'static str,
}

pub(crate) const PING_PONG: Workload = Workload {
    name: "pingpong_64",
    work: Work::PingPong { spin: None },
    about: "one request of 64 bytes at a time, each process on its own core: p50",
};

const fn fan_out(connections: usize, threads: Threads) -> Work {
    Work::FanOut {
        connections,
        threads,
    }
}

impl Choice for Workload {
    const KIND: &'static str = "workload";
    const ALL: &'static [Self] = WORKLOADS;

    fn name(self) -> &'static str {
        self.name
    }

    fn about(self) -> String {
        self.about.to_owned()
    }
}

const WORKLOADS: &[Workload] = &[
    Workload {
        name: "bulk_1350",
        work: Work::Bulk,
        about: "one stream, datagrams of 1,350 bytes",
    },
    PING_PONG,
    Workload {
        name: "pingpong_64_spin",
        work: Work::PingPong {
            spin: Some(Duration::from_micros(100)),
        },
        about: "the same, callers on both sides spin for 100 µs before they sleep: p50",
    },
    Workload {
        name: "callers_1",
        work: Work::Callers { threads: 1 },
        about: "one thread sends requests of 64 bytes, and waits for each reply",
    },
    Workload {
        name: "callers_16",
        work: Work::Callers { threads: 16 },
        about: "16 such threads, all with the same peer",
    },
    Workload {
        name: "messages_64",
        work: Work::Messages,
        about: "messages of 64 bytes from one thread to another: `send` to `messages()`",
    },
    Workload {
        name: "pipelined_64",
        work: Work::Pipelined { payload_bytes: 64 },
        about: "64 requests of 64 bytes outstanding on one connection",
    },
    Workload {
        name: "pipelined_1024",
        work: Work::Pipelined {
            payload_bytes: 1_024,
        },
        about: "64 requests of 1,024 bytes outstanding on one connection",
    },
    Workload {
        name: "fanout_8",
        work: fan_out(8, Threads::PerConnection),
        about: "8 connections, one request of 64 bytes outstanding on each",
    },
    Workload {
        name: "fanout_64",
        work: fan_out(64, Threads::PerConnection),
        about: "64 connections, one request of 64 bytes outstanding on each",
    },
    Workload {
        name: "fanout_256",
        work: fan_out(256, Threads::PerConnection),
        about: "256 connections, one request of 64 bytes outstanding on each",
    },
    Workload {
        name: "fanout_1000",
        work: fan_out(1_000, Threads::PerConnection),
        about: "1,000 connections, one request of 64 bytes outstanding on each",
    },
    Workload {
        name: "fanout_64_shared",
        work: fan_out(64, Threads::Shared),
        about: "the same on shared workers, each reply asking the next request: nodosum's `workers`",
    },
    Workload {
        name: "fanout_256_shared",
        work: fan_out(256, Threads::Shared),
        about: "256 connections on shared workers",
    },
    Workload {
        name: "fanout_1000_shared",
        work: fan_out(1_000, Threads::Shared),
        about: "1,000 connections on shared workers",
    },
    Workload {
        name: "idle_1000",
        work: Work::Idle { connections: 1_000 },
        about: "what 1,000 connections add to the resident memory of a process, for each",
    },
    Workload {
        name: "handshakes",
        work: Work::Handshakes { at_once: 1 },
        about: "connect, authenticate both ends, one request, close: one at a time",
    },
    Workload {
        name: "handshakes_4",
        work: Work::Handshakes { at_once: 4 },
        about: "the same, four at a time",
    },
    Workload {
        name: "handshakes_16",
        work: Work::Handshakes { at_once: 16 },
        about: "the same, sixteen at a time",
    },
];
