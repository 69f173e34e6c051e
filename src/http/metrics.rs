//! Returns the metrics of a node as text for Prometheus.
//!
//! Each request for metrics returns the current stats. The request never waits for a busy
//! connection or for the reactor.
//!
//! Other programs rely on the names and the units, so names and units never change. All names begin
//! with `nodosum_` or `process_`. All units are base units, such as seconds and bytes. Counters
//! never decrease, even if a new connection replaces an old connection.
//!
//! The number of metrics is limited. At most 1,000 peers and 64 applications have their own labels.
//! All other peers and applications share counters with the label [`OTHERS`], and have no gauges.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    time::{Duration, SystemTime},
};

use crate::{
    observe::{
        certificates::{CertificateStatus, IssuerRefusal},
        counts::{AppStats, DropReason, Durations, OTHERS, PeerStats, Stats},
        problem::{Problem, ProblemKind},
        rows::{ConnectionInfo, Counters, Status, by_peer},
        state::StateStats,
    },
    reactor::shared::Shared,
    state::MAX_STATE_BYTES,
    sys::process,
    wire::close::CloseReason,
};

/// The maximum number of peers that get their own gauges, such as `nodosum_quic_peer_up`. The
/// counters for single peers have the same limit.
const MAX_PEERS: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    OpenMetrics,
    /// The older text format. The lines `# HELP` and `# TYPE` of a counter contain the suffix
    /// `_total`, and the text has no end marker.
    Prometheus,
}

/// Returns all metrics of a node.
pub(crate) fn encode(shared: &Shared, format: Format) -> String {
    let mut out = Encoder {
        text: String::new(),
        format,
    };
    let status = shared.status();
    let stats = shared.stats();

    node(&mut out, &status);
    problems(&mut out, &shared.problems());
    renewals(&mut out, &status.certificate);
    if let Some(leases) = &shared.leases {
        out.gauge("nodosum_leases", "Leases that this node holds")
            .value(leases.held_count());
    }
    connections(&mut out, &status, &stats);
    peer_gauges(&mut out, &shared.connections());
    peer_counters(&mut out, &stats);
    applications(&mut out, &stats);
    shared_state(&mut out, &status, &stats.state);
    queues(&mut out, &stats);
    gossip(&mut out, &status, &stats);
    memory(&mut out, &status);
    system(&mut out, &stats);

    if format == Format::OpenMetrics {
        out.text.push_str("# EOF\n");
    }
    out.text
}

fn node(out: &mut Encoder, status: &Status) {
    out.gauge(
        "nodosum_build_info",
        "Always 1; the label is the version of nodosum",
    )
    .sample(&[("version", &status.version)], 1);
    out.gauge(
        "nodosum_node_info",
        "Always 1; the labels are the names of the node and its cluster",
    )
    .sample(&[("node", &status.node), ("cluster", &status.cluster)], 1);
    out.gauge(
        "nodosum_ready",
        "1 if the node has finished its first attempt to join, and is neither leaving nor displaced",
    )
    .value(u8::from(status.ready));
    out.gauge(
        "nodosum_in_contact",
        "1 if the node has joined its cluster, and more than half of the members answer it",
    )
    .value(u8::from(status.contact.is_ok()));
    out.gauge(
        "nodosum_state_complete",
        "1 if the node is in contact, and has the shared state of all living members",
    )
    .value(u8::from(status.state_incomplete.is_none()));
    out.gauge(
        "nodosum_alone",
        "1 if the node has seeds but no connected peer",
    )
    .value(u8::from(status.is_alone()));
    out.gauge(
        "nodosum_members",
        "Members by state, including this node and no guests",
    )
    .by("state", sorted(&status.members));
    out.gauge(
        "nodosum_guests",
        "Guests that are connected; a guest counts only itself",
    )
    .value(status.guests);

    out.gauge(
        "nodosum_certificate_expiry_timestamp_seconds",
        "Unix time at which this node's certificate expires",
    )
    .value(unix_time(status.certificate_expires()));
    out.gauge(
        "nodosum_certificate_renewal_timestamp_seconds",
        "Unix time at which renewal is due, after two thirds of the validity period",
    )
    .value(unix_time(status.renewal_due()));
    if let Some(ca) = status.certificate.ca_expiry {
        out.gauge(
            "nodosum_ca_expiry_timestamp_seconds",
            "Unix time at which the first CA above this node's certificate expires",
        )
        .value(unix_time(ca.expires_at));
        out.gauge(
            "nodosum_ca_renewal_timestamp_seconds",
            "Unix time from which the CA that expires first should be replaced",
        )
        .value(unix_time(ca.due_at));
    }

    out.counter(
        "nodosum_refused",
        "Refused input by kind; growth without restarts or delays can mean an attack",
    )
    .by("what", sorted(&status.refused));
    out.counter(
        "nodosum_bounded",
        "Membership data dropped because a limit was reached, by kind",
    )
    .by("what", sorted(&status.dropped()));
    out.counter(
        "nodosum_user_events",
        "Application events and queries by outcome",
    )
    .by("outcome", sorted(&status.events));
}

