//! Plays a script and checks its result.
//!
//! When the faults have ended, the nodes have some time to agree ([`heal_bound`]). They agree if
//! all running nodes see each other alive with the latest record, and see all ended nodes as gone.
//! Each pair must have exactly one connection. If there are too many nodes for that, the connections
//! must still link all of them. Then nothing may change any more: no suspicions, no deaths and no
//! unnecessary datagrams. At the end, some nodes send events, and all others must receive them. One
//! node also asks for a connection to each of the others. Last, a cluster that is too large for a full
//! mesh loses some members and gets them back. Each time, it must soon be in one piece again.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use nodosum::{
    BootId, MemberStatus, NodeId,
    unversioned::{cluster::Cluster, membership, mesh, record::Record},
};

use super::{
    applications::EventLoss,
    check::MAX_EVENTS_WAITING,
    connections::Phase,
    script::{Memory, Nodes, Script},
    tally::Tally,
    world::{Fate, IDLE, MS, Node, Options, SEC, World, name_of},
};

/// How long the cluster is watched after the nodes have agreed, in ping intervals. In a small
/// cluster, each member is then pinged several times.
const WATCHED: u32 = 30;

/// After the last change, nodes may still send news for a limited number of gossip rounds. The run
/// waits for this many more rounds before it expects silence.
const GOSSIP_SLACK: u32 = 10;

/// After this number of syncs, a node must have all news that gossip did not deliver. In a sync,
/// two nodes exchange their member lists. One sync is not enough, because the other node can be
/// unreachable or lack the same news.
const MENDING_SYNCS: u32 = 4;

/// The number of nodes that send events at the end. The first node sends this many events, and each
/// of the others sends one.
const SPEAKERS: usize = 8;

/// The number of gossip intervals in which gossip should deliver an event. If a node does not have
/// the event after this time, the run counts the event as missed by gossip.
const GOSSIP_TURNS: u64 = 5;

/// How long a node waits for the connections that it asks for at the end.
const CALL: Duration = Duration::from_secs(5);

/// How long after a change of its members a large cluster must be linked by connections again.
const RELINKED: u64 = 10 * SEC;

/// The further time for a node that has lost all its neighbours at once. It covers a suspicion in the profile `wan`.
const RELINKED_AFTER_SUSPICION: u64 = 60 * SEC;

/// Says that `node` has an old record of `about`, or does not see it alive.
struct Lag {
    node: usize,
    about: usize,
    record: Record,
    why: String,
}

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    /// How long the nodes needed to agree after the faults had ended.
    pub(crate) agreed_after: Option<Duration>,
    pub(crate) bound: Duration,
    pub(crate) hash: u64,
    pub(crate) events: u64,
    pub(crate) tally: Tally,
}

/// Returns how long the nodes may take to agree after the last fault. It is the sum of these times:
///
/// - The time in which a node pings all members twice. After earlier failures, a node pings more
///   slowly at first.
/// - The longest suspicion, and one slow ping.
/// - Twice the longest time until a node dials a dead member again. The first dial can be lost, and
///   before each dial, the node may have to dial all other dead members.
/// - The time until a node dials a seed again. If two parts of the cluster have forgotten each
///   other, only this dial connects them. The nodes of a part choose their pauses by chance, so the
///   first of them can be late. If all seeds have one name, a dial can also lead to the wrong part.
/// - The time until a silent connection ends.
/// - The time until the next sync.
pub(crate) fn heal_bound(options: &Options, script: &Script) -> Duration {
    let nodes = script.nodes;
    let swim = &options.swim;
    let count = nodes as u32;
    let interval = swim.probe_interval;
    let worst = swim.awareness_max;
    let probes = interval * (2 * count + worst * worst);
    let dying = swim.suspicion_max(nodes) + interval * worst;
    let handshake = Duration::from_secs(5);
    let slots = (options.mesh.max_dials / 4).max(1) as u32;
    let redial = mesh::DEAD_RETRY + handshake * count.div_ceil(slots) + handshake;
    let tries = if script.has_one_name() { 5 } else { 1 };
    let seeds = mesh::SEED_INTERVAL * (2 * count).min(20) + mesh::RESOLVE_TIMEOUT + handshake;
    let idle = Duration::from_nanos(IDLE);
    probes + dying + redial * 2 + seeds * tries + idle + swim.sync_every(nodes)
}

