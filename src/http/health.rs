//! Describes the state of the cluster in a few sentences at the top of the status page. If the
//! cluster is healthy, people need to read only this part.
//!
//! Each sentence describes one problem: which node has it, for how long, why, and what to do. The
//! worst problems come first. If there is no problem, one sentence says so. The sentences use only
//! data that the page has already collected.

use std::time::Duration;

use super::{
    page::Page,
    text::{self, plural},
};
use crate::{
    membership::Ending,
    observe::{
        contact::{Incomplete, NoContact},
        rows::{ConnectionInfo, MemberInfo, MemberStatus, by_peer},
    },
    published::{Stage, seeds_in_words},
    reactor::explain::Explanation,
};

use Level::{Bad, Good, Warning};

/// The maximum number of problems that the page describes. Another sentence says how many more problems there
/// are. Many problems at the same time usually have one common cause, so a longer list would not help.
const MAX_SENTENCES: usize = 12;

/// The maximum number of sentences about seeds that do not answer. A seed is an address through which a node
/// joins the cluster. The page shows these sentences only while this node has no connection.
const MAX_SEEDS_SHOWN: usize = 3;

/// The page warns about a peer if this share of the packets to the peer was lost in the last minute.
const MUCH_LOSS: f64 = 0.05;

/// The page warns about a peer if the peer has not answered this number of health pings in a row.
const MANY_PINGS: u64 = 3;

/// If the scheduling lag (how late timers fire) reaches this value, the page warns that the host is short of CPU time.
const HIGH_LAG: Duration = Duration::from_millis(100);

/// The page warns about this node if its health score is at least this number. The score shows how slow or unreliable
/// this node itself seems to be, from 0 (healthy) to 7. Failed probes raise the score, so a dead peer can briefly cause
/// a score of 1 or 2 on a healthy node. The Prometheus alert `NodosumNodeUnwell` uses the same limit.
const UNHEALTHY_SCORE: u32 = 3;

/// How long the page shows a sentence about a dead member. After this time, only the tables show the member.
const RECENT_DEATH: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Bad,
    Warning,
    Good,
}

/// The severity and the text of one sentence on the page.
type Sentence = (Level, String);

