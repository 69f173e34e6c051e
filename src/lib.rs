//! nodosum joins several processes into one cluster, without an async runtime.
//!
//! Each process starts a [`Node`]. A node needs an [`Identity`], which contains a certificate that proves the node's
//! name. It comes from a [`Secret`] that all nodes share, from files, or from a [`JoinToken`]. Each node:
//!
//! - finds the other nodes through *seeds*, which are the addresses of some nodes,
//! - learns which nodes are alive ([`Node::members`]),
//! - keeps an encrypted, mutually authenticated QUIC connection to every other node ([`Node::peers`]), or in a large
//!   cluster to some of them ([`Builder::max_connections`]),
//! - reports changes as [`Event`]s ([`Node::events`]),
//! - publishes keys and values that every member can read and watch ([`Node::state`]),
//! - takes cluster-wide locks ([`Node::lease`]) and elects leaders ([`Node::campaign`], [`Node::watch_lease`]).
//!
//! An [`App`] sends messages and requests to other nodes, and handles those that arrive.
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
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod credentials;
mod delivery;
mod error;
#[cfg(feature = "http")]
mod http;
#[doc(hidden)]
pub mod lease;
#[doc(hidden)]
pub mod membership;
#[doc(hidden)]
pub mod mesh;
mod names;
mod node;
mod observe;
mod published;
mod pure;
mod reactor;
#[doc(hidden)]
pub mod roster;
#[doc(hidden)]
pub mod state;
mod strain;
mod sys;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod trust;
#[doc(hidden)]
pub mod wire;

#[cfg(feature = "ca")]
pub mod ca;
#[cfg(feature = "testing")]
pub mod testing;

pub use apps::{
    app::{App, PendingReply},
    events::{Event, EventKind},
    fanout::Delivery,
    leases::{Campaign, CampaignEvent, Lease, LeaseHolder, LeaseList, LeaseState, LeaseWatch},
    nonblocking::ReplyFuture,
    queries::{Answers, MAX_ANSWER_BYTES, Query, QueryHandler, QueryReport, QueryResponder},
    subscribers::Events,
};
pub use bytes::Bytes;
/// The crate whose channels deliver events, messages and streams. Use `nodosum::crossbeam_channel::select!` to wait for
/// several channels at the same time.
pub use crossbeam_channel;
pub use delivery::{
    inbox::{Datagram, Message},
    request::{Request, Responder},
    stream::Stream,
};
pub use error::{
    CommandError, CredentialError, DatagramError, EnrollError, EventError, IdentityError, NotReady,
    RegisterError, RenewError, RequestError, SendError, SendErrorKind, StartError, StateError,
};
pub use lease::{LeaseLoss, LeaseWarning, VoterState, error::LeaseError};
pub use membership::{MAX_EVENT_BYTES, MAX_QUERY_TIMEOUT, QueryFilter};
pub use names::{
    BootId, CaId, ClusterName, Fingerprint, InvalidFingerprint, InvalidKeyId, InvalidName, KeyId,
    NodeId,
};
pub use node::{
    Builder, Enrollment, LeaveReport, Node, Profile, ShutdownReport, State, StateChange,
    StateEntry, StateUpdate, StateWatch, WeakNode,
};
pub use observe::{
    certificates::{CaExpiry, CertificateSource, CertificateStatus, IssuerRefusal},
    contact::{Incomplete, NoContact, SomeNodes},
    counts::{
        AppStats, ConnectionStats, DropReason, Durations, GossipStats, InboxStats, OTHERS,
        PeerStats, QueueStats, RequestOutcome, Stats,
    },
    rows::{
        ClosedConnection, ConnectionCounts, ConnectionInfo, ConnectionState, DroppedCounts,
        EventCounts, KeyInfo, Keys, MemberCounts, MemberInfo, MemberStatus, PeerInfo,
        RefusedCounts, SeedInfo, Side, Status, TransportCounts,
    },
    state::{MemberState, StateStats},
};
pub use published::Ready;
pub use reactor::explain::{Explanation, Moment};
pub use state::{MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS};
pub use trust::{Identity, JoinToken, Secret, TokenScope};
pub use wire::{
    close::{CloseCode, CloseReason},
    record::MAX_TAG_BYTES,
};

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

/// The types inside an [`Explanation`], which tells why this node considered a member dead or alive.
pub mod explain {
    pub use crate::membership::{
        Accused as Accusation, Case as Suspicion, Doubt as FailureSign, Ending as OutcomeKind,
        Evidence, Explanation as Membership, ProbeReport, Verdict as Outcome,
    };
    // Old names, which existing programs use.
    #[doc(hidden)]
    pub use crate::membership::{Accused, Case, Doubt, Ending, Verdict};
}

/// All that the program `nodosum` needs beyond the public interface. Any new version of the library can change it.
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod program {
    pub use crate::{
        http::{
            json,
            text::{bytes, clean, duration, plural},
        },
        node::check_seed,
        observe::rows::Counters,
        pure::Rng,
        sys::{
            address::{connected, is_here},
            clock::uptime,
            group,
            peer::{Peer, peer_of},
            process::cpu_time,
            resolver::avoid_nss_modules,
            text_file,
            threads::spawn_for_app,
            udp::forbid_fragments,
        },
        transport::{MAX_WORKERS, Offload},
        trust::{
            Bundle, Issuer, Policy, fingerprint, identity::read_file, ids_of, pem, read_renewed,
            redact, split_name,
        },
        wire::{framing::is_app_name, trust::Question},
    };
}

/// Internal modules for tests, simulations and benchmarks. Any new version of the library can change them.
#[doc(hidden)]
pub mod unversioned {
    #[cfg(feature = "http")]
    pub use crate::http::{
        json,
        text::{bytes, clean, duration, plural},
    };
    #[cfg(feature = "http")]
    pub use crate::sys::process::cpu_time;
    pub use crate::{
        cluster, lease, membership, mesh, names::ConnectionId, node::check_seed, pure::Rng, roster,
        strain::Strain, sys::address::connected, sys::address::is_here, sys::group, sys::text_file,
        sys::threads::spawn_for_app, sys::udp::forbid_fragments, trust, wire::record,
    };
}

/// Runs the examples of the README as tests.
#[cfg(all(doctest, feature = "ca"))]
#[doc = include_str!("../README.md")]
pub struct Readme;
