//! Creates all JSON objects that a node returns. Clients get these objects over HTTP or from the commands of
//! the program `nodosum`.
//!
//! Other programs rely on the keys, so the meaning and the unit of a key never change. `docs/JSON.md`
//! describes all keys.

#![expect(
    clippy::disallowed_methods,
    reason = "people are told how long a certificate is valid from now on"
)]

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Instant, SystemTime},
};

use jiff::Timestamp;

pub use super::value::Json;
use crate::{
    apps::{
        events::{Event, EventKind},
        leases::LeaseList,
    },
    lease::VoterState,
    membership::{Case, Ending, Evidence, Verdict},
    names::{ClusterName, NodeId},
    observe::rows::{ClosedConnection, ConnectionInfo, Keys, MemberInfo, Side, Status},
    reactor::explain::{Explanation, Moment},
    sys::process,
};

/// Returns the answer to the command `members`.
pub fn members(node: &NodeId, cluster: &ClusterName, members: &[MemberInfo]) -> Json {
    answer_of(node)
        .with("cluster", cluster.as_str())
        .with_all("members", members.iter().map(member))
}

/// Returns an object with the keys `schema` and `node`. Every answer to a command begins with these keys.
fn answer_of(node: &NodeId) -> Json {
    Json::object().with("schema", 1).with("node", node)
}

fn member(member: &MemberInfo) -> Json {
    Json::object()
        .with("node", &member.node)
        .with("status", member.status.as_str())
        .with("quic_addr", member.quic_addr)
        .with("gossip_addr", member.gossip_addr)
        .with("incarnation", member.incarnation)
        .with("tags", Json::of(&member.tags))
        .with("self", member.is_self)
        .with("connected", member.connected)
        .with("on_demand", member.on_demand)
        .with("rtt_seconds", member.rtt)
        .with("version", member.version.as_str())
        .with("fingerprint_sha256", member.certificate.to_string())
        .with("apps", Json::of(&member.apps()))
}

/// Returns the answer to the command `conns`.
pub fn connections(node: &NodeId, connections: &[ConnectionInfo]) -> Json {
    answer_of(node).with_all("connections", connections.iter().map(connection))
}

fn connection(connection: &ConnectionInfo) -> Json {
    Json::object()
        .with("peer", connection.peer.as_ref())
        .with("side", connection.side.map(Side::as_str))
        .with("state", connection.state.as_str())
        .with("addr", connection.addr)
        .with("rtt_seconds", connection.rtt)
        .with("min_rtt_seconds", connection.min_rtt)
        .with("cwnd_bytes", connection.cwnd_bytes)
        .with("mtu_bytes", connection.mtu_bytes)
        .with("sent_bytes", connection.sent_bytes)
        .with("received_bytes", connection.received_bytes)
        .with("sent_packets", connection.sent_packets)
        .with("received_packets", connection.received_packets)
        .with("lost_packets", connection.lost_packets)
        .with("streams", connection.streams)
        .with("idle_seconds", connection.idle)
        .with("up_seconds", connection.up)
        .with("last_ping_seconds", connection.last_ping)
        .with("ping_failures", connection.ping_failures)
        .with("dials", connection.dials)
        .with("last_error", connection.last_error.as_deref())
        .with("next_dial_seconds", connection.next_dial)
}

/// Returns a connection that has ended, as an object.
pub(super) fn ended(closed: &ClosedConnection) -> Json {
    Json::object()
        .with("peer", closed.peer.as_ref())
        .with("side", closed.side.as_str())
        .with("addr", closed.addr)
        .with("at", rfc3339(closed.at))
        .with("kind", closed.kind)
        .with("reason", closed.reason.as_str())
        .with("up_seconds", closed.up)
        .with("sent_bytes", closed.sent_bytes)
        .with("received_bytes", closed.received_bytes)
        .with("unacknowledged", closed.unacknowledged)
        .with("count", closed.count)
}