impl Page<'_> {
    pub(super) fn sentences(&self) -> Vec<Sentence> {
        let mut all = self.about_this_node();
        let rows = by_peer(&self.connections);
        for member in self.members.iter().filter(|member| !member.is_self) {
            all.extend(self.about(member, rows.get(&member.node).copied()));
        }
        all.extend(self.about_applications());
        all.extend(self.about_shared_state());
        all.sort_by_key(|(level, _)| *level);

        let more = all.len().saturating_sub(MAX_SENTENCES);
        if more > 0 {
            all.truncate(MAX_SENTENCES);
            let text = format!("and {more} more; the tables below have all of it");
            all.push((Warning, text));
        }
        if all.is_empty() {
            all.push((Good, self.all_is_well()));
        }
        all
    }

    fn about_shared_state(&self) -> Option<Sentence> {
        if let Some(why @ Incomplete::NotArrived(_)) = &self.status.state_incomplete {
            return Some((Warning, format!("Shared state is incomplete: {why}.")));
        }

        let omitted = &self.stats.state.omitted;
        let first = omitted.first()?;
        let whose = match omitted.len() {
            1 => first.to_string(),
            all => format!("{first} and {} more", all - 1),
        };
        let text = format!("The shared state of {whose} is missing here: raise state_capacity.");
        Some((Bad, text))
    }

    fn all_is_well(&self) -> String {
        let peers = self.status.members.alive.saturating_sub(1) as u64;
        if peers == 0 {
            return "This node is alone and well: no other member is known.".to_owned();
        }
        let peers = plural(peers, "peer");
        let connected = self.status.connections.established;
        format!("All is well: {peers} alive, {connected} connected.")
    }

    fn about_this_node(&self) -> Vec<Sentence> {
        let status = &self.status;
        let mut all = Vec::new();
        let mut add = |level, text: &str| all.push((level, text.to_owned()));
        match &self.stage {
            Stage::Joining => {
                let seeds = seeds_in_words(&status.seeds).join("; ");
                add(Warning, &format!("Not ready: {seeds}."));
            }
            Stage::Leaving => add(Warning, "This node has left the cluster."),
            Stage::Failed(why) => add(Bad, &format!("This node has failed: {why}.")),
            Stage::Stopped => add(Bad, "This node is shut down."),
            Stage::Started if status.connections.established == 0 => {
                let troubled = status
                    .seeds
                    .iter()
                    .filter_map(|seed| Some((seed, seed.trouble()?)));
                for (seed, why) in troubled.take(MAX_SEEDS_SHOWN) {
                    let name = &seed.seed;
                    let attempts = plural(seed.failures, "attempt");
                    let text = format!("Seed {name} is unreachable: {why}; {attempts}.");
                    add(Warning, &text);
                }
            }
            Stage::Started => {}
        }

        // The sentences above cover the other reasons.
        if let Err(why @ (NoContact::Minority { .. } | NoContact::Displaced | NoContact::Stalled)) =
            status.contact
        {
            add(Bad, &format!("Out of contact with the cluster: {why}."));
        }

        let score = status.health_score;
        if score >= UNHEALTHY_SCORE {
            let times = score + 1;
            let text = format!(
                "This node itself answers slowly or is cut off: health score {score} of 7, so it \
                 gives others {times} times as long to answer."
            );
            add(Warning, &text);
        }
        if status.scheduling_lag() >= HIGH_LAG {
            let lag = text::duration(status.scheduling_lag());
            let text = format!(
                "This host is short of CPU time: the scheduling lag is {lag}, so failure detection is slower \
                 than usual."
            );
            add(Warning, &text);
        }

        if let Some(why) = &status.certificate.renewal_error {
            let text = format!("This node cannot renew its certificate: {why}.");
            add(Warning, &text);
        }
        if let Some(why) = &status.certificate.save_error {
            let text = format!("A restart would lose the renewed certificate: {why}.");
            add(Warning, &text);
        }
        if let Some(why) = &status.certificate.issuer_error {
            add(Warning, &format!("This issuer cannot use its CA: {why}."));
        }
        if let Some(ca) = status.certificate.ca_expiry
            && ca.due_at <= self.wall
        {
            match ca.expires_at.duration_since(self.wall).map(text::duration) {
                Ok(left) => add(Warning, &format!("A CA of this node expires in {left}.")),
                Err(_) => add(
                    Bad,
                    "A CA of this node has expired: no new connection is possible.",
                ),
            }
        }
        if let Ok(left) = status.certificate_expires().duration_since(self.wall) {
            if status.renewal_due() <= self.wall {
                let left = text::duration(left);
                let text = format!("The certificate of this node expires in {left}.");
                add(Warning, &text);
            }
        } else {
            let text = "The certificate of this node has expired: no new connection is possible.";
            add(Bad, text);
        }

        for warning in self
            .memory
            .leases
            .iter()
            .flat_map(|leases| &leases.warnings)
        {
            add(Warning, &format!("Leases: {warning}."));
        }
        if status.gossip_blocked {
            let text = "Members answer over their connections, but no gossip gets through: open its UDP port \
                        between all nodes, in both directions.";
            add(Bad, text);
        }
        all
    }

    /// Describes the problems of another member. `row` describes the connection to the member, or why there is none.
    fn about(&self, member: &MemberInfo, row: Option<&ConnectionInfo>) -> Vec<Sentence> {
        let name = &member.node;
        let explained = self
            .memory
            .explained
            .iter()
            .find(|explained| explained.membership.node == *name);
        let why = || explained.map_or_else(String::new, |it| self.since_and_why(it));
        let next = row
            .and_then(dials)
            .map(|dials| format!("; {dials}"))
            .unwrap_or_default();

        let mut all = Vec::new();
        match member.status {
            MemberStatus::Suspect => all.push((Warning, format!("{name}: suspected{}.", why()))),
            MemberStatus::Dead => {
                if explained.is_some_and(|it| self.ago(it.membership.since) < RECENT_DEATH) {
                    all.push((Bad, format!("{name}: dead{}{next}.", why())));
                }
                return all;
            }
            MemberStatus::Left => return all,
            MemberStatus::Alive => {}
        }

        if member.on_demand && !member.connected {
            return all;
        }
        let Some(row) = row.filter(|row| row.is_up()) else {
            let mut text = format!("{name}: QUIC down");
            if let Some(since) = self.memory.down_since.get(name) {
                text += &format!(" for {}", text::duration(self.ago(*since)));
            }
            if let Some(error) = row.and_then(|row| row.last_error.as_deref()) {
                text += &format!(": {error}");
            }
            all.push((Bad, format!("{text}{next}.")));
            return all;
        };

        let pings = row.ping_failures;
        if pings >= MANY_PINGS {
            let text = format!("{name}: {pings} health pings without an answer.");
            all.push((Warning, text));
        }
        if let Some(loss) = self.memory.rates(name).loss
            && loss >= MUCH_LOSS
        {
            let percent = loss * 100.0;
            let text = format!("{name}: {percent:.1} % of packets lost in the last minute.");
            all.push((Warning, text));
        }
        all
    }

    /// Returns a text that says for how long a member has been suspect or dead, and why.
    fn since_and_why(&self, explained: &Explanation) -> String {
        let ago = text::duration(self.ago(explained.membership.since));
        match reasons(explained) {
            why if why.is_empty() => format!(" for {ago}"),
            why => format!(" for {ago} ({why})"),
        }
    }

    fn about_applications(&self) -> Vec<Sentence> {
        let mut all = Vec::new();
        for (app, of) in &self.stats.apps {
            let Some(inbox) = of.inbox else { continue };
            for (what, held) in [
                ("messages", inbox.message_bytes),
                ("requests", inbox.request_bytes),
            ] {
                // The page reports an inbox as full if at least four fifths of its capacity are in use.
                if held * 5 >= inbox.capacity_bytes * 4 {
                    let text = format!("its inbox of {what} is full, and its senders wait");
                    all.push((Warning, format!("Application {app}: {text}.")));
                }
            }
            if inbox.is_overloaded {
                let text = "it is overloaded, and requests wait too long to be answered";
                all.push((Warning, format!("Application {app}: {text}.")));
            }
            if of.handler_panics > 0 {
                let times = plural(of.handler_panics, "time");
                let text = format!("a handler panicked, {times} so far; the log has each");
                all.push((Warning, format!("Application {app}: {text}.")));
            }
        }
        all
    }
}