fn problems(out: &mut Encoder, problems: &[Problem]) {
    let mut family = out.gauge(
        "nodosum_problems",
        "Problems that the node has now, by kind; 'nodosum doctor' has the remedies",
    );
    for kind in ProblemKind::ALL {
        let count = problems
            .iter()
            .filter(|problem| problem.kind == kind)
            .count();
        family.sample(
            &[
                ("kind", &kind.as_str()),
                ("severity", &kind.severity().as_str()),
            ],
            count,
        );
    }
}

fn shared_state(out: &mut Encoder, status: &Status, state: &StateStats) {
    let own = state.members.get(&status.node).copied().unwrap_or_default();
    let all_keys: usize = state.members.values().map(|member| member.keys).sum();
    out.gauge("nodosum_state_keys", "Keys of shared state, by owner")
        .by(
            "owner",
            [("self", own.keys), ("others", all_keys - own.keys)],
        );
    out.gauge("nodosum_state_bytes", "Size of shared state, by owner")
        .by("owner", [("self", own.bytes), ("others", state.held_bytes)]);
    out.gauge(
        "nodosum_state_capacity_bytes",
        "Limit for the size of shared state, by owner",
    )
    .by(
        "owner",
        [("self", MAX_STATE_BYTES), ("others", state.capacity_bytes)],
    );
    out.gauge(
        "nodosum_state_omitted_members",
        "Members whose shared state is missing because it does not fit",
    )
    .value(state.omitted.len());
    out.gauge(
        "nodosum_state_behind_members",
        "Members that have a newer version of their shared state than this node",
    )
    .value(state.behind);
    out.gauge(
        "nodosum_state_lag_seconds",
        "Longest time for which this node has been waiting for a newer version of a member's state",
    )
    .value(state.lag.as_secs_f64());

    out.counter(
        "nodosum_state_sent_bytes",
        "Bytes sent to replicate shared state",
    )
    .value(state.sent_bytes);
    out.counter(
        "nodosum_state_received_bytes",
        "Bytes received to replicate shared state",
    )
    .value(state.received_bytes);
    out.counter(
        "nodosum_state_refused",
        "Offers, fetches and answers about shared state that were malformed or not signed by the owner",
    )
    .value(state.refused);
}

fn renewals(out: &mut Encoder, status: &CertificateStatus) {
    out.gauge(
        "nodosum_certificate_issuers",
        "Issuers that are alive or suspect",
    )
    .value(status.issuers.len());
    out.gauge(
        "nodosum_certificate_renewal_failing",
        "1 if the last attempt to renew this node's certificate has failed",
    )
    .value(u8::from(status.renewal_error.is_some()));
    out.gauge(
        "nodosum_certificate_unsaved",
        "1 if the renewed certificate is not saved, so that a restart would lose it",
    )
    .value(u8::from(status.save_error.is_some()));
    out.counter(
        "nodosum_certificate_renewals",
        "Attempts to renew this node's certificate, by outcome",
    )
    .by(
        "outcome",
        [("ok", status.renewals), ("failed", status.renewal_failures)],
    );

    let refused = IssuerRefusal::ALL.map(|refusal| {
        let count = status.refused.get(&refusal).copied().unwrap_or_default();
        (refusal.as_str(), count)
    });
    out.counter(
        "nodosum_certificate_requests",
        "Requests of others for a certificate: issued, or why they were refused",
    )
    .by(
        "outcome",
        [("issued", status.issued)].into_iter().chain(refused),
    );
}

