//! nodosum joins several processes into one cluster, without an async runtime.
//!
//! This is the API reference. The manual is in the repository: `docs/README.md` is its index, and `docs/PROGRAMS.md` the
//! guide to this library. `examples/` has whole programs, such as a production service (`service.rs`), leader election
//! (`leader.rs`) and service discovery (`registry.rs`).
//!
//! # What a program needs
//!
//! | to | use |
//! |---|---|
//! | prove the name of this process | an [`Identity`], most simply from a [`Secret`] that all nodes share |
//! | start it, and find the others through *seeds*, the addresses of some nodes | a [`Builder`], which gives a [`Node`]; wait until that is [`Ready`] |
//! | know who is alive | [`Node::members`] and [`Node::events`]; a [`NodeId`] names each member |
//! | talk to other nodes | an [`App`], which sends and handles each [`Request`], [`Message`] and [`Stream`] |
//! | publish keys and values that every member can read and watch | [`State`] |
//! | let only one node do a job, or elect a leader | a [`Lease`] |
//!
//! The [modules](#modules) group what these take and return. Apart from `ca`, `explain` and `testing`, you can also import
//! their items from the root: `nodosum::RequestError` is `nodosum::errors::RequestError`.
//!
//! ```
//! use std::time::Duration;
//! use nodosum::{Identity, Node, Ready, Secret};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let secret = Secret::generate(&"test".parse()?)?;
//! let node = Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
//! node.wait_ready(Ready::Started, Duration::from_secs(5))?;
//! assert_eq!(node.members().len(), 1);
//! node.shutdown(Duration::from_secs(5));
//! # Ok(())
//! # }
//! ```
//!
//! # Threads
//!
//! One reactor thread runs membership. Each connection that applications use has a thread of its own, which blocks on its
//! socket, and handlers run on further threads. [`Builder::workers`] lets a few threads serve all connections instead. The
//! command `nodosum bench` measures both models on your machine, with 1 to 1,024 connections.
//!
//! # Conventions
//!
//! Whatever you receive comes as from a channel of [`crossbeam_channel`], whose errors tell a timeout from the end. A
//! subscription, such as [`Events`], has its channel in `receiver()`. An [`App`] has three channels, named for what they
//! carry.
//!
//! Async code uses [`App::try_request`], which never waits and needs no particular runtime.
//!
//! Every function of [`Node`] or [`App`] that blocks has a timeout. Every queue has a maximum size. If a queue is
//! full, the sender waits or gets an error, or the node drops the item and counts the loss.
//!
//! The library prints nothing, installs no signal handler and sets no logger. It logs through the crate `log`, with
//! key-value pairs. The log targets are `swim`, `mesh`, `transport`, `reactor`, `node`, `lease`, `state` and `http`.
//!
//! # Features
//!
//! - `node` (default): the program `nodosum` and all other features in this list. Disable this feature if you need only
//!   the library.
//! - `srv`: finds seeds through DNS SRV records.
//! - `ca`: creates CAs, certificates and join tokens, in [`ca`], and lets a node be an issuer.
//! - `serde`: implements `Serialize` and `Deserialize` for [`NodeId`] and [`ClusterName`].
//! - `testing`: runs a cluster with partitions and crashes inside a test, with `nodosum::testing`. `node` does not
//!   include it.
//! - `http`: serves a status page, metrics and health checks over HTTP, with `Builder::http`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod apps;
mod delivery;
mod error;
#[cfg(feature = "http")]
mod http;
mod names;
mod node;
mod observe;
mod published;
mod pure;
mod reactor;
mod strain;
mod sys;

#[cfg(feature = "ca")]
pub mod ca;
#[cfg(feature = "testing")]
pub mod testing;

// Import these through `unversioned`. They are public here because existing programs use these paths.
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod credentials;
#[doc(hidden)]
pub mod lease;
#[doc(hidden)]
pub mod membership;
#[doc(hidden)]
pub mod mesh;
#[doc(hidden)]
pub mod roster;
#[doc(hidden)]
pub mod schedule;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod trust;
#[doc(hidden)]
pub mod wire;

pub use apps::{app::App, leases::Lease};
pub use bytes::Bytes;
/// The crate whose channels deliver events, messages and streams. Use `nodosum::crossbeam_channel::select!` to wait for
/// several channels at the same time.
pub use crossbeam_channel;
pub use delivery::{inbox::Message, request::Request, stream::Stream};
pub use names::NodeId;
pub use node::{Builder, Node, State};
pub use published::Ready;
pub use trust::{Identity, Secret};

// The documentation lists these in their groups, so that its first page stays short.
#[doc(hidden)]
pub use self::{
    certificates::*,
    errors::*,
    events::*,
    explain::{Explanation, Moment},
    leases::*,
    members::*,
    messaging::*,
    shared_state::*,
    stats::*,
};

/// Replies, broadcasts, datagrams and queries.
pub mod messaging {
    pub use crate::{
        apps::{
            app::PendingReply,
            fanout::Delivery,
            nonblocking::ReplyFuture,
            queries::{
                Answers, MAX_ANSWER_BYTES, Query, QueryHandler, QueryReport, QueryResponder,
            },
        },
        delivery::{inbox::Datagram, request::Responder},
        membership::{MAX_QUERY_TIMEOUT, QueryFilter},
    };
}

/// What a node reports to its program.
pub mod events {
    pub use crate::{
        apps::{
            events::{Event, EventKind},
            subscribers::Events,
        },
        membership::MAX_EVENT_BYTES,
    };
}

