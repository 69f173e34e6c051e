//! The fields and variants of the released types. A struct that cannot grow is also built, and an
//! enum that cannot grow is matched in full.

use crate::*;

/// Stands for a value of any type.
pub(crate) fn any<T>() -> T {
    unreachable!("this file is only compiled")
}

fn accused(value: &Accused) {
    let _: &NodeId = &value.by;
    let _: &Instant = &value.at;
    let _: &bool = &value.first_hand;
    let _: &bool = &value.dead;
    let _: &bool = &value.counted;

    let _ = Accused {
        by: any(),
        at: any(),
        first_hand: any(),
        dead: any(),
        counted: any(),
    };
}

fn app_stats(value: &AppStats) {
    let _: &u64 = &value.sent;
    let _: &u64 = &value.received;
    let _: &u64 = &value.requests_received;
    let _: &BTreeMap<DropReason, u64> = &value.dropped;
    let _: &u64 = &value.in_flight;
    let _: &BTreeMap<RequestOutcome, Durations> = &value.requests;
    let _: &u64 = &value.handler_panics;
    let _: &Option<InboxStats> = &value.inbox;
}

fn boot_id(value: BootId) -> BootId {
    let bytes: [u8; 16] = value.0;
    BootId(bytes)
}

fn ca_error() {
    let _ = CaError::Malformed {
        what: any::<&'static str>(),
        why: any::<String>(),
    };
    let _ = CaError::NotAnAuthority(any::<String>());
    let _ = CaError::Validity(any::<String>());
    let _ = CaError::PrefixTooLong(any::<usize>());
    let _ = CaError::Crypto(any::<String>());
}

fn campaign_event() {
    let _ = CampaignEvent::Gained(any::<Lease>());
    let _ = CampaignEvent::Lost(any::<LeaseLoss>());
}

fn case(value: &Case) {
    let _: &u64 = &value.incarnation;
    let _: &Instant = &value.began;
    let _: &usize = &value.members;
    let _: &Duration = &value.shortest;
    let _: &Duration = &value.longest;
    let _: &usize = &value.wanted;
    let _: &Vec<Accused> = &value.accusations;
    let _: &u64 = &value.more_accusations;
    let _: &Vec<ProbeReport> = &value.probes;
    let _: &u64 = &value.more_probes;
    let _: &u64 = &value.vetoes;
    let _: &Option<Verdict> = &value.verdict;

    let _ = Case {
        incarnation: any(),
        began: any(),
        members: any(),
        shortest: any(),
        longest: any(),
        wanted: any(),
        accusations: any(),
        more_accusations: any(),
        probes: any(),
        more_probes: any(),
        vetoes: any(),
        verdict: any(),
    };
}

fn certificate_source() {
    let _ = CertificateSource::Manual;
    let _ = CertificateSource::Secret;
    let _ = CertificateSource::Issuer;
}

fn certificate_status(value: &CertificateStatus) {
    let _: &CertificateSource = &value.source;
    let _: &bool = &value.trusts_secret;
    let _: &Vec<NodeId> = &value.issuers;
    let _: &u64 = &value.renewals;
    let _: &u64 = &value.renewal_failures;
    let _: &Option<String> = &value.renewal_error;
    let _: &u64 = &value.issued;
    let _: &BTreeMap<IssuerRefusal, u64> = &value.refused;
}

fn close_code(value: &CloseCode) {
    let _ = CloseCode::Unknown(any::<u64>());

    let (CloseCode::Shutdown
    | CloseCode::Duplicate
    | CloseCode::Identity
    | CloseCode::Protocol
    | CloseCode::AddressChanged
    | CloseCode::Overloaded
    | CloseCode::SelfDial
    | CloseCode::Internal
    | CloseCode::Superseded
    | CloseCode::Denied
    | CloseCode::Unknown(..)) = value;
}