/// Plays a script. If the code panics, this counts as a broken rule.
pub(crate) fn run(script: Script, options: Options) -> Outcome {
    let bound = heal_bound(&options, &script);
    let played = catch_unwind(AssertUnwindSafe(|| play(script, options, bound)));
    played.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Outcome {
            violation: Some(format!("panicked: {}", text.unwrap_or("no message"))),
            agreed_after: None,
            bound,
            hash: 0,
            events: 0,
            tally: Tally::default(),
        }
    })
}

fn play(script: Script, options: Options, bound: Duration) -> Outcome {
    let faults_end = script.faults_end_ms * MS;
    let mut world = World::new(script, options);
    world.run_until(faults_end);
    let mut agreed_after = None;
    let limit = faults_end + bound.as_nanos() as u64;
    let mut why = String::new();
    while world.violation.is_none() && world.now < limit {
        match world.disagreement() {
            None => {
                agreed_after = Some(Duration::from_nanos(world.now - faults_end));
                break;
            }
            Some(disagreement) => why = disagreement,
        }
        let next = world.now + SEC / 2;
        world.run_until(next);
    }
    if world.violation.is_none() {
        if agreed_after.is_none() {
            world.violation = Some(format!("no agreement within {bound:?}: {why}"));
        } else {
            world.await_complete_views();
            world.watch();
        }
    }
    let nodes = world
        .nodes
        .iter()
        .filter(|node| node.process.is_some())
        .count() as u64;
    world.tally.node_seconds = nodes * (world.now / SEC);
    Outcome {
        violation: world.violation,
        agreed_after,
        bound,
        hash: world.hash,
        events: world.events,
        tally: world.tally,
    }
}

