//! Returns the metrics of a node as text for Prometheus. The file `metrics.txt` describes each metric.
//!
//! Each request for metrics returns the current figures. The request never waits for a busy connection or for the
//! reactor.
//!
//! Other programs rely on the names and the units, so names and units never change. All names begin with
//! `nodosum_` or `process_`. All units are base units, such as seconds and bytes. Counters never decrease,
//! even if a new connection replaces an old connection.
//!
//! The number of metrics is limited. At most 1,000 peers and 64 applications have their own labels. All other
//! peers and applications share counters with the label [`OTHERS`], and have no gauges.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use serde::Serialize;

use crate::{
    observe::{
        counts::{AppFigures, DropReason, Durations, Figures, OTHERS, PeerFigures},
        rows::{ConnectionInfo, by_peer},
    },
    reactor::shared::Shared,
    sys::process,
    wire::close::CloseReason,
};

/// The type, the name and the description of each metric, one metric in each line.
const FAMILIES: &str = include_str!("metrics.txt");

/// The maximum number of peers that get their own gauges, such as `nodosum_quic_peer_up`. The
/// counters for single peers have the same limit.
const MAX_PEERS: usize = 1_000;

/// Returns all metrics of a node, in the OpenMetrics format if `is_open` is true. Otherwise, the text has the
/// older format of Prometheus. In the older format, the lines `# HELP` and `# TYPE` of a counter contain the
/// suffix `_total`. The older format also has no end marker.
pub(crate) fn encode(shared: &Shared, is_open: bool) -> String {
    let mut out = Out {
        text: String::new(),
        is_open,
    };
    let figures = shared.figures();
    node(&mut out, shared);
    connections(&mut out, shared, &figures);
    peers(&mut out, &figures);
    applications(&mut out, &figures);
    queues(&mut out, &figures);
    gossip(&mut out, shared, &figures);
    system(&mut out, &figures);
    if is_open {
        out.text.push_str("# EOF\n");
    }
    out.text
}

struct Out {
    text: String,
    is_open: bool,
}

impl Out {
    /// Writes the description of a metric. Returns the type of the metric.
    fn describe(&mut self, name: &str) -> &'static str {
        let place = format!(" {name} ");
        let family = FAMILIES.lines().find_map(|line| line.split_once(&place));
        let (kind, help) = family.expect("metrics.txt describes every metric");
        let has_suffix = kind == "counter" && !self.is_open;
        let suffix = if has_suffix { "_total" } else { "" };
        let _ = writeln!(self.text, "# HELP {name}{suffix} {help}");
        let _ = writeln!(self.text, "# TYPE {name}{suffix} {kind}");
        kind
    }

    /// Writes one value of a metric. `labels` is a concatenation of results of [`label`], such as
    /// `,a="1",b="2"`.
    fn sample(&mut self, name: &str, suffix: &str, labels: &str, value: &str) {
        let labels = labels.strip_prefix(',');
        let labels = labels.map_or_else(String::new, |labels| format!("{{{labels}}}"));
        let _ = writeln!(self.text, "{name}{suffix}{labels} {value}");
    }

    /// Writes one counter or gauge. Each item of `values` is one sample: its labels and its value.
    fn values<V: ToString>(&mut self, name: &str, values: impl IntoIterator<Item = (String, V)>) {
        let is_counter = self.describe(name) == "counter";
        for (labels, value) in values {
            if is_counter {
                self.sample(name, "_total", &labels, &value.to_string());
            } else {
                self.sample(name, "", &labels, &decimal(value));
            }
        }
    }

    /// Writes a counter or a gauge that has a single value.
    fn value(&mut self, name: &str, value: impl ToString) {
        self.known(name, Some(value));
    }

    /// Writes a counter or a gauge with a single value. For `None`, writes only its description.
    fn known<V: ToString>(&mut self, name: &str, value: Option<V>) {
        self.values(name, value.map(|value| (String::new(), value)));
    }

    fn histograms(&mut self, name: &str, all: impl IntoIterator<Item = (String, Durations)>) {
        self.describe(name);
        for (labels, durations) in all {
            let sum = decimal(durations.sum().as_secs_f64());
            self.sample(name, "_sum", &labels, &sum);
            self.sample(name, "_count", &labels, &durations.count().to_string());
            let mut so_far = 0;
            for (end, count) in durations.intervals() {
                so_far += count;
                let end = end.map_or_else(|| "+Inf".to_owned(), |end| decimal(end.as_secs_f64()));
                let labels = label("le", end) + &labels;
                self.sample(name, "_bucket", &labels, &so_far.to_string());
            }
        }
    }
}

