//! The implementations that take part in the comparison, and which work each can do.

use std::net::SocketAddr;

#[cfg(feature = "s2n")]
use super::with_s2n;
use super::{
    Job, measure::Control, with_nats, with_nodosum, with_quiche, with_quinn, with_tcp_tls,
    with_udp, workloads::Work,
};
use crate::{Result, nats, options::Choice, outcome::Outcome};

/// The error of a client that gets work for which [`Candidate::why_unsupported`] has a reason.
pub(super) const UNSUPPORTED: &str = "this candidate cannot do this work";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidate {
    Nodosum,
    NodosumThreads,
    Quiche,
    Quinn,
    QuinnPeers,
    S2nQuic,
    TcpTls,
    Nats,
    Udp,
}

impl Choice for Candidate {
    const KIND: &'static str = "candidate";
    const ALL: &'static [Self] = &[
        Self::Nodosum,
        Self::NodosumThreads,
        Self::Quiche,
        Self::Quinn,
        Self::QuinnPeers,
        Self::S2nQuic,
        Self::TcpTls,
        Self::Nats,
        Self::Udp,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Nodosum => "nodosum",
            Self::NodosumThreads => "nodosum_threads",
            Self::Quiche => "quiche",
            Self::Quinn => "quinn",
            Self::QuinnPeers => "quinn_peers",
            Self::S2nQuic => "s2n_quic",
            Self::TcpTls => "tcp_tls",
            Self::Nats => "nats",
            Self::Udp => "udp",
        }
    }

    fn about(self) -> String {
        let text = match self {
            Self::Nodosum => "this library, by its public interface; requests are answered inline",
            Self::NodosumThreads => "the same, but requests are answered by `on_request(4, …)`",
            Self::Quiche => {
                "the QUIC library under it, alone: a thread for each connection, and nothing else"
            }
            Self::Quinn => "quinn, tuned, on the multi-threaded runtime; rustls with aws-lc",
            Self::QuinnPeers => "quinn with a server socket for each connection: in fan-outs alone",
            Self::S2nQuic => "s2n-quic, tuned, on the multi-threaded runtime; s2n-tls",
            Self::TcpTls => "TCP and rustls with aws-lc, a blocking thread for each connection",
            Self::Nats => "core NATS through a nats-server, with mutual TLS",
            Self::Udp => "datagrams with GSO and GRO: no encryption, no delivery",
        };
        text.to_owned()
    }
}

impl Candidate {
    /// Returns `None` if the candidate can do the work.
    pub(super) fn why_unsupported(self, work: Work) -> Option<&'static str> {
        use Work::{Callers, FanOut, Handshakes, Idle, Messages, PingPong, Pipelined};

        match (self, work) {
            (Self::Nodosum, _) => None,
            (Self::NodosumThreads, PingPong { .. } | Callers { .. } | Pipelined { .. }) => None,
            (Self::NodosumThreads, _) => Some("it takes part only in requests on one connection"),

            (Self::Nats, Callers { .. } | Messages) if nats::version().is_some() => None,
            (Self::Nats, Callers { .. } | Messages) => Some("nats-server is not installed"),
            (Self::Nats, _) => Some("it takes part only in callers_* and messages_64"),
            (_, Callers { .. } | Messages) => Some("it has no requests or messages of its own"),

            (Self::QuinnPeers, FanOut { .. }) => None,
            (Self::QuinnPeers, _) => Some("it differs from quinn in fan-outs alone"),
            (Self::S2nQuic, _) if !cfg!(feature = "s2n") => {
                Some("this program was built without the feature `s2n`")
            }
            (Self::Quinn | Self::S2nQuic, PingPong { spin: Some(_) }) => Some(
                "its runtime sleeps in epoll as soon as nothing is ready, and cannot be told to spin",
            ),

            (Self::Udp, Idle { .. }) => Some("it has no connections"),
            (Self::Udp, Handshakes { .. }) => Some("it has no handshake"),
            (Self::Quiche | Self::Quinn | Self::S2nQuic | Self::TcpTls | Self::Udp, _) => None,
        }
    }
}

/// Starts the threads of a server, which run until the process exits. Returns the addresses on which they listen.
pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    match job.candidate {
        Candidate::Nodosum | Candidate::NodosumThreads => with_nodosum::start_server(job),
        Candidate::Quiche => with_quiche::start_server(job),
        Candidate::Quinn | Candidate::QuinnPeers => with_quinn::start_server(job),
        #[cfg(feature = "s2n")]
        Candidate::S2nQuic => with_s2n::start_server(job),
        #[cfg(not(feature = "s2n"))]
        Candidate::S2nQuic => Err(UNSUPPORTED.into()),
        Candidate::TcpTls => with_tcp_tls::start_server(job),
        Candidate::Nats => with_nats::start_server(job),
        Candidate::Udp => with_udp::start_server(job),
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    match job.candidate {
        Candidate::Nodosum | Candidate::NodosumThreads => with_nodosum::run_client(job, control),
        Candidate::Quiche => with_quiche::run_client(job, control),
        Candidate::Quinn | Candidate::QuinnPeers => with_quinn::run_client(job, control),
        #[cfg(feature = "s2n")]
        Candidate::S2nQuic => with_s2n::run_client(job, control),
        #[cfg(not(feature = "s2n"))]
        Candidate::S2nQuic => Err(UNSUPPORTED.into()),
        Candidate::TcpTls => with_tcp_tls::run_client(job, control),
        Candidate::Nats => with_nats::run_client(job, control),
        Candidate::Udp => with_udp::run_client(job, control),
    }
}
