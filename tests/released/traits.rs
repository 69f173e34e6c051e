//! The traits of the released types.

use crate::*;

/// Compiles only if each type has all the traits.
macro_rules! implement {
    ([$($traits:tt)+] $($type:ty),+) => {
        const _: fn() = || {
            fn check<T: $($traits)+>() {}
            $(check::<$type>();)+
        };
    };
}

implement! {
    [Borrow<str> + Clone + Debug + Display + FromStr + Hash + Ord + for<'a> TryFrom<&'a str> + serde::Serialize + serde::de::DeserializeOwned + Send + Sync]
    ClusterName, NodeId
}

implement! {
    [Clone + Debug + Default + Eq + Send + Sync]
    AppStats, CertificateStatus, ConnectionStats, Delivery, Evidence, GossipStats, LeaveReport,
    QueryFilter, QueryReport, ShutdownReport, StateStats, Stats
}

implement! {
    [Clone + Debug + Display + Eq + Send + Sync]
    CloseReason, LeaseLoss, LeaseState, LeaseWarning, SeedInfo, VoterState
}

implement! {
    [Clone + Debug + Default + Display + Eq + Send + Sync]
    Grants
}

implement! {
    [Clone + Debug + Eq + Send + Sync]
    Accusation, Suspicion, OutcomeKind, Event, EventKind, KeyInfo, Keys, LeaseHolder, LeaseList, MemberInfo,
    Membership, PeerInfo, ProbeReport, StateChange, StateEntry, TokenScope, Outcome
}

implement! {
    [Clone + Debug + Send + Sync]
    Receipt
}

implement! {
    [Clone + Debug + FromStr + Send + Sync]
    JoinToken, Secret
}

implement! {
    [Clone + Debug + PartialEq + Send + Sync]
    ClosedConnection, ConnectionInfo, Explanation, Moment, Status
}

implement! {
    [Clone + Debug + Read + Write + Send + Sync]
    Stream
}

implement! {
    [Clone + Debug + Send + Sync]
    App, CertificateAuthority, Enrollment, Identity, Issued, Node, Query, State, WeakNode
}

implement! {
    [Clone + Eq + Error + Send + Sync]
    CaError, CommandError, DatagramError, EventError, InvalidFingerprint, InvalidGrant, InvalidKeyId,
    InvalidName, LeaseError, NotGranted, NotReady, RegisterError, RequestError, SendError,
    SendErrorKind, StateError
}

implement! {
    [Copy + Debug + Default + Eq + Send + Sync]
    CertificateSource, ConnectionCounts, DroppedCounts, Durations, EventCounts, InboxStats,
    MemberCounts, MemberState, PeerStats, Profile, RefusedCounts, TransportCounts
}

implement! {
    [Copy + Debug + Display + Eq + Hash + Send + Sync]
    CloseCode
}

implement! {
    [Copy + Debug + Display + Eq + Send + Sync]
    Ready
}

implement! {
    [Copy + Debug + Display + FromStr + Hash + Ord + Send + Sync]
    Fingerprint, KeyId
}

implement! {
    [Copy + Debug + Display + Hash + Ord + Send + Sync]
    BootId, MemberStatus
}

implement! {
    [Copy + Debug + Display + Ord + Send + Sync]
    IssuerRefusal
}

implement! {
    [Copy + Debug + Eq + Send + Sync]
    QueueStats
}

implement! {
    [Copy + Debug + Hash + Ord + Send + Sync]
    ConnectionState, Side
}

implement! {
    [Copy + Debug + Ord + Send + Sync]
    FailureSign, DropReason, RequestOutcome
}

implement! {
    [Copy + Eq + Error + Send + Sync]
    CredentialError
}

implement! {
    [Debug + Iterator<Item = (NodeId, Vec<u8>)> + Send + Sync]
    Answers
}

implement! {
    [Debug + Iterator<Item = Event> + Send + Sync]
    Events
}

implement! {
    [Debug + Iterator<Item = Vec<StateChange>> + Send + Sync]
    StateWatch
}

implement! {
    [Debug + Send + Sync]
    Builder, Campaign, CampaignEvent, Datagram, Lease, LeaseWatch, Message, PendingReply,
    QueryHandler, QueryResponder, Request, Responder, StateUpdate
}

implement! {
    [Error + Send + Sync]
    EnrollError, IdentityError, RenewError, StartError
}

implement! {
    [Clone + Debug + Display + Eq + Send + Sync]
    SomeNodes
}

implement! {
    [Clone + Eq + Error + Send + Sync]
    Incomplete
}

implement! {
    [Copy + Debug + Display + Hash + Ord + Send + Sync]
    CaId
}

implement! {
    [Copy + Debug + Eq + Send + Sync]
    CaExpiry, JoinOutcome
}

implement! {
    [Copy + Eq + Error + Send + Sync]
    NoContact
}

implement! {
    [serde::Serialize + serde::de::DeserializeOwned]
    ConnectionCounts, DroppedCounts, EventCounts, MemberCounts, RefusedCounts
}

implement! {
    [Debug + Future<Output = Result<Vec<u8>, RequestError>> + Unpin + Send + Sync]
    ReplyFuture
}

implement! {
    [Debug + Sync]
    Cluster
}

implement! {
    [From<EnrollError> + From<io::Error> + From<IdentityError>]
    StartError
}

implement! {
    [From<IdentityError>]
    EnrollError, RenewError
}

implement! {
    [From<SendErrorKind>]
    RequestError
}

implement! {
    [serde::Serialize + serde::de::DeserializeOwned]
    CertificateSource, ConnectionState, FailureSign, DropReason, IssuerRefusal, MemberStatus,
    RequestOutcome, SeedInfo, Side
}

implement! {
    [Clone + Debug + Eq + Send + Sync]
    MissingMember, Problem, ProblemKind, Severity
}

implement! {
    [Clone + Debug + Eq + Error + Send + Sync]
    StreamError
}

implement! {
    [Clone + Copy + Debug + Default + Eq + Send + Sync]
    Unfinished
}

implement! {
    [Clone + Debug + Eq + Send + Sync]
    Denied, MemberChange
}

implement! {
    [Clone + Debug + Eq + Error + From<CommandError> + Send + Sync]
    OrderError
}

implement! {
    [Copy + Debug + Default + Eq + Send + Sync]
    StreamStats
}

implement! {
    [Debug + Send + Sync]
    MemberWatch, Replies
}

implement! {
    [From<RequestError> + From<SendError>]
    io::Error
}
