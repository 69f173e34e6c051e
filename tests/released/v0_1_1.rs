//! What version 0.1.1 has added: paths, calls, fields, variants and traits. A few of them are
//! older.

use nodosum::{
    CaExpiry, CaId, Incomplete, JoinOutcome, NoContact, ReplyFuture, SomeNodes, testing::Cluster,
};

use crate::{shapes::any, *};

mod paths {
    use nodosum::{
        certificates::{
            CaExpiry, CaId, CertificateSource, CertificateStatus, Enrollment, Fingerprint,
            IssuerRefusal, JoinToken, KeyId, KeyInfo, Keys, TokenScope,
        },
        errors::{
            CommandError, CredentialError, DatagramError, EnrollError, EventError, IdentityError,
            InvalidFingerprint, InvalidKeyId, InvalidName, LeaseError, NotReady, RegisterError,
            RenewError, RequestError, SendError, SendErrorKind, StartError, StateError,
        },
        events::{Event, EventKind, Events, MAX_EVENT_BYTES},
        explain::{Explanation, Moment},
        leases::{
            Campaign, CampaignEvent, LeaseHolder, LeaseList, LeaseLoss, LeaseState, LeaseWarning,
            LeaseWatch, VoterState,
        },
        members::{
            BootId, ClusterName, JoinOutcome, LeaveReport, MAX_TAG_BYTES, MemberInfo, MemberStatus,
            NoContact, PeerInfo, Profile, ShutdownReport, SomeNodes, WeakNode,
        },
        messaging::{
            Answers, Datagram, Delivery, MAX_ANSWER_BYTES, MAX_QUERY_TIMEOUT, PendingReply, Query,
            QueryFilter, QueryHandler, QueryReport, QueryResponder, ReplyFuture, Responder,
        },
        shared_state::{
            Incomplete, MAX_STATE_BYTES, MAX_STATE_KEY_BYTES, MAX_STATE_KEYS, StateChange,
            StateEntry, StateUpdate, StateWatch,
        },
        stats::{
            AppStats, CloseCode, CloseReason, ClosedConnection, ConnectionCounts, ConnectionInfo,
            ConnectionState, ConnectionStats, DropReason, DroppedCounts, Durations, EventCounts,
            GossipStats, InboxStats, MemberCounts, MemberState, OTHERS, PeerStats, QueueStats,
            RefusedCounts, RequestOutcome, SeedInfo, Side, StateStats, Stats, Status,
            TransportCounts,
        },
    };
}

mod calls {
    use super::*;

    mod answers {
        use super::*;

        fn recv_timeout(
            this: &Answers,
            timeout: Duration,
        ) -> Result<(NodeId, Vec<u8>), RecvTimeoutError> {
            Answers::recv_timeout(this, timeout)
        }
    }

    mod app {
        use super::*;

        fn on_inline_request(
            this: &App,
            handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
        ) -> Result<(), RegisterError> {
            App::on_inline_request(this, handler)
        }

        fn on_inline_message(
            this: &App,
            handler: impl Fn(Message) + Send + Sync + 'static,
        ) -> Result<(), RegisterError> {
            App::on_inline_message(this, handler)
        }

        fn try_request(
            this: &App,
            to: &NodeId,
            payload: impl AsRef<[u8]>,
            timeout: Duration,
        ) -> Result<ReplyFuture, RequestError> {
            App::try_request(this, to, payload, timeout)
        }

        fn try_request_then(
            this: &App,
            to: &NodeId,
            payload: impl AsRef<[u8]>,
            timeout: Duration,
            callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
        ) -> Result<(), RequestError> {
            App::try_request_then(this, to, payload, timeout, callback)
        }
    }

    mod campaign {
        use super::*;

        fn receiver(this: &Campaign) -> &Receiver<CampaignEvent> {
            Campaign::receiver(this)
        }
    }

    mod close_code {
        use super::*;

        const EVICTED: CloseCode = CloseCode::EVICTED;

        const FULL: CloseCode = CloseCode::FULL;
    }

    mod cluster {
        use super::*;

        fn cut<P>(this: &Cluster<P>, from: &str, to: &str) {
            Cluster::cut(this, from, to)
        }

        fn pause<P>(this: &Cluster<P>, name: &str) {
            Cluster::pause(this, name)
        }

        fn resume<P>(this: &Cluster<P>, name: &str) {
            Cluster::resume(this, name)
        }
    }

    mod identity {
        use super::*;

        fn key_fingerprint(this: &Identity) -> Fingerprint {
            Identity::key_fingerprint(this)
        }

        fn certificate_fingerprint(this: &Identity) -> Fingerprint {
            Identity::certificate_fingerprint(this)
        }
    }

    mod incomplete {
        use super::*;

        fn concerns_members(this: &Incomplete) -> bool {
            Incomplete::concerns_members(this)
        }
    }

    mod join_token {
        use super::*;

        fn key_fingerprint(this: &JoinToken) -> Fingerprint {
            JoinToken::key_fingerprint(this)
        }

