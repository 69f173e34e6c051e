//! The list of workloads and candidates, and the arguments that describe one run to a process.

use std::{path::PathBuf, time::Duration};

/// The size of datagrams in all workloads except `bulk_max`. An Ethernet frame has room for this size, even inside a
/// tunnel.
pub(crate) const DATAGRAM_BYTES: usize = 1_350;

/// The size of datagrams in `bulk_max`. UDP over IPv4 allows at most 65,507 bytes. The loopback interface does not
/// split datagrams of this size.
pub(crate) const MAX_DATAGRAM_BYTES: usize = 65_400;

/// How many bytes of a stream may be on the way without confirmation. All QUIC candidates except `quinn_default` use
/// this limit.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// How many bytes of all streams of a connection together may be on the way without confirmation. nodosum gets
/// a higher limit, because it refuses a limit that is too low for its maximum number of streams.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 3 << 20;

/// The size of the socket buffers that all candidates over UDP request, except `quinn_default`.
pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// In bulk workloads, the sender writes this many bytes at a time.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// In the workload `pingpong_64_spin`, how long a thread checks its socket again and again before it sleeps.
pub(crate) const SPIN: Duration = Duration::from_micros(100);

/// In the `pipelined_*` workloads, how many requests wait for a reply at the same time.
pub(crate) const OUTSTANDING: usize = 64;

/// If a single request or handshake takes longer than this time, the run has failed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// If a request or handshake takes longer than this time, it counts as stalled. A lost datagram can be the reason.
pub(crate) const STALL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// Sends one stream as fast as possible.
    Bulk { datagram_bytes: usize },
    /// Sends one request at a time. Each process has its own CPU core.
    PingPong { spin: bool },
    /// Several threads send requests to the same peer. Each waits for its reply.
    Callers { threads: usize },
    /// One thread sends messages as fast as possible, and one thread of the peer takes them.
    Messages,
    /// Keeps [`OUTSTANDING`] requests under way on one connection.
    Pipelined { payload_bytes: usize },
    /// Sends one request at a time on each connection. If `shared` is set, nodosum uses one thread for all connections
    /// of a node. The other candidates ignore `shared`.
    FanOut { connections: usize, shared: bool },
    /// Keeps connections open that do nothing.
    Idle { connections: usize },
    /// Connects, authenticates both ends, sends one request and closes, again and again.
    Handshakes { at_once: usize },
}

impl Work {
    /// Returns the size of a request, which is also the size of its reply.
    pub(crate) fn payload_bytes(self) -> usize {
        match self {
            Self::Pipelined { payload_bytes } => payload_bytes,
            _ => 64,
        }
    }

    pub(crate) fn datagram_bytes(self) -> usize {
        match self {
            Self::Bulk { datagram_bytes } => datagram_bytes,
            _ => DATAGRAM_BYTES,
        }
    }

    /// Returns how long a thread checks its socket before it sleeps, or `None` if it sleeps immediately.
    pub(crate) fn spin(self) -> Option<Duration> {
        (self == Self::PingPong { spin: true }).then_some(SPIN)
    }

    pub(crate) fn is_pinned(self) -> bool {
        matches!(self, Self::PingPong { .. })
    }
}

#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) work: Work,
    /// The unit of the measured figure.
    pub(crate) unit: &'static str,
    /// The unit of work for which CPU time and context switches are reported.
    pub(crate) per: &'static str,
    /// `true` for times and sizes, `false` for rates.
    pub(crate) lower_is_better: bool,
    pub(crate) about: &'static str,
}

const fn requests(name: &'static str, work: Work, about: &'static str) -> Workload {
    Workload {
        name,
        work,
        unit: "requests/s",
        per: "request",
        lower_is_better: false,
        about,
    }
}

const fn bulk(name: &'static str, datagram_bytes: usize, about: &'static str) -> Workload {
    Workload {
        name,
        work: Work::Bulk { datagram_bytes },
        unit: "Gbit/s",
        per: "GB",
        lower_is_better: false,
        about,
    }
}

const fn fan_out(connections: usize, shared: bool) -> Work {
    Work::FanOut {
        connections,
        shared,
    }
}

const fn ping_pong(name: &'static str, spin: bool, about: &'static str) -> Workload {
    Workload {
        name,
        work: Work::PingPong { spin },
        unit: "s",
        per: "request",
        lower_is_better: true,
        about,
    }
}

const fn handshakes(name: &'static str, at_once: usize, about: &'static str) -> Workload {
    Workload {
        name,
        work: Work::Handshakes { at_once },
        unit: "handshakes/s",
        per: "handshake",
        lower_is_better: false,
        about,
    }
}

