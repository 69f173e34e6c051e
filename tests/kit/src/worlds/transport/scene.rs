//! The nodes of a run, what they report, and the rules that hold at every moment.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use nodosum::{
    EventKind, Events, Node, Ready, ca::CertificateAuthority, unversioned::transport::Budgets,
};
use parking_lot::Mutex;

use super::{
    faults::{Fault, Kind},
    kernel::{
        network::{self, Host},
        now,
    },
    nodes::{self, LONG, name_of},
    process::count,
    setup::{HUB, Setup},
};
use crate::sim::Group;

pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Longer than a peer on the LAN may take to answer.
const SLOW_START_DELAY: Duration = Duration::from_millis(5);

/// The limit of the send queues spares 4 KiB on each stream.
const SPARED_BYTES: usize = 4 << 10;

pub(super) struct Scene {
    pub(super) setup: Setup,
    pub(super) faults: Vec<Fault>,
    /// When the programs have started.
    pub(super) began_at: Duration,
    ca: CertificateAuthority,
    members: Mutex<BTreeMap<Host, Arc<Member>>>,
}

/// One life of a node.
pub(super) struct Member {
    pub(super) host: Host,
    pub(super) node: Node,
    pub(super) budgets: Budgets,
    subscription: Events,
    pub(super) events: Mutex<Vec<EventKind>>,
    pub(super) is_stopped: AtomicBool,
}

impl Scene {
    pub(super) fn start(setup: Setup, faults: Vec<Fault>) -> Self {
        log::info!("{setup:?}");
        let mut scene = Self {
            setup,
            faults,
            began_at: Duration::ZERO,
            ca: nodes::new_ca(),
            members: Mutex::default(),
        };

        scene.start_member(HUB);
        for peer in scene.setup.peers() {
            let mut path = scene.setup.path_to(peer);
            if scene.setup.starts_slowly {
                path.delay = path.delay.max(SLOW_START_DELAY);
            }
            network::change_both(HUB, peer, |link| *link = path);
            scene.start_member(peer);
        }

        let members = scene.members();
        for member in &members {
            count(Group::Counts, "nodes");
            member
                .node
                .wait_ready(Ready::Members(members.len()), LONG)
                .unwrap();
        }
        for peer in scene.setup.peers() {
            network::change_both(HUB, peer, |link| *link = scene.setup.path_to(peer));
        }
        scene.began_at = now();
        scene
    }

    fn start_member(&self, host: Host) {
        let config = self.setup.config();
        let budgets = config.budgets.clone();
        let builder =
            nodes::builder(&self.ca, host, HUB, config).max_connections(self.setup.max_connections);
        let member = Member {
            host,
            budgets,
            subscription: builder.events(),
            node: builder.start().unwrap(),
            events: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        };
        let _earlier = self.members.lock().insert(host, Arc::new(member));
    }

    pub(super) fn restart(&self, fault: &Fault) {
        let member = self.member(fault.peer);
        if member.is_stopped.swap(true, Relaxed) {
            return;
        }

        if fault.kind == Kind::Crash {
            member.node.abort();
        } else {
            let _ = member.node.shutdown(Duration::from_secs(3));
        }
        thread::sleep(fault.duration);
        self.start_member(fault.peer);
    }

    pub(super) fn member(&self, host: Host) -> Arc<Member> {
        Arc::clone(&self.members.lock()[&host])
    }

    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().values().cloned().collect()
    }

    pub(super) fn faults_of(&self, peer: Host) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |it| it.peer == peer)
    }

    /// Returns true if some fault of the run excuses a broken connection between the hub and
    /// `peer`.
    pub(super) fn may_disconnect(&self, peer: Host) -> bool {
        self.faults_of(peer).any(|it| it.kind.may_disconnect())
    }

    pub(super) fn watch_until(&self, mut is_done: impl FnMut() -> bool) {
        let deadline = now() + 3 * LONG;
        loop {
            for member in self.members() {
                member.check_send_queues();
                while let Ok(event) = member.subscription.receiver().try_recv() {
                    log::info!("n{}: {:?}", member.host, event.kind);
                    self.check_event(member.host, &event.kind);
                    member.events.lock().push(event.kind);
                }
            }

            if is_done() {
                return;
            }
            assert!(now() < deadline, "a program never ends");
            thread::sleep(WATCH_INTERVAL);
        }
    }

    fn check_event(&self, host: Host, event: &EventKind) {
        let (EventKind::Disconnected {
            node,
            unacknowledged: 1..,
            ..
        }
        | EventKind::Unacknowledged { node, .. }
        | EventKind::MessagesMissed { node, .. }
        | EventKind::StreamsLost { node, .. }) = event
        else {
            return;
        };

        // The verdicts of a node that is cut off can reach any member.
        let is_about_verdict = event
            .reason()
            .is_some_and(|it| it.contains("considered this node dead"));
        let has_cause = self
            .setup
            .peers()
            .filter(|peer| is_about_verdict || *peer == host || name_of(*peer) == *node)
            .any(|peer| self.may_disconnect(peer));
        assert!(
            has_cause,
            "a loss is reported without a fault: n{host} has {event:?}"
        );
    }
}

impl Member {
    fn check_send_queues(&self) {
        let used = self.budgets.queued.used();
        let limit = self.budgets.queued.limit();
        if used > limit / 4 {
            count(Group::Faults, "send queues shrink");
        }

        if used > limit {
            let streams: u64 = self.node.connections().iter().map(|it| it.streams).sum();
            let allowed = limit + SPARED_BYTES * streams as usize;
            // Streams may have ended while they were counted.
            let used = used.min(self.budgets.queued.used());
            assert!(
                used <= allowed,
                "send queues exceed their limit: n{} holds {used} of {allowed} bytes",
                self.host
            );
        }
    }
}