fn connections(out: &mut Encoder, status: &Status, stats: &Stats) {
    let mut by_state = sorted(&status.connections);
    // `down` counts members that have no connection, so it does not belong in a count of
    // connections.
    by_state.remove("down");
    out.gauge("nodosum_quic_connections", "Connections by state")
        .by("state", by_state);

    let counts = &stats.connections;
    let (orderly, faults) = CloseReason::KINDS;
    out.counter(
        "nodosum_quic_connections_opened",
        "Connections established, by the side that opened them",
    )
    .by(
        "side",
        [
            ("dialed", counts.opened_dialed),
            ("accepted", counts.opened_accepted),
        ],
    );
    out.counter(
        "nodosum_quic_connections_closed",
        "Established connections that were closed, by reason",
    )
    .by("reason", with_zeros(&[orderly, faults], &counts.closed));
    out.counter(
        "nodosum_quic_connection_errors",
        "Failed connections and handshakes, by kind",
    )
    .by("kind", with_zeros(&[faults], &counts.errors));
    out.counter(
        "nodosum_quic_dials",
        "Dials by outcome: ok, or why they failed",
    )
    .by(
        "outcome",
        with_zeros(&[&["ok"], orderly, faults], &counts.dials),
    );

    out.histogram(
        "nodosum_quic_handshake_duration_seconds",
        "Duration of successful handshakes",
    )
    .durations(&[], &stats.handshakes);
    out.histogram(
        "nodosum_health_ping_duration_seconds",
        "Round-trip time of health pings over connections",
    )
    .durations(&[], &stats.pings);
}

