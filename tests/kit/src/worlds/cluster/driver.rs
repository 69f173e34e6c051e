//! Does for a simulated node what the reactor does for a real one: runs its timers, and carries out
//! its actions.

use std::time::{Duration, Instant};

use nodosum::{
    NodeId,
    unversioned::{
        cluster::{self, Action},
        membership::{self, ForcedLeave},
        mesh,
        wire::record::Record,
    },
};

use crate::worlds::random::Draw as _;

use super::{
    connections::Payload,
    event::Event,
    node::{Stage, name_of},
    simulation::Simulation,
    trace::Step,
};
use crate::sim::network::below;

/// A node that has more outputs for one input never comes to rest.
const MAX_OUTPUTS: u32 = 1_000_000;

/// The longest time that the look-up of a name takes.
const MAX_LOOKUP: Duration = Duration::from_millis(20);

/// How long a replaced connection needs to finish its work.
const DRAIN: Duration = Duration::from_secs(1);

impl Simulation {
    /// Carries out all that a node asks for, and checks the rules. This must follow each input of a
    /// node.
    pub(super) fn settle(&mut self, node: usize) {
        let now = self.local_now(node);
        let mut outputs = 0;
        while self.handle_next_output(node, now) {
            outputs += 1;
            if outputs > MAX_OUTPUTS {
                self.violate(node, "does not come to rest after one input");
                return;
            }
        }

        self.log_roll(node);
        self.check_step(node);
        self.exit_if_left(node);
        self.arm_timer(node);
    }

    /// Returns false if the node has no output.
    fn handle_next_output(&mut self, node: usize, now: Instant) -> bool {
        let Some(process) = self.process_mut(node) else {
            return false;
        };
        process.cluster.pass_on(now);
        let changed = process.observer.members.read_changes(&mut process.cluster);
        process.state.review(now, &mut process.cluster, &changed);

        if let Some(action) = process.cluster.poll_action() {
            self.on_action(node, action);
        } else if let Some(event) = process.cluster.poll_event() {
            self.on_report(node, &event);
        } else if let Some(transmit) = process.cluster.swim.poll_transmit() {
            self.on_transmit(node, transmit);
        } else {
            return self.send_state(node);
        }
        true
    }

    fn exit_if_left(&mut self, node: usize) {
        if let Some(process) = self.process(node)
            && process.stage == Stage::Leaving
            && process.cluster.has_left()
        {
            self.tally.count("leaves_over");
            self.begin_exit(node);
        }
    }

    // ---- timers

    fn arm_timer(&mut self, node: usize) {
        let drift = self.nodes[node].drift;
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.is_frozen() {
            return;
        }
        let deadlines = [
            process.cluster.poll_timeout(),
            process.state.core.poll_timeout(),
        ];
        let Some(deadline) = deadlines.into_iter().flatten().min() else {
            return;
        };

        let at = drift
            .to_true(self.clock.time_of(deadline))
            .max(self.clock.now());
        if process.timer_at.is_none_or(|armed| at < armed) {
            process.timer_at = Some(at);
            self.clock.schedule_at(at, Event::Timer(node));
        }
    }

    pub(super) fn on_timer(&mut self, node: usize) {
        if let Some(process) = &mut self.nodes[node].process
            && process.timer_at == Some(self.clock.now())
        {
            process.timer_at = None;
            self.run_timers(node);
        }
    }

    pub(super) fn run_timers(&mut self, node: usize) {
        let now = self.local_now(node);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        if process.cluster.poll_timeout().is_some_and(|due| due <= now) {
            if let Some(due) = process.cluster.swim.poll_timeout()
                && due <= now
            {
                process.observer.load.on_timers(self.clock.now(), now, due);
            }
            process.cluster.handle_timeout(now);
        }
        self.settle(node);
    }

    // ---- actions

    fn on_action(&mut self, node: usize, action: Action) {
        match action {
            Action::Sign(record) => self.sign(node, record),
            Action::SignForcedLeave(forced) => self.sign_forced_leave(node, forced),
            Action::Mesh(action) => self.on_mesh_action(node, action),
            Action::Tell { connection, frames } => {
                self.send_message(node, connection, Payload::Frames(frames))
            }
            Action::SendSync {
                connection,
                kind,
                entries,
            } => self.send_sync(node, connection, kind, entries),
            Action::Ping { connection } => {
                if let Some(end) = self.established_end(node, connection) {
                    self.ping(end);
                }
            }
            Action::SaveRoster => self.save_roster(node),
        }
    }

    fn on_mesh_action(&mut self, node: usize, action: mesh::Action) {
        if let Some(process) = &mut self.nodes[node].process {
            process.observer.mesh.note(self.clock.now(), &action);
        }

        match action {
            mesh::Action::Resolve { seed } => self.resolve(node, seed),
            mesh::Action::Dial {
                connection,
                node: expected,
                addr,
                ..
            } => {
                if expected.is_some() {
                    self.tally.count("dials_of_members");
                }
                self.dial(node, connection, expected, addr);
            }
            mesh::Action::Use { connection } => self.send_message(node, connection, Payload::Use),
            mesh::Action::Drain { connection } => {
                self.tally.count("drains");
                if let Some(end) = self.end_of(node, connection) {
                    self.clock.schedule_after(DRAIN, Event::Drained(end));
                }
            }
            mesh::Action::Close { connection, code } => {
                if let Some(end) = self.end_of(node, connection) {
                    self.close(end, code);
                }
            }
            mesh::Action::MakeRoom => self.evict_oldest_link(node),
        }
    }