/// Returns the answer to the command `status`.
pub fn status(status: &Status) -> Json {
    let now = SystemTime::now();
    let remaining = status.certificate_ends.duration_since(now);
    let remaining = remaining.unwrap_or_default().as_secs_f64().floor();
    answer_of(&status.node)
        .with("cluster", status.cluster.as_str())
        .with("version", status.version)
        .with("pid", std::process::id())
        .with("uptime_seconds", status.uptime)
        .with("ready", status.ready)
        .with("leaving", status.leaving)
        .with("members", Json::of(&status.members))
        .with("connections", Json::of(&status.connections))
        .with("seeds", Json::of(&status.seeds))
        .with("health_score", status.health_score)
        .with("strain_seconds", status.strain)
        .with("threads", status.threads)
        .with("open_fds", process::open_fds())
        .with("rss_bytes", process::resident_bytes())
        .with("roster_saves", status.roster_saves)
        .with("roster_failures", status.roster_failures)
        .with("refused", Json::of(&status.refused))
        .with("lost", Json::of(&status.lost))
        .with("events", Json::of(&status.events))
        .with("gossip_blocked", status.gossip_blocked)
        .with("certificate_ends", rfc3339(status.certificate_ends))
        .with("certificate_remaining_seconds", remaining)
        .with("certificate_renewal_due", status.renewal_due() <= now)
        .with("http", status.http_addr)
        .with("quic_addr", status.quic_addr)
}

/// Returns the answer to an HTTP request for `/debug/events`. The answer lists the events that the node
/// remembers, the oldest first.
pub(super) fn events(node: &NodeId, events: &VecDeque<Arc<Event>>) -> Json {
    let events = events.iter();
    let events = events.map(|told| event(told.seq, told.at, &told.kind));
    answer_of(node).with_all("events", events)
}

/// Returns one event as an object. `seq` is the number of the event. Events are numbered from 1 for each subscriber, so
/// two subscribers can see different numbers for the same event.
pub fn event(seq: u64, at: SystemTime, kind: &EventKind) -> Json {
    let object = Json::object()
        .with("schema", 1)
        .with("seq", seq)
        .with("at", rfc3339(at))
        .with("event", kind.name())
        .with("node", kind.node())
        .with("reason", kind.reason());
    match kind {
        EventKind::Lagged { missed } => object.with("missed", *missed),
        EventKind::Disconnected { unacknowledged, .. }
        | EventKind::Unacknowledged {
            messages: unacknowledged,
            ..
        } => object.with("unacknowledged", *unacknowledged),
        EventKind::UserEvent {
            name,
            lamport,
            payload,
            ..
        } => {
            let object = object.with("name", name.as_str()).with("lamport", *lamport);
            with_payload(object, payload)
        }
        EventKind::Ready
        | EventKind::MessagesMissed { .. }
        | EventKind::MemberUp { .. }
        | EventKind::MemberSuspect { .. }
        | EventKind::MemberAlive { .. }
        | EventKind::MemberDead { .. }
        | EventKind::MemberLeft { .. }
        | EventKind::MemberUpdated { .. }
        | EventKind::Connected { .. }
        | EventKind::TooManySubscribers
        | EventKind::Leaving => object,
    }
}

/// Returns the answer of one node to a query, as an object.
pub fn answer(node: &NodeId, payload: &[u8]) -> Json {
    with_payload(Json::object().with("node", node), payload)
}

/// Adds the payload of an application to `object`. If the payload is UTF-8 text, the key `payload` contains
/// the text. Otherwise, `payload` is `null`, and the key `payload_hex` contains the bytes as hexadecimal
/// digits.
fn with_payload(object: Json, payload: &[u8]) -> Json {
    let text = std::str::from_utf8(payload);
    let object = object.with("payload", text.ok());
    if text.is_ok() {
        return object;
    }
    let digits = payload.iter().map(|byte| format!("{byte:02x}"));
    object.with("payload_hex", digits.collect::<String>())
}

/// Returns the answer to the command `tags`.
pub fn tags(node: &NodeId, tags: &BTreeMap<String, String>) -> Json {
    answer_of(node).with("tags", Json::of(tags))
}

/// Returns the answer to the command `owners`.
pub fn owners(node: &NodeId, key: &str, owners: &[NodeId]) -> Json {
    answer_of(node).with("key", key).with_all("owners", owners)
}

