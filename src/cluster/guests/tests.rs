//! Transcripts of one node, `n1`, as a member with guests, and as a guest.
//! `tests/kit/src/worlds/cluster` has the rules for whole clusters.

use std::time::Duration;

use super::*;
use crate::{
    cluster::{
        SyncKind,
        push::FLUSH_TIMEOUT,
        tests::{addr, event, first_of_two, name, record},
    },
    membership::{self, FailureSign, SyncEntry},
    mesh,
    observe::rows::{MemberStatus, Side},
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Known},
    },
};

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

fn member(number: u8) -> Arc<VerifiedRecord> {
    record(number, 1, number)
}

fn guest(number: u8, boot: u8) -> Arc<VerifiedRecord> {
    let mut guest = VerifiedRecord::clone(&record(number, 1, boot));
    guest.record.guest = true;
    Arc::new(guest)
}

fn entry(record: Arc<VerifiedRecord>, status: MemberStatus) -> SyncEntry {
    SyncEntry {
        record,
        status,
        gone_for: Duration::ZERO,
        forced: None,
    }
}

struct Transcript {
    cluster: Cluster,
    now: Instant,
    actions: Vec<Action>,
    events: Vec<Event>,
}

impl Transcript {
    fn new(me: Arc<VerifiedRecord>, max_connections: usize) -> Self {
        let (_, now) = first_of_two();
        let swim = membership::Config {
            max_connections,
            ..membership::Config::lan()
        };
        let mesh = mesh::Config {
            max_connections,
            ..mesh::Config::default()
        };
        let mut cluster = Cluster::new(swim, mesh, me, 7, now);
        cluster.start(now, Vec::new());

        Self {
            cluster,
            now,
            actions: Vec::new(),
            events: Vec::new(),
        }
    }

    fn of_member() -> Self {
        Self::new(member(1), 256)
    }

    /// Collects the output of the node, and signs its records.
    fn settle(&mut self) {
        loop {
            self.cluster.pass_on(self.now);
            while self.cluster.poll_changed().is_some() {}
            if let Some(event) = self.cluster.poll_event() {
                self.events.push(event);
                continue;
            }

            match self.cluster.poll_action() {
                Some(Action::Sign(record)) => {
                    let signed = VerifiedRecord {
                        record,
                        ..VerifiedRecord::clone(self.cluster.swim.me())
                    };
                    self.cluster.handle_signed(self.now, Arc::new(signed));
                }
                Some(action) => self.actions.push(action),
                None => return,
            }
        }
    }

    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += TICK;
            self.cluster.handle_timeout(self.now);
            self.settle();
        }
    }

    fn accept(&mut self, peer: Arc<VerifiedRecord>) -> ConnectionId {
        let connection = self.cluster.mesh.allocate();
        self.establish(connection, Side::Accepted, peer);
        connection
    }

    fn establish(&mut self, connection: ConnectionId, side: Side, peer: Arc<VerifiedRecord>) {
        let own = &peer.record;
        self.cluster.handle_up(
            self.now,
            connection,
            &own.node,
            own.boot,
            side,
            own.quic_addr,
            false,
        );
        self.cluster.handle_record(self.now, connection, peer);
        self.settle();
    }

    fn lose(&mut self, connection: ConnectionId, reason: &CloseReason) {
        self.cluster.handle_down(self.now, connection, reason);
        self.settle();
    }

    fn hear(&mut self, connection: ConnectionId, entries: Vec<SyncEntry>) {
        self.cluster.handle_entries(self.now, connection, entries);
        self.cluster.handle_sync_response(self.now, connection);
        self.settle();
    }

    /// Returns the kinds of the events about peers and members since the last call.
    fn take_events(&mut self) -> Vec<&'static str> {
        self.events
            .drain(..)
            .filter_map(|event| match event {
                Event::GuestLost { .. } => Some("lost"),
                Event::Member(membership::Event::Up { .. }) => Some("up"),
                Event::Member(membership::Event::Left { .. }) => Some("left"),
                Event::Member(membership::Event::Forgotten { .. }) => Some("forgotten"),
                Event::Peer(mesh::Event::Disconnected { .. }) => Some("disconnected"),
                _ => None,
            })
            .collect()
    }

    fn dial_of(&self, number: u8) -> Option<ConnectionId> {
        self.actions.iter().rev().find_map(|action| match action {
            Action::Mesh(mesh::Action::Dial {
                connection,
                addr: dialled,
                ..
            }) if *dialled == addr(number) => Some(*connection),
            _ => None,
        })
    }

    fn frames_on(&self, wanted: ConnectionId) -> impl Iterator<Item = &Control> {
        self.actions
            .iter()
            .filter_map(move |action| match action {
                Action::Tell { connection, frames } if *connection == wanted => Some(frames),
                _ => None,
            })
            .flatten()
    }

    fn confirm_pushes(&mut self, connection: ConnectionId) {
        let answer = Control::ProbeAck(membership::RESERVED_SEQ);
        self.cluster.handle_frame(self.now, connection, answer);
        self.settle();
    }

    fn has_closed(&self, connection: ConnectionId) -> bool {
        let code = CloseCode::Overloaded;
        let close = Action::Mesh(mesh::Action::Close { connection, code });
        self.actions.contains(&close)
    }

    fn has_given_up(&self, connection: ConnectionId) -> bool {
        self.actions.contains(&Action::GiveUp { connection })
    }

    fn has_left(&self) -> bool {
        self.cluster.swim.me().record.left
    }
}

