//! The nodes of a healthy cluster, and what they must never report.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{
    App, EventKind, Events, Node, ProblemKind, Ready,
    unversioned::{Rng, transport::Config},
};

use crate::{
    sim::Group,
    worlds::{
        random::Draw as _,
        transport::{
            kernel::{
                network::{self, Host},
                now,
            },
            nodes::{self, LONG},
            process::count,
        },
    },
};

pub(super) const QUERY: &str = "echo";

/// These are the first members.
const VOTERS: [&str; 3] = ["n0", "n1", "n2"];

const NO_LIMIT: usize = 256;

/// Longer than a connection that has lost against another one may linger.
const AFTERMATH: Duration = Duration::from_secs(3);

const MIN_WATCH_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    /// That of the longest path.
    pub(super) round_trip: Duration,
    /// The number of messages that calls have accepted.
    pub(super) sent: AtomicUsize,
    is_full_mesh: bool,
}

pub(super) struct Member {
    pub(super) node: Node,
    pub(super) app: App,
    max_connections: usize,
    events: Events,
}

impl Cluster {
    pub(super) fn start(rng: &mut Rng) -> Self {
        let size: Host = rng.pick(&[5, 6, 7, 8]);
        let (kind, limits) = rng.pick(&[
            ("full mesh", &[NO_LIMIT][..]),
            ("one limit", &[3]),
            ("one limit", &[3]),
            ("one limit", &[4]),
            ("mixed limits", &[3, 4, 6]),
            ("mixed limits", &[3, 3, NO_LIMIT]),
            ("mixed limits", &[3, NO_LIMIT]),
        ]);
        count(Group::Counts, kind);

        let round_trip = Duration::from_millis(rng.pick(&[1, 10, 40, 100, 200, 300, 300]));
        let shortest = round_trip / rng.pick(&[1, 1, 4]);
        for one in 0..size {
            for other in 0..one {
                let delay = rng.between(shortest, round_trip) / 2;
                network::change_both(one, other, |link| link.delay = delay);
            }
        }

        let ca = nodes::new_ca();
        let mut started = Vec::new();
        for host in 0..size {
            let limit = rng.pick(limits);
            log::info!("n{host} has max_connections {limit}");
            count(Group::Counts, "nodes");
            let builder = nodes::builder(&ca, host, 0, Config::default())
                .max_connections(limit)
                .voters(VOTERS);
            let app = builder.register("test").unwrap();
            let node = builder.start().unwrap();
            serve(&node, &app);
            started.push((node, app, limit));
        }

        // The voters take longer than a node with a high limit waits for its first connections.
        for (node, ..) in &started {
            node.wait_ready(Ready::Members(size.into()), LONG).unwrap();
            node.wait_voting(LONG).unwrap();
        }
        log::info!("the cluster has started, with round trips of {shortest:?} to {round_trip:?}");

        let members = started.into_iter().map(|(node, app, limit)| Member {
            max_connections: limit,
            events: node.events(),
            node,
            app,
        });
        Self {
            members: members.collect(),
            round_trip,
            sent: AtomicUsize::new(0),
            is_full_mesh: limits == [NO_LIMIT],
        }
    }

    /// Returns true if a voter may evict a connection that `member` wants to keep. It then seems
    /// unreachable for a moment, which `docs/LEASES.md` names as a limit.
    pub(super) fn has_voter_with_lower_limit(&self, member: &Member) -> bool {
        let voters = &self.members[..VOTERS.len()];
        voters
            .iter()
            .any(|it| it.max_connections < member.max_connections)
    }

    /// Returns another member than `from`. If possible, a call to it needs a dial.
    pub(super) fn draw_unconnected(&self, from: usize, rng: &mut Rng) -> usize {
        let peers = self.members[from].node.peers();
        let others = (0..self.members.len()).filter(|it| *it != from);
        let (connected, unconnected): (Vec<usize>, Vec<usize>) = others.partition(|it| {
            let id = self.members[*it].node.id();
            peers.iter().any(|peer| peer.node == *id)
        });

        if unconnected.is_empty() {
            return rng.pick(&connected);
        }
        rng.pick(&unconnected)
    }

    pub(super) fn watch_until(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            thread::sleep(MIN_WATCH_INTERVAL.max(self.round_trip / 2));
            for member in &self.members {
                self.check_reports(member);
            }
        }
    }

    fn check_reports(&self, member: &Member) {
        let id = member.node.id();
        while let Ok(event) = member.events.receiver().try_recv() {
            log::info!("{id}: {:?}", event.kind);
            assert!(
                self.may_report(&event.kind),
                "a healthy node reports an event: {id} has {:?}",
                event.kind
            );
        }

        for problem in member.node.problems() {
            assert!(
                problem.kind != ProblemKind::PeerDown,
                "a healthy node reports a problem: {id} says that {problem}"
            );
        }
    }

    fn may_report(&self, event: &EventKind) -> bool {
        match event {
            EventKind::Connected { .. }
            | EventKind::Disconnected {
                unacknowledged: 0, ..
            } => !self.is_full_mesh,
            EventKind::UserEvent { .. } | EventKind::MemberUpdated { .. } => true,
            _ => false,
        }
    }

    pub(super) fn check_aftermath(&self) {
        let end = now() + AFTERMATH;
        self.watch_until(|| now() >= end);

        let received: usize = self.members.iter().map(|it| it.app.messages().len()).sum();
        assert_eq!(received, self.sent.load(Relaxed), "messages that arrived");

        for member in &self.members {
            for closed in member.node.closed_connections() {
                count(Group::Transitions, closed.kind);
            }
        }
    }
}

/// Echoes requests, queries and streams. Messages stay in the inbox.
fn serve(node: &Node, app: &App) {
    app.on_request(1, |request| Ok(request.payload.to_vec()))
        .unwrap();
    node.on_query(QUERY, |query| Some(query.payload.clone()))
        .unwrap();

    let streams = app.streams().clone();
    thread::spawn(move || {
        for stream in streams {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream).unwrap());
        }
    });
}