/// Returns the answer to the command `leases`.
pub fn leases(node: &NodeId, list: &LeaseList) -> Json {
    let voters = list.voters.iter().map(|(voter, state)| {
        let problem = (*state != VoterState::Voting).then(|| state.to_string());
        Json::object().with("node", voter).with("problem", problem)
    });
    let leases = list.leases.iter().map(|(name, holder)| {
        Json::object()
            .with("lease", name.as_str())
            .with("node", &holder.node)
            .with("since", rfc3339(holder.since))
            .with("fence", holder.fencing_token)
    });
    answer_of(node)
        .with_all("voters", voters)
        .with_all("leases", leases)
        .with("quorum", list.has_quorum)
        .with_all("warnings", list.warnings.iter().map(ToString::to_string))
}

/// Returns the answer to the command `keys list`.
pub fn keys(node: &NodeId, cluster: &ClusterName, keys: &Keys) -> Json {
    let rows = keys.keys.iter().map(|key| {
        Json::object()
            .with("key", key.id.to_string())
            .with("generation", key.generation)
            .with("seals", key.seals)
            .with("confirmed", key.confirmed)
            .with("members", keys.members)
            .with_all("missing", &key.missing)
    });
    answer_of(node)
        .with("cluster", cluster.as_str())
        .with("fixed", keys.fixed)
        .with("members", keys.members)
        .with_all("keys", rows)
        .with_all("removal_unconfirmed", &keys.removal_unconfirmed)
}

/// Returns the answer to the command `members NODE --explain`. `node` is the node that gives the explanation.
/// `clock` converts an instant to the time of day as text.
pub fn explanation(
    node: &NodeId,
    explanation: &Explanation,
    clock: &dyn Fn(Instant) -> String,
) -> Json {
    let membership = &explanation.membership;
    let case = |case: &Option<Case>| case.as_ref().map(|case| self::case(case, clock));
    let moment = |moment: &Moment| {
        let object = Json::object().with("at", clock(moment.at));
        object.with("connection", connection(&moment.connection))
    };
    let [suspected, dead] = [&explanation.when_suspected, &explanation.when_dead];
    answer_of(node)
        .with("member", &membership.node)
        .with("status", membership.status.as_str())
        .with("since", clock(membership.since))
        .with("incarnation", membership.incarnation)
        .with("health_score", membership.health_score)
        .with("evidence", evidence(&membership.evidence, clock))
        .with("dead_at", membership.dead_at.map(clock))
        .with("case", case(&membership.case))
        .with("last_death", case(&membership.last_death))
        .with("connection", connection(&explanation.connection))
        .with("on_demand", explanation.on_demand)
        .with("when_suspected", suspected.as_ref().map(moment))
        .with("when_dead", dead.as_ref().map(moment))
}

fn evidence(evidence: &Evidence, clock: &dyn Fn(Instant) -> String) -> Json {
    let doubts = evidence.doubts.iter().map(|(doubt, at)| {
        Json::object()
            .with("doubt", doubt.as_str())
            .with("at", clock(*at))
    });
    Json::object()
        .with("last_answer", evidence.last_answer.map(clock))
        .with_all("doubts", doubts)
}

fn case(case: &Case, clock: &dyn Fn(Instant) -> String) -> Json {
    let accusations = case.accusations.iter().map(|accused| {
        Json::object()
            .with("by", &accused.by)
            .with("at", clock(accused.at))
            .with("first_hand", accused.first_hand)
            .with("dead", accused.dead)
            .with("counted", accused.counted)
    });
    let probes = case.probes.iter().map(|probe| {
        let took = probe.ended.saturating_duration_since(probe.started);
        Json::object()
            .with("started", clock(probe.started))
            .with("ended", clock(probe.ended))
            .with("took_seconds", took)
            .with("helpers", probe.helpers)
            .with("nacks", probe.nacks)
            .with("over_connection", probe.over_connection)
            .with("answered", probe.answered)
    });
    let verdict = case.verdict.as_ref();
    Json::object()
        .with("incarnation", case.incarnation)
        .with("began", clock(case.began))
        .with("members", case.members)
        .with("shortest_seconds", case.shortest)
        .with("longest_seconds", case.longest)
        .with("confirmations_wanted", case.wanted)
        .with_all("accusations", accusations)
        .with("more_accusations", case.more_accusations)
        .with_all("probes", probes)
        .with("more_probes", case.more_probes)
        .with("vetoes", case.vetoes)
        .with("verdict", verdict.map(|found| self::verdict(found, clock)))
}