impl World {
    /// Returns the nodes that run and are no attackers.
    pub(crate) fn honest(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|node| {
                let state = &self.nodes[*node];
                state.process.is_some() && state.fate == Fate::Running && !state.hostile
            })
            .collect()
    }

    pub(super) fn is_impaired(&self, a: usize, b: usize) -> bool {
        self.conditions.is_blocked(a, b) || self.conditions.is_blocked(b, a)
    }

    /// Returns the honest nodes that can reach at least one other honest node. If there is only one
    /// honest node, returns this node.
    pub(crate) fn core(&self) -> Vec<usize> {
        let honest = self.honest();
        let is_cut = |node: usize| {
            honest.len() > 1
                && honest
                    .iter()
                    .all(|other| *other == node || self.is_impaired(node, *other))
        };
        let core: Vec<usize> = honest
            .iter()
            .copied()
            .filter(|node| !is_cut(*node))
            .collect();
        core
    }

    /// Returns why the nodes do not agree yet, or `None` if they do.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let lag = || self.lags().into_iter().next();
        self.disunity().or_else(|| lag().map(|lag| lag.why))
    }

    /// Returns all cases in which a node has an old record of another node, or does not see it
    /// alive.
    fn lags(&self) -> Vec<Lag> {
        let core = self.core();
        let pairs = core
            .iter()
            .flat_map(|a| core.iter().map(move |b| (*a, *b)))
            .filter(|(a, b)| a != b && !self.is_impaired(*a, *b));
        pairs.filter_map(|(a, b)| self.lag_of(a, b)).collect()
    }

    fn lag_of(&self, a: usize, b: usize) -> Option<Lag> {
        let (name, other) = (name_of(a), name_of(b));
        let theirs = &self.cluster(b)?.swim.me().record;
        let why = match self.cluster(a)?.swim.member(&other) {
            None => format!("{name} does not know {other}"),
            Some(view) if view.status != MemberStatus::Alive || view.record.record != *theirs => {
                format!(
                    "{other} is {} at {} for {name}, and alive at {}",
                    view.status, view.record.record.incarnation, theirs.incarnation
                )
            }
            Some(_) => return None,
        };
        Some(Lag {
            node: a,
            about: b,
            record: theirs.clone(),
            why,
        })
    }

    fn view_of(&self, lag: &Lag) -> Option<membership::MemberView<'_>> {
        let cluster = self.cluster(lag.node)?;
        cluster.swim.member(&name_of(lag.about))
    }

    fn sees_alive(&self, lag: &Lag) -> bool {
        self.view_of(lag)
            .is_some_and(|view| view.status == MemberStatus::Alive)
    }

    /// Returns whether `lag.node` now sees the other node alive, with the missing record or a newer
    /// one.
    fn has_caught_up(&self, lag: &Lag) -> bool {
        let has_it =
            |record: &Record| *record == lag.record || record.incarnation > lag.record.incarnation;
        self.sees_alive(lag)
            && self
                .view_of(lag)
                .is_some_and(|view| has_it(&view.record.record))
    }

    /// Returns why the nodes do not agree, without comparing their records.
    fn disunity(&self) -> Option<String> {
        // A node that leaves or stops still runs for a moment. The others can agree only after it
        // has ended.
        let is_ending = |node: &&Node| node.process.is_some() && node.fate != Fate::Running;
        if let Some(node) = self.nodes.iter().find(is_ending) {
            return Some(format!("{} has not ended", node.name));
        }
        let core = self.core();
        for &a in &core {
            let cluster = self.cluster(a)?;
            if self.process(a)?.observer.started == 0 {
                return Some(format!("{} has not started", name_of(a)));
            }
            for b in 0..self.nodes.len() {
                if b != a
                    && let Some(why) = self.disagreement_of(a, b, core.contains(&b))
                {
                    return Some(why);
                }
            }
            if cluster.swim.is_large() {
                if let Some(why) = self.missing_connection(a, &core) {
                    return Some(why);
                }
                // As in a small cluster, the nodes are at rest only when their links to gone nodes have ended.
                let mut gone = self.nodes.iter().filter(|node| node.process.is_none());
                if let Some(gone) = gone.find(|node| !cluster.mesh.links(&node.name).is_empty()) {
                    return Some(format!("{} has a link to {}", name_of(a), gone.name));
                }
                continue;
            }
            let peers = core
                .iter()
                .filter(|b| **b != a && !self.is_impaired(a, **b))
                .count();
            let links = links(cluster);
            // `a` must have a link to each of the `peers`. It may also have links to `others`.
            // These are attackers, and nodes that are cut off from `a` in at least one direction.
            let others = self
                .nodes
                .iter()
                .enumerate()
                .filter(|(b, node)| {
                    *b != a
                        && node.process.is_some()
                        && (!core.contains(b) || self.is_impaired(a, *b))
                })
                .count();
            if !(peers..=peers + others).contains(&links) {
                return Some(format!(
                    "{} has {links} links, and {peers} peers",
                    name_of(a)
                ));
            }
            let open = self.process(a)?.open.iter();
            // A connection that only one end has accepted may soon be closed.
            let is_up = |(conn, end): &&(usize, usize)| {
                let ends = &self.conns[*conn].ends;
                ends[*end].phase == Phase::Up && ends[1 - *end].phase != Phase::Handshaking
            };
            let up = open.filter(is_up).count();
            if others == 0 && up != peers {
                return Some(format!(
                    "{} has {up} connections, and {peers} peers",
                    name_of(a)
                ));
            }
        }
        self.split(&core)
    }

    /// Returns which of the connections that a node of a large cluster keeps is missing.
    fn missing_connection(&self, a: usize, core: &[usize]) -> Option<String> {
        let cluster = self.cluster(a)?;
        let others = core
            .iter()
            .filter(|b| **b != a && !self.is_impaired(a, **b));
        for &b in others {
            let peer = cluster.mesh.peer(&name_of(b))?;
            if peer.is_kept && cluster.mesh.links(&name_of(b)).is_empty() {
                return Some(format!(
                    "{} has no connection to {}",
                    name_of(a),
                    name_of(b)
                ));
            }
        }
        let links = links(cluster);
        let max = self.options.mesh.max_connections;
        (links > max).then(|| format!("{} has {links} connections, not {max}", name_of(a)))
    }

    /// Returns a node that no chain of connections links to the first one.
    fn split(&self, core: &[usize]) -> Option<String> {
        let is_impaired = |a: &usize| core.iter().any(|b| self.is_impaired(*a, *b));
        if core.iter().any(is_impaired) {
            return None;
        }
        let mut reached: Vec<usize> = core.first().copied().into_iter().collect();
        let mut next = 0;
        while let Some(&a) = reached.get(next) {
            next += 1;
            let mesh = &self.cluster(a)?.mesh;
            let is_new = |b: &&usize| !reached.contains(b) && !mesh.links(&name_of(**b)).is_empty();
            let new: Vec<usize> = core.iter().filter(is_new).copied().collect();
            reached.extend(new);
        }
        let cut = core.iter().find(|node| !reached.contains(node))?;
        Some(format!("no connection leads to {}", name_of(*cut)))
    }

    /// Lets one node ask for a connection to each of the others, and checks that it gets them at once, one
    /// after the other if necessary. Later, nobody may dial any more.
    fn call_everybody(&mut self, core: &[usize]) {
        let Some((&caller, others)) = core.split_first() else {
            return;
        };
        let now = self.local(caller);
        let until = now + CALL;
        let mut missed = others.to_vec();
        if let Some(process) = &mut self.nodes[caller].process {
            missed.retain(|other| process.cluster.mesh.links(&name_of(*other)).is_empty());
            process.observer.connected.clear();
            for other in &missed {
                process.cluster.mesh.ask(now, &name_of(*other), until);
            }
        }
        self.settle(caller);
        self.run_until(self.now + CALL.as_nanos() as u64);
        if let Some(process) = self.process(caller) {
            missed.retain(|other| !process.observer.connected.contains(other));
        }
        if let Some(other) = missed.first() {
            let why = format!("asked for {}, and got no connection", name_of(*other));
            self.violate(caller, &why);
        }
        self.run_until(self.now + 10 * SEC);
        let needless = self.conns.iter().find_map(|conn| {
            let [dialler, _] = &conn.ends;
            let to = self.index_of(conn.expected.as_ref()?)?;
            let is_dial = dialler.phase == Phase::Handshaking && core.contains(&to);
            is_dial.then_some(dialler.node)
        });
        if let Some(node) = needless {
            self.violate(node, "still dials, although nobody needs it");
        }
    }

    /// Lets every fourth node crash, and later start again. The host of the first one is silent, and a node asks for
    /// a connection to it. This demand must end with its time.
    fn lose_some(&mut self, core: &[usize]) {
        let (lost, living): (Vec<usize>, Vec<usize>) = core.iter().partition(|it| *it % 4 == 1);
        let (Some(&silent), Some(&caller)) = (lost.first(), living.last()) else {
            return;
        };
        for &node in &lost {
            self.vanish(node);
            (self.nodes[node].fate, self.nodes[node].host_up) = (Fate::Crashed, node != silent);
        }
        let now = self.local(caller);
        if let Some(process) = &mut self.nodes[caller].process {
            let until = now + Duration::from_secs(1);
            process.cluster.mesh.ask(now, &name_of(silent), until);
        }
        self.settle(caller);
        self.tally.count("large_losses");
        self.expect_linked(&living, "a loss");
        let cluster = self.cluster(caller);
        let peer = cluster.and_then(|cluster| cluster.mesh.peer(&name_of(silent)));
        let is_dialling = self.conns.iter().any(|conn| {
            let [dialler, _] = &conn.ends;
            let is_open = dialler.node == caller && dialler.phase == Phase::Handshaking;
            is_open && conn.expected == Some(name_of(silent))
        });
        let is_over = peer.is_none_or(|it| it.is_kept || !is_dialling && it.next_dial.is_none());
        // With one ring, the caller may have asked again, to bridge another member that is lost.
        if !is_over && !self.has_one_ring() {
            self.violate(caller, "still dials for a demand that has ended");
        }
        for &node in &lost {
            self.start(node, Nodes::of([caller]), Memory::Kept, false);
        }
        self.expect_linked(core, "a return");
    }

    fn expect_linked(&mut self, nodes: &[usize], change: &str) {
        let mut time = RELINKED;
        if nodes.iter().any(|node| self.has_lost_all_neighbours(*node)) {
            time += RELINKED_AFTER_SUSPICION;
        }
        self.run_until(self.now + time);
        if let Some(why) = self.split(nodes).filter(|_| self.violation.is_none()) {
            self.violation = Some(format!("{} s after {change}: {why}", time / SEC));
        }
    }

    /// Returns true if all neighbours of a node with several rings have crashed. It chooses new ones only when it has
    /// declared them dead, and its other connections can be evicted meanwhile.
    fn has_lost_all_neighbours(&self, node: usize) -> bool {
        let Some(cluster) = self.cluster(node) else {
            return false;
        };
        let is_running = |peer: &NodeId| {
            self.index_of(peer)
                .and_then(|it| self.process(it))
                .is_some()
        };
        let is_kept = |peer: &NodeId| cluster.mesh.peer(peer).is_some_and(|it| it.is_kept);
        let mut peers = cluster.mesh.connected();
        !self.has_one_ring() && !peers.any(|(peer, _)| is_running(peer) && is_kept(peer))
    }

    fn disagreement_of(&self, a: usize, b: usize, is_core: bool) -> Option<String> {
        let (name, other) = (name_of(a), name_of(b));
        let cluster = self.cluster(a)?;
        let view = cluster.swim.member(&other);
        let status = view.as_ref().map(|view| view.status);
        if !is_core {
            let is_gone = self.nodes[b].process.is_none();
            let life = self.process(a)?.life;
            if is_gone
                && self.nodes[b].fate == Fate::Left
                && self.nodes[b].confirmed_by.contains(&(a, life))
                && status == Some(MemberStatus::Dead)
            {
                return Some(format!(
                    "{name} has confirmed the leave of {other}, dead for it"
                ));
            }
            let is_cut = !is_gone && !self.nodes[b].hostile;
            let is_settled = match status {
                None | Some(MemberStatus::Dead | MemberStatus::Left) => true,
                Some(MemberStatus::Alive | MemberStatus::Suspect) => !(is_gone || is_cut),
            };
            return (!is_settled).then(|| format!("{other} is gone, and {status:?} for {name}"));
        }
        if self.is_impaired(a, b) {
            return None;
        }
        let here = cluster.mesh.current(&other)?;
        let there = self.cluster(b)?.mesh.current(&name);
        let same = there.is_some_and(|there| self.is_same_connection(a, here, b, there));
        (!same).then(|| format!("{name} uses {here} to {other}, which uses {there:?}"))
    }

    /// Watches the cluster after the nodes have agreed. Almost nothing may happen.
    fn watch(&mut self) {
        if self.violation.is_some() {
            return;
        }
        let swim = self.options.swim.clone();
        // Waits until the cluster is calm. A ping that began during the faults can still fail now.
        // The nodes then spread this news by gossip.
        let calm = swim.probe_interval * (swim.awareness_max + 1)
            + swim.gossip_interval * (swim.retransmits(self.nodes.len()) + GOSSIP_SLACK);
        let calm_until = self.now + calm.as_nanos() as u64;
        let agreed_at = self.now;
        self.run_until(calm_until);
        // Large events need more time: only one fits into a datagram, and a small cluster sends one
        // datagram per round.
        let rounds = swim.retransmits(self.nodes.len()) * MAX_EVENTS_WAITING as u32;
        let events_until = self.now + (swim.gossip_interval * rounds).as_nanos() as u64;
        while self.violation.is_none() && self.events_wait() && self.now < events_until {
            let next = self.now + SEC / 2;
            self.run_until(next);
        }
        let before = self.tally.clone();
        let watched = swim.probe_interval * WATCHED;
        let until = self.now + watched.as_nanos() as u64;
        self.run_until(until);
        if self.violation.is_some() {
            return;
        }
        let core = self.core();
        let running = self.nodes.iter().filter(|n| n.process.is_some()).count();
        let impaired = core.len() < running
            || core
                .iter()
                .any(|a| core.iter().any(|b| self.is_impaired(*a, *b)));
        let lost = if impaired {
            self.lasting_disagreement(calm, &swim)
        } else {
            self.disagreement()
        };
        if self.violation.is_some() {
            return;
        }
        if let Some(why) = lost {
            self.violation = Some(format!("agreement was lost: {why}"));
            return;
        }
        for &node in &core {
            let Some(process) = self.process(node) else {
                continue;
            };
            let death = process.observer.deaths.iter().find(|(at, dead)| {
                *at > agreed_at && core.contains(dead) && !self.is_impaired(node, *dead)
            });
            if let Some((at, dead)) = death {
                let seconds = *at as f64 / SEC as f64;
                let why = format!("{} died at {seconds} after agreement", name_of(*dead));
                self.violate(node, &why);
                return;
            }
        }
        if !impaired {
            self.check_idle(&before, watched, core.len(), &swim);
            self.speak(&core, &swim);
            if self.violation.is_none() && core.len() == running {
                self.call_everybody(&core);
                if core.len() > self.options.mesh.max_connections {
                    self.lose_some(&core);
                }
            }
        }
    }

    /// Returns a disagreement that does not end by itself, or `None` if there is none.
    ///
    /// The cluster can contain an attacker, or a node that receives no datagrams. Such a node may
    /// accuse other members all the time. An accused member refutes the accusation with a new
    /// record. If gossip does not deliver this record to a node, the node gets it in a later sync.
    /// Until then, another member may already be accused. So there may always be some disagreement,
    /// but each single disagreement must end.
    fn lasting_disagreement(
        &mut self,
        calm: Duration,
        swim: &membership::Config,
    ) -> Option<String> {
        let mending = swim.sync_every(self.nodes.len()) * MENDING_SYNCS * 51 / 50;
        let calm_until = self.now + calm.as_nanos() as u64;
        let mended_until = calm_until + mending.as_nanos() as u64;
        let mut disunity = self.disunity();
        let mut lags = self.lags();
        let mut doubts = self.lags();
        loop {
            doubts.retain(|lag| !self.sees_alive(lag));
            lags.retain(|lag| !self.has_caught_up(lag));
            let is_calm = disunity.is_none() && doubts.is_empty();
            let deadline = if is_calm { mended_until } else { calm_until };
            if self.violation.is_some() || self.now >= deadline || (is_calm && lags.is_empty()) {
                break;
            }
            let next = self.now + SEC / 5;
            self.run_until(next);
            disunity = disunity.and_then(|_| self.disunity());
        }
        let left = doubts.into_iter().chain(lags).next();
        disunity.or_else(|| left.map(|lag| lag.why))
    }

    fn events_wait(&self) -> bool {
        let waits = |node| {
            self.cluster(node)
                .is_some_and(|cluster| cluster.swim.pending_events() > 0)
        };
        self.core().into_iter().any(waits)
    }

    /// Chooses the path of events that is missing while the nodes speak at the end of this run.
    fn choose_event_loss(&self, core: &[usize]) -> Option<EventLoss> {
        let max_connections = self.options.mesh.max_connections;
        match self.script.seed % 10 {
            // On a single ring, nodes can refuse the events of members that they have never met.
            0..=4 if max_connections >= 6 => Some(EventLoss::InGossip),
            // Waiting for a sync takes long, so only small clusters do.
            5 if (2..=max_connections.min(12)).contains(&core.len()) => {
                core.last().copied().map(EventLoss::At)
            }
            _ => None,
        }
    }

    /// Lets some nodes send events, and checks that all other nodes receive them. Without gossip,
    /// the connections must deliver them at once. A node that has missed both must get them in one
    /// of its next two syncs.
    fn speak(&mut self, core: &[usize], swim: &membership::Config) {
        if self.violation.is_some() {
            return;
        }
        self.event_loss = self.choose_event_loss(core);
        let mut emitted = Vec::new();
        for (place, &node) in core.iter().take(SPEAKERS).enumerate() {
            for _ in 0..if place == 0 { SPEAKERS } else { 1 } {
                let number = self.emit(node, 40);
                let boot = self.process(node).map(|process| process.boot);
                if let (Some(number), Some(boot)) = (number, boot) {
                    self.tally.count("emissions_at_rest");
                    emitted.push((node, boot, number));
                } else {
                    self.violate(node, "cannot emit at rest");
                }
            }
            self.settle(node);
        }
        // Clocks may run up to 1 % slow.
        let timeout = (swim.sync_every(self.nodes.len()) * 2 + swim.probe_interval) * 51 / 50;
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        let missed = |world: &Self, nodes: &[usize]| -> Vec<(usize, (usize, BootId, u64))> {
            let each = nodes
                .iter()
                .flat_map(|node| emitted.iter().map(|event| (*node, *event)));
            each.filter(|(node, (origin, boot, number))| {
                world
                    .process(*node)
                    .is_some_and(|process| !process.observer.has_heard(*origin, *boot, *number))
            })
            .collect()
        };
        self.run_until(self.now + GOSSIP_TURNS * swim.gossip_interval.as_nanos() as u64);
        let by_gossip = missed(self, &all);
        match self.event_loss {
            Some(EventLoss::InGossip) => {
                if let Some((node, (origin, _, number))) = missed(self, core).pop() {
                    let why = format!(
                        "has not got event {number} of {} over connections",
                        name_of(origin)
                    );
                    self.violate(node, &why);
                }
                if core.len() > self.options.mesh.max_connections {
                    self.tally.count("events_relayed_without_gossip");
                } else {
                    self.tally.count("events_pushed_without_gossip");
                }
            }
            Some(EventLoss::At(_)) => {
                let limit = self.now + timeout.as_nanos() as u64;
                while self.violation.is_none() && self.events_wait() && self.now < limit {
                    self.run_until(self.now + SEC / 4);
                }
                self.tally
                    .add("events_mended_by_sync", by_gossip.len() as u64);
            }
            None => {}
        }
        self.event_loss = None;

        let limit = self.now + timeout.as_nanos() as u64;
        while self.violation.is_none() && !missed(self, core).is_empty() && self.now < limit {
            let next = self.now + SEC / 4;
            self.run_until(next);
        }
        let mut is_excused = false;
        for (node, event) in missed(self, core) {
            let others = by_gossip.iter().filter(|(_, missed)| *missed == event);
            if others.count() > 2 && !is_excused {
                // At least three nodes did not get this event by gossip. So both syncs of `node`
                // may have been with nodes that also lacked the event. This is rare, so the run
                // accepts only one such case.
                is_excused = true;
                self.tally.count("events_never_heard");
                continue;
            }
            let (origin, _, number) = event;
            let why = format!(
                "has not heard event {number} of {} within {timeout:?}",
                name_of(origin)
            );
            self.violate(node, &why);
        }
    }

    /// Checks that an idle cluster sends only pings and their answers: each node pings one member
    /// per interval. The limit is a little higher, because clocks may be fast.
    fn check_idle(
        &mut self,
        before: &Tally,
        watched: Duration,
        nodes: usize,
        swim: &membership::Config,
    ) {
        let probes =
            watched.as_nanos() as u64 * 102 / 100 / swim.probe_interval.as_nanos() as u64 + 2;
        let allowed = 2 * probes * nodes as u64;
        let sent = self.tally.datagrams - before.datagrams;
        // If a node gets an event late, in a sync, it also sends the event to other nodes. In this
        // case, the run accepts more datagrams.
        let mended = |tally: &Tally| tally.counts.get("events_over_connections").copied();
        if sent > allowed && mended(&self.tally) == mended(before) {
            self.violation = Some(format!(
                "{sent} datagrams within {watched:?} at rest; {allowed} are enough"
            ));
        }
        for what in ["suspect", "dead", "up", "disconnected", "connected"] {
            let count = |tally: &Tally| tally.transitions.get(what).copied().unwrap_or(0);
            if count(&self.tally) != count(before) {
                self.violation = Some(format!("{what} at rest"));
            }
        }
    }
}

/// Returns the number of connections that can get new work.
fn links(cluster: &Cluster) -> usize {
    let connected = cluster.mesh.connected();
    connected
        .map(|(peer, _)| cluster.mesh.links(peer).len())
        .sum()
}