/// Returns `counts`, with the value 0 for each of `labels` that has no count yet. Prometheus alerts
/// look for an increase of a counter. They would miss the first event if the counter first appeared
/// with the value 1.
fn with_zeros(
    labels: &[&[&'static str]],
    counts: &BTreeMap<&'static str, u64>,
) -> BTreeMap<&'static str, u64> {
    let mut all: BTreeMap<_, _> = labels
        .concat()
        .into_iter()
        .map(|label| (label, 0))
        .collect();
    all.extend(counts);
    all
}

fn peer_gauges(out: &mut Encoder, connections: &[ConnectionInfo]) {
    let mut peers: Vec<_> = by_peer(connections).into_iter().take(MAX_PEERS).collect();
    out.gauge(
        "nodosum_quic_peer_up",
        "1 if a connection to the member is established",
    )
    .each("peer", &peers, |row| u8::from(row.is_up()));
    out.gauge(
        "nodosum_quic_dial_backoff_seconds",
        "Time until the next dial of a member without a connection",
    )
    .each_duration("peer", &peers, |row| row.next_dial);

    peers.retain(|(_, row)| row.is_up());
    out.gauge(
        "nodosum_quic_peer_rtt_seconds",
        "Smoothed round-trip time of the connection",
    )
    .each_duration("peer", &peers, |row| row.rtt);
    out.gauge(
        "nodosum_quic_peer_min_rtt_seconds",
        "Lowest round-trip time of the connection",
    )
    .each_duration("peer", &peers, |row| row.min_rtt);
    out.gauge(
        "nodosum_quic_peer_cwnd_bytes",
        "Congestion window of the connection",
    )
    .each("peer", &peers, |row| row.cwnd_bytes);
    out.gauge(
        "nodosum_quic_peer_mtu_bytes",
        "Largest UDP payload on the path of the connection",
    )
    .each("peer", &peers, |row| row.mtu_bytes);
    out.gauge(
        "nodosum_quic_peer_streams",
        "Open streams of the connection",
    )
    .each("peer", &peers, |row| row.streams);
}

fn peer_counters(out: &mut Encoder, stats: &Stats) {
    let mut peers: Vec<_> = stats
        .peers
        .iter()
        .map(|(peer, traffic)| (peer.as_str(), traffic))
        .collect();
    if stats.other_peers != PeerStats::default() {
        peers.push((OTHERS, &stats.other_peers));
    }

    out.counter("nodosum_quic_sent_bytes", "UDP payload bytes sent")
        .each("peer", &peers, |peer| peer.sent_bytes);
    out.counter("nodosum_quic_received_bytes", "UDP payload bytes received")
        .each("peer", &peers, |peer| peer.received_bytes);
    out.counter("nodosum_quic_lost_bytes", "Bytes of packets declared lost")
        .each("peer", &peers, |peer| peer.lost_bytes);
    out.counter("nodosum_quic_sent_packets", "QUIC packets sent")
        .each("peer", &peers, |peer| peer.sent_packets);
    out.counter("nodosum_quic_received_packets", "QUIC packets received")
        .each("peer", &peers, |peer| peer.received_packets);
    out.counter("nodosum_quic_lost_packets", "QUIC packets declared lost")
        .each("peer", &peers, |peer| peer.lost_packets);
    out.counter("nodosum_health_ping_failures", "Unanswered health pings")
        .each("peer", &peers, |peer| peer.ping_failures);
}

fn applications(out: &mut Encoder, stats: &Stats) {
    let mut apps: Vec<_> = stats
        .apps
        .iter()
        .map(|(name, app)| (name.as_str(), app))
        .collect();
    out.counter(
        "nodosum_messages_sent",
        "Messages and datagrams queued on connections",
    )
    .each("app", &apps, |app| app.sent);
    out.counter(
        "nodosum_messages_received",
        "Messages and datagrams received",
    )
    .each("app", &apps, |app| app.received);
    out.counter("nodosum_requests_received", "Requests received")
        .each("app", &apps, |app| app.requests_received);
    out.gauge(
        "nodosum_requests_in_flight",
        "Requests of this node that wait for a reply",
    )
    .each("app", &apps, |app| app.in_flight);
    out.counter("nodosum_handler_panics", "Panics of handlers")
        .each("app", &apps, |app| app.handler_panics);
    load(out, &apps);
    streams(out, &apps);

    // Messages to unknown applications count as dropped under the name `OTHERS`. The output shows
    // these counters even if they are 0. Otherwise, an alert on an increase would miss the first
    // drop.
    let unused = AppStats::default();
    if !stats.apps.contains_key(OTHERS) {
        apps.push((OTHERS, &unused));
    }
    let mut dropped = out.counter(
        "nodosum_messages_dropped",
        "Undelivered messages, streams, datagrams, requests and replies, by reason",
    );
    for (name, app) in &apps {
        for reason in DropReason::ALL {
            let count = app.dropped.get(&reason).copied().unwrap_or(0);
            dropped.sample(&[("app", name), ("reason", &reason.as_str())], count);
        }
    }

    let mut requests = out.histogram(
        "nodosum_request_duration_seconds",
        "Duration of this node's requests, by outcome",
    );
    for (name, app) in &apps {
        for (outcome, durations) in &app.requests {
            requests.durations(&[("app", name), ("outcome", &outcome.as_str())], durations);
        }
    }
}

fn load(out: &mut Encoder, apps: &[(&str, &AppStats)]) {
    out.counter(
        "nodosum_requests_refused",
        "Received requests that did not run, for lack of time or because their handler refused them",
    )
    .each("app", apps, |app| app.requests_refused());
    out.gauge(
        "nodosum_requests_running",
        "Received requests that handlers are answering",
    )
    .each("app", apps, |app| {
        app.inbox.unwrap_or_default().running_requests
    });
    out.gauge(
        "nodosum_overloaded",
        "1 while requests wait until they expire or are refused, and for 10 s more",
    )
    .each("app", apps, |app| {
        u8::from(app.inbox.unwrap_or_default().is_overloaded)
    });

    // A histogram has 21 lines, so an application that answers nothing gets none.
    let mut queued = out.histogram(
        "nodosum_request_queue_seconds",
        "Time that answered requests have waited for a handler",
    );
    for (name, app) in apps.iter().filter(|(_, app)| app.queue_times.count() > 0) {
        queued.durations(&[("app", name)], &app.queue_times);
    }

    let mut handled = out.histogram(
        "nodosum_request_handler_seconds",
        "Time from the start of a handler to its reply",
    );
    for (name, app) in apps.iter().filter(|(_, app)| app.handler_times.count() > 0) {
        handled.durations(&[("app", name)], &app.handler_times);
    }
}

fn streams(out: &mut Encoder, apps: &[(&str, &AppStats)]) {
    out.gauge("nodosum_streams_open", "Open streams")
        .each("app", apps, |app| app.streams.open);

    let mut begun = out.counter("nodosum_streams", "Streams opened and accepted");
    for (name, app) in apps {
        for (side, count) in [
            ("opened", app.streams.opened),
            ("accepted", app.streams.accepted),
        ] {
            begun.sample(&[("app", name), ("side", &side)], count);
        }
    }

    let mut bytes = out.counter("nodosum_stream_bytes", "Bytes on streams");
    for (name, app) in apps {
        for (direction, count) in [
            ("sent", app.streams.sent_bytes),
            ("received", app.streams.received_bytes),
        ] {
            bytes.sample(&[("app", name), ("direction", &direction)], count);
        }
    }
}

fn queues(out: &mut Encoder, stats: &Stats) {
    let mut lengths = Vec::new();
    let mut capacities = Vec::new();
    for queue in &stats.queues {
        lengths.push((queue.name.to_owned(), queue.length));
        capacities.push((queue.name.to_owned(), queue.capacity.to_string()));
    }

    let mut bytes = vec![("outbox".to_owned(), stats.outbox_bytes)];
    let mut byte_limits = vec![("outbox".to_owned(), stats.outbox_capacity_bytes)];
    for (name, app) in &stats.apps {
        let Some(inbox) = app.inbox else { continue };
        for (kind, length, held) in [
            ("messages", inbox.messages, inbox.message_bytes),
            ("requests", inbox.requests, inbox.request_bytes),
        ] {
            let queue = format!("{name}/{kind}");
            lengths.push((queue.clone(), length));
            // An inbox is limited in bytes, not in entries, so its capacity in entries is reported
            // as `+Inf`. The byte limit still bounds the entries, because each one also counts a
            // fixed overhead.
            capacities.push((queue.clone(), "+Inf".to_owned()));
            bytes.push((queue.clone(), held));
            byte_limits.push((queue, inbox.capacity_bytes));
        }
    }

    out.gauge("nodosum_queue_length", "Items in a queue")
        .by("queue", lengths);
    out.gauge(
        "nodosum_queue_capacity",
        "Maximum items in a queue; +Inf if its limit is in bytes",
    )
    .by("queue", capacities);
    out.gauge(
        "nodosum_queue_bytes",
        "Bytes in a queue, including messages that the application has taken but not dropped",
    )
    .by("queue", bytes);
    out.gauge(
        "nodosum_queue_capacity_bytes",
        "Bytes in a queue at which its senders must wait",
    )
    .by("queue", byte_limits);
}

fn gossip(out: &mut Encoder, status: &Status, stats: &Stats) {
    let gossip = &stats.gossip;
    out.counter(
        "nodosum_gossip_probes",
        "Probes of the failure detector, by outcome",
    )
    .by("outcome", &gossip.probes);
    out.histogram(
        "nodosum_gossip_probe_duration_seconds",
        "Round-trip time of answered probes",
    )
    .durations(&[], &gossip.probe_times);
    out.gauge(
        "nodosum_gossip_health_score",
        "Lifeguard's local health score: 0 is healthy, 7 is the worst",
    )
    .value(status.health_score);
    out.gauge(
        "nodosum_strain_seconds",
        "Longest scheduling lag in the last two seconds; above 0.1, the host is short of CPU",
    )
    .value(status.scheduling_lag().as_secs_f64());

    let mut messages = out.counter(
        "nodosum_gossip_messages",
        "Gossip messages by type and direction",
    );
    for (direction, counts) in [("sent", &gossip.sent), ("received", &gossip.received)] {
        for (kind, count) in counts {
            messages.sample(&[("type", kind), ("direction", &direction)], count);
        }
    }
    out.counter(
        "nodosum_gossip_bytes",
        "Bytes of encrypted gossip datagrams, including refused ones",
    )
    .by(
        "direction",
        [
            ("sent", gossip.sent_bytes),
            ("received", gossip.received_bytes),
        ],
    );

    out.counter(
        "nodosum_gossip_suspicions",
        "Times that this node began to suspect a member",
    )
    .value(gossip.suspicions);
    out.counter(
        "nodosum_gossip_deaths",
        "Times that this node declared a member dead",
    )
    .value(gossip.deaths);
    out.counter(
        "nodosum_gossip_refutations",
        "Times that this node refuted a suspicion about itself",
    )
    .value(gossip.refutations);
}

fn memory(out: &mut Encoder, status: &Status) {
    out.gauge(
        "nodosum_receive_budget_bytes",
        "Budget of the process for bytes that have arrived and wait",
    )
    .value(status.transport.unread_budget_bytes);
    out.gauge(
        "nodosum_receive_budget_used_bytes",
        "Bytes that have arrived and wait; beyond a quarter of the budget, senders are slowed down",
    )
    .value(status.transport.unread_bytes);
}

fn system(out: &mut Encoder, stats: &Stats) {
    out.gauge("nodosum_threads", "Threads of this node by role")
        .by("role", &stats.threads);
    out.counter(
        "process_cpu_seconds",
        "User and system CPU time of the process",
    )
    .value_if_known(process::cpu_time("self").map(|cpu| cpu.as_secs_f64()));
    out.gauge(
        "process_resident_memory_bytes",
        "Resident memory of the process",
    )
    .value_if_known(process::resident_bytes());
    out.gauge("process_open_fds", "Open file descriptors of the process")
        .value_if_known(process::open_fds());
    out.gauge(
        "process_start_time_seconds",
        "Unix time at which the process started",
    )
    .value_if_known(process::started_at());
}

fn sorted(counters: &impl Counters) -> BTreeMap<&'static str, u64> {
    counters.by_name().into_iter().collect()
}