fn close_reason(value: &CloseReason) {
    let _ = CloseReason::Local(any::<CloseCode>());
    let _ = CloseReason::Peer(any::<CloseCode>());
    let _ = CloseReason::HandshakeTimeout(any::<Duration>());
    let _ = CloseReason::Tls {
        alert: any::<u8>(),
        by_peer: any::<bool>(),
    };
    let _ = CloseReason::WrongIdentity(any::<String>());
    let _ = CloseReason::Transport {
        code: any::<u64>(),
        by_peer: any::<bool>(),
    };
    let _ = CloseReason::Io(any::<String>());

    let (CloseReason::Local(..)
    | CloseReason::Peer(..)
    | CloseReason::Idle
    | CloseReason::HandshakeTimeout(..)
    | CloseReason::Refused
    | CloseReason::Reset
    | CloseReason::Tls { .. }
    | CloseReason::WrongIdentity(..)
    | CloseReason::Transport { .. }
    | CloseReason::Io(..)) = value;
}

fn closed_connection(value: &ClosedConnection) {
    let _: &Option<NodeId> = &value.peer;
    let _: &SocketAddr = &value.addr;
    let _: &Side = &value.side;
    let _: &SystemTime = &value.at;
    let _: &&'static str = &value.kind;
    let _: &String = &value.reason;
    let _: &Option<Duration> = &value.up;
    let _: &u64 = &value.sent_bytes;
    let _: &u64 = &value.received_bytes;
    let _: &u64 = &value.unacknowledged;
    let _: &u64 = &value.count;
}

fn command_error() {
    let _ = CommandError::UnknownMember(any::<String>());
    let _ = CommandError::NotDead {
        node: any::<NodeId>(),
        status: any::<&'static str>(),
    };
    let _ = CommandError::InvalidSeed(any::<String>());
    let _ = CommandError::TooManySeeds(any::<usize>());
    let _ = CommandError::JoinFailed(any::<Vec<String>>());
    let _ = CommandError::Timeout(any::<Duration>());
    let _ = CommandError::TagsTooLarge(any::<usize>());
    let _ = CommandError::UnknownKey(any::<KeyId>());
    let _ = CommandError::KeyInUse(any::<KeyId>());
    let _ = CommandError::TooManyDenied(any::<usize>());
    let _ = CommandError::Keys(any::<String>());
    let _ = CommandError::Left;
    let _ = CommandError::Stopped;
}

fn connection_counts(value: &ConnectionCounts) {
    let _: &usize = &value.established;
    let _: &usize = &value.handshaking;
    let _: &usize = &value.draining;
    let _: &usize = &value.down;

    let _ = ConnectionCounts {
        established: any(),
        handshaking: any(),
        draining: any(),
        down: any(),
    };
}

fn connection_info(value: &ConnectionInfo) {
    let _: &Option<NodeId> = &value.peer;
    let _: &Option<Side> = &value.side;
    let _: &ConnectionState = &value.state;
    let _: &SocketAddr = &value.addr;
    let _: &Option<Duration> = &value.rtt;
    let _: &Option<Duration> = &value.min_rtt;
    let _: &u64 = &value.cwnd_bytes;
    let _: &u64 = &value.mtu_bytes;
    let _: &u64 = &value.sent_bytes;
    let _: &u64 = &value.received_bytes;
    let _: &u64 = &value.sent_packets;
    let _: &u64 = &value.received_packets;
    let _: &u64 = &value.lost_packets;
    let _: &u64 = &value.lost_bytes;
    let _: &u64 = &value.streams;
    let _: &Option<Duration> = &value.idle;
    let _: &Option<Duration> = &value.up;
    let _: &Option<Duration> = &value.last_ping;
    let _: &u64 = &value.ping_failures;
    let _: &u64 = &value.ping_failures_total;
    let _: &u64 = &value.dials;
    let _: &Option<String> = &value.last_error;
    let _: &Option<Duration> = &value.next_dial;
}

fn connection_state(value: &ConnectionState) {
    let (ConnectionState::Handshaking
    | ConnectionState::Established
    | ConnectionState::Draining
    | ConnectionState::Down) = value;
}

fn connection_stats(value: &ConnectionStats) {
    let _: &u64 = &value.opened_dialed;
    let _: &u64 = &value.opened_accepted;
    let _: &BTreeMap<&'static str, u64> = &value.closed;
    let _: &BTreeMap<&'static str, u64> = &value.errors;
    let _: &BTreeMap<&'static str, u64> = &value.dials;
}

