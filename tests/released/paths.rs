//! The groups in which the documentation lists the types. `main.rs` imports them from the root.

use nodosum::{
    certificates::{
        CaExpiry, CaId, CertificateSource, CertificateStatus, Denied, Enrollment, Fingerprint,
        Grants, IssuerRefusal, JoinToken, KeyId, KeyInfo, Keys, TokenScope,
    },
    errors::{
        CommandError, CredentialError, DatagramError, EnrollError, EventError, IdentityError,
        InvalidFingerprint, InvalidGrant, InvalidKeyId, InvalidName, LeaseError, NotGranted,
        NotReady, OrderError, RegisterError, RenewError, RequestError, SendError, SendErrorKind,
        StartError, StateError, StreamError,
    },
    events::{Event, EventKind, Events, MAX_EVENT_BYTES},
    explain::{Explanation, Moment},
    leases::{
        Campaign, CampaignEvent, LeaseHolder, LeaseList, LeaseLoss, LeaseState, LeaseWarning,
        LeaseWatch, VoterState,
    },
    members::{
        BootId, ClusterName, IntoSeed, JoinOutcome, LeaveReport, MAX_TAG_BYTES, MemberChange,
        MemberInfo, MemberStatus, MemberWatch, MissingMember, NoContact, PeerInfo, Profile,
        ShutdownReport, SomeNodes, Unfinished, WeakNode,
    },
    messaging::{
        Answers, Datagram, Delivery, MAX_ANSWER_BYTES, MAX_QUERY_TIMEOUT, PendingReply, Query,
        QueryFilter, QueryHandler, QueryReport, QueryResponder, Replies, ReplyFuture, Responder,
    },
    shared_state::{
        Incomplete, MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS, StateChange, StateEntry,
        StateUpdate, StateWatch,
    },
    stats::{
        AppStats, CloseCode, CloseReason, ClosedConnection, ConnectionCounts, ConnectionInfo,
        ConnectionState, ConnectionStats, DropReason, DroppedCounts, Durations, EventCounts,
        GossipStats, InboxStats, MemberCounts, MemberState, OTHERS, PeerStats, QueueStats,
        RefusedCounts, RequestOutcome, SeedInfo, Side, StateStats, Stats, Status, StreamStats,
        TransportCounts,
    },
};
