//! Status, statistics and problems.

mod app_stats {
    use crate::*;

    fn requests_refused(this: &AppStats) -> u64 {
        AppStats::requests_refused(this)
    }

    fn shape(value: &AppStats) {
        let _: &u64 = &value.sent;
        let _: &u64 = &value.received;
        let _: &u64 = &value.requests_received;
        let _: &BTreeMap<DropReason, u64> = &value.dropped;
        let _: &u64 = &value.in_flight;
        let _: &BTreeMap<RequestOutcome, Durations> = &value.requests;
        let _: &u64 = &value.handler_panics;
        let _: &Option<InboxStats> = &value.inbox;
        let _: &Durations = &value.queue_times;
        let _: &Durations = &value.handler_times;
    }
}

mod close_code {
    use crate::*;

    fn to_wire(this: CloseCode) -> u64 {
        CloseCode::to_wire(this)
    }

    fn from_wire(code: u64) -> CloseCode {
        CloseCode::from_wire(code)
    }

    fn shape(value: &CloseCode) {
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
        let _: [CloseCode; 2] = [CloseCode::NEWER_PROTOCOL, CloseCode::OLDER_PROTOCOL];
    }

    fn constants(value: CloseCode) -> bool {
        matches!(value, CloseCode::SILENT)
    }
}

mod close_reason {
    use crate::*;

    fn kind(this: &CloseReason) -> &'static str {
        CloseReason::kind(this)
    }

    fn is_fault(this: &CloseReason) -> bool {
        CloseReason::is_fault(this)
    }

    fn shape(value: &CloseReason) {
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
}

mod closed_connection {
    use crate::*;

    fn shape(value: &ClosedConnection) {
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
}

mod connection_counts {
    use crate::*;

    fn shape(value: &ConnectionCounts) {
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
}

mod connection_info {
    use crate::*;

    fn shape(value: &ConnectionInfo) {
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
}

mod connection_state {
    use crate::*;

    fn as_str(this: ConnectionState) -> &'static str {
        this.as_str()
    }

    fn shape(value: &ConnectionState) {
        let (ConnectionState::Handshaking
        | ConnectionState::Established
        | ConnectionState::Draining
        | ConnectionState::Down) = value;
    }
}

mod connection_stats {
    use crate::*;

    fn shape(value: &ConnectionStats) {
        let _: &u64 = &value.opened_dialed;
        let _: &u64 = &value.opened_accepted;
        let _: &BTreeMap<&'static str, u64> = &value.closed;
        let _: &BTreeMap<&'static str, u64> = &value.errors;
        let _: &BTreeMap<&'static str, u64> = &value.dials;
    }
}

mod drop_reason {
    use crate::*;

    fn as_str(this: DropReason) -> &'static str {
        this.as_str()
    }

    fn shape() {
        let _ = DropReason::InboxFull;
        let _ = DropReason::NoApplication;
        let _ = DropReason::Unacknowledged;
        let _ = DropReason::Reply;
        let _ = DropReason::Expired;
        let _ = DropReason::Overloaded;
        let _ = DropReason::Stopping;
        let _ = DropReason::Timeout;
    }
}

mod dropped_counts {
    use crate::*;

    fn shape(value: &DroppedCounts) {
        let _: &u64 = &value.gossip;
        let _: &u64 = &value.news;
        let _: &u64 = &value.members;
        let _: &u64 = &value.probes;
        let _: &u64 = &value.waiting_records;
        let _: &u64 = &value.remembered;
    }
}

mod durations {
    use crate::*;

    fn count(this: &Durations) -> u64 {
        Durations::count(this)
    }

    fn sum(this: &Durations) -> Duration {
        Durations::sum(this)
    }

    fn intervals(this: &Durations) -> impl Iterator<Item = (Option<Duration>, u64)> + '_ {
        Durations::intervals(this)
    }

    fn quantile(this: &Durations, share: f64) -> Option<Duration> {
        Durations::quantile(this, share)
    }

    fn merge(this: &mut Durations, other: &Durations) {
        Durations::merge(this, other)
    }

    fn since(this: &Durations, earlier: &Durations) -> Durations {
        Durations::since(this, earlier)
    }
}

mod event_counts {
    use crate::*;

    fn shape(value: &EventCounts) {
        let _: &u64 = &value.emitted;
        let _: &u64 = &value.received;
        let _: &u64 = &value.copies;
        let _: &u64 = &value.dropped;
        let _: &u64 = &value.unanswered;
        let _: &u64 = &value.answers_lost;
    }
}

mod gossip_stats {
    use crate::*;

    fn shape(value: &GossipStats) {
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
}

mod inbox_stats {
    use crate::*;

    fn shape(value: &InboxStats) {
        let _: &usize = &value.messages;
        let _: &usize = &value.message_bytes;
        let _: &usize = &value.requests;
        let _: &usize = &value.request_bytes;
        let _: &usize = &value.streams;
        let _: &usize = &value.datagrams;
        let _: &usize = &value.capacity_bytes;
        let _: &usize = &value.running_requests;
        let _: &bool = &value.is_overloaded;
    }
}

mod member_counts {
    use crate::*;

    fn shape(value: &MemberCounts) {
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
}

mod member_state {
    use crate::*;

    fn shape(value: &MemberState) {
        let _: &u64 = &value.version;
        let _: &usize = &value.keys;
        let _: &usize = &value.bytes;
    }
}

mod peer_stats {
    use crate::*;

