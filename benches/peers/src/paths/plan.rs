//! The paths, workloads and candidates, and the arguments that describe one run to a process.

use std::{net::Ipv4Addr, path::PathBuf, time::Duration};

use crate::{Result, cpus::Cpus, options::Choice, rows::Metric};

pub(super) const SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
pub(super) const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

pub(super) const LARGE_REQUEST_BYTES: usize = 8 << 20;
pub(super) const SMALL_REQUEST_BYTES: usize = 64;
pub(super) const MESSAGE_BYTES: usize = 1_024;

/// The small requests that a connection has carried before a workload begins, as most connections
/// have.
pub(super) const EARLIER_REQUESTS: usize = 30;

/// How long data flows before it counts. Slow start takes most of this time on the longest path.
pub(super) const WARM_UP: Duration = Duration::from_secs(1);

/// If a single call takes longer than this, the run has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The largest IP packet on a usual Ethernet, and on one with jumbo frames.
pub(super) const ETHERNET_MTU_BYTES: u32 = 1_500;
const JUMBO_MTU_BYTES: u32 = 9_000;

/// A network path. Both directions have the same properties.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Path {
    pub(super) name: &'static str,
    pub(super) link: Link,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Link {
    Switch {
        /// The limits of each port, if it has any.
        port: Option<Bottleneck>,
        mtu_bytes: u32,
    },
    Line(Line),
}

/// A long path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Line {
    pub(super) round_trip: Duration,
    pub(super) bottleneck: Bottleneck,
    /// The fraction of packets that is lost at random.
    pub(super) loss: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Bottleneck {
    /// The rate in Mbit/s, headers included.
    pub(super) mbit: u32,
    /// The size of the drop-tail queue in front of it.
    pub(super) queue_bytes: u32,
}

impl Path {
    pub(super) fn bottleneck(&self) -> Option<Bottleneck> {
        match &self.link {
            Link::Switch { port, .. } => *port,
            Link::Line(line) => Some(line.bottleneck),
        }
    }
}

impl Choice for Path {
    const KIND: &'static str = "path";
    const ALL: &'static [Self] = PATHS;

    fn name(self) -> &'static str {
        self.name
    }

    fn about(self) -> String {
        let mut text = match &self.link {
            Link::Switch {
                mtu_bytes: ETHERNET_MTU_BYTES,
                ..
            } => "a switch".to_owned(),
            Link::Switch { mtu_bytes, .. } => format!("a switch, MTU {mtu_bytes}"),
            Link::Line(line) => format!("{} ms", line.round_trip.as_millis()),
        };
        if let Some(Bottleneck { mbit, queue_bytes }) = self.bottleneck() {
            text.push_str(&format!(
                ", {mbit} Mbit/s, queue {} KB",
                queue_bytes / 1_000
            ));
        }
        if let Link::Line(line) = &self.link
            && line.loss > 0.0
        {
            text.push_str(&format!(", {} % loss", line.loss * 100.0));
        }
        text
    }
}

const PATHS: &[Path] = &[
    Path {
        name: "switch",
        link: Link::Switch {
            port: None,
            mtu_bytes: ETHERNET_MTU_BYTES,
        },
    },
    Path {
        name: "jumbo",
        link: Link::Switch {
            port: None,
            mtu_bytes: JUMBO_MTU_BYTES,
        },
    },
    Path {
        name: "gigabit",
        link: Link::Switch {
            port: Some(Bottleneck {
                mbit: 1_000,
                queue_bytes: 1_000_000,
            }),
            mtu_bytes: ETHERNET_MTU_BYTES,
        },
    },
    Path {
        name: "zones",
        link: Link::Line(Line {
            round_trip: Duration::from_millis(2),
            bottleneck: Bottleneck {
                mbit: 1_000,
                queue_bytes: 500_000,
            },
            loss: 0.0,
        }),
    },
    Path {
        name: "regions",
        link: Link::Line(Line {
            round_trip: Duration::from_millis(20),
            bottleneck: Bottleneck {
                mbit: 500,
                queue_bytes: 1_250_000,
            },
            loss: 0.0,
        }),
    },
    Path {
        name: "continents",
        link: Link::Line(Line {
            round_trip: Duration::from_millis(80),
            bottleneck: Bottleneck {
                mbit: 300,
                queue_bytes: 3_000_000,
            },
            loss: 0.0,
        }),
    },
    Path {
        name: "shallow",
        link: Link::Line(Line {
            round_trip: Duration::from_millis(20),
            bottleneck: Bottleneck {
                mbit: 200,
                queue_bytes: 64_000,
            },
            loss: 0.0,
        }),
    },
    Path {
        name: "lossy",
        link: Link::Line(Line {
            round_trip: Duration::from_millis(40),
            bottleneck: Bottleneck {
                mbit: 100,
                queue_bytes: 500_000,
            },
            loss: 0.005,
        }),
    },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Small,
    Callers(Cpus),
    CallersOnOne,
    ManyCallers,
    Flush,
    Stream,
    Mixed,
    Request,
    Messages,
    Shared,
}

