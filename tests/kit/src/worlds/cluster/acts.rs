//! Starts and ends the simulated processes, and carries out the acts of a script.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use nodosum::{
    BootId, CloseCode, CloseReason, NodeId,
    unversioned::{cluster::Cluster, record::Record, roster::Image},
};

use super::{
    check::Observer,
    connections::Phase,
    script::{BUSY_RUN_MS, Memory, Nodes, What},
    sharing::Sharing,
    world::{Fate, Happening, MS, Process, SEC, World, gossip_addr, name_of, quic_addr},
};

/// How long a leaving node waits for the others to confirm its leave.
const LEAVE_TIMEOUT: u64 = 5 * SEC;

impl World {
    // ---- starting and ending processes

    /// Starts a new process of a node.
    pub(crate) fn start(&mut self, node: usize, via: Nodes, memory: Memory, moved: bool) {
        if self.nodes[node].process.is_some() {
            return;
        }
        if moved {
            self.nodes[node].addr = self.addresses.len() as u32;
            self.addresses.push(node);
        }
        let saved = &self.nodes[node].saved;
        let saved = match memory {
            Memory::Kept => saved.last(),
            Memory::Old => saved.get(saved.len() / 2),
            Memory::Lost => None,
        };
        let image = saved.and_then(|bytes| Image::decode(bytes).ok());
        if image.is_some() && matches!(memory, Memory::Old) {
            self.tally.fault("old_memory");
        }
        let incarnation = image.as_ref().map_or(1, |image| image.incarnation + 1);
        let boot = u128::from(self.rng.u64()) << 64 | u128::from(self.rng.u64());
        let boot = BootId(boot.to_be_bytes());
        let addr = self.nodes[node].addr;
        let identity = self.identity(node);
        let skewed = self.script.skewed.contains(identity);
        if skewed {
            self.tally.fault("skew");
        }
        if self.nodes[node].clock_ppm != 0 {
            self.tally.fault("clock_rate");
        }
        let (lowest, highest) = nodosum::wire::record::PROTOCOL_VERSIONS;
        let protocol = if self.script.is_old(identity) {
            (lowest, lowest)
        } else if skewed {
            (lowest, highest + 1)
        } else {
            (lowest, highest)
        };
        let mut certificate = [0; 32];
        certificate[..8].copy_from_slice(&(identity as u64).to_be_bytes());
        let record = Record {
            cluster: self.cluster_name.clone(),
            node: self.nodes[node].name.clone(),
            incarnation,
            boot,
            quic_addr: quic_addr(addr),
            gossip_addr: gossip_addr(addr),
            tags: BTreeMap::new(),
            left: false,
            protocol,
            version: if skewed { "9.9.9-next" } else { "0.1.0" }.into(),
            certificate,
            apps: None,
            state_version: self.script.announces_state(identity).then_some(0),
        };
        let me = self.registry.sign(record);
        let seed = self.rng.u64();
        let now = self.local(node);
        let cluster = Cluster::new(
            self.options.swim.clone(),
            self.options.mesh.clone(),
            Arc::clone(&me),
            seed,
            now,
        );
        let total = self.nodes.len();
        let state = &mut self.nodes[node];
        state.lives += 1;
        state.fate = Fate::Running;
        state.host_up = true;
        state.ended_by = None;
        state.via = via.clone();
        let certificates = if self.options.certificates_known {
            Nodes::of(0..total)
        } else {
            Nodes::of([identity])
        };
        state.process = Some(Process {
            life: state.lives,
            cluster: Box::new(cluster),
            boot,
            // The new process runs, even if an act had stopped the previous one.
            paused: 0,
            stalled: 0,
            backlog: Vec::new(),
            backlog_datagrams: 0,
            timer_at: None,
            certificates,
            waiting: VecDeque::new(),
            keys: 0,
            counter: 0,
            windows: BTreeMap::new(),
            ends: Vec::new(),
            open: BTreeSet::new(),
            leaving: false,
            exiting: false,
            streams: 0,
            owed_sync: None,
            observer: Observer::new(self.now),
            state: Sharing::new(now, me.record.node.clone(), seed),
            sent: 0,
        });
        self.truth.born(node, &me.record);
        if self.nodes[node].lives > 1 {
            self.tally.count("restarts");
        }
        let life = self.nodes[node].lives;
        self.say(|| {
            format!(
                "{} starts life {life} at incarnation {incarnation}",
                name_of(node)
            )
        });
        self.expect_maps(node, image.as_ref());
        if let Some(image) = image {
            self.restore(node, &image);
        }
        self.write_before_start(node);
        let mut seeds: Vec<String> = via.iter().map(|seed| name_of(seed).to_string()).collect();
        if self.script.has_one_name() && !seeds.is_empty() {
            seeds = vec![seeds.join("|")];
        }
        if let Some(process) = &mut self.nodes[node].process {
            process.cluster.start(now, seeds);
        }
        let first_ping = self.rng.below(SEC);
        self.later(first_ping, Happening::PingTick { node, life });
        self.settle(node);
    }