/// Formats a number, and appends `.0` if it is whole. So a gauge does not look like a counter.
fn decimal(value: impl ToString) -> String {
    let value = value.to_string();
    let is_whole = value.bytes().all(|digit| digit.is_ascii_digit());
    if is_whole { value + ".0" } else { value }
}

/// Returns one label as `,name="value"`. Because of the leading comma, the caller can simply concatenate labels.
fn label(name: &str, value: impl ToString) -> String {
    let value = value.to_string().replace('\\', "\\\\");
    let value = value.replace('"', "\\\"").replace('\n', "\\n");
    format!(",{name}=\"{value}\"")
}

/// Turns each key of `values` into the label `name="key"`, and keeps the value that belongs to the key.
fn by<K: ToString, V>(
    name: &str,
    values: impl IntoIterator<Item = (K, V)>,
) -> impl Iterator<Item = (String, V)> {
    let values = values.into_iter();
    values.map(move |(key, value)| (label(name, key), value))
}

/// Returns the fields of the struct `counts`, by their names.
fn fields(counts: &impl Serialize) -> BTreeMap<String, u64> {
    let fields = serde_json::to_value(counts).and_then(serde_json::from_value);
    fields.unwrap_or_default()
}

fn since_epoch(at: SystemTime) -> f64 {
    let since = at.duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_secs_f64()
}

fn node(out: &mut Out, shared: &Shared) {
    let status = shared.status();
    let versions = label("version", status.version) + &label("quiche", status.quiche);
    out.values("nodosum_build_info", [(versions, 1)]);
    let names = label("node", &status.node) + &label("cluster", &status.cluster);
    out.values("nodosum_node_info", [(names, 1)]);
    out.value("nodosum_ready", u8::from(status.ready));
    out.value("nodosum_alone", u8::from(status.is_alone()));
    out.values("nodosum_members", by("state", fields(&status.members)));
    let ends = since_epoch(status.certificate_ends);
    out.value("nodosum_certificate_expiry_timestamp_seconds", ends);
    let due = since_epoch(status.renewal_due());
    out.value("nodosum_certificate_renewal_timestamp_seconds", due);
    out.values("nodosum_refused", by("what", fields(&status.refused)));
    out.values("nodosum_bounded", by("what", fields(&status.lost)));
    let mut connections = fields(&status.connections);
    // `down` counts members that have no connection, so it does not belong in a count of connections.
    connections.remove("down");
    out.values("nodosum_quic_connections", by("state", connections));
    if let Some(leases) = &shared.leases {
        out.value("nodosum_leases", leases.held_count());
    }
    out.values("nodosum_user_events", by("outcome", fields(&status.events)));
}

