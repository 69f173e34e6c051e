//! The documented interface, as a program that uses it. If this stops compiling, so does somebody's
//! program: change what is here only together with a step in `docs/UPGRADING.md`.
//!
//! Each type has a module in the file of its subject. A function there passes its arguments on to
//! the call of the same name, so the compiler checks the signature. `shape` uses the fields or
//! variants, and names all of them if the type cannot grow.

#![deny(deprecated, unused_must_use)]
#![allow(dead_code, unused_imports, reason = "compiling it is the check")]
#![allow(
    clippy::module_inception,
    reason = "a subject is named after its main type"
)]

mod certificates;
mod events;
mod explain;
mod guests;
mod inference;
mod leases;
mod messaging;
mod node;
mod paths;
mod state;
mod stats;
mod streams;
mod subscriptions;
mod testing;
mod traits;

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    error::Error,
    fmt::{Debug, Display},
    hash::Hash,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    Answers, App, AppStats, BootId, Builder, Bytes, CaExpiry, CaId, Campaign, CampaignEvent,
    CertificateSource, CertificateStatus, CloseCode, CloseReason, ClosedConnection, ClusterName,
    CommandError, ConnectionCounts, ConnectionInfo, ConnectionState, ConnectionStats,
    CredentialError, Datagram, DatagramError, Delivery, Denied, DropReason, DroppedCounts,
    Durations, EnrollError, Enrollment, Event, EventCounts, EventError, EventKind, Events,
    Explanation, Fingerprint, GossipStats, Grants, Identity, IdentityError, InboxStats, Incomplete,
    IntoSeed, InvalidFingerprint, InvalidGrant, InvalidKeyId, InvalidName, IssuerRefusal,
    JoinOutcome, JoinToken, KeyId, KeyInfo, Keys, Lease, LeaseError, LeaseHolder, LeaseList,
    LeaseLoss, LeaseState, LeaseWarning, LeaseWatch, LeaveReport, MAX_ANSWER_BYTES,
    MAX_EVENT_BYTES, MAX_QUERY_TIMEOUT, MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS,
    MAX_TAG_BYTES, MemberChange, MemberCounts, MemberInfo, MemberState, MemberStatus, MemberWatch,
    Message, MissingMember, Moment, NoContact, Node, NodeId, NotGranted, NotReady, OTHERS,
    OrderError, PeerInfo, PeerStats, PendingReply, Problem, ProblemKind, Profile, Query,
    QueryFilter, QueryHandler, QueryReport, QueryResponder, QueueStats, Ready, Receipt,
    RefusedCounts, RegisterError, RenewError, Replies, ReplyFuture, Request, RequestError,
    RequestOutcome, Responder, Secret, SeedInfo, SendError, SendErrorKind, Severity,
    ShutdownReport, Side, SomeNodes, StartError, State, StateChange, StateEntry, StateError,
    StateStats, StateUpdate, StateWatch, Stats, Status, Stream, StreamError, StreamStats,
    TokenScope, TransportCounts, Unfinished, VoterState, WeakNode,
    ca::{CaError, CertificateAuthority, Issued},
    crossbeam_channel::{Receiver, RecvError, RecvTimeoutError, TryRecvError},
    explain::{
        Accusation, Evidence, FailureSign, Membership, Outcome, OutcomeKind, ProbeReport, Suspicion,
    },
    testing::Cluster,
};

/// Stands for a value of any type.
fn any<T>() -> T {
    unreachable!("nothing calls the functions that use this")
}

#[test]
fn no_released_limit_has_shrunk() {
    let limits = [
        (MAX_ANSWER_BYTES, 16 << 10),
        (MAX_EVENT_BYTES, 512),
        (MAX_TAG_BYTES, 512),
        (MAX_STATE_BYTES, 2 << 20),
        (MAX_STATE_KEY_BYTES, 256),
        (MAX_STATE_KEYS, 4_096),
    ];
    for (limit, released) in limits {
        assert!(limit >= released, "{limit} was {released}");
    }
    assert!(MAX_QUERY_TIMEOUT >= Duration::from_secs(600));
}
