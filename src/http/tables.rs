//! Creates the tables of the page.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use maud::{Html, html};

use super::{
    health::dials,
    json::rfc3339,
    page::{Page, all_requests, also, pill, rate, section, tile},
    sparkline::sparkline,
    text::{bytes, clock, count, duration, maybe, natural, plural},
};
use crate::{
    apps::events::EventKind,
    grants::{EVERYTHING, Right},
    lease::VoterState,
    names::NodeId,
    observe::{
        contact::MAX_MISSING_SHOWN,
        counts::{AppStats, RequestOutcome},
        rows::{ConnectionInfo, ConnectionState, MemberInfo, MemberStatus},
    },
    wire::close::CloseCode,
};

/// The maximum number of rows in one table. Connections with problems are in the first rows, so
/// that the limit does not hide them. `/debug/quic?format=json` lists all connections.
const MAX_ROWS: usize = 200;

/// The maximum number of rows in the table of events. The filter searches all that the node
/// remembers.
const MAX_EVENTS: usize = 60;

/// The maximum number of rows in a table such as that of the guests. They can be thousands, and are
/// much alike.
pub(super) const MAX_ALIKE: usize = 10;

/// An event's row shows this much of its payload. `/debug/events` has all of it.
const MAX_PAYLOAD_CHARS: usize = 120;