pub(crate) const WORKLOADS: [Workload; 20] = [
    bulk(
        "bulk_1350",
        DATAGRAM_BYTES,
        "one stream, datagrams of 1,350 bytes",
    ),
    bulk(
        "bulk_max",
        MAX_DATAGRAM_BYTES,
        "one stream, datagrams of 65,400 bytes, as loopback carries them",
    ),
    ping_pong(
        "pingpong_64",
        false,
        "one request of 64 bytes at a time, each process on its own core: p50",
    ),
    ping_pong(
        "pingpong_64_spin",
        true,
        "the same, callers on both sides spin for 100 µs before they sleep: p50",
    ),
    requests(
        "callers_1",
        Work::Callers { threads: 1 },
        "one thread sends requests of 64 bytes, and waits for each reply",
    ),
    requests(
        "callers_16",
        Work::Callers { threads: 16 },
        "16 such threads, all with the same peer",
    ),
    Workload {
        name: "messages_64",
        work: Work::Messages,
        unit: "messages/s",
        per: "message",
        lower_is_better: false,
        about: "messages of 64 bytes from one thread to another: `send` to `messages()`",
    },
    requests(
        "pipelined_64",
        Work::Pipelined { payload_bytes: 64 },
        "64 requests of 64 bytes outstanding on one connection",
    ),
    requests(
        "pipelined_1024",
        Work::Pipelined {
            payload_bytes: 1_024,
        },
        "64 requests of 1,024 bytes outstanding on one connection",
    ),
    requests(
        "fanout_8",
        fan_out(8, false),
        "8 connections, one request of 64 bytes outstanding on each",
    ),
    requests(
        "fanout_64",
        fan_out(64, false),
        "64 connections, one request of 64 bytes outstanding on each",
    ),
    requests(
        "fanout_256",
        fan_out(256, false),
        "256 connections, one request of 64 bytes outstanding on each",
    ),
    requests(
        "fanout_1000",
        fan_out(1_000, false),
        "1,000 connections, one request of 64 bytes outstanding on each",
    ),
    requests(
        "fanout_64_shared",
        fan_out(64, true),
        "the same on shared workers, each reply asking the next request: nodosum's `workers`",
    ),
    requests(
        "fanout_256_shared",
        fan_out(256, true),
        "256 connections on shared workers",
    ),
    requests(
        "fanout_1000_shared",
        fan_out(1_000, true),
        "1,000 connections on shared workers",
    ),
    Workload {
        name: "idle_1000",
        work: Work::Idle { connections: 1_000 },
        unit: "bytes",
        per: "connection and second",
        lower_is_better: true,
        about: "what 1,000 connections add to the resident memory of a process, for each",
    },
    handshakes(
        "handshakes",
        1,
        "connect, authenticate both ends, one request, close: one at a time",
    ),
    handshakes("handshakes_4", 4, "the same, four at a time"),
    handshakes("handshakes_16", 16, "the same, sixteen at a time"),
];

pub(crate) fn workload(name: &str) -> Option<&'static Workload> {
    WORKLOADS.iter().find(|workload| workload.name == name)
}

/// An implementation that takes part in the comparison.
pub(crate) struct Candidate {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
}

/// The candidates, in the order in which they run.
pub(crate) const CANDIDATES: [Candidate; 12] = [
    Candidate {
        name: "nodosum",
        about: "this library, by its public interface; requests are answered inline",
    },
    Candidate {
        name: "nodosum_threads",
        about: "the same, but requests are answered by `on_request(4, …)`",
    },
    Candidate {
        name: "quiche",
        about: "the QUIC library under it, alone: a thread for each connection, and nothing else",
    },
    Candidate {
        name: "quinn",
        about: "quinn, tuned, on the multi-threaded runtime; rustls with aws-lc",
    },
    Candidate {
        name: "quinn_single",
        about: "the same on the single-threaded runtime",
    },
    Candidate {
        name: "quinn_peers",
        about: "quinn, where an endpoint of the server's stands for each peer: in fan-outs alone",
    },
    Candidate {
        name: "quinn_default",
        about: "quinn as it comes, on the multi-threaded runtime; rustls with ring",
    },
    Candidate {
        name: "s2n_quic",
        about: "s2n-quic, tuned, on the multi-threaded runtime; s2n-tls",
    },
    Candidate {
        name: "tcp_tls",
        about: "TCP and rustls with aws-lc, a blocking thread for each connection",
    },
    Candidate {
        name: "nats",
        about: "core NATS through a nats-server, with mutual TLS",
    },
    Candidate {
        name: "udp",
        about: "datagrams with GSO and GRO: no encryption, no delivery",
    },
    Candidate {
        name: "limit",
        about: "the same, each datagram sealed and opened with AES-128-GCM by BoringSSL",
    },
];

/// The description of one run, for its two processes.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) candidate: String,
    pub(crate) workload: &'static Workload,
    pub(crate) seconds: f64,
    /// The directory with the certificates.
    pub(crate) dir: PathBuf,
    pub(crate) core: Option<usize>,
}

impl Job {
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut out = vec![
            self.candidate.clone(),
            self.workload.name.to_owned(),
            self.seconds.to_string(),
            self.dir.display().to_string(),
        ];
        out.extend(self.core.map(|core| core.to_string()));
        out
    }

    pub(crate) fn parse(words: &[String]) -> Result<Self, String> {
        let [candidate, name, seconds, dir, core @ ..] = words else {
            return Err("a job wants a candidate, a workload, seconds, a directory".into());
        };
        Ok(Self {
            candidate: candidate.clone(),
            workload: workload(name).ok_or_else(|| format!("there is no workload {name:?}"))?,
            seconds: seconds.parse().map_err(|_| "seconds want a number")?,
            dir: dir.into(),
            core: match core {
                [] => None,
                [core, ..] => Some(core.parse().map_err(|_| "a core wants a number")?),
            },
        })
    }

    pub(crate) fn work(&self) -> Work {
        self.workload.work
    }

    pub(crate) fn measured(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// Returns how long a run lasts before the measurement begins. Meanwhile buffers and caches fill.
    pub(crate) fn warm_up(&self) -> Duration {
        Duration::from_secs_f64((self.seconds / 4.0).clamp(0.2, 1.0))
    }
}