/// Returns a text with the number of failed attempts to connect to a peer, and the time until the next attempt.
pub(super) fn dials(row: &ConnectionInfo) -> Option<String> {
    let next = match row.next_dial {
        Some(next) if next < Duration::from_millis(500) => ", next now".to_owned(),
        Some(next) => format!(", next in {}", text::duration(next)),
        None if row.dials == 0 => return None,
        None => String::new(),
    };
    Some(plural(row.dials, "dial") + &next)
}

/// Returns the reasons for a suspicion as text. The text says who accused the member, whether this node's own
/// probes failed, and how the suspicion ended.
pub(crate) fn reasons(explained: &Explanation) -> String {
    let membership = &explained.membership;
    let Some(case) = membership.case.as_ref().or(membership.last_death.as_ref()) else {
        return String::new();
    };

    let mut parts = Vec::new();
    if let Some(first) = case.accusations.first() {
        let more = case.accusations.len() as u64 - 1 + case.more_accusations;
        let mut text = format!("accused by {}", first.by);
        if more > 0 {
            text += &format!(" and {}", plural(more, "other"));
        }
        parts.push(text);
    }

    let failed = case.probes.iter().filter(|probe| !probe.answered).count() as u64;
    if failed > 0 {
        let helpers = case
            .probes
            .iter()
            .map(|probe| probe.helpers)
            .max()
            .unwrap_or(0);
        let mut text = format!("{} failed", plural(failed, "own probe"));
        if helpers > 0 {
            text += &format!(", also through {}", plural(helpers, "helper"));
        }
        parts.push(text);
    }

    if let Some((doubt, _)) = membership.evidence.doubts.iter().max_by_key(|(_, at)| *at) {
        parts.push(format!("connection {}", doubt.as_str()));
    }
    parts.extend(match case.verdict.as_ref().map(|verdict| &verdict.ending) {
        Some(Ending::Dead { fast: true }) => Some("its ports refused".to_owned()),
        Some(Ending::Dead { fast: false }) => Some("it did not refute that in time".to_owned()),
        Some(Ending::TakenOver { from }) => Some(format!("{from} had declared it dead")),
        Some(Ending::Refuted | Ending::Left) | None => None,
    });
    parts.join("; ")
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "only differences matter")]
mod tests {
    use std::{
        collections::{BTreeMap, VecDeque},
        net::SocketAddr,
        time::{Instant, SystemTime},
    };