    fn evict_oldest_link(&mut self, node: usize) {
        self.tally.count("connections_ended_for_others");
        let now = self.local_now(node);
        let Some(cluster) = self.cluster_mut(node) else {
            return;
        };

        let oldest = cluster.mesh.spare().next();
        if let Some(link) = oldest {
            cluster.evict_link(now, link);
        }
    }

    fn sign(&mut self, node: usize, record: Record) {
        let now = self.local_now(node);
        self.trace.note(
            Step::Sign,
            node,
            &[record.incarnation, u64::from(record.left)],
        );

        if self.conditions.fails_to_sign(node) {
            self.tally.fault("unsigned");
            if let Some(cluster) = self.cluster_mut(node) {
                cluster.swim.handle_sign_failed(now);
            }
            return;
        }

        if let Err(why) = self.truth.on_signed(node, &record) {
            self.violate(node, &why);
        }
        let signed = self.registry.sign(record);
        if let Some(cluster) = self.cluster_mut(node) {
            cluster.handle_signed(now, signed);
        }
    }

    fn sign_forced_leave(&mut self, node: usize, mut forced: ForcedLeave) {
        forced.signature = self.registry.sign_forced(&forced);
        self.trace
            .note(Step::SignForcedLeave, node, &[forced.incarnation]);
        self.truth.on_forced(&forced);

        let now = self.local_now(node);
        if let Some(cluster) = self.cluster_mut(node) {
            cluster.swim.handle_forced_leave(now, forced);
        }
    }

    fn resolve(&mut self, node: usize, seed: String) {
        let Some(life) = self.life(node) else {
            return;
        };
        let delay = below(&mut self.rng, MAX_LOOKUP);
        let seed = seed.into_boxed_str();
        self.clock
            .schedule_after(delay, Event::Resolved { node, life, seed });
    }

    /// A seed is the name of a node, or several names with `|` between them. Then one of them is
    /// found.
    pub(super) fn on_resolved(&mut self, node: usize, life: u32, seed: &str) {
        if self.life(node) != Some(life) {
            return;
        }
        let names: Vec<&str> = seed.split('|').collect();
        let name = self.rng.pick(&names).parse::<NodeId>();

        let result = if self.conditions.fails_to_resolve() {
            self.tally.fault("no_names");
            Err("no name service".to_owned())
        } else if let Ok(name) = name
            && let Some(found) = self.node_named(&name)
        {
            Ok(vec![self.nodes[found].address.quic()])
        } else {
            Err("no such name".to_owned())
        };

        let now = self.local_now(node);
        if let Some(cluster) = self.cluster_mut(node) {
            cluster.mesh.handle_resolved(now, seed, result);
        }
        self.settle(node);
    }

    // ---- what a node reports to its application

    fn on_report(&mut self, node: usize, event: &cluster::Event) {
        self.log(|| format!("{} {event:?}", name_of(node)));
        self.trace
            .note(Step::Report, node, &[self.clock.now().as_nanos() as u64]);
        self.trace.note_bytes(format!("{event:?}").as_bytes());
        self.tally.transition(transition_name(event));

        if *event == cluster::Event::Started && self.is_founder(node) {
            self.ensure_key(node);
        }
        self.check_report(node, event);
    }

    /// Returns whether a node is its own first seed, or has no seeds.
    fn is_founder(&self, node: usize) -> bool {
        self.cluster(node).is_some_and(|cluster| {
            cluster
                .mesh
                .seeds()
                .next()
                .is_none_or(|seed| seed.is_this_node())
        })
    }
}

/// Returns the name under which an event is counted.
fn transition_name(event: &cluster::Event) -> &'static str {
    match event {
        cluster::Event::Started => "started",
        cluster::Event::Met { .. } => "met",
        cluster::Event::GuestLost { .. } => "guest_lost",

        cluster::Event::Member(event) => match event {
            membership::Event::Up { .. } => "up",
            membership::Event::Suspect { .. } => "suspect",
            membership::Event::Alive { .. } => "refuted",
            membership::Event::Dead { .. } => "dead",
            membership::Event::Left { by: None, .. } => "left",
            membership::Event::Left { by: Some(_), .. } => "forced_out",
            membership::Event::Updated { .. } => "updated",
            membership::Event::Forgotten { .. } => "forgotten",
            membership::Event::NameConflict { .. } => "name_conflict",
            membership::Event::AddressConflict { .. } => "address_conflict",
            membership::Event::User(_) => "user_event",
        },

        cluster::Event::Peer(event) => match event {
            mesh::Event::Connected { .. } => "connected",
            mesh::Event::Replaced { .. } => "replaced",
            mesh::Event::Unannounced { .. } => "unannounced",
            mesh::Event::Disconnected { .. } => "disconnected",
            mesh::Event::SeedReached { .. } => "seed_reached",
            mesh::Event::SeedFailed { .. } => "seed_failed",
            mesh::Event::JoinRoundOver { .. } => "join_round_over",
            mesh::Event::Alone { .. } => "alone",
            mesh::Event::SupersededBoot { .. } => "superseded_boot",
        },
    }
}