pub(super) const LONE_REQUEST_TIME: Metric = Metric {
    key: "lone_request_us",
    title: "A request of 64 bytes, µs",
};
pub(super) const ANSWER_RATE: Metric = Metric {
    key: "answers_per_second",
    title: "Answers that all callers get in a second",
};
pub(super) const FLUSH_RATE: Metric = Metric {
    key: "flushes_per_second",
    title: "Messages a second, if each is confirmed before the next",
};
pub(super) const STREAM_RATE: Metric = Metric {
    key: "stream_mbit",
    title: "One stream, Mbit/s",
};
pub(super) const MIXED_STREAM_RATE: Metric = Metric {
    key: "mixed_stream_mbit",
    title: "One stream beside small requests, Mbit/s",
};
pub(super) const SMALL_REQUEST_TIME: Metric = Metric {
    key: "small_request_ms",
    title: "A request of 64 bytes beside that stream, ms",
};
pub(super) const MESSAGE_TIME: Metric = Metric {
    key: "message_ms",
    title: "A message and its answer beside a stream, ms",
};
pub(super) const KEYSTROKE_TIME: Metric = Metric {
    key: "keystroke_ms",
    title: "A byte and its echo on a second stream, ms",
};
pub(super) const PING_TIME: Metric = Metric {
    key: "ping_ms",
    title: "A ping beside a stream, ms",
};
pub(super) const LEASE_TIME: Metric = Metric {
    key: "lease_ms",
    title: "Taking a lease beside a stream from its voter, ms",
};
pub(super) const LARGE_REQUEST_TIME: Metric = Metric {
    key: "large_request_ms",
    title: "A request of 8 MiB, ms",
};
pub(super) const MESSAGE_RATE: Metric = Metric {
    key: "messages_mbit",
    title: "Messages of 1 KiB, Mbit/s",
};
pub(super) const SHARE: Metric = Metric {
    key: "share_percent",
    title: "One stream beside a TCP stream, percent of what both carry",
};

impl Choice for Workload {
    const KIND: &'static str = "workload";
    const ALL: &'static [Self] = &[
        Self::Small,
        Self::Callers(Cpus::Idle),
        Self::Callers(Cpus::Busy),
        Self::CallersOnOne,
        Self::ManyCallers,
        Self::Flush,
        Self::Stream,
        Self::Mixed,
        Self::Request,
        Self::Messages,
        Self::Shared,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Callers(Cpus::Idle) => "callers",
            Self::Callers(Cpus::Busy) => "callers_busy",
            Self::CallersOnOne => "callers_on_one",
            Self::ManyCallers => "callers_16",
            Self::Flush => "flush",
            Self::Stream => "stream",
            Self::Mixed => "mixed",
            Self::Request => "request",
            Self::Messages => "messages",
            Self::Shared => "shared",
        }
    }

    fn about(self) -> String {
        let text = match self {
            Self::Small => "the time of small requests, one after the other",
            Self::Callers(Cpus::Idle) => "the rate of small requests from four threads",
            Self::Callers(Cpus::Busy) => "the same, while another process computes on each CPU",
            Self::CallersOnOne => "as `callers`, but those of `tls` share one connection too",
            Self::ManyCallers => "as `callers`, but from sixteen threads",
            Self::Flush => "the rate of small messages, if each is confirmed before the next",
            Self::Stream => "the rate of one stream",
            Self::Mixed => {
                "the rate of one stream, and the time of each kind of small call beside it"
            }
            Self::Request => "the time of the first request of 8 MiB",
            Self::Messages => "the rate of messages of 1 KiB, each sent with its own call",
            Self::Shared => "the share of one stream that competes with a TCP stream",
        };
        text.to_owned()
    }
}

