//! The public interface of each release, as a program that uses it. If this stops compiling, so
//! does somebody's program.
//!
//! Never change what is here to make it compile. `calls`, `shapes` and `traits` have version 0.1.0.
//! Each later release has a file with what it has added.

#![deny(deprecated, unused_must_use)]
#![allow(dead_code, unused_imports, reason = "compiling it is the check")]

mod calls;
mod shapes;
#[macro_use]
mod traits;

mod v0_1_1;
mod v0_1_2;
mod v0_1_3;
mod v0_1_4;
mod v0_1_5;
mod v0_1_6;
mod v0_1_7;
mod v0_1_8;
mod v0_1_9;

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    error::Error,
    fmt::{Debug, Display},
    hash::Hash,
    io::{self, Read, Write},
    net::SocketAddr,
    ops::ControlFlow,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    Answers, App, AppFigures, AppStats, BootId, Builder, Bytes, Campaign, CampaignEvent,
    CertificateSource, CertificateStatus, CloseCode, CloseReason, ClosedConnection, ClusterName,
    CommandError, ConnectionCounts, ConnectionFigures, ConnectionInfo, ConnectionState,
    ConnectionStats, CredentialError, Datagram, DatagramError, Delivery, DropReason, DroppedCounts,
    Durations, EnrollError, Enrollment, Event, EventCounts, EventError, EventKind, Events,
    Explanation, Figures, Fingerprint, GossipFigures, GossipStats, Identity, IdentityError,
    InboxFigures, InboxStats, InvalidFingerprint, InvalidKeyId, InvalidName, IssuerRefusal,
    JoinToken, KeyId, KeyInfo, Keys, Lease, LeaseError, LeaseHolder, LeaseList, LeaseLoss,
    LeaseState, LeaseWarning, LeaseWatch, LeaveReport, LostCounts, MAX_ANSWER_BYTES,
    MAX_EVENT_BYTES, MAX_QUERY_TIMEOUT, MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS,
    MAX_TAG_BYTES, MemberCounts, MemberInfo, MemberState, MemberStatus, Message, Moment, Node,
    NodeId, NotReady, OTHERS, PeerFigures, PeerInfo, PeerStats, PendingReply, Profile, Query,
    QueryFilter, QueryHandler, QueryReport, QueryResponder, QueueFigures, QueueStats, Ready,
    RefusedCounts, RegisterError, RenewError, Request, RequestEnd, RequestError, RequestOutcome,
    Responder, Secret, SeedInfo, SendError, SendErrorKind, ShutdownReport, Side, StartError, State,
    StateChange, StateEntry, StateError, StateStats, StateUpdate, StateWatch, Stats, Status,
    Stream, TokenScope, TransportCounts, VoterState, WeakNode,
    ca::{Authority, CaError, CertificateAuthority, Issued},
    crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError},
    explain::{
        Accusation, Accused, Case, Doubt, Ending, Evidence, FailureSign, Membership, Outcome,
        OutcomeKind, ProbeReport, Suspicion, Verdict,
    },
};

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
