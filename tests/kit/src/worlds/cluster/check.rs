//! Checks after every step of a simulation that no node breaks a safety rule.
//!
//! An [`Observer`] follows the events that one process reports. It compares them with the member
//! list of the same process. [`Truth`] records what really happened.
//!
//! An *incarnation* is the version number of a member's record. These are the rules:
//!
//! 1. Each record that a process signs has a higher incarnation than the one before. Nobody may
//!    return to an older record of a member, except after forgetting the member.
//! 2. At the same incarnation, a member can change from alive to suspect, dead or left, but never
//!    back.
//! 3. A node may only declare a member dead after its own ping has failed and the minimum time for
//!    a suspicion is over. The minimum is shorter if the member's port was closed. It must ping a suspect soon, and each suspicion must end in time. Two
//!    undisturbed nodes may never declare each other dead, whatever others say and however busy
//!    their hosts are.
//! 4. A member counts as left only if it said so itself, or if another member forced it out after
//!    its death. A dead or left member may return only with a higher incarnation. This does not
//!    apply if the node has forgotten the member.
//! 5. A process signs at most one record for each incarnation.
//! 6. No node is connected to itself, or to a node with an unexpected name.
//! 7. Events about a member begin with `Up` and end with `Dead` or `Left`. In between, `Suspect`
//!    and `Alive` alternate. The events must agree with the node's view.
//! 8. `Started` comes only once. A stopping node dials nobody. If a node dials a peer that is not
//!    alive in its member list, and the peer answers, the node soon exchanges member lists with
//!    somebody. Connected members confirm a leave in time.
//! 9. The number of waiting messages, dials and datagrams is limited. A node reports each event of
//!    an application only once and unchanged. It reports no events of a sender's earlier processes.
//! 10. If a node's host is short of CPU time, the node dials few peers at the same time, and
//!     pings rarely.
//! 11. All of this is also true while attackers send whatever they can.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use nodosum::{
    BootId, MemberStatus, NodeId,
    unversioned::{
        cluster::{Cluster, Event},
        membership::{self, Body, Transmit, UserEvent},
        mesh,
        record::Record,
    },
};

use super::{
    connections::{LATEST, Phase},
    mesh_rules::MeshHistory,
    script::What,
    world::{MS, Process, SEC, World},
};

/// The time in which a node must exchange member lists with somebody after its dial has succeeded.
const SYNC_SOON: u64 = 10 * SEC;

/// In clusters up to this size, [`sweep`] checks the member list after every step. In larger ones,
/// it does so only after events, and once in each [`SWEEP_INTERVAL`].
const SWEEP_ALWAYS: usize = 8;
const SWEEP_INTERVAL: u64 = SEC;

/// The maximum number of extra pings at the same time. Nodes use them to check suspicions.
const MAX_CHECKS: u64 = 64;
/// How many members a leaving node tells directly.
const LEAVE_FANOUT: u64 = 32;
/// The maximum number of datagrams to one member in a round of gossip.
const MAX_BURST: u64 = 4;

/// The maximum number of application events in a node's queue. If the queue is full, the node can
/// still add its own events.
pub(crate) const MAX_EVENTS_WAITING: usize = membership::MAX_PENDING + membership::MAX_OWN_PENDING;
/// While application events wait, at most this number of datagrams in a row may contain none of
/// them. Each datagram gives the events a credit: a quarter of the datagram's size. After four
/// datagrams, the credit is enough for the largest event.
const MAX_WITHOUT_EVENTS: usize = 4;
/// The maximum step by which one event can advance a node's logical clock.
const MAX_LAMPORT_STEP: u64 = 1 << 32;

/// How many ping intervals a suspicion may last beyond its normal time. A slow node needs this time
/// for a ping and its repetition.
const OVERTIME: u64 = 20;
/// The maximum duration of a ping, in ping intervals. If the node that sends the ping is slow, the
/// ping can take eight intervals. The ninth interval is for late answers.
const LONGEST_PROBE: u64 = 9;
/// How much longer a node on a busy host waits for answers.
const BUSY_PROBE: u64 = 4 * SEC;

/// A node reports [`Event::Met`] when a connected peer has become a member. If the peer does not
/// become a member, the node must wait at least this long before it reports the event anyway. Nodes
/// wait for 2 s, but their clocks may run a little fast.
const MEETING: u64 = 2 * SEC - 100 * MS;

/// If a timer of a node fires this late, the host is very busy.
const VERY_LATE: Duration = Duration::from_millis(400);
/// How long a node must spare its host after a late timer.
const SPARES_FOR: u64 = 900 * MS;
/// How many peers a node on a very busy host may dial at the same time.
const MAX_DIALS_WHEN_BUSY: usize = 2;

/// How often a node may dial each peer or seed in one ping interval.
const DIALS_A_PEER: u64 = 10;

/// Records what really happened, so that the nodes' views can be compared with it.
#[derive(Default)]
pub(crate) struct Truth {
    /// The ids of all processes of each node.
    lives: BTreeMap<usize, Vec<BootId>>,
    /// The number (incarnation) of the last record that each node's current process has signed.
    incarnations: BTreeMap<usize, u64>,
    /// All signed records, by node, record number and process. A process must not sign two
    /// different records with the same number.
    contents: BTreeMap<(usize, u64, BootId), Record>,
    left: BTreeSet<usize>,
    forced: BTreeSet<(NodeId, NodeId)>,
}