impl Workload {
    pub(super) fn cpus(self) -> Cpus {
        match self {
            Self::Callers(cpus) => cpus,
            _ => Cpus::Idle,
        }
    }

    pub(crate) fn metrics(self) -> &'static [Metric] {
        match self {
            Self::Small => &[LONE_REQUEST_TIME],
            Self::Callers(_) | Self::CallersOnOne | Self::ManyCallers => &[ANSWER_RATE],
            Self::Flush => &[FLUSH_RATE],
            Self::Stream => &[STREAM_RATE],
            Self::Mixed => &[
                MIXED_STREAM_RATE,
                SMALL_REQUEST_TIME,
                MESSAGE_TIME,
                KEYSTROKE_TIME,
                PING_TIME,
                LEASE_TIME,
            ],
            Self::Request => &[LARGE_REQUEST_TIME],
            Self::Messages => &[MESSAGE_RATE],
            Self::Shared => &[SHARE],
        }
    }
}

/// What waits beside the stream of [`Workload::Mixed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SmallThing {
    Request,
    Message,
    Keystroke,
    Ping,
    Lease,
}

impl SmallThing {
    pub(super) const ALL: [Self; 5] = [
        Self::Request,
        Self::Message,
        Self::Keystroke,
        Self::Ping,
        Self::Lease,
    ];

    pub(super) fn metric(self) -> Metric {
        match self {
            Self::Request => SMALL_REQUEST_TIME,
            Self::Message => MESSAGE_TIME,
            Self::Keystroke => KEYSTROKE_TIME,
            Self::Ping => PING_TIME,
            Self::Lease => LEASE_TIME,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidate {
    Nodosum,
    Tls,
    Tcp,
    Quinn,
    Tonic,
}

impl Choice for Candidate {
    const KIND: &'static str = "candidate";
    const ALL: &'static [Self] = &[
        Self::Nodosum,
        Self::Tls,
        Self::Tcp,
        Self::Quinn,
        Self::Tonic,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Nodosum => "nodosum",
            Self::Tls => "tls",
            Self::Tcp => "tcp",
            Self::Quinn => "quinn",
            Self::Tonic => "tonic",
        }
    }

    fn about(self) -> String {
        let text = match self {
            Self::Nodosum => "this library with its default settings",
            Self::Tls => "mutual TLS 1.3 over TCP: rustls with aws-lc",
            Self::Tcp => "plain TCP with the defaults of this kernel, without TLS",
            Self::Quinn => "quinn with its default settings",
            Self::Tonic => "gRPC with tonic on one channel, with the TLS of `tls`",
        };
        text.to_owned()
    }
}

/// The description of one run, for its two processes.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) candidate: Candidate,
    pub(super) workload: Workload,
    pub(super) duration: Duration,
    /// The directory with the certificates.
    pub(super) dir: PathBuf,
}

impl Job {
    pub(super) fn arguments(&self) -> [String; 4] {
        [
            self.candidate.name().to_owned(),
            self.workload.name().to_owned(),
            self.duration.as_millis().to_string(),
            self.dir.display().to_string(),
        ]
    }

    pub(super) fn parse(words: &[String]) -> Result<Self> {
        let [candidate, workload, milliseconds, dir] = words else {
            return Err("a job wants a candidate, a workload, milliseconds, a directory".into());
        };
        Ok(Self {
            candidate: Candidate::named(candidate)?,
            workload: Workload::named(workload)?,
            duration: Duration::from_millis(milliseconds.parse()?),
            dir: dir.into(),
        })
    }
}