fn credential_error() {
    let _ = CredentialError::Empty {
        what: any::<&'static str>(),
    };
    let _ = CredentialError::Unrecognized {
        what: any::<&'static str>(),
    };
    let _ = CredentialError::WrongKind {
        what: any::<&'static str>(),
        found: any::<&'static str>(),
    };
    let _ = CredentialError::Damaged {
        what: any::<&'static str>(),
    };
    let _ = CredentialError::UnknownVersion {
        what: any::<&'static str>(),
    };
    let _ = CredentialError::Several {
        what: any::<&'static str>(),
    };
}

fn datagram(value: &Datagram) {
    let _: &NodeId = &value.from;
    let _: &Vec<u8> = &value.payload;
}

fn datagram_error() {
    let _ = DatagramError::NotConnected(any::<NodeId>());
    let _ = DatagramError::TooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = DatagramError::Full(any::<NodeId>());
    let _ = DatagramError::Stopped;
}

fn delivery(value: &Delivery) {
    let _: &Vec<NodeId> = &value.ok;
    let _: &Vec<(NodeId, SendErrorKind)> = &value.failed;
}

fn doubt(value: &Doubt) {
    let (Doubt::Refused | Doubt::Lost | Doubt::Stalled | Doubt::Unanswered) = value;
}

fn drop_reason() {
    let _ = DropReason::InboxFull;
    let _ = DropReason::NoApplication;
    let _ = DropReason::Unacknowledged;
    let _ = DropReason::Reply;
    let _ = DropReason::Expired;
}

fn dropped_counts(value: &DroppedCounts) {
    let _: &u64 = &value.gossip;
    let _: &u64 = &value.news;
    let _: &u64 = &value.members;
    let _: &u64 = &value.probes;
    let _: &u64 = &value.waiting_records;
    let _: &u64 = &value.remembered;
}

fn ending(value: &Ending) {
    let _ = Ending::Dead {
        fast: any::<bool>(),
    };
    let _ = Ending::TakenOver {
        from: any::<NodeId>(),
    };

    let (Ending::Refuted | Ending::Left | Ending::Dead { .. } | Ending::TakenOver { .. }) = value;
}

fn enroll_error() {
    let _ = EnrollError::TokenExpired {
        on: any::<String>(),
    };
    let _ = EnrollError::NoSeed;
    let _ = EnrollError::OtherCluster {
        seed: any::<SocketAddr>(),
    };
    let _ = EnrollError::Refused(any::<IssuerRefusal>());
    let _ = EnrollError::Unavailable {
        reasons: any::<Vec<String>>(),
    };
    let _ = EnrollError::Identity(any::<IdentityError>());
    let _ = EnrollError::Save {
        path: any::<PathBuf>(),
        source: any::<io::Error>(),
    };
}

fn event(value: &Event) {
    let _: &u64 = &value.seq;
    let _: &SystemTime = &value.at;
    let _: &EventKind = &value.kind;
}

fn event_counts(value: &EventCounts) {
    let _: &u64 = &value.emitted;
    let _: &u64 = &value.received;
    let _: &u64 = &value.copies;
    let _: &u64 = &value.dropped;
    let _: &u64 = &value.unanswered;
    let _: &u64 = &value.answers_lost;
}

fn event_error() {
    let _ = EventError::InvalidName(any::<String>());
    let _ = EventError::TooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = EventError::FilterTooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = EventError::InvalidTimeout(any::<Duration>());
    let _ = EventError::QueueFull(any::<usize>());
    let _ = EventError::TooManyQueries(any::<usize>());
    let _ = EventError::System(any::<String>());
    let _ = EventError::Timeout(any::<Duration>());
    let _ = EventError::Left;
    let _ = EventError::Stopped;
}