fn unix_time(at: SystemTime) -> f64 {
    at.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}

/// Writes the text of the metrics, one family after the other.
struct Encoder {
    text: String,
    format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Encoder {
    /// Begins a counter. `name` lacks the suffix `_total`.
    fn counter(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(Kind::Counter, name, help)
    }

    fn gauge(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(Kind::Gauge, name, help)
    }

    fn histogram(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(Kind::Histogram, name, help)
    }

    fn family(&mut self, kind: Kind, name: &'static str, help: &str) -> Family<'_> {
        let (suffix, kind_name) = match (kind, self.format) {
            (Kind::Counter, Format::Prometheus) => ("_total", "counter"),
            (Kind::Counter, Format::OpenMetrics) => ("", "counter"),
            (Kind::Gauge, _) => ("", "gauge"),
            (Kind::Histogram, _) => ("", "histogram"),
        };
        let _ = writeln!(self.text, "# HELP {name}{suffix} {help}");
        let _ = writeln!(self.text, "# TYPE {name}{suffix} {kind_name}");

        Family {
            text: &mut self.text,
            kind,
            name,
        }
    }
}

/// The name and the value of a label.
type Label<'a> = (&'static str, &'a dyn Display);

/// Writes the samples of one metric.
struct Family<'a> {
    text: &'a mut String,
    kind: Kind,
    name: &'static str,
}

impl Family<'_> {
    /// Writes the only sample.
    fn value(&mut self, value: impl Display) {
        self.sample(&[], value);
    }