#[test]
fn a_guest_is_forgotten_before_it_is_disconnected_however_its_link_ends() {
    let endings: [fn(&mut Cluster, Instant, ConnectionId); 3] = [
        |cluster, now, link| cluster.handle_down(now, link, &CloseReason::Idle),
        |cluster, now, link| cluster.handle_frame(now, link, Control::GivesWay(true)),
        |cluster, now, link| cluster.mesh.handle_abandoned(now, link),
    ];
    for end in endings {
        let mut node = Transcript::of_member();
        let link = node.accept(guest(2, 2));
        assert_eq!(node.take_events(), ["up"]);

        end(&mut node.cluster, node.now, link);
        node.wait(60 * SECOND);

        assert_eq!(
            node.take_events(),
            ["lost", "left", "forgotten", "disconnected"]
        );
        assert_eq!(node.cluster.mesh.known(), 0);
        assert_eq!(node.dial_of(2), None);
    }
}

#[test]
fn a_guest_that_has_said_farewell_leaves_once_and_is_not_lost() {
    let mut node = Transcript::of_member();
    let link = node.accept(guest(2, 2));
    let mut farewell = VerifiedRecord::clone(&guest(2, 2));
    farewell.record.left = true;
    farewell.record.incarnation = 2;

    node.cluster
        .handle_record(node.now, link, Arc::new(farewell));
    node.settle();
    node.lose(link, &CloseReason::Peer(CloseCode::Shutdown));

    assert!(node.frames_on(link).any(|it| *it == Control::LeaveAck(2)));
    assert_eq!(
        node.take_events(),
        ["up", "left", "forgotten", "disconnected"]
    );
}

#[test]
fn a_name_changes_its_role_whatever_its_incarnations_are() {
    let mut node = Transcript::of_member();
    node.accept(record(2, 9, 2));
    node.take_events();

    let link = node.accept(guest(2, 20));
    assert_eq!(node.take_events(), ["left", "forgotten", "up"]);
    assert_eq!(node.cluster.swim.live_count(), 1);

    // Stale gossip does not bring the member back.
    let stale = record(2, 10, 2);
    node.cluster.swim.handle_heard(node.now, &name(3), stale);
    assert!(node.cluster.swim.lists_guest(&name(2)));
    assert!(
        node.actions
            .contains(&Action::PingRarely { connection: link })
    );

    let link = node.accept(record(2, 1, 21));
    assert_eq!(node.take_events(), ["lost", "left", "forgotten", "up"]);
    assert_eq!(node.cluster.swim.live_count(), 2);
    assert!(
        !node
            .actions
            .contains(&Action::PingRarely { connection: link })
    );
}