    fn shape(value: &PeerStats) {
        let _: &u64 = &value.sent_bytes;
        let _: &u64 = &value.received_bytes;
        let _: &u64 = &value.lost_bytes;
        let _: &u64 = &value.sent_packets;
        let _: &u64 = &value.received_packets;
        let _: &u64 = &value.lost_packets;
        let _: &u64 = &value.ping_failures;
    }
}

mod problem {
    use crate::*;

    fn shape(node: &Node, value: &Problem) {
        let _: Vec<Problem> = node.problems();
        let _: ProblemKind = value.kind;
        let _: [Severity; 2] = [value.severity(), value.kind.severity()];
        let _: [&'static str; 2] = [value.kind.as_str(), value.severity().as_str()];
        let _: [&String; 3] = [&value.subject, &value.message, &value.remedy];
        let _: &Option<NodeId> = &value.member;
    }
}

mod problem_kind {
    use crate::*;

    fn shape() {
        let _ = ProblemKind::VoterMissing;
        let _ = [Severity::Warning, Severity::Critical];
        let _ = [
            ProblemKind::Failed,
            ProblemKind::Left,
            ProblemKind::NoContact,
            ProblemKind::Displaced,
            ProblemKind::GossipBlocked,
            ProblemKind::SchedulingLag,
            ProblemKind::Unhealthy,
            ProblemKind::StateIncomplete,
            ProblemKind::Isolated,
            ProblemKind::SeedUnreachable,
            ProblemKind::AddressUnreachable,
            ProblemKind::CertificateExpiring,
            ProblemKind::CertificateExpired,
            ProblemKind::CertificateUnsaved,
            ProblemKind::RenewalFailing,
            ProblemKind::NoIssuer,
            ProblemKind::IssuerIdle,
            ProblemKind::CaExpiring,
            ProblemKind::CaExpired,
            ProblemKind::RosterUnsaved,
            ProblemKind::NoQuorum,
            ProblemKind::VoterList,
            ProblemKind::PeerDown,
            ProblemKind::MemberSuspect,
            ProblemKind::MemberDead,
            ProblemKind::Overloaded,
            ProblemKind::InboxFull,
            ProblemKind::HandlerPanicked,
            ProblemKind::ReloadRefused,
            ProblemKind::Settings,
        ];
        let _ = IdentityError::DeniedCa(any::<CaId>());
        let _ = CommandError::DeniedCa(any::<CaId>());
    }
}

mod queue_stats {
    use crate::*;

    fn shape(value: &QueueStats) {
        let _: &&'static str = &value.name;
        let _: &usize = &value.length;
        let _: &usize = &value.capacity;
    }
}

mod refused_counts {
    use crate::*;

    fn shape(value: &RefusedCounts) {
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
}

mod request_outcome {
    use crate::*;

    fn as_str(this: RequestOutcome) -> &'static str {
        this.as_str()
    }

    fn shape() {
        let _ = RequestOutcome::Ok;
        let _ = RequestOutcome::Error;
        let _ = RequestOutcome::Timeout;
        let _ = RequestOutcome::Disconnected;
        let _ = RequestOutcome::Abandoned;
    }
}

mod seed_info {
    use crate::*;

    fn trouble(this: &SeedInfo) -> Option<&str> {
        SeedInfo::trouble(this)
    }

    fn is_this_node(this: &SeedInfo) -> bool {
        SeedInfo::is_this_node(this)
    }

    fn shape(value: &SeedInfo) {
        let _: &String = &value.seed;
        let _: &Option<NodeId> = &value.node;
        let _: &bool = &value.connected;
        let _: &u32 = &value.failures;
        let _: &Option<String> = &value.last_error;
        let _: &bool = &value.from_command;
    }
}

mod side {
    use crate::*;

    fn as_str(this: Side) -> &'static str {
        this.as_str()
    }

    fn shape(value: &Side) {
        let (Side::Dialed | Side::Accepted) = value;
    }
}

mod state_stats {
    use crate::*;

    fn shape(value: &StateStats) {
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
}

mod stats {
    use crate::*;

    fn shape(value: &Stats) {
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
}

mod status {
    use crate::*;

    fn scheduling_lag(this: &Status) -> Duration {
        Status::scheduling_lag(this)
    }

    fn dropped(this: &Status) -> DroppedCounts {
        Status::dropped(this)
    }

    fn certificate_valid_from(this: &Status) -> SystemTime {
        Status::certificate_valid_from(this)
    }

    fn certificate_expires(this: &Status) -> SystemTime {
        Status::certificate_expires(this)
    }

    fn renewal_due(this: &Status) -> SystemTime {
        Status::renewal_due(this)
    }

    fn is_alone(this: &Status) -> bool {
        Status::is_alone(this)
    }

    fn shape(value: &Status) {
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
        let _: &usize = &value.threads;
        let _: &RefusedCounts = &value.refused;
        let _: &TransportCounts = &value.transport;
        let _: &u64 = &value.roster_saves;
        let _: &u64 = &value.roster_failures;
        let _: &Option<SocketAddr> = &value.http_addr;
        let _: &SocketAddr = &value.quic_addr;
        let _: &CertificateStatus = &value.certificate;
        let _: &Result<(), NoContact> = &value.contact;
        let _: &Option<Incomplete> = &value.state_incomplete;
        let _: &bool = &value.joined;
        let _: &Option<bool> = &value.reaches_quorum;
        let _: &Vec<MissingMember> = &value.missing;
        let _: &usize = &value.guests;
        let _: &bool = &value.is_guest;
    }
}

mod transport_counts {
    use crate::*;

    fn shape(value: &TransportCounts) {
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
        let _: &u64 = &value.unread_budget_bytes;
        let _: &u64 = &value.unread_bytes;
    }
}