    pub(crate) fn vanish(&mut self, node: usize) {
        self.harvest(node);
        let Some(process) = self.nodes[node].process.take() else {
            return;
        };
        self.nodes[node].calm_since = self.now;
        for (conn, end) in &process.open {
            self.conns[*conn].ends[*end].phase = Phase::Over;
        }
        self.expect_no_more(Some(node));
        self.promote_twin(node);
    }

    /// Adds the counters of an ending process to the results of the run.
    pub(super) fn harvest(&mut self, node: usize) {
        let Some(counters) = self.cluster(node).map(|cluster| *cluster.swim.counters()) else {
            return;
        };
        let counts = [
            ("vetoes", counters.vetoes),
            ("disbelieved", counters.disbelieved),
            ("fast_deaths", counters.fast_deaths),
            ("late_timeouts", counters.late_timeouts),
            ("probes_indirect", counters.probes_indirect),
            ("probes_connection", counters.probes_connection),
            ("probes_by_evidence", counters.probes_by_evidence),
            ("probes_abandoned", counters.probes_abandoned),
            ("implausible", counters.implausible),
            ("conflicting_records", counters.conflicting_records),
        ];
        for (name, count) in counts {
            // A counter of 0 gets no entry. The campaign then reports that this situation never
            // happened.
            if count > 0 {
                self.tally.add(name, count);
            }
        }
    }

    /// Lets the running process of a node leave the cluster.
    pub(super) fn leave(&mut self, node: usize) {
        let now = self.local(node);
        let process = self.nodes[node].process.as_mut().expect("it runs");
        process.leaving = true;
        process.cluster.leave(now);
        let life = process.life;
        self.nodes[node].fate = Fate::Left;

        // `exit` removes the peers that have not confirmed. A peer that restarts in the meantime may forget the leave.
        let peers = 0..self.nodes.len();
        let lives = peers.filter_map(|peer| Some((peer, self.life(peer)?)));
        self.nodes[node].confirmed_by = lives.collect();
        self.tally.count("leaves");
        self.settle(node);
        self.later(LEAVE_TIMEOUT, Happening::LeaveDeadline { node, life });
    }

    /// Ends a process as a normal shutdown does: it closes all connections first.
    pub(super) fn exit(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.exiting {
            return;
        }
        process.exiting = true;
        let life = process.life;
        process.cluster.mesh.stop();
        let leave = process.cluster.leaving();
        let confirmed: Vec<NodeId> = leave.map_or_else(Vec::new, |leave| leave.confirmed.clone());
        let confirmed = confirmed.iter().filter_map(|name| self.index_of(name));
        let confirmed: Vec<usize> = confirmed.collect();
        let of_leave = &mut self.nodes[node].confirmed_by;
        of_leave.retain(|(peer, _)| confirmed.contains(peer));
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let open: Vec<_> = process.open.iter().copied().collect();
        self.settle(node);
        for (conn, end) in open {
            self.close(conn, end, CloseCode::Shutdown);
        }
        self.settle(node);
        self.later(100 * MS, Happening::Exit { node, life });
    }

    // ---- acts