fn event_kind() {
    let _ = EventKind::Ready;
    let _ = EventKind::MemberUp {
        node: any::<NodeId>(),
    };
    let _ = EventKind::MemberSuspect {
        node: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = EventKind::MemberAlive {
        node: any::<NodeId>(),
    };
    let _ = EventKind::MemberDead {
        node: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = EventKind::MemberLeft {
        node: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = EventKind::MemberUpdated {
        node: any::<NodeId>(),
    };
    let _ = EventKind::Connected {
        node: any::<NodeId>(),
    };
    let _ = EventKind::Disconnected {
        node: any::<NodeId>(),
        reason: any::<String>(),
        unacknowledged: any::<u64>(),
    };
    let _ = EventKind::Unacknowledged {
        node: any::<NodeId>(),
        messages: any::<u64>(),
    };
    let _ = EventKind::MessagesMissed {
        node: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = EventKind::Lagged {
        missed: any::<u64>(),
    };
    let _ = EventKind::TooManySubscribers;
    let _ = EventKind::UserEvent {
        from: any::<NodeId>(),
        name: any::<String>(),
        payload: any::<Vec<u8>>(),
        lamport: any::<u64>(),
    };
    let _ = EventKind::Leaving;
}

fn evidence(value: &Evidence) {
    let _: &Option<Instant> = &value.last_answer;
    let _: &Vec<(Doubt, Instant)> = &value.doubts;

    let _ = Evidence {
        last_answer: any(),
        doubts: any(),
    };
}

fn explanation(value: &Explanation) {
    let _: &Membership = &value.membership;
    let _: &ConnectionInfo = &value.connection;
    let _: &bool = &value.on_demand;
    let _: &Option<Moment> = &value.when_suspected;
    let _: &Option<Moment> = &value.when_dead;
}

fn fingerprint(value: Fingerprint) -> Fingerprint {
    let bytes: [u8; 32] = value.0;
    Fingerprint(bytes)
}

fn gossip_stats(value: &GossipStats) {
    let _: &BTreeMap<&'static str, u64> = &value.probes;
    let _: &Durations = &value.probe_times;
    let _: &u64 = &value.suspicions;
    let _: &u64 = &value.deaths;
    let _: &u64 = &value.refutations;
    let _: &BTreeMap<&'static str, u64> = &value.sent;
    let _: &BTreeMap<&'static str, u64> = &value.received;
    let _: &u64 = &value.sent_bytes;
    let _: &u64 = &value.received_bytes;
}

fn identity_error() {
    let _ = IdentityError::Read {
        path: any::<String>(),
        source: any::<io::Error>(),
    };
    let _ = IdentityError::KeyReadable {
        path: any::<String>(),
        mode: any::<u32>(),
    };
    let _ = IdentityError::Malformed {
        what: any::<&'static str>(),
        why: any::<String>(),
    };
    let _ = IdentityError::Name(any::<String>());
    let _ = IdentityError::Validity {
        name: any::<String>(),
        problem: any::<String>(),
    };
    let _ = IdentityError::KeyMismatch {
        name: any::<String>(),
    };
    let _ = IdentityError::Denied {
        name: any::<String>(),
    };
    let _ = IdentityError::Untrusted {
        name: any::<String>(),
        why: any::<String>(),
    };
    let _ = IdentityError::Contradiction {
        what: any::<&'static str>(),
        configured: any::<String>(),
        certified: any::<String>(),
    };
    let _ = IdentityError::OtherCluster {
        what: any::<&'static str>(),
        found: any::<String>(),
        expected: any::<String>(),
    };
}

fn inbox_stats(value: &InboxStats) {
    let _: &usize = &value.messages;
    let _: &usize = &value.message_bytes;
    let _: &usize = &value.requests;
    let _: &usize = &value.request_bytes;
    let _: &usize = &value.streams;
    let _: &usize = &value.datagrams;
    let _: &usize = &value.capacity_bytes;
}

fn invalid_name(value: &InvalidName) {
    let _: &String = &value.name;

    let _ = InvalidName { name: any() };
}

fn issued(value: &Issued) {
    let _: &String = &value.certificate_pem;
    let _: &String = &value.key_pem;
    let _: &SystemTime = &value.not_after;
}

fn issuer_refusal() {
    let _ = IssuerRefusal::Invalid;
    let _ = IssuerRefusal::Untrusted;
    let _ = IssuerRefusal::Expired;
    let _ = IssuerRefusal::Denied;
    let _ = IssuerRefusal::Name;
    let _ = IssuerRefusal::CaExpiring;
    let _ = IssuerRefusal::Busy;
    let _ = IssuerRefusal::NoIssuer;
}

fn key_id(value: KeyId) -> KeyId {
    let bytes: [u8; 8] = value.0;
    KeyId(bytes)
}

fn key_info(value: &KeyInfo) {
    let _: &KeyId = &value.id;
    let _: &u32 = &value.generation;
    let _: &bool = &value.seals;
    let _: &usize = &value.confirmed;
    let _: &Vec<NodeId> = &value.missing;
}

fn keys(value: &Keys) {
    let _: &bool = &value.fixed;
    let _: &usize = &value.members;
    let _: &Vec<KeyInfo> = &value.keys;
    let _: &Vec<NodeId> = &value.removal_unconfirmed;
}

fn lease_error() {
    let _ = LeaseError::NoVoters;
    let _ = LeaseError::Taken(any::<NodeId>());
    let _ = LeaseError::NoMajority(any::<String>());
    let _ = LeaseError::InvalidName;
    let _ = LeaseError::TooManyWatches;
    let _ = LeaseError::Stopped;
}

fn lease_holder(value: &LeaseHolder) {
    let _: &NodeId = &value.node;
    let _: &u64 = &value.fencing_token;
    let _: &SystemTime = &value.since;
}

fn lease_list(value: &LeaseList) {
    let _: &BTreeMap<String, LeaseHolder> = &value.leases;
    let _: &BTreeMap<NodeId, VoterState> = &value.voters;
    let _: &bool = &value.has_quorum;
    let _: &Vec<LeaseWarning> = &value.warnings;
}

fn lease_loss() {
    let _ = LeaseLoss::Expired(any::<String>());
    let _ = LeaseLoss::Stopped;
}

fn lease_state() {
    let _ = LeaseState::Held(any::<LeaseHolder>());
    let _ = LeaseState::Free;
    let _ = LeaseState::Unknown;
}

fn lease_warning() {
    let _ = LeaseWarning::TwoVoters;
    let _ = LeaseWarning::DifferentVoters {
        node: any::<NodeId>(),
        voters: any::<Vec<NodeId>>(),
    };
}

fn leave_report(value: &LeaveReport) {
    let _: &Vec<NodeId> = &value.confirmed;
    let _: &Vec<NodeId> = &value.unconfirmed;
}

fn member_counts(value: &MemberCounts) {
    let _: &usize = &value.alive;
    let _: &usize = &value.suspect;
    let _: &usize = &value.dead;
    let _: &usize = &value.left;

    let _ = MemberCounts {
        alive: any(),
        suspect: any(),
        dead: any(),
        left: any(),
    };
}

fn member_info(value: &MemberInfo) {
    let _: &NodeId = &value.node;
    let _: &MemberStatus = &value.status;
    let _: &SocketAddr = &value.quic_addr;
    let _: &SocketAddr = &value.gossip_addr;
    let _: &u64 = &value.incarnation;
    let _: &BootId = &value.boot;
    let _: &BTreeMap<String, String> = &value.tags;
    let _: &String = &value.version;
    let _: &Fingerprint = &value.certificate;
    let _: &bool = &value.is_self;
    let _: &bool = &value.connected;
    let _: &Option<Duration> = &value.rtt;
    let _: &bool = &value.on_demand;
}

fn member_state(value: &MemberState) {
    let _: &u64 = &value.version;
    let _: &usize = &value.keys;
    let _: &usize = &value.bytes;
}

fn member_status(value: &MemberStatus) {
    let (MemberStatus::Alive | MemberStatus::Suspect | MemberStatus::Dead | MemberStatus::Left) =
        value;
}

fn membership(value: &Membership) {
    let _: &NodeId = &value.node;
    let _: &MemberStatus = &value.status;
    let _: &Instant = &value.since;
    let _: &u64 = &value.incarnation;
    let _: &Evidence = &value.evidence;
    let _: &u32 = &value.health_score;
    let _: &Option<Instant> = &value.dead_at;
    let _: &Option<Case> = &value.case;
    let _: &Option<Case> = &value.last_death;

    let _ = Membership {
        node: any(),
        status: any(),
        since: any(),
        incarnation: any(),
        evidence: any(),
        health_score: any(),
        dead_at: any(),
        case: any(),
        last_death: any(),
    };
}

fn message(value: &Message) {
    let _: &NodeId = &value.from;
    let _: &Vec<u8> = &value.payload;
}

fn moment(value: &Moment) {
    let _: &Instant = &value.at;
    let _: &ConnectionInfo = &value.connection;
}

fn not_ready() {
    let _ = NotReady::Timeout {
        waited: any::<Duration>(),
        missing: any::<Vec<String>>(),
    };
    let _ = NotReady::Failed(any::<String>());
    let _ = NotReady::Stopped;
}

fn peer_info(value: &PeerInfo) {
    let _: &NodeId = &value.node;
    let _: &SocketAddr = &value.addr;
    let _: &Side = &value.side;
    let _: &Option<Duration> = &value.rtt;
}

fn peer_stats(value: &PeerStats) {
    let _: &u64 = &value.sent_bytes;
    let _: &u64 = &value.received_bytes;
    let _: &u64 = &value.lost_bytes;
    let _: &u64 = &value.sent_packets;
    let _: &u64 = &value.received_packets;
    let _: &u64 = &value.lost_packets;
    let _: &u64 = &value.ping_failures;
}

fn probe_report(value: &ProbeReport) {
    let _: &Instant = &value.started;
    let _: &Instant = &value.ended;
    let _: &usize = &value.helpers;
    let _: &usize = &value.nacks;
    let _: &bool = &value.over_connection;
    let _: &bool = &value.answered;

    let _ = ProbeReport {
        started: any(),
        ended: any(),
        helpers: any(),
        nacks: any(),
        over_connection: any(),
        answered: any(),
    };
}

fn profile(value: &Profile) {
    let (Profile::Lan | Profile::Wan | Profile::Local) = value;
}

fn query(value: &Query) {
    let _: &NodeId = &value.from;
    let _: &String = &value.name;
    let _: &Vec<u8> = &value.payload;
    let _: &u64 = &value.lamport;
}

fn query_report(value: &QueryReport) {
    let _: &Vec<NodeId> = &value.answered;
    let _: &Vec<(NodeId, String)> = &value.refused;
    let _: &Vec<NodeId> = &value.missing;
}

fn queue_stats(value: &QueueStats) {
    let _: &&'static str = &value.name;
    let _: &usize = &value.length;
    let _: &usize = &value.capacity;
}

fn ready() {
    let _ = Ready::Started;
    let _ = Ready::Peers(any::<usize>());
    let _ = Ready::Members(any::<usize>());
    let _ = Ready::FullMesh;
}

fn refused_counts(value: &RefusedCounts) {
    let _: &u64 = &value.gossip;
    let _: &u64 = &value.quic;
    let _: &u64 = &value.records;
    let _: &u64 = &value.unproven_records;
    let _: &u64 = &value.statements;
    let _: &u64 = &value.events;
    let _: &u64 = &value.stale_events;
    let _: &u64 = &value.keyrings;
    let _: &u64 = &value.syncs;
    let _: &u64 = &value.implausible;
    let _: &u64 = &value.conflicting;
    let _: &u64 = &value.stale;
    let _: &u64 = &value.stray;
}

fn register_error() {
    let _ = RegisterError::Taken(any::<String>());
    let _ = RegisterError::Invalid(any::<String>());
    let _ = RegisterError::HasHandler(any::<String>());
    let _ = RegisterError::TooMany(any::<usize>());
    let _ = RegisterError::Thread(any::<String>());
    let _ = RegisterError::Stopped;
}

fn renew_error() {
    let _ = RenewError::Identity(any::<IdentityError>());
    let _ = RenewError::Tls(any::<String>());
    let _ = RenewError::Command(any::<CommandError>());
}

fn request(value: &Request) {
    let _: &NodeId = &value.from;
    let _: &Vec<u8> = &value.payload;
}

fn request_error() {
    let _ = RequestError::NotConnected(any::<NodeId>());
    let _ = RequestError::Timeout {
        peer: any::<NodeId>(),
        timeout: any::<Duration>(),
    };
    let _ = RequestError::Disconnected {
        peer: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = RequestError::Remote {
        peer: any::<NodeId>(),
        message: any::<String>(),
    };
    let _ = RequestError::NoHandler {
        peer: any::<NodeId>(),
        app: any::<String>(),
    };
    let _ = RequestError::TooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = RequestError::WouldDeadlock(any::<NodeId>());
    let _ = RequestError::Busy(any::<NodeId>());
    let _ = RequestError::TooManyConnections {
        peer: any::<NodeId>(),
        max: any::<usize>(),
    };
    let _ = RequestError::PeerFull(any::<NodeId>());
    let _ = RequestError::NoCandidate;
    let _ = RequestError::ToItself(any::<NodeId>());
    let _ = RequestError::Stopped;
}

fn request_outcome() {
    let _ = RequestOutcome::Ok;
    let _ = RequestOutcome::Error;
    let _ = RequestOutcome::Timeout;
    let _ = RequestOutcome::Disconnected;
    let _ = RequestOutcome::Abandoned;
}

fn seed_info(value: &SeedInfo) {
    let _: &String = &value.seed;
    let _: &Option<NodeId> = &value.node;
    let _: &bool = &value.connected;
    let _: &u32 = &value.failures;
    let _: &Option<String> = &value.last_error;
}

fn send_error(value: &SendError) {
    let _: &SendErrorKind = &value.kind;
    let _: &Vec<u8> = &value.payload;

    let _ = SendError {
        kind: any(),
        payload: any(),
    };
}

fn send_error_kind() {
    let _ = SendErrorKind::NotConnected(any::<NodeId>());
    let _ = SendErrorKind::Timeout(any::<NodeId>());
    let _ = SendErrorKind::TooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = SendErrorKind::Disconnected {
        peer: any::<NodeId>(),
        reason: any::<String>(),
    };
    let _ = SendErrorKind::NoApplication {
        peer: any::<NodeId>(),
        app: any::<String>(),
    };
    let _ = SendErrorKind::TooManyStreams {
        peer: any::<NodeId>(),
        max: any::<usize>(),
    };
    let _ = SendErrorKind::TooManyConnections {
        peer: any::<NodeId>(),
        max: any::<usize>(),
    };
    let _ = SendErrorKind::PeerFull(any::<NodeId>());
    let _ = SendErrorKind::WouldDeadlock(any::<NodeId>());
    let _ = SendErrorKind::Stopped;
}

fn shutdown_report(value: &ShutdownReport) {
    let _: &bool = &value.left;
    let _: &Vec<String> = &value.threads_stuck;
}

fn side(value: &Side) {
    let (Side::Dialed | Side::Accepted) = value;
}

fn start_error() {
    let _ = StartError::Identity(any::<IdentityError>());
    let _ = StartError::Bind {
        purpose: any::<&'static str>(),
        addr: any::<SocketAddr>(),
        source: any::<io::Error>(),
    };
    let _ = StartError::Config(any::<String>());
    let _ = StartError::Tls(any::<String>());
    let _ = StartError::StateDir {
        path: any::<PathBuf>(),
        why: any::<String>(),
    };
    let _ = StartError::Enroll(any::<EnrollError>());
    let _ = StartError::System(any::<io::Error>());
}

fn state_change(value: &StateChange) {
    let _ = StateChange::Set(any::<StateEntry>());
    let _ = StateChange::Removed {
        node: any::<NodeId>(),
        key: any::<String>(),
    };

    let (StateChange::Set(..) | StateChange::Removed { .. }) = value;
}

fn state_entry(value: &StateEntry) {
    let _: &NodeId = &value.node;
    let _: &String = &value.key;
    let _: &Bytes = &value.value;
}

fn state_error() {
    let _ = StateError::InvalidKey {
        key: any::<String>(),
        max: any::<usize>(),
    };
    let _ = StateError::TooManyKeys {
        keys: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = StateError::TooLarge {
        bytes: any::<usize>(),
        max: any::<usize>(),
    };
    let _ = StateError::Timeout {
        waited: any::<Duration>(),
        missing: any::<Vec<String>>(),
    };
    let _ = StateError::Incomplete {
        omitted: any::<Vec<NodeId>>(),
    };
    let _ = StateError::Left;
    let _ = StateError::Stopped;
}

fn state_stats(value: &StateStats) {
    let _: &BTreeMap<NodeId, MemberState> = &value.members;
    let _: &usize = &value.held_bytes;
    let _: &usize = &value.capacity_bytes;
    let _: &Vec<NodeId> = &value.omitted;
    let _: &usize = &value.behind;
    let _: &Duration = &value.lag;
    let _: &u64 = &value.sent_bytes;
    let _: &u64 = &value.received_bytes;
    let _: &u64 = &value.refused;
}

fn stats(value: &Stats) {
    let _: &BTreeMap<String, AppStats> = &value.apps;
    let _: &BTreeMap<NodeId, PeerStats> = &value.peers;
    let _: &PeerStats = &value.other_peers;
    let _: &ConnectionStats = &value.connections;
    let _: &Durations = &value.handshakes;
    let _: &Durations = &value.pings;
    let _: &GossipStats = &value.gossip;
    let _: &Vec<QueueStats> = &value.queues;
    let _: &usize = &value.outbox_bytes;
    let _: &usize = &value.outbox_capacity_bytes;
    let _: &BTreeMap<&'static str, usize> = &value.threads;
    let _: &StateStats = &value.state;
}

fn status(value: &Status) {
    let _: &NodeId = &value.node;
    let _: &ClusterName = &value.cluster;
    let _: &&'static str = &value.version;
    let _: &&'static str = &value.quiche;
    let _: &Duration = &value.uptime;
    let _: &bool = &value.ready;
    let _: &bool = &value.leaving;
    let _: &MemberCounts = &value.members;
    let _: &ConnectionCounts = &value.connections;
    let _: &Vec<SeedInfo> = &value.seeds;
    let _: &EventCounts = &value.events;
    let _: &bool = &value.gossip_blocked;
    let _: &u32 = &value.health_score;
    let _: &Duration = &value.strain;
    let _: &usize = &value.threads;
    let _: &RefusedCounts = &value.refused;
    let _: &DroppedCounts = &value.lost;
    let _: &TransportCounts = &value.transport;
    let _: &u64 = &value.roster_saves;
    let _: &u64 = &value.roster_failures;
    let _: &Option<SocketAddr> = &value.http_addr;
    let _: &SocketAddr = &value.quic_addr;
    let _: &CertificateStatus = &value.certificate;
    let _: &SystemTime = &value.certificate_begins;
    let _: &SystemTime = &value.certificate_ends;
}

fn token_scope(value: &TokenScope) {
    let _ = TokenScope::Prefix(any::<NodeId>());
    let _ = TokenScope::Node(any::<NodeId>());

    let (TokenScope::Prefix(..) | TokenScope::Node(..)) = value;
}

fn transport_counts(value: &TransportCounts) {
    let _: &u64 = &value.buffered_bytes;
    let _: &u64 = &value.requests_unsent;
    let _: &u64 = &value.requests_given_up;
    let _: &u64 = &value.requests_withdrawn;
    let _: &u64 = &value.requests_expired;
    let _: &u64 = &value.replies_late;
    let _: &u64 = &value.replies_dropped;
    let _: &u64 = &value.messages_unacknowledged;
    let _: &u64 = &value.messages_for_nobody;
    let _: &u64 = &value.datagrams_dropped;
    let _: &u64 = &value.injections_dropped;
    let _: &u64 = &value.strays;
    let _: &u64 = &value.retries;
    let _: &u64 = &value.worker_panics;
}

fn verdict(value: &Verdict) {
    let _: &Instant = &value.at;
    let _: &Ending = &value.ending;
    let _: &u32 = &value.health_score;
    let _: &Evidence = &value.evidence;

    let _ = Verdict {
        at: any(),
        ending: any(),
        health_score: any(),
        evidence: any(),
    };
}

fn voter_state() {
    let _ = VoterState::Voting;
    let _ = VoterState::Starting {
        votes_in: any::<Duration>(),
    };
    let _ = VoterState::Refusing(any::<String>());
    let _ = VoterState::Unreachable(any::<String>());
    let _ = VoterState::NoAnswer;
}