fn connections(out: &mut Out, shared: &Shared, figures: &Figures) {
    let of = &figures.connections;
    let opened = [
        ("dialed", of.opened_dialed),
        ("accepted", of.opened_accepted),
    ];
    out.values("nodosum_quic_connections_opened", by("side", opened));
    // Returns `counts`, with the value 0 for each label in `all` that has no count yet. Prometheus alerts look for an
    // increase of a counter. They would miss the first event if the counter first appeared with the value 1.
    let from_zero = |all: &[&[&'static str]], counts: &BTreeMap<&'static str, u64>| {
        let mut whole: BTreeMap<_, _> = all.concat().into_iter().map(|what| (what, 0)).collect();
        whole.extend(counts);
        whole
    };
    let (wanted, faults) = CloseReason::KINDS;
    let closed = from_zero(&[wanted, faults], &of.closed);
    out.values("nodosum_quic_connections_closed", by("reason", closed));
    let errors = from_zero(&[faults], &of.errors);
    out.values("nodosum_quic_connection_errors", by("kind", errors));
    let dials = from_zero(&[&["ok"], wanted, faults], &of.dials);
    out.values("nodosum_quic_dials", by("outcome", dials));
    let handshakes = [(String::new(), figures.handshakes)];
    out.histograms("nodosum_quic_handshake_duration_seconds", handshakes);
    let pings = [(String::new(), figures.pings)];
    out.histograms("nodosum_health_ping_duration_seconds", pings);
    let rows = shared.connections();
    let mut rows: Vec<_> = by_peer(&rows).into_iter().take(MAX_PEERS).collect();
    let ups = rows.iter().map(|(peer, row)| (peer, u8::from(row.is_up())));
    out.values("nodosum_quic_peer_up", by("peer", ups));
    let dials = rows.iter();
    let dials = dials.filter_map(|(peer, row)| Some((peer, row.next_dial?.as_secs_f64())));
    out.values("nodosum_quic_dial_backoff_seconds", by("peer", dials));
    rows.retain(|(_, row)| row.is_up());
    let mut times = |name, time: fn(&ConnectionInfo) -> Option<Duration>| {
        let times = rows.iter();
        let times = times.filter_map(|(peer, row)| Some((peer, time(row)?.as_secs_f64())));
        out.values(name, by("peer", times));
    };
    times("nodosum_quic_peer_rtt_seconds", |row| row.rtt);
    times("nodosum_quic_peer_min_rtt_seconds", |row| row.min_rtt);
    let mut numbers = |name, number: fn(&ConnectionInfo) -> u64| {
        let numbers = rows.iter().map(|(peer, row)| (peer, number(row)));
        out.values(name, by("peer", numbers));
    };
    numbers("nodosum_quic_peer_cwnd_bytes", |row| row.cwnd_bytes);
    numbers("nodosum_quic_peer_mtu_bytes", |row| row.mtu_bytes);
    numbers("nodosum_quic_peer_streams", |row| row.streams);
}

fn peers(out: &mut Out, figures: &Figures) {
    let others = &figures.other_peers;
    let others = (*others != PeerFigures::default()).then_some((OTHERS, others));
    let named = figures.peers.iter().map(|(peer, of)| (peer.as_str(), of));
    let all: Vec<(&str, &PeerFigures)> = named.chain(others).collect();
    let mut each = |name, figure: fn(&PeerFigures) -> u64| {
        let figures = all.iter().map(|(peer, of)| (peer, figure(of)));
        out.values(name, by("peer", figures));
    };
    each("nodosum_quic_sent_bytes", |of| of.sent_bytes);
    each("nodosum_quic_received_bytes", |of| of.received_bytes);
    each("nodosum_quic_lost_bytes", |of| of.lost_bytes);
    each("nodosum_quic_sent_packets", |of| of.sent_packets);
    each("nodosum_quic_received_packets", |of| of.received_packets);
    each("nodosum_quic_lost_packets", |of| of.lost_packets);
    each("nodosum_health_ping_failures", |of| of.ping_failures);
}

fn applications(out: &mut Out, figures: &Figures) {
    let apps = &figures.apps;
    let mut each = |name, figure: fn(&AppFigures) -> u64| {
        let figures = apps.iter().map(|(app, of)| (app, figure(of)));
        out.values(name, by("app", figures));
    };
    each("nodosum_messages_sent", |of| of.sent);
    each("nodosum_messages_received", |of| of.received);
    each("nodosum_requests_received", |of| of.requests_received);
    each("nodosum_requests_in_flight", |of| of.in_flight);
    each("nodosum_handler_panics", |of| of.handler_panics);
    // Messages to unknown applications count as dropped under the name `OTHERS`. The output shows
    // these counters even if they are 0. Otherwise, an alert on an increase would miss the first drop.
    let nobody = (OTHERS.to_owned(), AppFigures::default());
    let nobody = (!apps.contains_key(OTHERS)).then_some((&nobody.0, &nobody.1));
    let dropped = apps.iter().chain(nobody).flat_map(|(app, of)| {
        DropReason::ALL.map(|reason| {
            let labels = label("app", app) + &label("reason", reason.as_str());
            (labels, of.dropped.get(&reason).copied().unwrap_or(0))
        })
    });
    out.values("nodosum_messages_dropped", dropped);
    let requests = apps.iter().flat_map(|(app, of)| {
        let requests = of.requests.iter();
        requests.map(move |(end, durations)| {
            let labels = label("app", app) + &label("outcome", end.as_str());
            (labels, *durations)
        })
    });
    out.histograms("nodosum_request_duration_seconds", requests);
}

fn queues(out: &mut Out, figures: &Figures) {
    let (mut lengths, mut capacities) = (Vec::new(), Vec::new());
    for queue in &figures.queues {
        lengths.push((queue.name.to_owned(), queue.length));
        capacities.push((queue.name.to_owned(), queue.capacity.to_string()));
    }
    let mut bytes = vec![("outbox".to_owned(), figures.outbox_bytes)];
    let mut limits = vec![("outbox".to_owned(), figures.outbox_capacity_bytes)];
    for (app, of) in &figures.apps {
        let Some(inbox) = of.inbox else { continue };
        for (kind, length, held) in [
            ("messages", inbox.messages, inbox.message_bytes),
            ("requests", inbox.requests, inbox.request_bytes),
        ] {
            let queue = format!("{app}/{kind}");
            lengths.push((queue.clone(), length));
            // An inbox is limited in bytes, not in entries, so its capacity in entries is reported as `+Inf`.
            // The byte limit still bounds the entries, because each one also counts a fixed overhead.
            capacities.push((queue.clone(), "+Inf".to_owned()));
            bytes.push((queue.clone(), held));
            limits.push((queue, inbox.capacity_bytes));
        }
    }
    out.values("nodosum_queue_length", by("queue", lengths));
    out.values("nodosum_queue_capacity", by("queue", capacities));
    out.values("nodosum_queue_bytes", by("queue", bytes));
    out.values("nodosum_queue_capacity_bytes", by("queue", limits));
}

fn gossip(out: &mut Out, shared: &Shared, figures: &Figures) {
    let of = &figures.gossip;
    out.values("nodosum_gossip_probes", by("outcome", &of.probes));
    let times = [(String::new(), of.probe_times)];
    out.histograms("nodosum_gossip_probe_duration_seconds", times);
    let counts = *shared.counts.lock();
    out.value("nodosum_gossip_health_score", counts.health_score);
    out.value("nodosum_strain_seconds", counts.strain.as_secs_f64());
    let messages = [("sent", &of.sent), ("received", &of.received)];
    let messages = messages.into_iter().flat_map(|(direction, counts)| {
        let counts = by("type", counts);
        counts.map(move |(kind, count)| (kind + &label("direction", direction), count))
    });
    out.values("nodosum_gossip_messages", messages);
    let bytes = [("sent", of.sent_bytes), ("received", of.received_bytes)];
    out.values("nodosum_gossip_bytes", by("direction", bytes));
    out.value("nodosum_gossip_suspicions", of.suspicions);
    out.value("nodosum_gossip_deaths", of.deaths);
    out.value("nodosum_gossip_refutations", of.refutations);
}

fn system(out: &mut Out, figures: &Figures) {
    out.values("nodosum_threads", by("role", &figures.threads));
    let cpu = process::cpu_time("self").map(|cpu| cpu.as_secs_f64());
    out.known("process_cpu_seconds", cpu);
    out.known("process_resident_memory_bytes", process::resident_bytes());
    out.known("process_open_fds", process::open_fds());
    out.known("process_start_time_seconds", process::started_at());
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::transport::QUICHE_VERSION;

    #[test]
    fn the_older_format_has_counters_with_their_suffix_and_neither_units_nor_an_end() {
        let text = |is_open| {
            let mut out = Out {
                text: String::new(),
                is_open,
            };
            out.values("nodosum_quic_dials", [(label("x", "\"\\\n"), 1)]);
            out.value("nodosum_leases", 2);
            out.text
        };
        assert_eq!(
            text(true),
            "# HELP nodosum_quic_dials Dials by outcome: ok, or why they failed\n\
             # TYPE nodosum_quic_dials counter\n\
             nodosum_quic_dials_total{x=\"\\\"\\\\\\n\"} 1\n\
             # HELP nodosum_leases Leases that this node holds\n\
             # TYPE nodosum_leases gauge\nnodosum_leases 2.0\n"
        );
        let older = text(true).replace("nodosum_quic_dials ", "nodosum_quic_dials_total ");
        assert_eq!(text(false), older);
    }

    #[test]
    fn the_release_of_quiche_is_the_one_that_is_locked() {
        let lock = include_str!("../../Cargo.lock");
        let locked = lock.split("[[package]]").find_map(|package| {
            let named = package.lines().any(|line| line == "name = \"quiche\"");
            let version = package
                .lines()
                .find_map(|line| line.strip_prefix("version = "));
            version.filter(|_| named)
        });
        assert_eq!(locked, Some(format!("{QUICHE_VERSION:?}").as_str()));
    }

    #[test]
    #[cfg(feature = "ca")]
    fn a_scrape_waits_for_no_lock_of_a_connection() {
        use crate::{Node, Ready, ca::Authority};
        let patience = Duration::from_secs(60);
        let authority = Authority::new(&"unit".parse().unwrap(), patience * 60).unwrap();
        let start = |name: &str, seed: Option<String>| {
            let identity = authority.identity(&name.parse().unwrap(), patience * 30);
            let builder = Node::builder(identity.unwrap()).seeds(seed);
            let builder = builder.voters(["n1", "n2"]);
            let node = builder.http("127.0.0.1:0".parse().unwrap()).start();
            node.unwrap()
        };
        let first = start("n1", None);
        let second = start("n2", Some(first.quic_addr().to_string()));
        for node in [&first, &second] {
            node.wait_ready(Ready::Peers(1), patience).unwrap();
        }
        let shared = Arc::clone(first.shared());
        let peers = shared.snapshot.peers();
        let held: Vec<_> = peers.values().map(|connection| connection.hold()).collect();
        assert_eq!(held.len(), 1);
        let (sender, scraped) = crossbeam_channel::bounded(1);
        let scrape = move || {
            drop(sender.send((
                encode(&shared, true),
                shared.status(),
                shared.snapshot.closed(),
            )))
        };
        let thread = crate::sys::threads::spawn("nd-work-1", scrape).unwrap();
        let (text, _, _) = scraped.recv_timeout(patience).unwrap();
        assert!(text.contains("nodosum_quic_peer_up{peer=\"n2\"} 1"));
        for line in FAMILIES.lines() {
            let name = line.split(' ').nth(1).unwrap();
            assert!(text.contains(&format!("# HELP {name} ")), "{name}");
        }
        drop(held);
        thread.join().unwrap();
        second.shutdown(patience);
        first.shutdown(patience);
    }
}