/// The members of a cluster, and how this node joins and leaves them.
pub mod members {
    pub use crate::{
        delivery::work::Unfinished,
        names::{BootId, ClusterName},
        node::{JoinOutcome, LeaveReport, Profile, ShutdownReport, WeakNode},
        observe::{
            contact::{MissingMember, NoContact, SomeNodes},
            rows::{MemberInfo, MemberStatus, PeerInfo},
        },
        wire::record::MAX_TAG_BYTES,
    };
}

/// Leader election, and the holders and voters of each [`Lease`].
pub mod leases {
    pub use crate::{
        apps::leases::{Campaign, CampaignEvent, LeaseHolder, LeaseList, LeaseState, LeaseWatch},
        lease::{LeaseLoss, LeaseWarning, VoterState},
    };
}

/// The entries, watches and limits of [`State`].
pub mod shared_state {
    pub use crate::{
        node::{StateChange, StateEntry, StateUpdate, StateWatch},
        observe::contact::Incomplete,
        state::{MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS},
    };
}

/// Join tokens, renewals, deny-lists and gossip keys.
pub mod certificates {
    pub use crate::{
        names::{CaId, Fingerprint, KeyId},
        node::Enrollment,
        observe::{
            certificates::{CaExpiry, CertificateSource, CertificateStatus, IssuerRefusal},
            rows::{KeyInfo, Keys},
        },
        trust::{JoinToken, TokenScope},
    };
}

/// The status, problems, connections and counters of a node, for monitoring.
pub mod stats {
    pub use crate::{
        observe::{
            counts::{
                AppStats, ConnectionStats, DropReason, Durations, GossipStats, InboxStats, OTHERS,
                PeerStats, QueueStats, RequestOutcome, Stats,
            },
            problem::{Problem, ProblemKind, Severity},
            rows::{
                ClosedConnection, ConnectionCounts, ConnectionInfo, ConnectionState, DroppedCounts,
                EventCounts, MemberCounts, RefusedCounts, SeedInfo, Side, Status, TransportCounts,
            },
            state::{MemberState, StateStats},
        },
        wire::close::{CloseCode, CloseReason},
    };
}

/// The errors, one type for each kind of call.
pub mod errors {
    pub use crate::{
        error::{
            CommandError, CredentialError, DatagramError, EnrollError, EventError, IdentityError,
            NotReady, RegisterError, RenewError, RequestError, SendError, SendErrorKind,
            StartError, StateError, StreamError,
        },
        lease::error::LeaseError,
        names::{InvalidFingerprint, InvalidKeyId, InvalidName},
    };
}

// What the hidden functions for the program take and return.
#[doc(hidden)]
pub use {
    node::{StateLock, roster_in},
    observe::certificates::{Silence, TrustReport},
};

// Old names, which existing programs use.
#[doc(hidden)]
pub use observe::{
    counts::{
        AppFigures, ConnectionFigures, Figures, GossipFigures, InboxFigures, PeerFigures,
        QueueFigures, RequestEnd,
    },
    rows::LostCounts,
};

/// Why this node considered a member dead or alive; see [`Node::explain`].
pub mod explain {
    pub use crate::membership::{
        Accused as Accusation, Case as Suspicion, Doubt as FailureSign, Ending as OutcomeKind,
        Evidence, Explanation as Membership, ProbeReport, Verdict as Outcome,
    };
    pub use crate::reactor::explain::{Explanation, Moment};
    // Old names, which existing programs use.
    #[doc(hidden)]
    pub use crate::membership::{Accused, Case, Doubt, Ending, Verdict};
}

/// The one entrance to the internals, for the program `nodosum`, tests, simulations and benchmarks. Any new version of
/// the library can change them.
#[doc(hidden)]
pub mod unversioned {
    pub use crate::{
        cluster, credentials, lease, membership, mesh, roster, schedule, state, transport, trust,
        wire,
    };

    // Parts of private modules.
    #[cfg(feature = "http")]
    pub use crate::{
        http::{
            head, json,
            text::{bytes, clean, duration, plural},
        },
        sys::process::cpu_time,
    };
    pub use crate::{
        names::ConnectionId,
        node::check_seed,
        pure::Rng,
        strain::Strain,
        sys::{
            address::{connected, is_here},
            group,
            open_files::raise_open_files_limit,
            text_file,
            threads::spawn_for_app,
            udp::forbid_fragments,
        },
    };
    #[cfg(feature = "node")]
    pub use crate::{
        node::default_state_capacity,
        observe::rows::Counters,
        sys::{
            allocator::return_large_blocks,
            clock::uptime,
            environment::blank_variables,
            peer::{Peer, peer_of},
            resolver::avoid_nss_modules,
        },
    };

    // An old path, which existing programs use.
    pub use crate::wire::record;
}

/// Old paths, which existing programs use. Its successor is [`unversioned`].
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod program {
    pub use crate::{
        transport::{MAX_WORKERS, Offload},
        trust::{
            Bundle, Issuer, Policy, fingerprint,
            identity::{IdentityFiles, read_file},
            ids_of, pem, read_renewed, redact, split_name,
        },
        unversioned::*,
        wire::{framing::is_app_name, trust::Question},
    };
}

/// Runs the examples of the README as tests.
#[cfg(all(doctest, feature = "ca"))]
#[doc = include_str!("../README.md")]
pub struct Readme;
