//! The implementations that take part in the comparison, and which work each can do.

use std::net::SocketAddr;

use super::{
    Job, measure::Control, with_nats, with_nodosum, with_quiche, with_quinn, workloads::Work,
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
    Nats,
}

impl Choice for Candidate {
    const KIND: &'static str = "candidate";
    const ALL: &'static [Self] = &[
        Self::Nodosum,
        Self::NodosumThreads,
        Self::Quiche,
        Self::Quinn,
        Self::Nats,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Nodosum => "nodosum",
            Self::NodosumThreads => "nodosum_threads",
            Self::Quiche => "quiche",
            Self::Quinn => "quinn",
            Self::Nats => "nats",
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
            Self::Nats => "core NATS through a nats-server, with mutual TLS",
        };
        text.to_owned()
    }
}

impl Candidate {
    /// Returns `None` if the candidate can do the work.
    pub(super) fn why_unsupported(self, work: Work) -> Option<&'static str> {
        use Work::{Callers, Messages, PingPong, Pipelined};

        match (self, work) {
            (Self::Nodosum, _) => None,
            (Self::NodosumThreads, PingPong { .. } | Callers { .. } | Pipelined { .. }) => None,
            (Self::NodosumThreads, _) => Some("it takes part only in requests on one connection"),

            (Self::Nats, Callers { .. } | Messages) if nats::version().is_some() => None,
            (Self::Nats, Callers { .. } | Messages) => Some("nats-server is not installed"),
            (Self::Nats, _) => Some("it takes part only in callers_* and messages_64"),
            (_, Callers { .. } | Messages) => Some("it has no requests or messages of its own"),

            (Self::Quinn, PingPong { spin: Some(_) }) => Some(
                "its runtime sleeps in epoll as soon as nothing is ready, and cannot be told to spin",
            ),

            (Self::Quiche | Self::Quinn, _) => None,
        }
    }
}

/// Starts the threads of a server, which run until the process exits. Returns the addresses on
/// which they listen.
pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    match job.candidate {
        Candidate::Nodosum | Candidate::NodosumThreads => with_nodosum::start_server(job),
        Candidate::Quiche => with_quiche::start_server(job),
        Candidate::Quinn => with_quinn::start_server(job),
        Candidate::Nats => with_nats::start_server(job),
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    match job.candidate {
        Candidate::Nodosum | Candidate::NodosumThreads => with_nodosum::run_client(job, control),
        Candidate::Quiche => with_quiche::run_client(job, control),
        Candidate::Quinn => with_quinn::run_client(job, control),
        Candidate::Nats => with_nats::run_client(job, control),
    }
}