#[test]
fn guests_have_a_limit_of_their_own_and_one_beyond_it_is_never_listed() {
    let mut node = Transcript::new(member(1), 3);
    node.accept(member(2));
    let links = [5, 6, 7].map(|number| node.accept(guest(number, number)));
    node.accept(member(3));
    assert_eq!(node.take_events(), ["up"; 5]);

    let refused = node.accept(guest(8, 8));
    assert!(node.has_closed(refused) && !links.iter().any(|it| node.has_closed(*it)));
    assert_eq!(node.take_events(), ["disconnected"]);

    node.lose(links[0], &CloseReason::Idle);
    node.accept(guest(8, 8));
    assert!(node.cluster.swim.lists_guest(&name(8)));
}

#[test]
fn a_guest_refuses_another_guest() {
    let mut node = Transcript::new(guest(1, 1), 256);
    let link = node.accept(guest(2, 2));
    assert!(node.has_closed(link) && node.cluster.swim.member(&name(2)).is_none());
}

#[test]
fn a_sync_covers_no_guest_but_its_own_ends() {
    let mut node = Transcript::of_member();
    let links = [node.accept(member(2)), node.accept(guest(3, 3))];
    node.accept(guest(4, 4));
    node.actions.clear();

    for link in links {
        node.cluster
            .handle_sync_request(node.now, link, 0, Known::default());
    }
    node.settle();

    let sent: Vec<Vec<NodeId>> = node
        .actions
        .iter()
        .filter_map(|action| match action {
            Action::SendSync {
                kind: SyncKind::Response { .. },
                entries,
                ..
            } => Some(
                entries
                    .iter()
                    .map(|it| it.record.record.node.clone())
                    .collect(),
            ),
            _ => None,
        })
        .collect();
    assert_eq!(
        sent,
        [[1, 2].map(name).to_vec(), [1, 2, 3].map(name).to_vec()]
    );
}

#[test]
fn a_member_takes_living_members_from_a_guest_but_no_verdicts() {
    let mut node = Transcript::of_member();
    node.accept(member(2));
    let link = node.accept(guest(5, 5));

    let entries = vec![
        entry(member(2), MemberStatus::Dead),
        entry(member(3), MemberStatus::Dead),
        entry(member(4), MemberStatus::Alive),
        entry(member(6), MemberStatus::Suspect),
    ];
    node.hear(link, entries);

    let statuses = [2, 3, 4, 6].map(|number| node.cluster.status(&name(number)));
    let alive = Some(MemberStatus::Alive);
    assert_eq!(statuses, [alive, None, alive, alive]);
}

#[test]
fn a_node_with_only_guests_tries_its_seeds_as_often_as_one_that_is_alone() {
    let mut node = Transcript::of_member();
    for number in 10..110 {
        node.accept(guest(number, number));
    }
    let seed = addr(2).to_string();
    node.cluster.mesh.join(node.now, vec![seed.clone()]);
    node.settle();

    for _ in 0..5 {
        node.actions.clear();
        let failure = Err("no such name".to_owned());
        node.cluster.mesh.handle_resolved(node.now, &seed, failure);
        node.wait(2 * SECOND);

        let resolve = Action::Mesh(mesh::Action::Resolve { seed: seed.clone() });
        assert!(node.actions.contains(&resolve));
    }
}

#[test]
fn a_silent_guest_is_given_up_as_late_as_a_member_would_be_dead() {
    let mut node = Transcript::of_member();
    let silent = node.accept(guest(2, 2));
    let answering = node.accept(guest(3, 3));
    for link in [silent, answering] {
        node.cluster
            .handle_doubted(node.now, link, FailureSign::Stalled);
    }

    node.wait(4 * SECOND);
    assert!(!node.has_given_up(silent));
    node.cluster.handle_answered(node.now, answering, node.now);

    node.wait(2 * SECOND);
    assert!(node.has_given_up(silent));
    node.wait(60 * SECOND);
    assert!(!node.has_given_up(answering));
}

#[test]
fn a_node_that_was_paused_gives_its_guests_time_to_answer() {
    let mut node = Transcript::of_member();
    let link = node.accept(guest(2, 2));
    node.cluster
        .handle_doubted(node.now, link, FailureSign::Stalled);

    node.now += 10 * SECOND;
    node.wait(4 * SECOND);
    assert!(!node.has_given_up(link));
    node.wait(10 * SECOND);
    assert!(node.has_given_up(link));
}

