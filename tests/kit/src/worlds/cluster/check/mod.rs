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
//!    a suspicion is over. The minimum is shorter if the member's port was closed. It must ping a
//!    suspect soon, and each suspicion must end in time. Two undisturbed nodes may never declare
//!    each other dead, whatever others say and however busy their hosts are.
//! 4. A member counts as left only if it said so itself, or if another member forced it out after
//!    its death, or if its name has been that of a guest. A dead or left member may return only
//!    with a higher incarnation. This does not apply if the node has forgotten the member.
//! 5. A process signs at most one record for each incarnation.
//! 6. No node is connected to itself, or to a node with an unexpected name. `Connected` and
//!    `Disconnected` alternate.
//! 7. Events about a member begin with `Up` and end with `Dead` or `Left`. In between, `Suspect`
//!    and `Alive` alternate. The events must agree with the node's view.
//! 8. `Started` comes only once. A stopping node dials nobody. If a node dials a peer that is not
//!    alive in its member list, and the peer answers, the node soon exchanges member lists with
//!    somebody. Connected members confirm a leave in time.
//! 9. The number of waiting messages, dials and datagrams is limited. A node reports each event of
//!    an application only once and unchanged. It reports no events of a sender's earlier processes.
//! 10. If a node's host is short of CPU time, the node dials few peers at the same time, and pings
//!     rarely.
//! 11. All of this is also true while attackers send whatever they can.
//!
//! `mesh`, `completeness`, `progress` and `guests` have further rules of their own. A guest judges
//! nobody, so `guests` replaces the rules 2 to 4 for what it lists.

mod completeness;
mod guests;
mod load;
mod members;
mod mesh;
mod peers;
mod progress;
mod suspicions;
mod truth;
mod user_events;

use std::{collections::BTreeSet, time::Duration};

pub(super) use completeness::Expectations;
pub(super) use guests::listed_guests;
use load::Load;
use members::Members;
use mesh::MeshHistory;
use nodosum::{
    NodeId,
    unversioned::{
        cluster::Event,
        membership::{self, Transmit},
    },
};
pub(super) use peers::OwedSync;
use peers::Peers;
use progress::Progress;
pub(super) use truth::Truth;
use user_events::UserEvents;
pub(super) use user_events::{EventId, MAX_EVENTS_WAITING};

use super::{node::Process, simulation::Simulation};

/// In clusters up to this size, the member list is compared with the events after every step. In
/// larger ones, that happens only after events, and with the periodic checks.
const ALWAYS_COMPARED: usize = 8;

/// The time between the checks that are too expensive for every step.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The error says how a rule was broken.
pub(super) type Verdict = Result<(), String>;

/// What the rules must remember about one process.
pub(crate) struct Observer {
    pub(crate) has_started: bool,
    pub(crate) members: Members,
    pub(crate) peers: Peers,
    pub(crate) load: Load,
    pub(crate) user_events: UserEvents,
    pub(crate) mesh: MeshHistory,
    /// The guests that the node has reported as up, and not yet as forgotten.
    guests: BTreeSet<NodeId>,
    progress: Progress,
    next_periodic_check: Duration,
}

impl Observer {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            has_started: false,
            members: Members::new(),
            peers: Peers::default(),
            load: Load::new(now),
            user_events: UserEvents::default(),
            mesh: MeshHistory::default(),
            guests: BTreeSet::new(),
            progress: Progress::default(),
            next_periodic_check: now + CHECK_INTERVAL,
        }
    }
}

impl Simulation {
    /// Checks an event that a node reports.
    pub(super) fn check_report(&mut self, node: usize, event: &Event) {
        let verdict = match event {
            Event::Member(membership::Event::User(event)) => self.check_user_event(node, event),
            Event::Member(event) => self.check_member_event(node, event),
            Event::Peer(event) => self.check_peer_event(node, event),
            Event::Met { node: peer } => self.check_meeting(node, peer),
            Event::GuestLost { .. } => Ok(()),
            Event::Started => self.check_start(node),
        };
        if let Err(why) = verdict.and_then(|()| self.check_guest_event(node, event)) {
            self.violate(node, &why);
        }
        self.note_guest_event(node, event);

        self.adapt_expectations(node, event);
        if let Event::Member(membership::Event::Up { node: member }) = event {
            self.observed_mut(node).observer.progress.end_doubt(member);
        }
    }

    fn check_start(&mut self, node: usize) -> Verdict {
        let observer = &mut self.observed_mut(node).observer;
        if observer.has_started {
            return Err("started twice".to_owned());
        }
        observer.has_started = true;
        Ok(())
    }

    /// Checks a datagram that a node wants to send.
    pub(super) fn check_transmit(&mut self, node: usize, transmit: &Transmit) -> Verdict {
        let limit = self.config.swim.max_payload_bytes;
        if transmit.payload.len() > limit {
            return Err(format!("a datagram of {} bytes", transmit.payload.len()));
        }

        if self.has_guests {
            self.check_gossip_for_guests(node, transmit)?;
        }

        let now = self.now();
        let Process {
            cluster, observer, ..
        } = self.observed_mut(node);
        observer.load.on_transmit();
        observer.members.on_transmit(now, transmit);
        observer
            .user_events
            .check_share(transmit, cluster.swim.pending_events(), limit)
    }

    /// Checks a node that has handled an input, and has come to rest.
    pub(super) fn check_step(&mut self, node: usize) {
        if self.has_failed() || self.process(node).is_none() {
            return;
        }
        if let Err(why) = self.check_rules(node) {
            self.violate(node, &why);
        }
    }

    fn check_rules(&mut self, node: usize) -> Verdict {
        self.check_rates(node)?;

        let now = self.now();
        let is_small = self.nodes.len() <= ALWAYS_COMPARED;
        let Process {
            cluster, observer, ..
        } = self.observed_mut(node);
        let is_due = now >= observer.next_periodic_check;
        if is_small || is_due || observer.members.has_new_reports() {
            observer.members.compare_with(cluster)?;
        }
        observer.members.on_step(cluster);
        observer.user_events.on_step(cluster);

        if is_due {
            observer.next_periodic_check = now + CHECK_INTERVAL;
            self.check_queues(node)?;
            if !self.runs_as_guest(node) {
                self.check_suspicions(node)?;
            }
            self.check_mesh(node)?;
            self.check_progress(node)?;
        }
        if self.has_guests {
            self.check_guests(node)?;
        }
        self.check_kept(node)?;
        self.check_view(node)
    }

    /// Returns the process of a node that is being checked.
    fn observed(&self, node: usize) -> &Process {
        self.process(node).expect("only a process is checked")
    }

    fn observed_mut(&mut self, node: usize) -> &mut Process {
        self.process_mut(node).expect("only a process is checked")
    }

    /// Returns whether a node has a process that was started before `time`, and is no attacker.
    fn is_honest_since(&self, node: usize, time: Duration) -> bool {
        !self.nodes[node].is_hostile
            && self
                .process(node)
                .is_some_and(|process| process.started_at < time)
    }
}