    pub(super) fn begin(&mut self, act: usize) {
        let what = self.script.acts[act].what.clone();
        self.tally.began(what.class());
        self.say(|| format!("begin {what}"));
        self.disturb(&what, true);
        match what {
            What::Start { node, via } => self.start(node, via, Memory::Lost, false),
            What::Overlap { node } => self.start_twin(act, node),
            // The overlap ends this process.
            What::Crash { node, .. } | What::Leave { node, .. } | What::Stop { node, .. }
                if self.nodes[node].twin.is_some() => {}
            What::Crash { node, host, .. } => {
                if self.nodes[node].process.is_some() {
                    self.vanish(node);
                    self.nodes[node].fate = Fate::Crashed;
                    self.nodes[node].host_up = !host;
                    self.nodes[node].ended_by = Some(act);
                    self.tally.count("crashes");
                }
            }
            What::Leave { node, .. } => {
                if self
                    .process(node)
                    .is_some_and(|it| !it.leaving && !it.exiting)
                {
                    self.nodes[node].ended_by = Some(act);
                    self.leave(node);
                }
            }
            What::Stop { node, .. } => {
                if self.nodes[node]
                    .process
                    .as_ref()
                    .is_some_and(|p| !p.leaving && !p.exiting)
                {
                    self.nodes[node].fate = Fate::Stopped;
                    self.nodes[node].ended_by = Some(act);
                    self.tally.count("stops");
                    self.exit(node);
                }
            }
            What::Pause { node } => self.hold(node, act, true),
            What::Stall { node } => self.hold(node, act, false),
            What::Stress { .. } | What::Busy { .. } => self.on_stress(act, true),
            What::Sever { a, b } => self.sever(a, b),
            What::Join { node, via } => {
                let now = self.local(node);
                let seeds = via.iter().map(|seed| name_of(seed).to_string()).collect();
                if let Some(process) = &mut self.nodes[node].process
                    && !process.is_frozen()
                {
                    process.cluster.mesh.join(now, seeds);
                    self.settle(node);
                }
            }
            What::Tags { node, value } => {
                let tags = BTreeMap::from([("value".to_owned(), value.to_string())]);
                if let Some(process) = &mut self.nodes[node].process
                    && !process.is_frozen()
                {
                    let fits = process.cluster.swim.set_tags(tags).is_ok();
                    if !fits {
                        self.violate(node, "small tags do not fit");
                    }
                    self.settle(node);
                }
            }
            What::Emit { node, count, bytes } => {
                if self.process(node).is_some_and(|p| !p.is_frozen()) {
                    for _ in 0..count {
                        self.emit(node, bytes as usize);
                    }
                    self.settle(node);
                }
            }
            What::ForceLeave { by, node } => {
                let name = name_of(node);
                if let Some(process) = &mut self.nodes[by].process
                    && !process.is_frozen()
                {
                    if process.cluster.swim.force_leave(&name).is_ok() {
                        self.tally.count("forced_leaves_asked");
                    }
                    self.settle(by);
                }
            }
            What::Hostile(_) => {
                self.conditions.begin(act, &what);
                self.on_hostile(act);
            }
            What::Block { .. }
            | What::Clog { .. }
            | What::Loss { .. }
            | What::Delay { .. }
            | What::Duplicate { .. }
            | What::Reorder { .. }
            | What::Corrupt { .. }
            | What::Full { .. }
            | What::Unsigned { .. }
            | What::NoNames => self.conditions.begin(act, &what),
        }
    }

    pub(super) fn end(&mut self, act: usize) {
        let what = self.script.acts[act].what.clone();
        self.say(|| format!("end   {what}"));
        self.disturb(&what, false);
        match what {
            What::Crash {
                node,
                memory,
                moved,
                ..
            } => self.start_again(node, act, memory, moved),
            What::Leave { node, memory } | What::Stop { node, memory } => {
                self.start_again(node, act, memory, false);
            }
            What::Overlap { node } => self.end_overlap(act, node),
            What::Pause { node } => self.release(node, act, true),
            What::Stall { node } => self.release(node, act, false),
            What::Stress { node, .. } | What::Busy { node, .. } => {
                self.conditions.end(act);
                self.release(node, act, true);
            }
            What::Clog { .. } => {
                for datagram in self.conditions.unclog(act) {
                    let delay = self.rng.below(2 * MS);
                    self.later(delay, Happening::Datagram(Box::new(datagram)));
                }
                self.conditions.end(act);
            }
            What::Block { .. }
            | What::Loss { .. }
            | What::Delay { .. }
            | What::Duplicate { .. }
            | What::Reorder { .. }
            | What::Corrupt { .. }
            | What::Full { .. }
            | What::Unsigned { .. }
            | What::NoNames
            | What::Hostile(_) => self.conditions.end(act),
            What::Start { .. }
            | What::Sever { .. }
            | What::Join { .. }
            | What::Tags { .. }
            | What::Emit { .. }
            | What::ForceLeave { .. } => {}
        }
    }

    pub(super) fn disturb(&mut self, what: &What, begins: bool) {
        let lasts = what.lasts();
        let now = self.now;
        for (node, state) in self.nodes.iter_mut().enumerate() {
            if what.disturbs(node) {
                state.calm_since = now;
                match begins {
                    true if lasts => state.disturbances += 1,
                    true => {}
                    false => state.disturbances -= 1,
                }
            }
        }
    }

    /// Returns when the last disturbance of a node ended, or `None` if something disturbs the node
    /// now.
    pub(crate) fn calm_since(&self, node: usize) -> Option<u64> {
        let state = &self.nodes[node];
        (state.disturbances == 0).then_some(state.calm_since)
    }

