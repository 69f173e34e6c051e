//! Transcripts of one node, `n1`, as a member with guests, and as a guest.
//! `tests/kit/src/worlds/cluster` has the rules for whole clusters.

use std::time::Duration;

use super::*;
use crate::{
    cluster::{
        Action, SyncKind,
        push::{FLUSH_TIMEOUT, MAX_WAITING},
        tests::{addr, event, first_of_two, handshake, name, record},
    },
    membership::{self, FailureSign, QueryFilter, SyncEntry},
    mesh,
    names::BootId,
    observe::rows::{MemberStatus, Side},
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Known, MAX_VIEW_PROCESSES, View, ViewStanding},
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

fn processes(numbers: &[u8]) -> Vec<u64> {
    let process = |number: &u8| View::process(BootId([*number; 16]));
    numbers.iter().map(process).collect()
}

/// Returns the view of a member that is in contact, and misses nobody.
fn view(living: &[u8], dead: &[u8], gone: &[u8]) -> View {
    View {
        living: processes(living),
        dead: processes(dead),
        gone: processes(gone),
        standing: Some(ViewStanding {
            is_in_contact: true,
            has_majority: true,
            ..ViewStanding::default()
        }),
    }
}

fn view_without_contact(living: &[u8]) -> View {
    View {
        standing: Some(ViewStanding::default()),
        ..view(living, &[], &[])
    }
}

/// Returns a guest that is connected to `n2` and `n3`, which list each other.
fn guest_of_two() -> (Transcript, [ConnectionId; 2]) {
    let mut node = Transcript::new(guest(1, 1), 256);
    let links = [2, 3].map(|number| node.accept(member(number)));
    for link in links {
        node.tell(link, view(&[2, 3], &[], &[]));
    }
    (node, links)
}

struct Transcript {
    cluster: Cluster,
    now: Instant,
    /// True if the transcript answers the lookups of seeds by itself.
    resolves: bool,
    actions: Vec<Action>,
    events: Vec<Event>,
}

impl Transcript {
    fn new(me: Arc<VerifiedRecord>, max_connections: usize) -> Self {
        Self::with_seeds(me, max_connections, &[])
    }