/// The title of a column, as HTML.
pub(super) enum Heading {
    Text(&'static str),
    /// Numbers are aligned to the right.
    Number(&'static str),
}

use Heading::{Number, Text};

impl Page<'_> {
    pub(super) fn connections(&self) -> Html {
        let mut rows: Vec<&ConnectionInfo> = self.peers.connections.iter().collect();
        // Connections with problems come first. Connections with the same state are sorted by the
        // name of the peer.
        rows.sort_by_cached_key(|row| {
            let rank = look_of_connection(row.state).rank;
            (rank, natural(row.peer.as_ref().map_or("", NodeId::as_str)))
        });
        let peers = &self.peers;
        let others = also(&[
            (peers.count(ConnectionState::Handshaking), "handshaking"),
            (peers.count(ConnectionState::Draining), "draining"),
            (peers.count(ConnectionState::Down), "down"),
        ]);
        let established = peers.count(ConnectionState::Established);
        let remark = format!("{established} established{others}");

        let columns = [
            Text("Peer"),
            Text("State"),
            Number("RTT, last minute"),
            Number("<span title=\"packets lost in the last minute\">Loss</span>"),
            Number("<span title=\"congestion window: the most bytes in flight\">Window</span>"),
            Number("Out"),
            Number("In"),
            Number("Streams"),
            Number("Ping"),
            Number("Idle"),
            Number("Up"),
            Text("Last error"),
        ];
        let addrs: BTreeMap<&NodeId, SocketAddr> = peers
            .members
            .iter()
            .map(|member| (&member.node, member.quic_addr))
            .collect();
        let rows = rows.into_iter().map(|row| {
            let advertised = row.peer.as_ref().and_then(|peer| addrs.get(peer));
            self.connection(row, advertised.copied().unwrap_or(row.addr))
        });
        let table = self.table(&columns, rows, "No peers: nobody to be connected to.");
        section("connections", "Connections", &remark, &table)
    }

    fn connection(&self, row: &ConnectionInfo, advertised: SocketAddr) -> Html {
        let peer = row.peer.as_ref();
        let memory = self.memory;
        let rtts = peer.map(|peer| memory.rtts(peer)).unwrap_or_default();
        let rates = peer.map(|peer| memory.rates(peer)).unwrap_or_default();
        let is_up = row.is_up();
        let Look { class, mark, .. } = look_of_connection(row.state);
        let down = peer.and_then(|peer| memory.down_since.get(peer));

        html! {
            th scope="row" {
                (peer.map_or("not authenticated yet", NodeId::as_str)) (addresses(advertised, row))
            }
            td {
                (pill(class, mark, row.state.as_str())) " "
                small {
                    @if let (Some(at), false) = (down, is_up) {
                        "for " (duration(self.ago(*at)))
                    } @else if let Some(side) = row.side {
                        (side.as_str())
                    }
                }
            }
            td class="n full" data-l="RTT" {
                span class="rtt" {
                    @if !rtts.is_empty() { (sparkline(&rtts)) }
                    span {
                        @if is_up {
                            (maybe(row.rtt))
                            @if let Some(lowest) = row.min_rtt { " " small { "lowest " (duration(lowest)) } }
                        } @else {
                            (maybe(None))
                        }
                    }
                }
            }
            @if is_up || row.state == ConnectionState::Draining {
                td class="n" data-l="Loss" { (percent(if is_up { rates.loss } else { None })) }
                td class="n" data-l="Window" { (bytes(row.cwnd_bytes)) }
                td class="n" data-l="Out" { (rate(rates.sent)) }
                td class="n" data-l="In" { (rate(rates.received)) }
                td class="n" data-l="Streams" { (count(row.streams)) }
                td class="n" data-l="Ping" {
                    (maybe(row.last_ping))
                    @if row.ping_failures > 0 {
                        " " small class="bad" { (row.ping_failures) " missed" }
                    }
                }
                td class="n" data-l="Idle" { (maybe(row.idle)) }
                td class="n" data-l="Up" { (maybe(row.up)) }
            } @else {
                @for _ in 0..8 { td class="n" {} }
            }
            td class="wrap" data-l="Last error" {
                @match &row.last_error {
                    // The peer is connected again, so this error is an old one.
                    Some(error) if is_up => small { "before: " (error) },
                    Some(error) => (error),
                    None => {},
                }
                @if let Some(dials) = dials(row) { " " small { (dials) } }
            }
        }
    }

    pub(super) fn gossip(&self) -> Html {
        let explained = self.memory.explained.iter().map(|explained| {
            let membership = &explained.membership;
            html! {
                th scope="row" { (membership.node) }
                td { (status_pill(membership.status)) }
                td class="n" data-l="Known for" { (duration(self.ago(membership.since))) }
                td class="wrap" { (self.reasons(explained)) }
            }
        });

        let columns = [
            Text("Suspected or dead"),
            Text("Status"),
            Number("Known for"),
            Text("Why"),
        ];

        let table = self.table(&columns, explained, "Nobody is suspected or dead.");
        if self.status.is_guest {
            let remark = "a guest takes no part, and has the word of the members";
            return section("gossip", "Gossip", remark, &table);
        }
        let remark = "the last minute, unless stated otherwise";
        let content = html! { (self.gossip_tiles()) (table) };
        section("gossip", "Gossip", remark, &content)
    }

    fn gossip_tiles(&self) -> Html {
        let now = &self.stats.gossip;
        let before = &self.before.gossip;
        let since = |key: &str| {
            let [now, before] = [now, before].map(|of| of.probes.get(key).copied().unwrap_or(0));
            now.saturating_sub(before)
        };
        let answered = since("direct") + since("connection") + since("evidence");
        let failed = since("failed");
        let times = now.probe_times.since(&before.probe_times);
        let sent = now.sent_bytes.saturating_sub(before.sent_bytes);
        let received = now.received_bytes.saturating_sub(before.received_bytes);

        html! {
            div class="tiles" {
                (tile(count(answered), "probes answered"))
                (tile(count(since("indirect")), "only through helpers"))
                (tile(html! { span.bad[failed > 0] { (count(failed)) } }, "probes failed"))
                (tile(maybe(times.quantile(0.5)), "median probe, at most"))
                (tile(rate(self.rate_of(sent)), "sent"))
                (tile(rate(self.rate_of(received)), "received"))
                (tile(count(now.suspicions), "suspicions since the start"))
                (tile(count(now.refutations), "times this node had to refute"))
            }
        }
    }

    pub(super) fn members(&self) -> Html {
        let mut members: Vec<&MemberInfo> = self.peers.members.iter().collect();
        members.sort_by_cached_key(|member| {
            let rank = look_of_member(member.status).rank;
            (rank, natural(member.node.as_str()))
        });
        let remark = plural(members.len(), "member");

        let rows = members.into_iter().map(|member| {
            html! {
                th scope="row" {
                    (member.node) @if member.is_self { " " small { "this node" } }
                }
                td { (member_pill(member)) }
                td class="full" data-l="Address" {
                    (address(member.quic_addr)) " " small { "gossip " (address(member.gossip_addr)) }
                }
                td class="n" data-l="Incarnation" { (member.incarnation) }
                td data-l="Version" { (member.version) " " small { "protocol " (member.protocol) } }
                td class="wrap" { (tags(member)) }
            }
        });

        let columns = [
            Text("Member"),
            Text("Status"),
            Text("Address"),
            Number("Incarnation"),
            Text("Version"),
            Text("Tags"),
        ];
        section(
            "members",
            "Members",
            &remark,
            &self.table(&columns, rows, ""),
        )
    }

    /// Returns the section with the members that are on the roll and not listed as living, unless
    /// there are none.
    pub(super) fn missing(&self) -> Option<Html> {
        let mut missing: Vec<_> = self.status.missing.iter().collect();
        if missing.is_empty() {
            return None;
        }
        missing.sort_by_cached_key(|member| natural(member.node.as_str()));

        let mut remark = "they count for the majority, and may be cut off".to_owned();
        if missing.len() == MAX_MISSING_SHOWN {
            remark += &format!("; the node lists only {MAX_MISSING_SHOWN}");
        }
        let rows = missing.into_iter().map(|member| {
            html! {
                th scope="row" { (member.node) }
                td class="wrap" {
                    @match member.deadline {
                        Some(at) => { "in " (duration(at.saturating_duration_since(self.now))) },
                        None => "only when more members answer, or after 'nodosum force-leave --missing'",
                    }
                }
            }
        });

        let columns = [Text("Member"), Text("This node gives up on it")];
        let table = self.table_of_at_most(MAX_ALIKE, &columns, rows, "");
        Some(section("missing", "Missing members", &remark, &table))
    }

    pub(super) fn applications(&self) -> Html {
        // Readers look for their own applications, so those of the library come last.
        let mut apps: Vec<_> = self.stats.apps.iter().collect();
        apps.sort_by_key(|(app, _)| app.starts_with("nodosum."));

        let rows = apps.into_iter().map(|(app, of)| self.application(app, of));
        let columns = [
            Text("Application"),
            Number("Messages out"),
            Number("in"),
            Text("Inbox"),
            Number("Requests in"),
            Number("Queue"),
            Number("Handler"),
            Number("Requests out"),
            Number("In flight"),
            Number("p50 ≤"),
            Number("p99 ≤"),
            Text("Dropped, failed"),
        ];
        let table = self.table(&columns, rows, "No application is registered.");
        let remark = "rates and latency of the last minute; p99 of queue and handler";
        section("applications", "Applications", remark, &table)
    }

    /// Returns the section with the leases that nodes hold, unless this node knows no voters.
    pub(super) fn leases(&self) -> Option<Html> {
        if let Some(why) = self.not_granted(Right::Watch, EVERYTHING) {
            return Some(section("leases", "Leases", "", &why));
        }
        let list = self.memory.leases.as_ref()?;

        let rows = list.leases.iter().map(|(lease, holder)| {
            // The holder's clock may be ahead of this one.
            let held_for = self.wall.duration_since(holder.since).unwrap_or_default();
            html! {
                th scope="row" { (lease) }
                td { (holder.node) }
                td data-l="Held for" title={ "since " (rfc3339(holder.since)) } { (duration(held_for)) }
                td class="n full" data-l="Fencing token" { (holder.fencing_token) }
            }
        });
        let columns = [
            Text("Lease"),
            Text("Node"),
            Text("Held for"),
            Number("Fencing token"),
        ];

        let mut not_voting: Vec<_> = list.voters.iter().collect();
        not_voting.retain(|(_, state)| **state != VoterState::Voting);
        let voting = list.voters.len() - not_voting.len();
        let remark = format!("{voting} of {} voters vote", list.voters.len());

        let content = html! {
            @if list.has_quorum || !list.leases.is_empty() {
                (self.table(&columns, rows, "Nobody holds a lease."))
            }
            @if !list.has_quorum {
                p class="none warn" {
                    "The voters have no quorum, so this node cannot know who holds a lease."
                }
            }
            @for (voter, state) in not_voting {
                p class="none" { "Voter " (voter) " does not vote: " (state) "." }
            }
        };
        Some(section("leases", "Leases", &remark, &content))
    }

    /// Returns the section with the sizes of shared state, unless no member has any.
    pub(super) fn shared_state(&self) -> Option<Html> {
        if let Some(why) = self.not_granted(Right::State, EVERYTHING) {
            return Some(section("state", "Shared state", "", &why));
        }
        let state = &self.stats.state;
        let has_keys = state.members.values().any(|of| of.keys > 0);
        if !has_keys && state.omitted.is_empty() && state.behind == 0 {
            return None;
        }

        let mut members: Vec<_> = state.members.iter().collect();
        members.sort_by_cached_key(|(node, of)| (Reverse(of.bytes), natural(node.as_str())));
        let rows = members.into_iter().map(|(node, of)| {
            html! {
                th scope="row" { (node) }
                td class="n" data-l="Keys" { (count(of.keys as u64)) }
                td class="n" data-l="Size" { (bytes(of.bytes as u64)) }
                td class="n" data-l="Version" { (of.version) }
            }
        });

        let columns = [
            Text("Node"),
            Number("Keys"),
            Number("Size"),
            Number("Version"),
        ];
        let table = self.table(&columns, rows, "No state has arrived.");
        let held = bytes(state.held_bytes as u64);
        let capacity = bytes(state.capacity_bytes as u64);
        let lag = match state.behind {
            0 if self.status.state_incomplete.is_some() => "possibly out of date".to_owned(),
            0 => "up to date".to_owned(),
            behind => format!(
                "{} behind by up to {}",
                plural(behind as u64, "member"),
                duration(state.lag)
            ),
        };
        let remark = format!("others use {held} of {capacity}, {lag}");
        Some(section("state", "Shared state", &remark, &table))
    }

    fn application(&self, app: &str, of: &AppStats) -> Html {
        let before = self.before.apps.get(app).cloned().unwrap_or_default();
        let since = |now: u64, then: u64| self.per_second(now.saturating_sub(then));
        let requests = all_requests([of]).since(&all_requests([&before]));
        let queued = of.queue_times.since(&before.queue_times);
        let handled = of.handler_times.since(&before.handler_times);
        let failed = of
            .requests
            .iter()
            .filter(|(end, _)| **end != RequestOutcome::Ok)
            .map(|(end, durations)| (end.as_str(), durations.count()));
        let dropped = of
            .dropped
            .iter()
            .map(|(why, number)| (why.as_str(), *number));

        html! {
            th scope="row" {
                (app)
                @if of.inbox.is_some_and(|inbox| inbox.is_overloaded) {
                    " " span class="tag bad" { "overloaded" }
                }
            }
            td class="n" data-l="Messages out" { (since(of.sent, before.sent)) }
            td class="n" data-l="Messages in" { (since(of.received, before.received)) }
            td data-l="Inbox" {
                @if let Some(inbox) = of.inbox {
                    @let held = inbox.message_bytes.max(inbox.request_bytes);
                    @let capacity = inbox.capacity_bytes;
                    @let text = format!("{} of {}", bytes(held as u64), bytes(capacity as u64));
                    meter value=(held) max=(capacity) low=(capacity / 5 * 4) high=(capacity / 5 * 4)
                        optimum="0" title=(text) { (text) } " "
                    small {
                        (inbox.messages + inbox.requests + inbox.streams + inbox.datagrams)
                        " waiting"
                    }
                } @else {
                    small { "not registered" }
                }
            }
            td class="n" data-l="Requests in" {
                (since(of.requests_received, before.requests_received))
                @if let Some(inbox) = of.inbox {
                    " " small { (inbox.running_requests) " running" }
                }
            }
            td class="n" data-l="Queue p99 ≤" { (maybe(queued.quantile(0.99))) }
            td class="n" data-l="Handler p99 ≤" { (maybe(handled.quantile(0.99))) }
            td class="n" data-l="Requests out" { (self.per_second(requests.count())) }
            td class="n" data-l="In flight" { (of.in_flight) }
            td class="n" data-l="p50 ≤" { (maybe(requests.quantile(0.5))) }
            td class="n" data-l="p99 ≤" { (maybe(requests.quantile(0.99))) }
            td class="wrap" data-l="Dropped, failed" {
                @for (why, number) in dropped.chain(failed) {
                    span class="tag" { (count(number)) " " (why.replace('_', " ")) } " "
                }
                @if of.handler_panics > 0 {
                    span class="tag bad" { (plural(of.handler_panics, "panic")) }
                }
            }
        }
    }

    pub(super) fn threads(&self) -> Html {
        let mut threads: Vec<_> = self.memory.threads.values().collect();
        threads.sort_by_key(|busy| Reverse((busy.load, busy.thread.cpu)));
        let mut remark = format!("{} of nodosum in this process", threads.len());
        // It takes two measurements of a thread's CPU time to compute its load. Until the second
        // measurement, all loads are unknown, so the page shows no total.
        if threads.iter().any(|busy| busy.load.is_some()) {
            let load: Duration = threads.iter().filter_map(|busy| busy.load).sum();
            let load = percent(Some(load.as_secs_f64()));
            remark.push_str(&format!(", {load} of a CPU"));
        }

        let rows = threads.into_iter().map(|busy| {
            html! {
                th scope="row" { (busy.thread.name) }
                td class="full" { (busy.thread.role) }
                td class="n" data-l="CPU now" { (percent(busy.load.map(|load| load.as_secs_f64()))) }
                td class="n" data-l="total" { (duration(busy.thread.cpu)) }
            }
        });

        let columns = [
            Text("Thread"),
            Text("For"),
            Number("CPU now"),
            Number("CPU total"),
        ];
        let table = self.table(
            &columns,
            rows,
            "This system does not list the threads of a process.",
        );
        section("threads", "Threads", &remark, &table)
    }

    pub(super) fn events(&self) -> Html {
        let mut events: Vec<_> = self.events.iter().rev().collect();
        if self.filter.is_empty() {
            let members = self.peers.members.iter().map(|it| &it.node).collect();
            events.retain(|event| !is_visit(&event.kind, &members));
        }
        let visits = self.events.len() - events.len();
        let harmless = CloseCode::HARMLESS.map(|code| format!(": {code}"));

        let rows = events.into_iter().map(|event| {
            let class = match &event.kind {
                EventKind::Disconnected { reason, .. }
                    if harmless.iter().any(|it| reason.ends_with(it)) =>
                {
                    ""
                }
                EventKind::MemberDead { .. } | EventKind::Disconnected { .. } => "bad",
                EventKind::MemberSuspect { .. }
                | EventKind::Unacknowledged { .. }
                | EventKind::MessagesMissed { .. }
                | EventKind::StreamsLost { .. }
                | EventKind::TooManySubscribers
                | EventKind::Lagged { .. } => "warn",
                EventKind::MemberUp { .. } | EventKind::Connected { .. } | EventKind::Ready => {
                    "good"
                }
                EventKind::MemberAlive { .. }
                | EventKind::MemberLeft { .. }
                | EventKind::MemberUpdated { .. }
                | EventKind::UserEvent { .. }
                | EventKind::Leaving => "",
            };
            let what = match &event.kind {
                EventKind::UserEvent { name, payload, .. } => {
                    format!("{name}: {}", excerpt(payload))
                }
                EventKind::Lagged { missed } => plural(*missed, "missed event"),
                other => other.reason().unwrap_or_default().to_owned(),
            };
            html! {
                td data-l="At" { (clock(event.at)) }
                td class=(class) { (event.kind.name().replace('_', " ")) }
                td { (event.kind.node().map_or("", NodeId::as_str)) }
                td class="wrap" { (what) }
            }
        });

        let columns = [Text("At"), Text("Event"), Text("Node"), Text("Details")];
        let table = self.table_of_at_most(MAX_EVENTS, &columns, rows, "Nothing has happened yet.");
        let remembered = count(self.events.len() as u64);
        let mut remark = format!("the last {remembered}, the latest first; times in UTC");
        if visits > 0 {
            remark +=
                &format!("; only the filter finds {visits} about guests and forgotten members");
        }
        section("events", "Recent events", &remark, &table)
    }

    pub(super) fn closed(&self) -> Html {
        let rows = self.closed.iter().rev().map(|closed| {
            let peer = closed.peer.as_ref();
            html! {
                th scope="row" {
                    (peer.map_or("not authenticated", NodeId::as_str))
                    " " small { (closed.side.as_str()) " " (address(closed.addr)) }
                }
                td data-l="At" { (clock(closed.at)) }
                td class="wrap" {
                    (closed.reason) @if closed.count != 1 { " " small { (closed.count) " times" } }
                }
                td class="n" data-l="Duration" {
                    @match closed.up {
                        Some(up) => (duration(up)),
                        None if closed.is_fault => "handshake failed",
                        None => "not needed",
                    }
                }
                td class="n" data-l="Sent" { (bytes(closed.sent_bytes)) }
                td class="n" data-l="Received" { (bytes(closed.received_bytes)) }
                td class="n" data-l="Unacknowledged" { (count(closed.unacknowledged)) }
            }
        });

        let columns = [
            Text("Peer"),
            Text("At"),
            Text("Reason"),
            Number("Duration"),
            Number("Sent"),
            Number("Received"),
            Number("Unacknowledged"),
        ];
        let table = self.table(&columns, rows, "No connection has closed yet.");
        let remark = "the last 64, the latest first";
        section("closed", "Closed connections", remark, &table)
    }

    pub(super) fn table(
        &self,
        columns: &[Heading],
        rows: impl ExactSizeIterator<Item = Html>,
        none: &str,
    ) -> Html {
        self.table_of_at_most(MAX_ROWS, columns, rows, none)
    }

    /// Returns an HTML table, which looks like a list on narrow screens. If there are no rows,
    /// returns the text in `none` instead.
    pub(super) fn table_of_at_most(
        &self,
        max_rows: usize,
        columns: &[Heading],
        rows: impl ExactSizeIterator<Item = Html>,
        none: &str,
    ) -> Html {
        if rows.len() == 0 {
            return html! { p class="none" { (none) } };
        }

        // The browser filters a short table by itself, which also works while the page is paused.
        let mut found = rows.len();
        let mut rows: Vec<Html> = if found <= max_rows || self.filter.is_empty() {
            rows.take(max_rows).collect()
        } else {
            let matching: Vec<Html> = rows.filter(|row| self.filter.matches(row)).collect();
            found = matching.len();
            matching
        };
        rows.truncate(max_rows);
        let more = found - rows.len();

        html! {
            div class="scroll" {
                table class="stack" {
                    thead {
                        tr {
                            @for column in columns {
                                @match column {
                                    Text(title) => th scope="col" { (Html::from_already_escaped_const(title)) },
                                    Number(title) => th scope="col" class="n" { (Html::from_already_escaped_const(title)) },
                                }
                            }
                        }
                    }
                    tbody { @for row in &rows { tr data-row { (row) } } }
                }
            }
            @if more > 0 { p class="none" { (more) " more are not shown; the filter finds them" } }
        }
    }
}

/// How a table shows a state.
struct Look {
    /// The sort order. Problems have the lowest ranks, so they come first.
    rank: u8,
    /// The CSS class.
    class: &'static str,
    mark: &'static str,
}

fn look_of_connection(state: ConnectionState) -> Look {
    match state {
        ConnectionState::Down => Look {
            rank: 0,
            class: "bad",
            mark: "✕",
        },
        ConnectionState::Handshaking => Look {
            rank: 1,
            class: "warn",
            mark: "◌",
        },
        ConnectionState::Draining => Look {
            rank: 2,
            class: "warn",
            mark: "◐",
        },
        ConnectionState::Established => Look {
            rank: 3,
            class: "good",
            mark: "●",
        },
    }
}

fn look_of_member(status: MemberStatus) -> Look {
    match status {
        MemberStatus::Suspect => Look {
            rank: 0,
            class: "warn",
            mark: "▲",
        },
        MemberStatus::Dead => Look {
            rank: 1,
            class: "bad",
            mark: "✕",
        },
        MemberStatus::Alive => Look {
            rank: 2,
            class: "good",
            mark: "●",
        },
        MemberStatus::Left => Look {
            rank: 3,
            class: "",
            mark: "○",
        },
    }
}

pub(super) fn member_pill(member: &MemberInfo) -> Html {
    if member.stopping && member.status == MemberStatus::Alive {
        return pill("warn", "▼", "stopping");
    }
    status_pill(member.status)
}

/// Shows the address by which people know a peer, and that of its connection. They differ if the
/// peer has dialled.
pub(super) fn addresses(advertised: SocketAddr, row: &ConnectionInfo) -> Html {
    html! {
        " " small { (address(advertised)) }
        @if row.addr != advertised { " " small { "via " (address(row.addr)) } }
    }
}

/// Shows an address, which a line can break only between the groups of a long IPv6 address.
fn address(addr: SocketAddr) -> Html {
    let text = addr.to_string();
    let host = text.split_once(']').map_or("", |(host, _)| host);
    let (groups, rest) = text.split_at(host.rfind(':').map_or(0, |colon| colon + 1));
    html! {
        span class="addr" { @for group in groups.split_inclusive(':') { (group) wbr; } (rest) }
    }
}

/// The spaces separate the tags in a browser without styles.
pub(super) fn tags(node: &MemberInfo) -> Html {
    html! { @for (key, value) in &node.tags { span class="tag" { (key) "=" (value) } " " } }
}

fn status_pill(status: MemberStatus) -> Html {
    let Look { class, mark, .. } = look_of_member(status);
    pill(class, mark, status.as_str())
}

/// Returns true if the event is the coming or going of a node that is no member. Events do not say
/// what a node was, and a guest is forgotten when it leaves.
fn is_visit(event: &EventKind, members: &BTreeSet<&NodeId>) -> bool {
    match event {
        EventKind::MemberUp { node }
        | EventKind::MemberUpdated { node }
        | EventKind::MemberLeft { node, .. }
        | EventKind::Connected { node }
        | EventKind::MessagesMissed { node, .. }
        | EventKind::Disconnected {
            node,
            unacknowledged: 0,
            ..
        } => !members.contains(node),
        _ => false,
    }
}

fn excerpt(payload: &[u8]) -> String {
    let text = String::from_utf8_lossy(payload);
    match text.char_indices().nth(MAX_PAYLOAD_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into_owned(),
    }
}

/// Formats a fraction as a percentage, such as `2.5 %` for 0.025. Returns `–` for `None`.
fn percent(share: Option<f64>) -> String {
    match share.map(|share| share * 100.0) {
        None => "–".to_owned(),
        Some(0.0) => "0 %".to_owned(),
        Some(percent) if percent < 9.95 => format!("{percent:.1} %"),
        Some(percent) => format!("{percent:.0} %"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_can_break_an_address_only_between_groups_and_the_filter_finds_it_whole() {
        for (addr, shown) in [
            ("127.0.0.1:7946", ">127.0.0.1:7946<"),
            ("[fd00:1::2]:7946", ">[fd00:<wbr>1:<wbr>:<wbr>2]:7946<"),
        ] {
            let html = address(addr.parse().unwrap());
            assert!(crate::http::filter::Filter::parse(addr).matches(&html));
            assert!(html.into_string().contains(shown));
        }
    }

    #[test]
    fn only_a_payload_that_is_cut_ends_with_a_mark() {
        let longest = "é".repeat(MAX_PAYLOAD_CHARS);
        assert_eq!(excerpt(longest.as_bytes()), longest);
        assert_eq!(excerpt(format!("{longest}x").as_bytes()), longest + "…");
    }
}