        fn cas(this: &JoinToken) -> Vec<CaId> {
            JoinToken::cas(this)
        }
    }

    mod lease {
        use super::*;

        fn release(this: Lease, timeout: Duration) -> Result<(), LeaseError> {
            Lease::release(this, timeout)
        }
    }

    mod lease_watch {
        use super::*;

        fn receiver(this: &LeaseWatch) -> &Receiver<LeaseState> {
            LeaseWatch::receiver(this)
        }
    }

    mod member_status {
        use super::*;

        fn is_here(this: MemberStatus) -> bool {
            MemberStatus::is_here(this)
        }
    }

    mod no_contact {
        use super::*;

        fn as_str(this: NoContact) -> &'static str {
            NoContact::as_str(this)
        }
    }

    mod node {
        use super::*;

        fn join_cluster(
            this: &Node,
            seeds: &[impl AsRef<str>],
            timeout: Duration,
        ) -> Result<JoinOutcome, CommandError> {
            Node::join_cluster(this, seeds, timeout)
        }

        fn request_renewal(this: &Node) {
            Node::request_renewal(this)
        }

        fn contact(this: &Node) -> Result<(), NoContact> {
            Node::contact(this)
        }
    }

    mod state {
        use super::*;

        fn try_update<T, E: From<StateError>>(
            this: &State,
            change: impl FnOnce(&mut StateUpdate) -> Result<T, E>,
        ) -> Result<T, E> {
            State::try_update(this, change)
        }

        fn wait_replicated(this: &State, timeout: Duration) -> Result<(), StateError> {
            State::wait_replicated(this, timeout)
        }

        fn incomplete(this: &State) -> Option<Incomplete> {
            State::incomplete(this)
        }
    }

    mod state_watch {
        use super::*;

        fn with_grace(this: StateWatch, period: Duration) -> StateWatch {
            StateWatch::with_grace(this, period)
        }

        fn incomplete(this: &StateWatch) -> Option<Incomplete> {
            StateWatch::incomplete(this)
        }

        fn receiver(this: &StateWatch) -> &Receiver<()> {
            StateWatch::receiver(this)
        }
    }
}

mod shapes {
    use super::*;

    fn ca_expiry(value: &CaExpiry) {
        let _: &SystemTime = &value.expires_at;
        let _: &SystemTime = &value.due_at;
    }

    fn ca_id(value: CaId) -> CaId {
        let bytes: [u8; 8] = value.0;
        CaId(bytes)
    }

    fn certificate_status(value: &CertificateStatus) {
        let _: &bool = &value.is_renewal_requested;
        let _: &Option<String> = &value.request_error;
        let _: &Option<String> = &value.save_error;
        let _: &Option<String> = &value.issuer_error;
        let _: &Vec<CaId> = &value.chain;
        let _: &Option<CaExpiry> = &value.ca_expiry;
        let _: &Vec<CaId> = &value.trusted;
        let _: &Option<CaId> = &value.signs_with;
    }

    fn incomplete() {
        let _ = Incomplete::NoContact(any::<NoContact>());
        let _ = Incomplete::Unaccounted(any::<SomeNodes>());
        let _ = Incomplete::NotArrived(any::<SomeNodes>());
        let _ = Incomplete::Omitted(any::<SomeNodes>());
    }

    fn join_outcome(value: &JoinOutcome) {
        let _ = JoinOutcome::Joined;
        let _ = JoinOutcome::NobodyToDial;

        let (JoinOutcome::Joined | JoinOutcome::NobodyToDial) = value;
    }

    fn member_info(value: &MemberInfo) {
        let _: &u32 = &value.protocol;
        let _: &Option<Fingerprint> = &value.key;
        let _: &Option<CaId> = &value.ca;
    }

    fn no_contact(value: &NoContact) {
        let _ = NoContact::Joining;
        let _ = NoContact::NoSeedReached;
        if let NoContact::Minority {
            reached, members, ..
        } = value
        {
            let _: &usize = reached;
            let _: &usize = members;
        }
        let _ = NoContact::Displaced;
        let _ = NoContact::Stalled;
        let _ = NoContact::Left;
    }

    fn ready() {
        let _ = Ready::InContact;
    }

    fn renew_error() {
        let _ = RenewError::Issuer(any::<String>());
    }

    fn some_nodes(value: &SomeNodes) {
        let _: &NodeId = &value.first;
        let _: &usize = &value.count;
    }

    fn state_error() {
        let _ = StateError::Unconfirmed {
            members: any::<Vec<NodeId>>(),
        };
        let _ = StateError::MembersUnknown(any::<Incomplete>());
    }

    fn status(value: &Status) {
        let _: &Result<(), NoContact> = &value.contact;
        let _: &Option<Incomplete> = &value.state_incomplete;
    }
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
    CertificateSource, ConnectionState, Doubt, DropReason, IssuerRefusal, MemberStatus,
    RequestOutcome, SeedInfo, Side
}