impl Truth {
    /// Notes that a node has started a process with this record.
    pub(crate) fn born(&mut self, node: usize, record: &Record) {
        self.lives.entry(node).or_default().push(record.boot);
        self.incarnations.insert(node, record.incarnation);
        let key = (node, record.incarnation, record.boot);
        self.contents.insert(key, record.clone());
    }

    /// Returns the id of a node's process. `life` is the number of the process, starting with 1.
    pub(crate) fn boot_of(&self, node: usize, life: u32) -> BootId {
        let lives = self.lives.get(&node);
        let place = (life as usize).saturating_sub(1);
        lives
            .and_then(|lives| lives.get(place))
            .copied()
            .unwrap_or(BootId([0; 16]))
    }

    /// Notes that a node has signed a record. Fails if this breaks a rule.
    pub(crate) fn signs(&mut self, node: usize, record: &Record) -> Result<(), String> {
        let last = self.incarnations.insert(node, record.incarnation);
        if last.is_some_and(|last| record.incarnation <= last) {
            return Err(format!(
                "signs incarnation {} after {last:?}",
                record.incarnation
            ));
        }
        if record.left {
            self.left.insert(node);
        }
        let key = (node, record.incarnation, record.boot);
        match self.contents.insert(key, record.clone()) {
            Some(other) if other != *record => Err(format!(
                "two contents at incarnation {}",
                record.incarnation
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns one of the records that a node has signed. `number` selects the record and can
    /// have any value.
    pub(crate) fn some_record(&self, node: usize, number: u64) -> Option<Record> {
        let low = (node, 0, BootId([0; 16]));
        let high = (node, u64::MAX, BootId([0xff; 16]));
        let count = self.contents.range(low..=high).count() as u64;
        let place = number.checked_rem(count)? as usize;
        let (_, record) = self.contents.range(low..=high).nth(place)?;
        Some(record.clone())
    }

    pub(crate) fn forces(&mut self, issuer: NodeId, node: NodeId) {
        self.forced.insert((issuer, node));
    }
}

/// What the last event said about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Told {
    Nothing,
    Up,
    Suspect,
    Dead,
    Left,
}

#[derive(Debug, Clone)]
struct Seen {
    told: Told,
    incarnation: u64,
    /// The number (incarnation) that the member's record had when the member died or left.
    gone_at: Option<u64>,
    /// When an event last reported that the member left.
    left_at: Option<u64>,
    suspect_at: u64,
    /// The number of this node's failed pings before the suspicion began.
    failed_before: u64,
    pinged_at: Option<u64>,
    /// When a check first found that the deadline of the suspicion had passed.
    overdue_since: Option<u64>,
    /// When the member's host or its new process last said that the old process is gone.
    refused_at: Option<u64>,
}

/// The limits for a suspicion in nanoseconds: how long a ping takes, how soon the node must ping
/// the suspect, and when the suspicion must end.
#[derive(Debug)]
struct SuspicionBounds {
    probe: u64,
    asked: u64,
    whole: u64,
}

/// The messages and dials in one ping interval.
#[derive(Debug, Default)]
struct Window {
    since: u64,
    sent: u64,
    received: u64,
    statements: u64,
    dials: u64,
}

/// Watches one process of a node.
pub(crate) struct Observer {
    seen: Vec<Option<Seen>>,
    pub(super) started: u32,
    probes_failed: u64,
    fast_deaths: u64,
    dirty: bool,
    swept_at: u64,
    window: Window,
    /// When the node's view last changed. Suspicions do not count.
    pub(crate) changed_at: u64,
    pub(crate) deaths: Vec<(u64, usize)>,
    pub(crate) dials: u64,
    /// The peers that have connected since the run last emptied this set.
    pub(crate) connected: BTreeSet<usize>,
    pub(crate) born_at: u64,
    /// The application events that the node has reported. Each entry contains the sender, the id of
    /// the sender's process, and the number of the event.
    events: BTreeSet<(usize, BootId, u64)>,
    /// The lowest value that the node's logical clock can have.
    lamport: u64,
    /// The number of the last event that this node has sent.
    last_number: u64,
    /// Whether application events waited after the last step.
    pub(crate) events_waited: bool,
    /// How many datagrams in a row contained no application event, although events waited.
    without_events: usize,
    /// A copy of the node's member list. When the node reports a change of a member, the observer
    /// copies the entry of that member again. If the copy differs from the list, the node has not
    /// reported a change.
    read: BTreeMap<NodeId, (u64, BootId, MemberStatus)>,
    /// Connected peers for which the node has not reported [`Event::Met`] yet. Each value is the
    /// time at which the peer connected.
    unmet: BTreeMap<usize, u64>,
    /// When the node last looked after its timers, by its own clock.
    timers_at: Option<Instant>,
    /// Until then, the node must do less than usual, because its host is busy.
    busy_until: u64,
    pub(super) mesh: MeshHistory,
}

impl Observer {
    pub(crate) fn new(now: u64) -> Self {
        Self {
            seen: Vec::new(),
            started: 0,
            probes_failed: 0,
            fast_deaths: 0,
            dirty: true,
            swept_at: now,
            window: Window {
                since: now,
                ..Window::default()
            },
            changed_at: now,
            deaths: Vec::new(),
            dials: 0,
            connected: BTreeSet::new(),
            born_at: now,
            events: BTreeSet::new(),
            lamport: 0,
            last_number: 0,
            events_waited: false,
            without_events: 0,
            read: BTreeMap::new(),
            unmet: BTreeMap::new(),
            timers_at: None,
            busy_until: 0,
            mesh: MeshHistory::default(),
        }
    }

    /// Notes that the node looks after its timers at the time `local`. `due` is the earliest timer.
    pub(crate) fn on_timers(&mut self, now: u64, local: Instant, due: Instant) {
        let before = self.timers_at.replace(local);
        let due = before.map_or(due, |before| before.max(due));
        if local.saturating_duration_since(due) >= VERY_LATE {
            self.busy_until = now + SPARES_FOR;
        }
    }

    /// Copies the entries of the members that have changed, and returns their names.
    pub(crate) fn read_changes(&mut self, cluster: &mut Cluster) -> Vec<NodeId> {
        let changed: Vec<NodeId> = std::iter::from_fn(|| cluster.poll_changed()).collect();
        for node in &changed {
            match cluster.swim.member(node) {
                Some(view) => self.read.insert(node.clone(), row(&view)),
                None => self.read.remove(node),
            };
        }
        changed
    }

    /// Returns when the node has declared this member dead, if that is its last word on it.
    pub(super) fn dead_since(&self, member: usize) -> Option<u64> {
        if self.seen.get(member)?.as_ref()?.told != Told::Dead {
            return None;
        }
        let (at, _) = self.deaths.iter().rfind(|(_, dead)| *dead == member)?;
        Some(*at)
    }

    fn seen(&mut self, node: usize) -> &mut Seen {
        if self.seen.len() <= node {
            self.seen.resize(node + 1, None);
        }
        self.seen[node].get_or_insert(Seen {
            told: Told::Nothing,
            incarnation: 0,
            gone_at: None,
            left_at: None,
            suspect_at: 0,
            failed_before: 0,
            pinged_at: None,
            refused_at: None,
            overdue_since: None,
        })
    }

    pub(crate) fn on_transmit(&mut self, now: u64, transmit: &Transmit) {
        self.window.sent += 1;
        // The message begins with field 1, so it is a ping. Pings go directly to the member that
        // they test.
        if transmit.payload.first() == Some(&0x0a)
            && let Some(index) = index_of(&transmit.to)
        {
            self.seen(index).pinged_at = Some(now);
        }
    }

    /// Checks that waiting application events get their share of the datagrams. Datagrams that are
    /// at least half empty do not count. Some of them never contain events, for example the last
    /// datagrams of a leaving node.
    pub(crate) fn on_shared_datagram(
        &mut self,
        transmit: &Transmit,
        waiting: usize,
        limit: usize,
    ) -> Result<(), String> {
        if waiting > 0 && transmit.payload.len() <= limit / 2 {
            return Ok(());
        }
        // `decode` needs a sender's name. Any name will do, because only the events are read.
        let has_none = || {
            membership::Message::decode(&transmit.to, &transmit.payload)
                .is_ok_and(|message| message.events.is_empty())
        };
        if waiting == 0 || !self.events_waited || !has_none() {
            self.without_events = 0;
            return Ok(());
        }
        self.without_events += 1;
        if self.without_events > MAX_WITHOUT_EVENTS {
            return Err(format!(
                "{} datagrams in a row without any of {waiting} events",
                self.without_events
            ));
        }
        Ok(())
    }

    /// Notes that the application sends an event. Its number and logical time must be higher than
    /// before.
    pub(crate) fn on_emit(&mut self, event: &UserEvent) -> Result<(), String> {
        if event.lamport <= self.lamport || event.number <= self.last_number {
            return Err(format!(
                "emits number {} at {}, after {} and having heard of {}",
                event.number, event.lamport, self.last_number, self.lamport
            ));
        }
        (self.lamport, self.last_number) = (event.lamport, event.number);
        Ok(())
    }

    pub(crate) fn has_heard(&self, origin: usize, boot: BootId, number: u64) -> bool {
        self.events.contains(&(origin, boot, number))
    }

    pub(crate) fn on_message(
        &mut self,
        _now: u64,
        _from: &NodeId,
        _body: &Body,
        statements: usize,
    ) {
        self.window.received += 1;
        self.window.statements += statements as u64;
    }

    pub(crate) fn on_refused(&mut self, peer: usize, now: u64) {
        self.seen(peer).refused_at = Some(now);
    }

    pub(crate) fn on_dial(&mut self) {
        self.dials += 1;
        self.window.dials += 1;
    }

    pub(crate) fn on_sync(&mut self, entries: usize) {
        self.window.statements += entries as u64;
    }

    /// Checks that no member is still a suspect after the deadline of its suspicion. There is a
    /// deadline only if the suspect has not answered this node's own ping.
    ///
    /// New accusations can move the deadline into the past. So the node has one more ping interval
    /// to declare the suspect dead. Returns the number of suspects with a deadline.
    fn overdue(
        &mut self,
        swim: &membership::Swim,
        local: Instant,
        now: u64,
    ) -> Result<usize, String> {
        let interval = swim.config().probe_interval.as_nanos() as u64;
        let mut judged = 0;
        for (index, seen) in self.seen.iter_mut().enumerate() {
            let Some(seen) = seen else { continue };
            if seen.told != Told::Suspect {
                seen.overdue_since = None;
                continue;
            }
            let name = super::world::name_of(index);
            let dead_at = swim.explain(&name).and_then(|told| told.dead_at);
            judged += usize::from(dead_at.is_some());
            if dead_at.is_none_or(|at| at >= local) {
                seen.overdue_since = None;
                continue;
            }
            let since = *seen.overdue_since.get_or_insert(now);
            if now > since + interval {
                return Err(format!("{name} is suspect, and its time is long over"));
            }
        }
        Ok(judged)
    }

    /// Checks that the node pings its suspects and that no suspicion lasts too long. For each
    /// member, `calm` contains the time since this node or that member was last disturbed.
    fn doubts_end(&self, now: u64, calm: &[u64], bounds: &SuspicionBounds) -> Result<(), String> {
        for (index, (seen, calm)) in self.seen.iter().zip(calm).enumerate() {
            let Some(seen) = seen.as_ref().filter(|seen| seen.told == Told::Suspect) else {
                continue;
            };
            let suspect_for = (now - seen.suspect_at).min(*calm);
            let asked = seen.pinged_at.map_or(0, |at| at + bounds.probe);
            let why = if suspect_for > bounds.whole {
                "without end"
            } else if suspect_for > bounds.asked && asked < seen.suspect_at {
                "and has not asked it"
            } else {
                continue;
            };
            return Err(format!("suspects n{} {why}", index + 1));
        }
        Ok(())
    }
}

pub(crate) fn index_of(name: &NodeId) -> Option<usize> {
    name.as_str()
        .strip_prefix('n')?
        .parse::<usize>()
        .ok()?
        .checked_sub(1)
}

/// Returns how many messages a node may send in one ping interval. These messages are pings,
/// requests to other members to send a ping, and gossip. Answers do not count.
fn initiative(config: &membership::Config) -> u64 {
    let probes = (MAX_CHECKS + 1) * (1 + config.indirect_probes as u64);
    let rounds = (config.probe_interval.as_nanos() / config.gossip_interval.as_nanos()) as u64 + 1;
    probes + rounds * config.gossip_nodes as u64 * MAX_BURST + LEAVE_FANOUT
}

impl World {
    pub(crate) fn check_event(&mut self, node: usize, event: &Event) {
        let outcome = match event {
            Event::Member(membership::Event::User(event)) => self.check_user(node, event),
            Event::Member(event) => self.check_member(node, event),
            Event::Peer(event) => self.check_peer(node, event),
            Event::Met { node: peer } => self.check_meeting(node, peer),
            Event::Started => {
                let Some(process) = &mut self.nodes[node].process else {
                    return;
                };
                process.observer.started += 1;
                match process.observer.started {
                    1 => Ok(()),
                    _ => Err("started twice".to_owned()),
                }
            }
        };
        if let Err(why) = outcome {
            self.violate(node, &why);
        }
    }

    /// Returns true if the nodes have only two near members each, and so dial the members behind a silent one.
    pub(super) fn has_one_ring(&self) -> bool {
        self.options.mesh.max_connections < 6
    }

    /// Checks that a node on a very busy host dials few peers at the same time.
    pub(super) fn check_dials(&mut self, node: usize) {
        let Some(process) = self.process(node) else {
            return;
        };
        // Leaves out dials to a member's former address, because the node is about to end them.
        let is_dial = |(conn, end): &&(usize, usize)| {
            let is_open = self.conns[*conn].ends[0].phase == Phase::Handshaking;
            *end == 0 && is_open && self.dialled_at_its_address(*conn).is_some()
        };
        let dials = process.open.iter().filter(is_dial).count();
        // The dials that bridge a silent member have slots of their own.
        let most = MAX_DIALS_WHEN_BUSY * if self.has_one_ring() { 2 } else { 1 };
        if self.now < process.observer.busy_until && dials > most {
            let why = format!("dials {dials} peers at the same time although its host is busy");
            self.violate(node, &why);
        }
    }

    /// Checks the time until a node's next ping. On a very busy host, the time must be `most`.
    pub(super) fn check_pings(&mut self, node: usize, interval: Duration, most: Duration) {
        let is_busy = |process: &Process| self.now < process.observer.busy_until;
        if self.process(node).is_some_and(is_busy) {
            self.tally.count("pings_of_busy_hosts");
            if interval < most {
                self.violate(node, "pings often although its host is busy");
            }
        }
    }

    /// Checks that a node exchanges member lists with somebody soon after it has dialled a peer.
    /// This rule applies only if the peer was not alive in the node's own list.
    pub(super) fn check_no_sync_is_owed(&mut self, node: usize) {
        let now = self.now;
        let process = self.nodes[node].process.as_mut().filter(|p| !p.is_frozen());
        let owed = process.and_then(|p| p.owed_sync.take_if(|(_, since)| *since + SYNC_SOON < now));
        if let Some((connection, _)) = owed {
            self.violate(node, &format!("begins no sync after {connection}"));
        }
    }

    fn check_meeting(&mut self, node: usize, peer: &NodeId) -> Result<(), String> {
        let now = self.now;
        let Some(process) = &mut self.nodes[node].process else {
            return Ok(());
        };
        let since = index_of(peer).and_then(|index| process.observer.unmet.remove(&index));
        let since = since.ok_or_else(|| format!("meets {peer}, which did not connect"))?;
        let (swim, mesh) = (&process.cluster.swim, &process.cluster.mesh);
        let is_there = swim.member(peer).is_some_and(|view| {
            let is_alive = matches!(view.status, MemberStatus::Alive | MemberStatus::Suspect);
            is_alive && Some(view.record.record.boot) == mesh.life(peer)
        });
        // A node reports `Met` when the peer is a member. The node may also report it if the
        // connection has ended, or if the node has waited long enough.
        if is_there || mesh.current(peer).is_none() || now >= since + MEETING {
            return Ok(());
        }
        Err(format!(
            "meets {peer}, which is not there as it is connected"
        ))
    }

    fn check_peer(&mut self, node: usize, event: &mesh::Event) -> Result<(), String> {
        let now = self.now;
        if let Some(process) = &mut self.nodes[node].process {
            let unmet = &mut process.observer.unmet;
            match event {
                mesh::Event::Connected { node: peer, .. } => {
                    unmet.extend(index_of(peer).map(|index| (index, now)));
                    process.observer.connected.extend(index_of(peer));
                }
                mesh::Event::Disconnected { node: peer, .. }
                    if index_of(peer).is_some_and(|index| unmet.contains_key(&index)) =>
                {
                    return Err(format!("loses {peer} before it met it"));
                }
                _ => {}
            }
        }
        match event {
            mesh::Event::Connected {
                node: peer,
                connection,
            }
            | mesh::Event::Replaced {
                node: peer,
                connection,
            } => {
                if index_of(peer) == Some(node) {
                    return Err("is connected to itself".to_owned());
                }
                let other = self.peer_of(node, *connection);
                if other.is_some_and(|other| Some(other) != index_of(peer)) {
                    return Err(format!("{connection} is not with {peer}"));
                }
                if other.is_none() {
                    return Err(format!("uses {connection}, which is not up"));
                }
                Ok(())
            }
            mesh::Event::Disconnected { .. }
            | mesh::Event::SeedReached { .. }
            | mesh::Event::SeedFailed { .. }
            | mesh::Event::JoinRoundOver { .. }
            | mesh::Event::Alone { .. }
            | mesh::Event::SupersededBoot { .. } => Ok(()),
        }
    }

    /// Returns the node that is really at the other end of a connection.
    fn peer_of(&self, node: usize, id: nodosum::unversioned::ConnectionId) -> Option<usize> {
        self.conns.iter().rev().find_map(|conn| {
            (0..2).find_map(|end| {
                let mine = &conn.ends[end];
                let is_it = mine.node == node
                    && mine.id == id
                    && Some(mine.life) == self.process(node).map(|p| p.life)
                    && matches!(mine.phase, Phase::Up | Phase::Over);
                is_it.then(|| self.identity(conn.ends[1 - end].node))
            })
        })
    }

    fn check_member(&mut self, node: usize, event: &membership::Event) -> Result<(), String> {
        let now = self.now;
        let (shortest, floor) = self.shortest_suspicions();
        let longest_probe = BUSY_PROBE
            + self.options.swim.probe_interval.as_nanos() as u64
                * u64::from(self.options.swim.awareness_max + 1);
        let name = match event {
            membership::Event::Up { node }
            | membership::Event::Suspect { node, .. }
            | membership::Event::Alive { node }
            | membership::Event::Dead { node, .. }
            | membership::Event::Left { node, .. }
            | membership::Event::Updated { node, .. }
            | membership::Event::Forgotten { node }
            | membership::Event::AddressConflict { node, .. }
            | membership::Event::NameConflict { node, .. } => node,
            membership::Event::User(event) => &event.origin,
        };
        let Some(index) = index_of(name) else {
            return Err(format!("an event names {name}, which is nobody"));
        };
        let has_left = self.truth.left.contains(&index);
        let hostile = self.nodes[index].hostile;
        let is_forced = |by: &NodeId| self.truth.forced.contains(&(by.clone(), name.clone()));
        // Looks up when something last disturbed this node and the member that the event names. A
        // busy host does not count as a disturbance.
        let is_busy = |what: &What| matches!(what, What::Busy { .. });
        let disturbed = [node, index].map(|node| self.disturbed_until(node, is_busy));
        let both_run = self.nodes[index].process.is_some() && !hostile && !self.nodes[node].hostile;
        let same_life = self.life_since(index);
        let is_large = self.nodes.len() > self.options.mesh.max_connections;
        let is_truly_forced = match event {
            membership::Event::Left { by: Some(by), .. } => is_forced(by),
            _ => false,
        };
        let Some(process) = &mut self.nodes[node].process else {
            return Ok(());
        };
        let view = process.cluster.swim.member(name);
        let incarnation = view
            .as_ref()
            .map_or(0, |view| view.record.record.incarnation);
        // A member can leave and return in the same step. The view then already shows its return.
        let is_left = view
            .as_ref()
            .is_none_or(|view| view.status == MemberStatus::Left);
        let says_left = !is_left || view.as_ref().is_some_and(|view| view.record.record.left);
        let counters = process.cluster.swim.counters();
        let (failed_now, fast_now) = (counters.probes_failed, counters.fast_deaths);
        let observer = &mut process.observer;
        let failed_before = observer.probes_failed;
        let may_be_fast = fast_now > observer.fast_deaths;
        observer.dirty = true;
        let seen = observer.seen(index);
        let told = seen.told;
        let wrong = |what: &str| Err(format!("{what} of {name} after {told:?}"));
        match event {
            membership::Event::Up { .. } => {
                if matches!(told, Told::Up | Told::Suspect) {
                    return wrong("Up");
                }
                // A member can leave, return and leave again in the same step. The view then shows
                // the record of the second leave for all three events. So `incarnation` is the same
                // for the first leave and for the return.
                let between_leaves = is_left && seen.left_at == Some(now);
                let least = |gone: u64| gone + u64::from(!between_leaves);
                if seen.gone_at.is_some_and(|gone| incarnation < least(gone)) {
                    let gone = seen.gone_at;
                    return Err(format!(
                        "{name} is back at incarnation {incarnation}, gone at {gone:?}"
                    ));
                }
                seen.told = Told::Up;
                seen.gone_at = None;
                observer.changed_at = now;
            }
            membership::Event::Suspect { .. } => {
                if told != Told::Up {
                    return wrong("Suspect");
                }
                seen.told = Told::Suspect;
                seen.suspect_at = now;
                seen.failed_before = failed_before;
            }
            membership::Event::Alive { .. } => {
                if told != Told::Suspect {
                    return wrong("Alive");
                }
                seen.told = Told::Up;
            }
            membership::Event::Dead { .. } => {
                if told != Told::Suspect {
                    return wrong("Dead");
                }
                if failed_now <= seen.failed_before {
                    return Err(format!("{name} is dead without a failed probe here"));
                }
                let first = seen.suspect_at.saturating_sub(longest_probe);
                let is_calm = disturbed.iter().all(|until| *until < first);
                if is_calm && both_run && same_life < first {
                    return Err(format!("{name} is dead, and nothing was wrong with it"));
                }
                if seen.pinged_at.is_none_or(|at| at < first) {
                    return Err(format!("{name} is dead without a ping from here"));
                }
                let was_refused = seen
                    .refused_at
                    .is_some_and(|at| at + longest_probe >= seen.suspect_at);
                // In a large cluster, others can have seen the refusal.
                let least = if may_be_fast && (was_refused || is_large) {
                    floor
                } else {
                    shortest
                };
                // The node measures the suspicion with its own clock, which may run up to 1 % fast.
                if (now - seen.suspect_at) * 51 / 50 + 2 * MS < least {
                    let after = (now - seen.suspect_at) / MS;
                    return Err(format!("{name} is dead after {after} ms of suspicion"));
                }
                seen.told = Told::Dead;
                seen.gone_at = Some(incarnation);
                observer.changed_at = now;
                observer.deaths.push((now, index));
            }
            membership::Event::Left { by, .. } => {
                if matches!(told, Told::Left | Told::Nothing) {
                    return wrong("Left");
                }
                match by {
                    None if !(says_left && (has_left || hostile)) => {
                        return Err(format!("{name} left without saying so"));
                    }
                    Some(by) if told != Told::Dead || !is_truly_forced => {
                        return Err(format!("{name} forced out by {by} when {told:?}"));
                    }
                    None | Some(_) => {}
                }
                seen.told = Told::Left;
                seen.left_at = Some(now);
                // The member may have returned in the same step. The view then shows the record of
                // the return. The incarnation of the leave was lower by at least 1.
                seen.gone_at = Some(incarnation - u64::from(!is_left));
                observer.changed_at = now;
            }
            // `check_user` checks these events.
            membership::Event::User(_) => {}
            membership::Event::Updated { .. } => {
                if told != Told::Up {
                    return wrong("Updated");
                }
                observer.changed_at = now;
            }
            membership::Event::Forgotten { .. } => {
                if matches!(told, Told::Up | Told::Suspect) {
                    return wrong("Forgotten");
                }
                seen.told = Told::Nothing;
                seen.gone_at = None;
                seen.incarnation = 0;
            }
            // A node may also report a conflict with a process that has ended.
            membership::Event::NameConflict { .. } | membership::Event::AddressConflict { .. } => {}
        }
        Ok(())
    }

    /// Checks an application event that a node reports.
    fn check_user(&mut self, node: usize, event: &UserEvent) -> Result<(), String> {
        let UserEvent {
            origin,
            boot,
            number,
            lamport,
            ..
        } = event;
        if !self.registry.is_emitted(event) {
            return Err(format!("tells an event of {origin} that nobody emitted"));
        }
        let Some(index) = index_of(origin) else {
            return Err(format!("an event names {origin}, which is nobody"));
        };
        // An attacker may use its own event numbers twice. This harms nobody else.
        let is_liar = self.nodes[index].hostile;
        let Some(process) = &mut self.nodes[node].process else {
            return Ok(());
        };
        let observer = &mut process.observer;
        if !observer.events.insert((index, *boot, *number)) && !is_liar {
            return Err(format!("tells event {number} of {origin} twice"));
        }
        if index == node {
            return Ok(());
        }
        let told = observer.seen(index).told;
        if !matches!(told, Told::Up | Told::Suspect) {
            return Err(format!("tells an event of {origin} after {told:?}"));
        }
        if *lamport <= observer.lamport.saturating_add(MAX_LAMPORT_STEP) {
            observer.lamport = observer.lamport.max(*lamport);
        }
        let view = process.cluster.swim.member(origin);
        match view.map(|view| view.record.record.boot) {
            Some(current) if current == *boot => Ok(()),
            Some(_) | None => Err(format!("tells an event of an earlier life of {origin}")),
        }
    }

    /// Returns when the node's current process started.
    fn life_since(&self, node: usize) -> u64 {
        self.process(node)
            .map_or(self.now, |process| process.observer.born_at)
    }

    /// Checks that all healthy peers have confirmed the leave of a node. The simulation calls this
    /// function when the time for the leave is over.
    pub(crate) fn check_leave(&mut self, node: usize) {
        let Some(cluster) = self.cluster(node) else {
            return;
        };
        let Some(leave) = cluster.leaving() else {
            return;
        };
        let is_connected = |peer: &&NodeId| cluster.mesh.connection_to(peer).is_some();
        let waiting = leave.unconfirmed.iter().filter(is_connected);
        let timeout = 6 * SEC + LATEST;
        let since = self.now.saturating_sub(timeout);
        let is_calm = |node: usize| self.calm_since(node).is_some_and(|at| at < since);
        // The leave itself is a disturbance of the leaving node. This check ignores it.
        let leaver_is_calm = self.nodes[node].process.is_some() && self.is_calm_but_for_leave(node);
        let silent = waiting.filter_map(index_of).find(|peer| {
            leaver_is_calm
                && is_calm(*peer)
                && self.nodes[*peer].process.is_some()
                && self.life_since(*peer) < since
                && !self.nodes[*peer].hostile
        });
        if let Some(peer) = silent {
            let why = format!("its leave is not confirmed by n{}", peer + 1);
            self.violate(node, &why);
        }
    }

    /// Returns the minimum times from suspicion to death: the normal one, and the shorter one after
    /// a host has reported a closed port.
    fn shortest_suspicions(&self) -> (u64, u64) {
        let swim = &self.options.swim;
        let nanos = |duration: Duration| duration.as_nanos() as u64;
        (nanos(swim.suspicion_min(1)), nanos(swim.suspicion_floor(1)))
    }

    /// Checks the rules for a node after each of its steps.
    pub(crate) fn check(&mut self, node: usize) {
        if self.violation.is_some() {
            return;
        }
        let now = self.now;
        let config = &self.options.swim;
        let interval = config.probe_interval.as_nanos() as u64;
        let allowed = initiative(config);
        let small = self.nodes.len() <= SWEEP_ALWAYS;
        let limits = (
            self.options.mesh.max_dials + self.options.mesh.max_seeds,
            self.options.swim.max_members,
        );
        let local = self.local(node);
        let suspicions = SuspicionBounds {
            probe: LONGEST_PROBE * interval,
            asked: config.suspicion_min(self.nodes.len()).as_nanos() as u64 / 2
                + OVERTIME * interval,
            whole: config.suspicion_max(self.nodes.len()).as_nanos() as u64 + OVERTIME * interval,
        };
        // Only undisturbed time counts for the limits of a suspicion. A disturbed node may be slow.
        // Or it may be unable to sign a new record, and so cannot refute the suspicion. It may also
        // answer until its process ends, so only the time after that end counts.
        let calm_for = |node: usize| self.calm_since(node).map_or(0, |since| now - since);
        let swept_at = self.process(node).map_or(now, |it| it.observer.swept_at);
        let due = swept_at + SWEEP_INTERVAL <= now;
        let calm: Vec<u64> = (0..if due { self.nodes.len() } else { 0 })
            .map(|other| match &self.nodes[other] {
                state if state.hostile => 0,
                state if state.process.is_none() => calm_for(node).min(now - state.calm_since),
                _ => calm_for(node).min(calm_for(other)),
            })
            .collect();
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let mut outcome = Ok(());
        let mut judged = 0;
        let window = &process.observer.window;
        if now >= window.since + interval {
            // `allowed` counts twice, because a node may send the messages of two intervals within
            // one interval. Each received message also counts twice: a request to ping a third
            // member causes this ping and an answer. Each received statement counts once, because
            // the node may correct it.
            let bound = 2 * allowed + 2 * window.received + window.statements;
            if window.sent > bound {
                outcome = Err(format!(
                    "sent {} messages in {} ms, {bound} are allowed",
                    window.sent,
                    (now - window.since) / MS
                ));
            }
            // The pause between two dials is random, and its limit doubles up to ten seconds. So a
            // peer is dialled several times in the first second, and rarely after that.
            let mesh = &process.cluster.mesh;
            let peers = mesh.known() + mesh.seeds().count();
            if outcome.is_ok() && window.dials > (peers as u64 + 1) * DIALS_A_PEER {
                outcome = Err(format!(
                    "dialled {} times in {} ms, with {peers} peers",
                    window.dials,
                    (now - window.since) / MS
                ));
            }
            process.observer.window = Window {
                since: now,
                ..Window::default()
            };
        }
        if outcome.is_ok() && (small || due || process.observer.dirty) {
            outcome = sweep(&process.cluster, &mut process.observer);
        }
        if outcome.is_ok() && due {
            process.observer.swept_at = now;
            outcome = bounds(&process.cluster, limits);
            if outcome.is_ok() {
                outcome = process.observer.doubts_end(now, &calm, &suspicions);
            }
            if outcome.is_ok()
                && calm
                    .get(node)
                    .is_some_and(|calm| *calm > OVERTIME * interval)
            {
                let swim = &process.cluster.swim;
                let overdue = process.observer.overdue(swim, local, now);
                outcome = overdue.map(|count| judged = count);
            }
        }
        process.observer.dirty = false;
        let counters = process.cluster.swim.counters();
        process.observer.probes_failed = counters.probes_failed;
        process.observer.fast_deaths = counters.fast_deaths;
        if outcome.is_ok() && due {
            outcome = self.check_mesh(node);
        }
        for _ in 0..judged {
            self.tally.count("suspects_judged");
        }
        if let Err(why) = outcome {
            self.violate(node, &why);
        }
    }
}

fn row(view: &membership::MemberView<'_>) -> (u64, BootId, MemberStatus) {
    let record = &view.record.record;
    (record.incarnation, record.boot, view.status)
}

/// Compares a node's member list with the events that the node has reported, and with the copy in
/// [`Observer::read`].
fn sweep(cluster: &Cluster, observer: &mut Observer) -> Result<(), String> {
    let me = &cluster.swim.me().record.node;
    let mut known = 0;
    let count = cluster.swim.members().count();
    if observer.read.len() != count {
        return Err(format!("{count} members, {} are read", observer.read.len()));
    }
    for view in cluster.swim.members() {
        let record = &view.record.record;
        if observer.read.get(&record.node) != Some(&row(&view)) {
            return Err(format!("{} changed and does not say so", record.node));
        }
        if record.node == *me {
            let should = record.left;
            if (view.status == MemberStatus::Left) != should
                || !matches!(view.status, MemberStatus::Left | MemberStatus::Alive)
            {
                return Err(format!("is {} for itself", view.status));
            }
            continue;
        }
        let Some(index) = index_of(&record.node) else {
            return Err(format!("{} is a member and nobody", record.node));
        };
        let seen = observer.seen(index);
        if record.incarnation < seen.incarnation {
            return Err(format!(
                "{} falls from incarnation {} to {}",
                record.node, seen.incarnation, record.incarnation
            ));
        }
        seen.incarnation = record.incarnation;
        let agrees = match (view.status, seen.told) {
            (MemberStatus::Alive, Told::Up)
            | (MemberStatus::Suspect, Told::Suspect)
            | (MemberStatus::Dead, Told::Dead | Told::Nothing)
            | (MemberStatus::Left, Told::Left | Told::Nothing) => true,
            (
                MemberStatus::Alive
                | MemberStatus::Suspect
                | MemberStatus::Dead
                | MemberStatus::Left,
                Told::Nothing | Told::Up | Told::Suspect | Told::Dead | Told::Left,
            ) => false,
        };
        if !agrees {
            return Err(format!(
                "{} is {} and was told {:?}",
                record.node, view.status, seen.told
            ));
        }
        known += usize::from(seen.told != Told::Nothing);
    }
    let told = observer
        .seen
        .iter()
        .flatten()
        .filter(|seen| seen.told != Told::Nothing)
        .count();
    if told != known {
        return Err(format!(
            "{told} members were told, {known} of them are known"
        ));
    }
    Ok(())
}

fn bounds(cluster: &Cluster, (dials, members): (usize, usize)) -> Result<(), String> {
    let swim = &cluster.swim;
    let known = swim.members().count();
    if swim.pending_news() > 2 * known + 2 {
        return Err(format!("{} news of {known} members", swim.pending_news()));
    }
    if swim.pending_events() > MAX_EVENTS_WAITING {
        return Err(format!("{} events wait", swim.pending_events()));
    }
    let dialing = cluster.mesh.dialing();
    if dialing > dials {
        return Err(format!("{dialing} dials in flight"));
    }
    if known > members {
        return Err(format!("{known} members"));
    }
    Ok(())
}