    fn value_if_known(&mut self, value: Option<impl Display>) {
        if let Some(value) = value {
            self.value(value);
        }
    }

    /// Writes a sample for each pair of a label's value and a number.
    fn by(
        &mut self,
        label: &'static str,
        samples: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) {
        for (key, value) in samples {
            self.sample(&[(label, &key)], value);
        }
    }

    /// Writes a sample for each of the named `rows`.
    fn each<T, V: Display>(
        &mut self,
        label: &'static str,
        rows: &[(impl Display, &T)],
        value: impl Fn(&T) -> V,
    ) {
        self.by(label, rows.iter().map(|(key, row)| (key, value(row))));
    }

    /// Writes a sample in seconds for each of the named `rows` that has this duration.
    fn each_duration<T>(
        &mut self,
        label: &'static str,
        rows: &[(impl Display, &T)],
        duration: impl Fn(&T) -> Option<Duration>,
    ) {
        for (key, row) in rows {
            if let Some(duration) = duration(row) {
                self.sample(&[(label, key)], duration.as_secs_f64());
            }
        }
    }

    fn sample(&mut self, labels: &[Label<'_>], value: impl Display) {
        match self.kind {
            Kind::Counter => self.line("_total", labels, value),
            Kind::Gauge => self.line("", labels, decimal(value)),
            Kind::Histogram => unreachable!("a histogram takes durations"),
        }
    }

    fn durations(&mut self, labels: &[Label<'_>], durations: &Durations) {
        assert_eq!(self.kind, Kind::Histogram);
        self.line("_sum", labels, decimal(durations.sum().as_secs_f64()));
        self.line("_count", labels, durations.count());

        let mut cumulative = 0;
        for (bound, count) in durations.intervals() {
            cumulative += count;
            let bound = match bound {
                Some(bound) => decimal(bound.as_secs_f64()),
                None => "+Inf".to_owned(),
            };
            let mut bucket_labels: Vec<Label<'_>> = vec![("le", &bound)];
            bucket_labels.extend_from_slice(labels);
            self.line("_bucket", &bucket_labels, cumulative);
        }
    }

    fn line(&mut self, suffix: &str, labels: &[Label<'_>], value: impl Display) {
        let _ = write!(self.text, "{}{suffix}", self.name);
        if !labels.is_empty() {
            let pairs: Vec<_> = labels
                .iter()
                .map(|(name, value)| format!("{name}=\"{}\"", escape(*value)))
                .collect();
            let _ = write!(self.text, "{{{}}}", pairs.join(","));
        }
        let _ = writeln!(self.text, " {value}");
    }
}

/// Formats a number, and appends `.0` if it is whole. So a gauge does not look like a counter.
fn decimal(value: impl Display) -> String {
    let value = value.to_string();
    let is_whole = value.bytes().all(|digit| digit.is_ascii_digit());
    if is_whole { value + ".0" } else { value }
}

fn escape(label: &dyn Display) -> String {
    label
        .to_string()
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn the_older_format_has_counters_with_their_suffix_and_neither_units_nor_an_end() {
        let text = |format| {
            let mut out = Encoder {
                text: String::new(),
                format,
            };
            out.counter(
                "nodosum_quic_dials",
                "Dials by outcome: ok, or why they failed",
            )
            .by("x", [("\"\\\n", 1)]);
            out.gauge("nodosum_leases", "Leases that this node holds")
                .value(2);
            out.text
        };
        assert_eq!(
            text(Format::OpenMetrics),
            "# HELP nodosum_quic_dials Dials by outcome: ok, or why they failed\n\
             # TYPE nodosum_quic_dials counter\n\
             nodosum_quic_dials_total{x=\"\\\"\\\\\\n\"} 1\n\
             # HELP nodosum_leases Leases that this node holds\n\
             # TYPE nodosum_leases gauge\nnodosum_leases 2.0\n"
        );
        let older =
            text(Format::OpenMetrics).replace("nodosum_quic_dials ", "nodosum_quic_dials_total ");
        assert_eq!(text(Format::Prometheus), older);
    }

    #[test]
    #[cfg(feature = "ca")]
    fn a_scrape_waits_for_no_lock_of_a_connection() {
        use crate::{Node, Ready, ca::CertificateAuthority};
        let timeout = Duration::from_secs(60);
        let authority = CertificateAuthority::new(&"unit".parse().unwrap(), timeout * 60).unwrap();
        let start = |name: &str, seed: Option<String>| {
            let identity = authority.identity(&name.parse().unwrap(), timeout * 30);
            let builder = Node::builder(identity.unwrap()).seeds(seed);
            let builder = builder.voters(["n1", "n2"]);
            let node = builder.http("127.0.0.1:0".parse().unwrap()).start();
            node.unwrap()
        };
        let first = start("n1", None);
        let second = start("n2", Some(first.quic_addr().to_string()));
        for node in [&first, &second] {
            node.wait_ready(Ready::Peers(1), timeout).unwrap();
        }
        let shared = Arc::clone(first.shared());
        let peers = shared.snapshot.peers();
        let held: Vec<_> = peers.values().map(|connection| connection.hold()).collect();
        assert_eq!(held.len(), 1);
        let (sender, scraped) = crossbeam_channel::bounded(1);
        let scrape = move || {
            drop(sender.send((
                encode(&shared, Format::OpenMetrics),
                shared.status(),
                shared.snapshot.closed(),
            )))
        };
        let thread = crate::sys::threads::spawn("nd-work-1", scrape).unwrap();
        let (text, _, _) = scraped.recv_timeout(timeout).unwrap();
        assert!(text.contains("nodosum_quic_peer_up{peer=\"n2\"} 1"));
        let described: Vec<_> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# HELP ")?.split(' ').next())
            .collect();
        let distinct: std::collections::BTreeSet<_> = described.iter().collect();
        assert_eq!(
            described.len(),
            distinct.len(),
            "a metric is described twice"
        );
        assert!(distinct.contains(&"nodosum_leases") && distinct.contains(&"process_open_fds"));
        drop(held);
        thread.join().unwrap();
        second.shutdown(timeout);
        first.shutdown(timeout);
    }
}