    /// Returns whether nothing has disturbed a node for some seconds. Its own leave does not count.
    pub(crate) fn is_calm_but_for_leave(&self, node: usize) -> bool {
        let is_leave = |what: &What| matches!(what, What::Leave { .. });
        self.disturbed_until(node, is_leave) < self.now.saturating_sub(6 * SEC)
    }

    /// Returns when the last disturbance of a node ends or has ended. This is `u64::MAX` if an act
    /// disturbs the node for ever. Acts for which `harmless` returns `true` do not count.
    pub(crate) fn disturbed_until(&self, node: usize, harmless: fn(&What) -> bool) -> u64 {
        // An overlap disturbs both processes: the members talk to only one of them.
        let node = self.identity(node);
        let acts = self.script.acts.iter().filter(|act| {
            act.what.disturbs(node) && !harmless(&act.what) && act.at_ms * MS <= self.now
        });
        let ends = acts.map(|act| match act.until_ms {
            _ if !act.what.lasts() => act.at_ms * MS,
            Some(until) => until * MS,
            None => u64::MAX,
        });
        ends.max().unwrap_or(0)
    }

    pub(super) fn start_again(&mut self, node: usize, act: usize, memory: Memory, moved: bool) {
        if self.nodes[node].ended_by != Some(act) {
            return;
        }
        // The old process may still be leaving. It is then killed, as an impatient operator would
        // do.
        self.vanish(node);
        let via = self.nodes[node].via.clone();
        self.start(node, via, memory, moved);
    }

    pub(super) fn hold(&mut self, node: usize, act: usize, whole: bool) {
        if let Some(process) = &mut self.nodes[node].process {
            if whole {
                process.paused += 1;
            } else {
                process.stalled += 1;
            }
            let life = process.life;
            self.conditions.hold(act, node, life);
        }
    }

    pub(super) fn release(&mut self, node: usize, act: usize, whole: bool) {
        // Does nothing if the node has restarted since the act began. The act paused only the
        // previous process, so the new process is already running.
        let held = self.conditions.let_go(act);
        if held.is_none() || held.map(|(_, life)| life) != self.life(node) {
            return;
        }
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if whole {
            process.paused -= 1;
        } else {
            process.stalled -= 1;
        }
        if process.is_frozen() {
            return;
        }
        let backlog = std::mem::take(&mut process.backlog);
        process.backlog_datagrams = 0;
        // The peers kept sending while this process was stopped. So its connections must not end
        // because of silence.
        let open: Vec<_> = process.open.iter().copied().collect();
        for (conn, end) in open {
            if self.conns[conn].ends[1 - end].phase != Phase::Over {
                self.conns[conn].ends[end].heard_at = self.now;
            }
        }
        let (datagrams, others): (Vec<_>, Vec<_>) = backlog
            .into_iter()
            .partition(|happening| matches!(happening, Happening::Datagram(_)));
        for happening in datagrams.into_iter().chain(others) {
            self.happen(happening);
        }
        self.on_timer_due(node);
    }

    pub(super) fn on_stress(&mut self, act: usize, still: bool) {
        let (node, still_ms, run_ms) = match self.script.acts[act].what {
            What::Stress {
                node,
                still_ms,
                run_ms,
            } => (node, still_ms, run_ms),
            What::Busy { node, still_ms } => (node, still_ms, BUSY_RUN_MS),
            _ => return,
        };
        if self.script.acts[act]
            .until_ms
            .is_some_and(|until| self.now >= until * MS)
        {
            return;
        }
        if still {
            self.hold(node, act, true);
            self.later(still_ms * MS, Happening::Stress { act, still: false });
        } else {
            self.release(node, act, true);
            self.later(run_ms * MS, Happening::Stress { act, still: true });
        }
    }

    /// Breaks all connections between two nodes. The two ends notice this at different times.
    pub(super) fn sever(&mut self, a: usize, b: usize) {
        let Some(process) = self.process(a) else {
            return;
        };
        let between: Vec<usize> = process
            .open
            .iter()
            .filter(|(conn, end)| self.conns[*conn].ends[1 - end].node == b)
            .map(|(conn, _)| *conn)
            .collect();
        for conn in between {
            for end in 0..2 {
                if self.conns[conn].ends[end].phase == Phase::Up {
                    self.tally.fault("sever");
                    let delay = self.rng.below(200 * MS);
                    let reason = Box::new(CloseReason::Transport {
                        code: 1,
                        by_peer: false,
                    });
                    self.later(delay, Happening::Down { conn, end, reason });
                }
            }
        }
    }
}