    use super::*;
    use crate::{
        http::watch::Memory,
        names::{BootId, Fingerprint, NodeId},
        observe::{
            counts::{AppStats, InboxStats, Stats},
            rows::{
                ConnectionCounts, ConnectionState, DroppedCounts, EventCounts, MemberCounts,
                RefusedCounts, SeedInfo, Status, TransportCounts,
            },
        },
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn id(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn addr() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 1))
    }

    fn member(name: &str, status: MemberStatus) -> MemberInfo {
        MemberInfo {
            node: id(name),
            status,
            quic_addr: addr(),
            gossip_addr: addr(),
            incarnation: 1,
            boot: BootId([1; 16]),
            tags: BTreeMap::new(),
            version: String::new(),
            protocol: 3,
            certificate: Fingerprint([0; 32]),
            key: None,
            ca: None,
            is_self: name == "n1",
            connected: false,
            on_demand: false,
            rtt: None,
            apps: None,
        }
    }

    fn row(name: &str, state: ConnectionState) -> ConnectionInfo {
        ConnectionInfo {
            peer: Some(id(name)),
            ..ConnectionInfo::empty(addr(), state)
        }
    }

    /// Returns the page of a node. The node's certificate is valid for one year, and ten months are left.
    fn page() -> Page<'static> {
        let nothing: &Stats = Box::leak(Box::default());
        let wall = SystemTime::UNIX_EPOCH + 20_000 * DAY;
        Page {
            now: Instant::now() + DAY,
            wanted: "",
            wall,
            stage: Stage::Started,
            status: Status {
                node: id("n1"),
                cluster: "test".parse().unwrap(),
                version: "0",
                quiche: "0",
                uptime: DAY,
                ready: true,
                contact: Ok(()),
                joined: true,
                reaches_quorum: None,
                missing: Vec::new(),
                state_incomplete: None,
                leaving: false,
                members: MemberCounts::default(),
                connections: ConnectionCounts::default(),
                seeds: Vec::new(),
                events: EventCounts::default(),
                health_score: 0,
                strain: Duration::ZERO,
                gossip_blocked: false,
                threads: 1,
                refused: RefusedCounts::default(),
                lost: DroppedCounts::default(),
                transport: TransportCounts::default(),
                roster_saves: 0,
                roster_failures: 0,
                http_addr: None,
                quic_addr: addr(),
                certificate: crate::observe::certificates::CertificateStatus::default(),
                certificate_begins: wall - 65 * DAY,
                certificate_ends: wall + 300 * DAY,
            },
            members: vec![member("n1", MemberStatus::Alive)],
            connections: Vec::new(),
            events: VecDeque::new(),
            closed: Vec::new(),
            stats: nothing.clone(),
            before: nothing,
            memory: Box::leak(Box::default()),
        }
    }

    fn said(page: &Page<'_>) -> Vec<String> {
        let sentences = page.sentences().into_iter();
        sentences
            .map(|(level, text)| format!("{level:?}: {text}"))
            .collect()
    }

    #[test]
    fn a_peer_without_a_connection_is_told_with_since_why_and_what_next() {
        let (mut page, mut memory) = (page(), Memory::default());
        page.members.push(member("n4", MemberStatus::Alive));
        let mut down = row("n4", ConnectionState::Down);
        down.dials = 7;
        down.next_dial = Some(Duration::from_secs(6));
        down.last_error = Some("TLS: certificate expired (peer refused us)".to_owned());
        page.connections.push(down);
        let since = page.now - Duration::from_secs(12);
        memory.down_since.insert(id("n4"), since);
        page.memory = &memory;
        assert_eq!(
            said(&page),
            [
                "Bad: n4: QUIC down for 12.0 s: TLS: certificate expired (peer refused us); 7 dials, \
              next in 6.0 s."
            ]
        );
        page.connections[0] = row("n4", ConnectionState::Established);
        page.status.members.alive = 2;
        page.status.connections.established = 1;
        assert_eq!(
            said(&page),
            ["Good: All is well: 1 peer alive, 1 connected."]
        );
        page.connections[0].ping_failures = 4;
        assert_eq!(
            said(&page),
            ["Warning: n4: 4 health pings without an answer."]
        );
    }

    #[test]
    fn this_node_its_certificate_and_its_applications_are_looked_at() {
        let mut page = page();
        assert_eq!(
            said(&page),
            ["Good: This node is alone and well: no other member is known."]
        );
        let refused = |seed: &str| SeedInfo {
            seed: seed.to_owned(),
            node: None,
            connected: false,
            failures: 3,
            last_error: Some("TLS: unknown certificate authority".to_owned()),
        };
        page.status.seeds = (1..=9).map(|n| refused(&format!("n{n}:1"))).collect();
        // These seeds have no error, because the node has not tried them yet. The page must skip them and
        // still report `MAX_SEEDS_SHOWN` other seeds.
        for n in 0..MAX_SEEDS_SHOWN {
            let untried = SeedInfo {
                last_error: None,
                ..refused(&format!("m{n}:1"))
            };
            page.status.seeds.insert(0, untried);
        }
        let all_said = said(&page);
        assert_eq!(
            all_said[0],
            "Warning: Seed n1:1 is unreachable: TLS: unknown certificate authority; 3 attempts."
        );
        assert_eq!(all_said.len(), MAX_SEEDS_SHOWN);
        // If the node is connected, the page does not report failed seeds.
        page.status.connections.established = 1;
        assert!(said(&page)[0].starts_with("Good"), "{:?}", said(&page));
        page.status.connections.established = 0;
        page.status.seeds.clear();
        page.status.certificate_ends = page.wall + 29 * DAY;
        assert!(
            said(&page)[0].contains("expires in 29d 0h"),
            "{:?}",
            said(&page)
        );
        // The page warns only in the last third of a certificate's validity. This certificate has two of
        // its three days left, so there is no warning.
        page.status.certificate_begins = page.wall - DAY;
        page.status.certificate_ends = page.wall + 2 * DAY;
        assert_eq!(said(&page).len(), 1);
        assert!(said(&page)[0].starts_with("Good"));
        page.status.certificate_ends = page.wall - DAY;
        page.status.health_score = 3;
        page.status.strain = HIGH_LAG;
        page.status.gossip_blocked = true;
        page.stage = Stage::Joining;
        let full = AppStats {
            inbox: Some(InboxStats {
                message_bytes: 90,
                capacity_bytes: 100,
                ..InboxStats::default()
            }),
            ..AppStats::default()
        };
        let mut stats = Stats::default();
        stats.apps.insert("chat".to_owned(), full);
        page.stats = stats;
        let all_said = said(&page);
        assert!(
            all_said[0].starts_with("Bad: The certificate of this node has expired"),
            "{all_said:?}"
        );
        let all = all_said.join("\n");
        for words in [
            "Not ready: the first join round is in progress.",
            "health score 3 of 7",
            "short of CPU time: the scheduling lag is 100 ms",
            "no gossip gets through",
            "Application chat",
        ] {
            assert!(all.contains(words), "{words} is not in {all}");
        }
    }

    #[test]
    fn of_a_hundred_faults_a_few_are_told_and_the_rest_counted() {
        let mut page = page();
        for i in 2..102 {
            page.members
                .push(member(&format!("n{i}"), MemberStatus::Alive));
        }
        let all_said = said(&page);
        assert_eq!(all_said.len(), MAX_SENTENCES + 1);
        assert_eq!(
            all_said[MAX_SENTENCES],
            "Warning: and 88 more; the tables below have all of it"
        );
        assert_eq!(all_said[0], "Bad: n2: QUIC down.");
    }
}