    fn with_seeds(me: Arc<VerifiedRecord>, max_connections: usize, seeds: &[u8]) -> Self {
        let (_, now) = first_of_two();
        let swim = membership::Config {
            max_connections,
            ..membership::Config::lan()
        };
        let mesh = mesh::Config {
            max_connections,
            max_guests: max_connections,
            ..mesh::Config::default()
        };
        let mut cluster = Cluster::new(swim, mesh, me, 7, now);
        cluster.start(now, seeds.iter().map(|it| addr(*it).to_string()).collect());

        Self {
            cluster,
            now,
            resolves: !seeds.is_empty(),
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
            let has_changed = std::iter::from_fn(|| self.cluster.poll_changed()).count() > 0;
            self.cluster.standing(self.now);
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
                Some(Action::Mesh(mesh::Action::Resolve { seed })) if self.resolves => {
                    let addrs = Ok(vec![seed.parse().unwrap()]);
                    self.cluster.mesh.handle_resolved(self.now, &seed, addrs);
                }
                Some(action) => self.actions.push(action),
                None if has_changed => {}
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
        self.cluster
            .handle_up(self.now, connection, &handshake(&peer, side), false);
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

    fn has_closed(&self, connection: ConnectionId, code: CloseCode) -> bool {
        let close = Action::Mesh(mesh::Action::Close { connection, code });
        self.actions.contains(&close)
    }

    /// Returns the origin and number of each event that the node has sent on a connection since the
    /// last call.
    fn take_user_events(&mut self, connection: ConnectionId) -> Vec<(NodeId, u64)> {
        self.settle();
        let mut sent = Vec::new();
        for frame in self.frames_on(connection) {
            if let Control::UserEvent(signed) = frame {
                let event = membership::UserEvent::decode(&signed.payload).unwrap();
                sent.push((event.origin, event.number));
            }
        }

        self.actions.retain(
            |action| !matches!(action, Action::Tell { connection: it, .. } if *it == connection),
        );
        sent
    }

    fn answer_sync(&mut self, connection: ConnectionId) {
        self.cluster
            .handle_sync_request(self.now, connection, 4, Known::default());
    }

    fn views_on(&self, connection: ConnectionId) -> Vec<View> {
        self.frames_on(connection)
            .filter_map(|frame| match frame {
                Control::View(view) => Some(View::clone(view)),
                _ => None,
            })
            .collect()
    }

    fn tell(&mut self, connection: ConnectionId, view: View) {
        let frame = Control::View(Box::new(view));
        self.cluster.handle_frame(self.now, connection, frame);
        self.settle();
    }

    fn standing(&mut self) -> Standing {
        self.cluster.standing(self.now)
    }

    fn status(&self, number: u8) -> Option<MemberStatus> {
        self.cluster.swim.status(&name(number))
    }

    fn syncs(&self) -> usize {
        let is_sync = |action: &&Action| matches!(action, Action::SendSync { .. });
        self.actions.iter().filter(is_sync).count()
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

    // Only a dial shows that the guest has the member's address.
    let refused = node.accept(guest(2, 20));
    assert!(node.has_closed(refused, CloseCode::NAME_OF_MEMBER));
    let dial = node.cluster.mesh.allocate();
    node.establish(dial, Side::Dialed, guest(2, 20));
    assert_eq!(node.take_events(), ["left", "forgotten", "up"]);
    assert_eq!(node.cluster.swim.live_count(), 1);

    // Stale gossip does not bring the member back.
    let stale = record(2, 10, 2);
    node.cluster.swim.handle_heard(node.now, &name(3), stale);
    assert!(node.cluster.swim.lists_guest(&name(2)));

    node.accept(record(2, 1, 21));
    assert_eq!(node.take_events(), ["lost", "left", "forgotten", "up"]);
    assert_eq!(node.cluster.swim.live_count(), 2);
}

#[test]
fn a_newer_record_of_a_guest_counts_on_a_replaced_connection_unless_it_has_restarted() {
    let newer = |incarnation, boot| {
        let mut record = VerifiedRecord::clone(&guest(2, boot));
        record.record.incarnation = incarnation;
        Arc::new(record)
    };
    let listed = |node: &Transcript| Arc::clone(node.cluster.swim.member(&name(2)).unwrap().record);

    let mut node = Transcript::of_member();
    let first = node.accept(guest(2, 2));
    let second = node.accept(guest(2, 2));
    let links = node.cluster.mesh.links(&name(2));
    let replaced = if links == [first] { second } else { first };
    assert!(!links.contains(&replaced));

    node.cluster.handle_record(node.now, replaced, newer(2, 2));
    assert_eq!(listed(&node), newer(2, 2));
    node.hear(replaced, vec![entry(newer(3, 2), MemberStatus::Alive)]);
    assert_eq!(listed(&node), newer(3, 2));

    node.accept(guest(2, 20));
    node.hear(replaced, vec![entry(newer(4, 2), MemberStatus::Alive)]);
    assert_eq!(listed(&node), guest(2, 20));
}

#[test]
fn guests_have_a_limit_of_their_own_and_one_beyond_it_is_never_listed() {
    let mut node = Transcript::new(member(1), 3);
    node.accept(member(2));
    let links = [5, 6, 7].map(|number| node.accept(guest(number, number)));
    node.accept(member(3));
    assert_eq!(node.take_events(), ["up"; 5]);

    for side in [Side::Accepted, Side::Dialed] {
        let refused = node.cluster.mesh.allocate();
        node.establish(refused, side, guest(8, 8));
        assert!(node.has_closed(refused, CloseCode::TOO_MANY_GUESTS));
        assert_eq!(node.take_events(), [""; 0]);
    }

    node.lose(links[0], &CloseReason::Idle);
    node.accept(guest(8, 8));
    assert!(node.cluster.swim.lists_guest(&name(8)));
}

#[test]
fn a_guest_refuses_another_guest() {
    let mut node = Transcript::new(guest(1, 1), 256);
    let link = node.accept(guest(2, 2));
    assert!(node.has_closed(link, CloseCode::TOO_MANY_GUESTS));
    assert_eq!(node.status(2), None);
}

#[test]
fn a_peer_is_refused_if_it_is_older_than_0_3_or_its_record_has_another_role() {
    let cases = [
        ("0.1.9", NodeRole::Member, true),
        ("0.2.0", NodeRole::Member, true),
        ("0.3.0", NodeRole::Member, false),
        ("0.3.7", NodeRole::Member, false),
        ("0.3.0", NodeRole::Guest, true),
    ];
    for (version, role, is_refused) in cases {
        let mut node = Transcript::of_member();
        let mut peer = VerifiedRecord::clone(&member(2));
        let link = node.cluster.mesh.allocate();
        let handshake = handshake(&peer, Side::Accepted);
        node.cluster.handle_up(node.now, link, &handshake, false);

        peer.record.protocol = (6, 6);
        peer.record.version = version.to_owned();
        peer.record.guest = role == NodeRole::Guest;
        node.cluster.handle_record(node.now, link, Arc::new(peer));
        node.settle();

        let is_closed = node.has_closed(link, CloseCode::NEWER_PROTOCOL);
        assert_eq!(is_closed, is_refused, "{version} {role:?}");
        assert_eq!(node.status(2).is_none(), is_refused);
        assert_eq!(node.cluster.take_listed().is_empty(), is_refused);
    }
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
fn a_member_takes_nothing_about_others_from_a_guest() {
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

    let statuses = [2, 3, 4, 6].map(|number| node.cluster.swim.status(&name(number)));
    let alive = Some(MemberStatus::Alive);
    assert_eq!(statuses, [alive, None, None, None]);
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
fn a_guest_tells_a_member_only_of_itself_and_of_that_member() {
    let (mut node, [link, _]) = guest_of_two();
    node.actions.clear();

    node.cluster
        .handle_sync_request(node.now, link, 0, Known::default());
    node.settle();

    let Some(Action::SendSync { entries, .. }) = node.actions.last() else {
        panic!("no response in {:?}", node.actions);
    };
    let names: Vec<_> = entries.iter().map(|it| &it.record.record.node).collect();
    assert_eq!(names, [&name(1), &name(2)]);
}

#[test]
fn a_member_tells_a_guest_its_whole_view_and_then_only_changes() {
    let mut node = Transcript::of_member();
    let peer = node.accept(member(2));
    node.hear(peer, vec![entry(member(3), MemberStatus::Dead)]);
    node.accept(guest(7, 7));
    let link = node.accept(guest(5, 5));

    // Other guests are no news.
    let other = node.accept(guest(6, 6));
    node.lose(other, &CloseReason::Idle);
    node.accept(record(2, 2, 20));

    let lists: Vec<_> = node
        .views_on(link)
        .into_iter()
        .map(|view| [view.living, view.dead, view.gone])
        .filter(|lists| lists.iter().any(|list| !list.is_empty()))
        .collect();
    let whole = [processes(&[1, 2]), processes(&[3]), Vec::new()];
    let restart = [processes(&[20]), Vec::new(), processes(&[2])];
    assert_eq!(lists, [whole, restart]);
}

#[test]
fn a_guest_gets_no_view_if_it_is_refused() {
    let mut node = Transcript::new(member(1), 1);
    let admitted = node.accept(guest(5, 5));
    let refused = node.accept(guest(6, 6));

    assert!(!node.views_on(admitted).is_empty());
    assert!(node.views_on(refused).is_empty());
}

#[test]
fn a_long_view_takes_several_frames_of_which_only_the_last_has_the_standing() {
    let mut node = Transcript::of_member();
    let peer = node.accept(member(2));
    let mut entries = Vec::new();
    for number in 0..MAX_VIEW_PROCESSES {
        let mut other = VerifiedRecord::clone(&member(3));
        other.record.node = format!("m{number}").parse().unwrap();
        other.record.boot = BootId((number as u128).to_le_bytes());
        entries.push(entry(Arc::new(other), MemberStatus::Dead));
    }
    node.hear(peer, entries);

    let link = node.accept(guest(5, 5));
    let frames: Vec<_> = node
        .views_on(link)
        .iter()
        .map(|view| (view.living.len() + view.dead.len(), view.standing.is_some()))
        .collect();
    assert_eq!(frames, [(MAX_VIEW_PROCESSES, false), (2, true)]);
}

#[test]
fn a_guest_at_rest_sends_no_datagram_and_starts_no_sync() {
    let (mut node, _) = guest_of_two();
    node.wait(SECOND);
    node.actions.clear();

    node.cluster.handle_user_event(node.now, event(1, 1));
    node.wait(600 * SECOND);

    assert_eq!(node.cluster.swim.poll_transmit(), None);
    assert_eq!(node.syncs(), 0);
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn a_member_that_a_guest_cannot_reach_is_what_the_others_say() {
    let (mut node, [link, lost]) = guest_of_two();
    node.lose(lost, &CloseReason::Peer(CloseCode::Overloaded));
    node.wait(120 * SECOND);
    assert_eq!(node.status(3), Some(MemberStatus::Alive));
    assert!(node.syncs() > 0, "nothing else brings its records");

    node.tell(link, view(&[], &[3], &[]));
    assert_eq!(node.status(3), Some(MemberStatus::Dead));

    node.tell(link, view(&[3], &[], &[]));
    assert_eq!(node.status(3), Some(MemberStatus::Alive));

    node.lose(node.dial_of(3).unwrap(), &CloseReason::Refused);
    node.tell(link, view(&[], &[], &[3]));
    assert_eq!(node.status(3), None);
    assert_eq!(
        node.cluster.mesh.peer(&name(3)).and_then(|it| it.next_dial),
        None
    );
}

#[test]
fn a_guest_that_reaches_nobody_reports_no_death_and_has_no_complete_view() {
    let (mut node, links) = guest_of_two();
    for link in links {
        node.lose(link, &CloseReason::Idle);
    }
    node.wait(600 * SECOND);

    assert_eq!(
        [2, 3].map(|it| node.status(it)),
        [Some(MemberStatus::Suspect); 2]
    );
    let why = node.standing().incomplete().unwrap().to_string();
    assert_eq!(
        why,
        "this guest reaches 0 of 2 members, and none that is in contact"
    );
    assert!(node.standing().has_joined);
}

#[test]
fn a_guest_forgets_its_old_members_when_new_ones_have_a_complete_list() {
    let (mut node, links) = guest_of_two();
    for link in links {
        node.lose(link, &CloseReason::Idle);
    }

    let link = node.accept(member(4));
    node.tell(link, view_without_contact(&[4]));
    assert_eq!(node.status(2), Some(MemberStatus::Suspect));
    assert!(node.standing().contact.is_err());

    node.tell(link, view(&[], &[], &[]));
    assert_eq!([2, 3].map(|it| node.status(it)), [None; 2]);
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn a_seed_that_has_restarted_alone_takes_no_connected_member_from_a_guest() {
    let (mut node, [old, other]) = guest_of_two();
    node.lose(old, &CloseReason::Reset);
    let seed = node.accept(record(2, 2, 20));
    node.tell(seed, view(&[20], &[], &[]));

    // The view has caused a ping, whose answer is late.
    node.wait(4 * SECOND);
    assert_eq!(node.status(3), Some(MemberStatus::Alive));
    node.cluster.handle_answered(node.now, other, node.now);
    node.wait(60 * SECOND);
    assert_eq!(node.status(3), Some(MemberStatus::Alive));
}

#[test]
fn a_guest_has_contact_only_while_a_member_with_contact_answers() {
    let (mut node, [first, second]) = guest_of_two();
    node.tell(first, view_without_contact(&[]));
    assert_eq!(node.standing().contact, Ok(()));

    node.cluster
        .handle_doubted(node.now, first, FailureSign::Stalled);
    node.cluster.handle_answered(node.now, first, node.now);
    node.wait(3 * SECOND);
    assert!(node.standing().contact.is_err());

    node.cluster.handle_answered(node.now, second, node.now);
    assert_eq!(node.standing().contact, Ok(()));
}

#[test]
fn a_guest_has_no_contact_before_it_knows_the_members_of_a_view() {
    let mut node = Transcript::new(guest(1, 1), 256);
    let link = node.accept(member(2));
    node.tell(link, view(&[2, 3], &[], &[]));
    node.wait(TICK);
    assert_eq!(node.standing().contact, Err(NoContact::Joining));
    assert_eq!(node.syncs(), 1);

    node.hear(link, vec![entry(member(3), MemberStatus::Alive)]);
    assert_eq!(node.standing().contact, Ok(()));
}

#[test]
fn the_view_of_a_guest_is_incomplete_while_its_member_misses_somebody() {
    let (mut node, [link, lost]) = guest_of_two();
    node.lose(lost, &CloseReason::Refused);
    let mut missing = view(&[], &[], &[3]);
    let standing = missing.standing.as_mut().unwrap();
    standing.first_missing = "n3".to_owned();
    standing.missing = 1;
    node.tell(link, missing);

    let why = node.standing().incomplete().unwrap().to_string();
    assert_eq!(why, "n3 may still be alive");
    assert_eq!(node.status(3), Some(MemberStatus::Suspect));
}

#[test]
fn a_member_ignores_a_view() {
    let mut node = Transcript::of_member();
    let link = node.accept(member(2));
    node.accept(member(3));
    node.actions.clear();

    node.tell(link, view(&[2], &[3], &[]));
    assert_eq!(node.status(3), Some(MemberStatus::Alive));
    assert_eq!(node.actions, []);
}

#[test]
fn a_guest_refuses_further_events_until_a_slow_member_has_confirmed_some() {
    let (mut node, links) = guest_of_two();
    let mut number = 0;
    while node.cluster.event_backlog().is_none() {
        number += 1;
        assert!(number < MAX_WAITING as u64, "events would be dropped");
        node.cluster.handle_user_event(node.now, event(1, number));
    }

    for link in links {
        node.confirm_pushes(link);
    }
    assert_eq!(node.cluster.event_backlog(), None);
}

#[test]
fn a_guest_dials_a_member_that_is_back_with_a_lower_incarnation() {
    let mut node = Transcript::new(guest(1, 1), 256);
    let seed = node.accept(member(2));
    node.hear(seed, vec![entry(record(3, 9, 3), MemberStatus::Dead)]);

    // An older record of the same process proves nothing.
    node.hear(seed, vec![entry(record(3, 8, 3), MemberStatus::Alive)]);
    assert_eq!(node.cluster.swim.status(&name(3)), Some(MemberStatus::Dead));

    node.hear(seed, vec![entry(record(3, 1, 30), MemberStatus::Alive)]);
    node.wait(SECOND);
    assert!(node.dial_of(3).is_some());
}

fn query(origin: u8, number: u64, filter: QueryFilter) -> membership::VerifiedEvent {
    let mut query = event(origin, number);
    let timeout = SECOND;
    query.event.query = Some(membership::Query { filter, timeout });
    query.signed.payload = query.event.encode();
    query
}

#[test]
fn a_guest_is_sent_only_the_queries_that_select_it() {
    let mut node = Transcript::of_member();
    let peer = node.accept(member(2));
    let mut tagged = VerifiedRecord::clone(&guest(8, 8));
    tagged.record.tags.insert("site".into(), "oslo".into());
    let [tagged, plain] = [Arc::new(tagged), guest(9, 9)].map(|it| node.accept(it));

    let all = QueryFilter::all;
    for origin in [1, 2] {
        let filters = [all().node(name(9)), all().tag("site", "oslo"), all()];
        for (number, filter) in (1..).zip(filters) {
            let query = query(origin, number, filter);
            node.cluster.handle_user_event(node.now, query);
        }
    }

    assert_eq!(node.take_user_events(peer).len(), 3, "members pass all on");
    for (link, number) in [(plain, 1), (tagged, 2)] {
        let of = |origin| [(name(origin), number), (name(origin), 3)];
        assert_eq!(node.take_user_events(link), of(1));
        node.answer_sync(link);
        assert_eq!(node.take_user_events(link), [of(1), of(2)].concat());
    }
}

#[test]
fn a_guest_is_sent_no_event_of_another_guest_and_none_from_before_it_came() {
    let mut node = Transcript::of_member();
    node.accept(member(2));
    let others = [7, 8].map(|number| node.accept(guest(number, number)));
    for origin in [1, 2] {
        node.cluster.handle_user_event(node.now, event(origin, 1));
    }
    node.wait(TICK);

    let link = node.accept(guest(9, 9));
    assert_eq!(node.take_user_events(link), []);

    for origin in [2, 7, 8] {
        node.cluster.handle_user_event(node.now, event(origin, 2));
    }
    node.lose(others[0], &CloseReason::Idle);
    node.answer_sync(link);
    assert_eq!(node.take_user_events(link), [(name(2), 2)]);
}

#[test]
fn a_guest_that_returns_gets_the_events_that_it_has_missed_and_its_successor_does_not() {
    for (boot, missed) in [(9, vec![(name(1), 1)]), (10, vec![])] {
        let mut node = Transcript::of_member();
        let link = node.accept(guest(9, 9));
        node.lose(link, &CloseReason::Idle);
        node.cluster.handle_user_event(node.now, event(1, 1));
        node.wait(3 * SECOND);

        let link = node.accept(guest(9, boot));
        node.answer_sync(link);

        assert_eq!(node.take_user_events(link), missed);
    }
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
    let (mut node, seed) = job(member(1), &others);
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

const SEEDS: [u8; 4] = [2, 3, 4, 5];

fn dialled(node: &Transcript) -> Vec<u8> {
    (2..8).filter(|it| node.dial_of(*it).is_some()).collect()
}

/// Returns a new guest whose first seed has listed the members `n2` to `n7`.
fn visitor() -> Transcript {
    let mut node = Transcript::with_seeds(guest(1, 1), 256, &SEEDS);
    node.settle();
    let seed = node.dial_of(2).unwrap();
    node.establish(seed, Side::Dialed, member(2));
    let others = (3..8).map(|it| entry(member(it), MemberStatus::Alive));
    node.hear(seed, others.collect());
    node
}

#[test]
fn a_visitor_dials_two_seeds_and_what_it_calls_and_all_others_only_if_it_stays() {
    let mut node = visitor();
    node.cluster.mesh.ask(node.now, &name(7), node.now + SECOND);
    node.wait(SECOND / 4 - TICK);
    assert_eq!(dialled(&node), [2, 3, 7]);

    node.wait(4 * TICK);
    assert_eq!(dialled(&node), [2, 3, 4, 5, 6, 7]);
}

#[test]
fn a_visitor_that_emits_an_event_dials_all_members_at_once() {
    let mut node = visitor();
    node.cluster.handle_user_event(node.now, event(1, 1));
    node.wait(3 * TICK);
    assert_eq!(dialled(&node), [2, 3, 4, 5, 6, 7]);
}

#[test]
fn a_visitor_tries_further_seeds_when_the_first_refuse_or_stay_silent() {
    let mut node = Transcript::with_seeds(guest(1, 1), 256, &SEEDS);
    node.settle();
    node.lose(node.dial_of(2).unwrap(), &CloseReason::Refused);
    node.cluster.handle_timeout(node.now);
    node.settle();
    assert_eq!(dialled(&node), [2, 3, 4]);

    node.wait(SECOND);
    assert_eq!(dialled(&node), SEEDS);
}

#[test]
fn new_applications_in_a_record_are_an_update_only_in_a_large_cluster() {
    for (max_connections, updates) in [(256, 0), (1, 1)] {
        let mut node = Transcript::new(member(1), max_connections);
        let link = node.accept(member(2));
        let mut serving = VerifiedRecord::clone(&record(2, 2, 2));
        serving.record.apps = Some(vec!["prices".to_owned()]);

        node.cluster
            .handle_record(node.now, link, Arc::new(serving));
        node.settle();

        let stored = node.cluster.swim.member(&name(2)).unwrap();
        assert_eq!(stored.record.record.apps, Some(vec!["prices".to_owned()]));
        let is_update =
            |it: &&Event| matches!(it, Event::Member(membership::Event::Updated { .. }));
        assert_eq!(node.events.iter().filter(is_update).count(), updates);
    }
}
