//! The candidates, the hosts, and what is measured.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use nodosum_raft::ReplicaId;

use crate::{Result, options::Choice, rows::Metric};

pub(super) const REPLICAS: u64 = 3;
pub(super) const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
pub(super) const PORT: u16 = 7_946;

/// How long a process waits for a connection or a reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn replica_ip(id: ReplicaId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, id as u8)
}

pub(super) fn replica_addr(id: ReplicaId) -> SocketAddr {
    (replica_ip(id), PORT).into()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidate {
    Nodosum,
    Tls,
}

impl Choice for Candidate {
    const KIND: &'static str = "candidate";
    const ALL: &'static [Self] = &[Self::Nodosum, Self::Tls];

    fn name(self) -> &'static str {
        match self {
            Self::Nodosum => "nodosum",
            Self::Tls => "tls",
        }
    }

    fn about(self) -> String {
        match self {
            Self::Nodosum => "the example as it is; the client threads share one node",
            Self::Tls => "mutual TLS 1.3 over TCP, with a writer thread for each peer",
        }
        .to_owned()
    }
}

pub(crate) const COMMIT_RATE: Metric = Metric {
    key: "commits_per_second",
    title: "Commits a second",
};
pub(super) const LATENCY: Metric = Metric {
    key: "median_latency_us",
    title: "Median latency of a write, in µs",
};
pub(super) const PACKETS: Metric = Metric {
    key: "packets_per_commit",
    title: "Packets that the four hosts send for a commit (a batch of GSO or TSO counts as one)",
};
pub(super) const CPU_TIME: Metric = Metric {
    key: "cpu_us_per_commit",
    title: "CPU time of the four processes for a commit, in µs",
};
/// After a dropped message, Raft slows down until the peer answers. So the other results assume
/// that this is zero.
pub(super) const DROPPED: Metric = Metric {
    key: "dropped_messages",
    title: "Messages that the replicas could not send, in a run and its warm-up",
};
pub(super) const METRICS: [Metric; 5] = [COMMIT_RATE, LATENCY, PACKETS, CPU_TIME, DROPPED];

/// What the processes of one run need to know.
pub(super) struct Job {
    pub(super) candidate: Candidate,
    pub(super) clients: usize,
    pub(super) duration: Duration,
    /// The directory of the certificates.
    pub(super) dir: PathBuf,
}

impl Job {
    pub(super) fn arguments(&self) -> [String; 4] {
        [
            self.candidate.name().to_owned(),
            self.clients.to_string(),
            self.duration.as_millis().to_string(),
            self.dir.display().to_string(),
        ]
    }

    /// Reads what `arguments` returns, and also returns the words after it.
    pub(super) fn parse(words: &[String]) -> Result<(Self, &[String])> {
        let [candidate, clients, milliseconds, dir, rest @ ..] = words else {
            return Err(format!("not a job: {words:?}").into());
        };
        let job = Self {
            candidate: Candidate::named(candidate)?,
            clients: clients.parse()?,
            duration: Duration::from_millis(milliseconds.parse()?),
            dir: dir.into(),
        };
        Ok((job, rest))
    }
}