fn verdict(verdict: &Verdict, clock: &dyn Fn(Instant) -> String) -> Json {
    let (ending, fast, from) = match &verdict.ending {
        Ending::Refuted => ("refuted", false, None),
        Ending::Left => ("left", false, None),
        Ending::Dead { fast } => ("dead", *fast, None),
        Ending::TakenOver { from } => ("taken_over", false, Some(from)),
    };
    Json::object()
        .with("at", clock(verdict.at))
        .with("ending", ending)
        .with("fast", fast)
        .with("from", from)
        .with("health_score", verdict.health_score)
        .with("evidence", evidence(&verdict.evidence, clock))
}

/// Formats `at` as RFC 3339, in UTC and with microseconds. If the year is before −9999 or after
/// 9999, formats the Unix epoch instead.
pub(crate) fn rfc3339(at: SystemTime) -> String {
    let at = Timestamp::try_from(at).unwrap_or(Timestamp::UNIX_EPOCH);
    format!("{at:.6}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        names::{BootId, Fingerprint},
        observe::rows::{ConnectionState, MemberStatus},
    };

    #[test]
    fn the_keys_of_members_and_conns_are_the_published_ones() {
        let row = MemberInfo {
            node: "n2".parse().unwrap(),
            status: MemberStatus::Alive,
            quic_addr: "127.0.0.1:1".parse().unwrap(),
            gossip_addr: "127.0.0.1:2".parse().unwrap(),
            incarnation: 3,
            boot: BootId([1; 16]),
            tags: [("k".to_owned(), "v".to_owned())].into(),
            version: "0.1.0".to_owned(),
            certificate: Fingerprint([10; 32]),
            is_self: false,
            connected: true,
            on_demand: false,
            rtt: Some(Duration::from_micros(400)),
            apps: Some(["echo".to_owned()].into()),
        };
        assert_eq!(
            member(&row).to_string(),
            format!(
                "{{\"node\":\"n2\",\"status\":\"alive\",\"quic_addr\":\"127.0.0.1:1\",\
                 \"gossip_addr\":\"127.0.0.1:2\",\"incarnation\":3,\"tags\":{{\"k\":\"v\"}},\
                 \"self\":false,\"connected\":true,\"on_demand\":false,\"rtt_seconds\":0.0004,\"version\":\"0.1.0\",\
                 \"fingerprint_sha256\":\"{}\",\"apps\":[\"echo\"]}}",
                row.certificate
            )
        );
        let row = ConnectionInfo {
            peer: Some("n2".parse().unwrap()),
            dials: 2,
            last_error: Some("refused".to_owned()),
            next_dial: Some(Duration::from_millis(500)),
            ..ConnectionInfo::empty("127.0.0.1:1".parse().unwrap(), ConnectionState::Down)
        };
        assert_eq!(
            connection(&row).to_string(),
            "{\"peer\":\"n2\",\"side\":null,\"state\":\"down\",\"addr\":\"127.0.0.1:1\",\
             \"rtt_seconds\":null,\"min_rtt_seconds\":null,\"cwnd_bytes\":0,\"mtu_bytes\":0,\
             \"sent_bytes\":0,\"received_bytes\":0,\"sent_packets\":0,\"received_packets\":0,\
             \"lost_packets\":0,\"streams\":0,\"idle_seconds\":null,\"up_seconds\":null,\
             \"last_ping_seconds\":null,\"ping_failures\":0,\"dials\":2,\
             \"last_error\":\"refused\",\"next_dial_seconds\":0.5}"
        );
    }
}