#[test]
fn a_guest_dials_a_member_again_that_has_evicted_it() {
    let mut node = Transcript::new(guest(1, 1), 3);
    let link = node.accept(member(2));

    node.cluster
        .handle_frame(node.now, link, Control::GivesWay(true));
    node.wait(SECOND);

    assert!(node.dial_of(2).is_some());
}

#[test]
fn a_guest_dials_a_member_that_is_back_with_a_lower_incarnation() {
    let mut node = Transcript::new(guest(1, 1), 256);
    let seed = node.accept(member(2));
    node.hear(seed, vec![entry(record(3, 9, 3), MemberStatus::Dead)]);

    // An older record of the same process proves nothing.
    node.hear(seed, vec![entry(record(3, 8, 3), MemberStatus::Alive)]);
    assert_eq!(node.cluster.status(&name(3)), Some(MemberStatus::Dead));

    node.hear(seed, vec![entry(record(3, 1, 30), MemberStatus::Alive)]);
    node.wait(SECOND);
    assert!(node.dial_of(3).is_some());
}

#[test]
fn a_member_that_has_no_room_for_a_guest_stays_alive_for_it_until_it_stops_saying_so() {
    let mut node = Transcript::new(guest(1, 1), 256);
    for _ in 0..6 {
        let link = node.accept(member(2));
        node.cluster.handle_answered(node.now, link, node.now);
        node.lose(link, &CloseReason::Peer(CloseCode::Overloaded));
        node.wait(10 * SECOND);
        assert_eq!(node.cluster.status(&name(2)), Some(MemberStatus::Alive));
    }

    node.wait(60 * SECOND);
    assert_eq!(node.cluster.status(&name(2)), Some(MemberStatus::Dead));
}

/// Returns a job that is connected only to its seed `n2`, which has listed `others`.
fn job(me: Arc<VerifiedRecord>, others: &[(u8, MemberStatus)]) -> (Transcript, ConnectionId) {
    let mut node = Transcript::new(me, 256);
    let seed = node.accept(member(2));
    let entries = others.iter().map(|&(it, status)| entry(member(it), status));
    node.hear(seed, entries.collect());
    (node, seed)
}

fn emit_and_leave(node: &mut Transcript, seed: ConnectionId) {
    node.cluster.handle_user_event(node.now, event(1, 1));
    node.cluster
        .leave_after_events(node.now, node.now + 60 * SECOND);
    node.settle();
    node.confirm_pushes(seed);
}

#[test]
fn a_job_brings_its_event_to_the_members_that_it_has_not_met_before_it_leaves() {
    for me in [member(1), guest(1, 1)] {
        // `n0` has a lower name, so a member would wait for its dial.
        let (mut node, seed) = job(me, &[(0, MemberStatus::Alive)]);
        emit_and_leave(&mut node, seed);
        assert!(!node.has_left());

        let dial = node.dial_of(0).unwrap();
        node.establish(dial, Side::Dialed, member(0));
        assert!(
            node.frames_on(dial)
                .any(|it| matches!(it, Control::UserEvent(_)))
        );
        assert!(!node.has_left());

        node.confirm_pushes(dial);
        assert!(node.has_left());
        assert!(
            node.cluster
                .leaving()
                .unwrap()
                .unconfirmed
                .contains(&name(0))
        );
    }
}

#[test]
fn a_job_without_an_event_leaves_at_once() {
    let (mut node, _) = job(member(1), &[(3, MemberStatus::Alive)]);
    node.cluster
        .leave_after_events(node.now, node.now + 60 * SECOND);
    node.settle();
    assert!(node.has_left());
}

#[test]
fn a_job_waits_for_no_member_that_is_dead_suspect_or_refuses() {
    let others = [
        (3, MemberStatus::Dead),
        (4, MemberStatus::Suspect),
        (5, MemberStatus::Alive),
    ];
    let (mut node, seed) = job(guest(1, 1), &others);
    emit_and_leave(&mut node, seed);

    node.lose(node.dial_of(5).unwrap(), &CloseReason::Refused);
    assert!(node.has_left());
}

#[test]
fn a_job_waits_for_a_silent_member_only_briefly() {
    let (mut node, seed) = job(guest(1, 1), &[(3, MemberStatus::Alive)]);
    emit_and_leave(&mut node, seed);

    node.wait(FLUSH_TIMEOUT);
    assert!(node.has_left());
}
