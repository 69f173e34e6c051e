//! Transcripts of one node, `n1`, with hand-made peers. `tests/kit/src/worlds/cluster` has the
//! rules for whole clusters.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use super::{
    calls::{PROBATION, RETRY_AFTER},
    changes::ANNOUNCE_SEAT_AFTER,
    roll::RECOVERY,
    *,
};
use crate::{
    cluster::{
        Action, SyncKind,
        announce::ANNOUNCE_AFTER,
        tests::{addr, first_of_two, handshake, name, record, says},
    },
    membership::{self, Body, FailureSign, Message, SyncEntry},
    mesh,
    names::ConnectionId,
    observe::rows::{MemberStatus, Side},
    roster::{self, SavedRoll},
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Count, Known},
        record::VerifiedRecord,
    },
};

const TICK: Duration = Duration::from_millis(50);
const HOUR: Duration = Duration::from_secs(3_600);

struct Transcript {
    cluster: Cluster,
    now: Instant,
    /// The peers that answer pings.
    answering: Vec<ConnectionId>,
    dials: Vec<(ConnectionId, SocketAddr)>,
    /// The distant members that answer datagrams.
    distant: Vec<u8>,
    /// The receivers of the datagrams that count the majority.
    called: Vec<NodeId>,
    told: Vec<(ConnectionId, Control)>,
}

impl Transcript {
    fn new(remembered: &[u8], seeds: &[u8]) -> Self {
        Self::remembering(remembered, MemberStatus::Alive, seeds)
    }

    fn remembering(remembered: &[u8], status: MemberStatus, seeds: &[u8]) -> Self {
        Self::configured(mesh::Config::default(), remembered, status, seeds)
    }

    fn configured(
        mesh: mesh::Config,
        remembered: &[u8],
        status: MemberStatus,
        seeds: &[u8],
    ) -> Self {
        let (_, now) = first_of_two();
        let swim = membership::Config {
            max_connections: mesh.max_connections,
            ..membership::Config::lan()
        };
        let mut cluster = Cluster::new(swim, mesh, record(1, 1, 1), 7, now);
        for &number in remembered {
            let saved = record(number, 1, number);
            let entry = roster::Entry {
                record: saved.signed.clone(),
                certificate: Arc::default(),
                status,
                gone_for: Duration::ZERO,
            };
            cluster.remember(now, &saved.record, &entry);
        }
        if !remembered.is_empty() && status.is_here() {
            cluster.remember_roll(&SavedRoll {
                seats: names(&[&[1], remembered].concat()),
                seniority: HOUR,
            });
        }
        cluster.start(now, seeds.iter().map(|it| addr(*it).to_string()).collect());

        let mut transcript = Self {
            cluster,
            now,
            answering: Vec::new(),
            dials: Vec::new(),
            distant: Vec::new(),
            called: Vec::new(),
            told: Vec::new(),
        };
        transcript.standing();
        transcript
    }

    /// Carries out what the node wants, and returns its standing then.
    fn standing(&mut self) -> Standing {
        let now = self.now;
        loop {
            self.cluster.pass_on(now);
            while self.cluster.poll_changed().is_some() {}
            let standing = self.cluster.standing(now);
            match self.cluster.poll_action() {
                Some(Action::Mesh(mesh::Action::Resolve { seed })) => {
                    let addrs = vec![seed.parse().unwrap()];
                    self.cluster.mesh.handle_resolved(now, &seed, Ok(addrs));
                }
                Some(Action::Mesh(mesh::Action::Dial {
                    connection, addr, ..
                })) => self.dials.push((connection, addr)),
                Some(Action::Sign(own)) => {
                    let signed = VerifiedRecord {
                        record: own,
                        ..VerifiedRecord::clone(self.cluster.swim.me())
                    };
                    self.cluster.handle_signed(now, Arc::new(signed));
                }
                Some(Action::Tell { connection, frames }) => {
                    self.told
                        .extend(frames.into_iter().map(|it| (connection, it)));
                }
                Some(_) => {}
                None => return standing,
            }
        }
    }

    fn wait(&mut self, time: Duration) -> Standing {
        let until = self.now + time;
        while self.now < until {
            self.now += TICK;
            self.cluster.handle_timeout(self.now);
            self.standing();
            for connection in self.answering.clone() {
                self.cluster.handle_answered(self.now, connection, self.now);
            }
            self.answer_datagrams();
            self.standing();
        }
        self.standing()
    }

    fn answer_datagrams(&mut self) {
        while let Some(transmit) = self.cluster.swim.poll_transmit() {
            let message = Message::decode(&name(1), &transmit.payload).unwrap();
            let Body::Ping { seq, target } = message.body else {
                continue;
            };
            if seq == membership::RESERVED_SEQ {
                self.called.push(target.clone());
            }
            if names(&self.distant).contains(&target) {
                let answer = says(Body::Ack { seq });
                let swim = &mut self.cluster.swim;
                swim.handle_message(self.now, &target, answer, Vec::new());
            }
        }
    }

    fn seats(&self) -> Vec<NodeId> {
        let roll = &self.cluster.role.contact().unwrap().roll;
        roll.seats().cloned().collect()
    }

    fn take_dial(&mut self, number: u8) -> Option<ConnectionId> {
        let index = self.dials.iter().position(|it| it.1 == addr(number))?;
        Some(self.dials.remove(index).0)
    }

    /// Connects a peer. If the node has joined, the peer also answers a sync, with nothing new.
    fn connect(&mut self, number: u8, incarnation: u64) -> ConnectionId {
        let connection = self.connect_without_sync(number, incarnation);
        if self.cluster.role.contact().unwrap().joining.is_over() {
            self.sync_counting(connection, &[], &Count::default());
        }
        connection
    }

    /// Connects a peer, which answers the dial if there is one, and sends its record.
    fn connect_without_sync(&mut self, number: u8, incarnation: u64) -> ConnectionId {
        let (connection, side) = match self.take_dial(number) {
            Some(dial) => (dial, Side::Dialed),
            None => (self.cluster.mesh.allocate(), Side::Accepted),
        };
        let record = record(number, incarnation, number);
        self.cluster
            .handle_up(self.now, connection, &handshake(&record, side), false);
        self.cluster.handle_record(self.now, connection, record);
        self.answering.push(connection);
        self.standing();
        connection
    }

    fn sync(&mut self, connection: ConnectionId, members: &[(u8, MemberStatus)]) -> Standing {
        let mut living = vec![self.cluster.peer_of(connection).unwrap().clone()];
        let listed = members.iter().filter(|(_, status)| status.is_here());
        living.extend(listed.map(|(number, _)| name(*number)));
        let count = Count {
            seniority: Some(0),
            members: living,
            has_majority: true,
        };
        self.sync_counting(connection, members, &count)
    }

    /// Plays the response of a peer with a roll.
    fn sync_counting(
        &mut self,
        connection: ConnectionId,
        members: &[(u8, MemberStatus)],
        count: &Count,
    ) -> Standing {
        let entries = members.iter().map(|&(number, status)| SyncEntry {
            record: record(number, 1, number),
            status,
            gone_for: Duration::ZERO,
            forced: None,
        });
        self.cluster
            .handle_entries(self.now, connection, entries.collect());
        self.cluster.handle_count(self.now, connection, count);
        self.cluster.handle_sync_response(self.now, connection);
        self.standing()
    }

    fn silence(&mut self, connection: ConnectionId) {
        self.answering.retain(|it| *it != connection);
        self.cluster
            .handle_doubted(self.now, connection, FailureSign::Stalled);
    }

    /// Returns a node that has joined a cluster of `size` members, and its connections.
    fn joined(size: u8) -> (Self, Vec<ConnectionId>) {
        let mut node = Self::new(&[], &[]);
        let links: Vec<_> = (2..=size).map(|number| node.connect(number, 1)).collect();
        assert_eq!(node.sync(links[0], &[]).incomplete(), None);
        node.wait(TICK * 2);
        assert_eq!(node.seats().len(), usize::from(size));
        (node, links)
    }

    /// Returns a node of a cluster that has had `size` members for a while, and its connections.
    fn settled(size: u8) -> (Self, Vec<ConnectionId>) {
        let (mut node, links) = Self::joined(size);
        node.wait(PROBATION * 2);
        (node, links)
    }

    /// Waits until `count` members are dead. Panics if the view is complete meanwhile and lacks a
    /// member.
    fn await_deaths_without_contact(&mut self, count: usize) {
        let living = self.cluster.swim.live_count();
        while self.cluster.swim.live_count() > living - count {
            let is_complete = self.wait(TICK).incomplete().is_none();
            assert!(!is_complete || self.cluster.swim.live_count() == living);
        }
    }
}

fn names(numbers: &[u8]) -> Vec<NodeId> {
    numbers.iter().map(|number| name(*number)).collect()
}

fn roll(seats: &[u8], seniority: Duration, has_majority: bool) -> Count {
    Count {
        seniority: Some(seniority.as_millis() as u64),
        members: names(seats),
        has_majority,
    }
}

fn minority(reached: usize, members: usize) -> Result<(), NoContact> {
    Err(NoContact::Minority {
        reached,
        members,
        is_guest: false,
    })
}

#[test]
fn a_node_without_seeds_or_memory_is_in_contact_at_once() {
    let standing = Transcript::new(&[], &[]).standing();
    assert!(standing.incomplete().is_none() && standing.has_majority);
}

#[test]
fn a_joiner_waits_for_each_seed_unless_a_peer_knows_who_is_there() {
    let mut node = Transcript::new(&[], &[2, 3, 4, 5]);
    let fresh = node.connect(2, 1);
    assert_eq!(node.sync(fresh, &[]).contact, Err(NoContact::Joining));

    let refused = node.take_dial(5).unwrap();
    node.cluster
        .handle_down(node.now, refused, &CloseReason::Refused);
    let distant = node.connect(3, 1);
    assert_eq!(node.standing().contact, Err(NoContact::Joining));

    let standing = node.sync(distant, &[(4, MemberStatus::Dead)]);
    assert_eq!(standing.incomplete(), None);
}

#[test]
fn a_joiner_asks_a_seed_although_another_seed_has_listed_it() {
    let mut node = Transcript::new(&[], &[2, 3]);
    let fresh = node.connect(2, 1);
    let standing = node.sync(fresh, &[(3, MemberStatus::Alive)]);
    assert_eq!(standing.contact, Err(NoContact::Joining));

    let informed = node.connect(3, 1);
    assert_eq!(node.standing().contact, Err(NoContact::Joining));
    assert_eq!(node.sync(informed, &[]).contact, Ok(()));
}

#[test]
fn a_listed_seed_that_does_not_answer_holds_up_a_joiner_only_briefly() {
    let mut node = Transcript::new(&[], &[2, 3]);
    let link = node.connect(2, 1);
    node.sync(link, &[(3, MemberStatus::Alive)]);

    let standing = node.wait(joining::LISTED_SEED_TIMEOUT);
    assert_eq!(standing.contact, Ok(()));
}

#[test]
fn a_joiner_that_hears_both_dead_and_alive_of_a_member_waits_for_it() {
    let mut node = Transcript::new(&[], &[2, 3]);
    let links = [node.connect(2, 1), node.connect(3, 1)];
    node.sync(links[0], &[(4, MemberStatus::Dead)]);
    let standing = node.sync(links[1], &[(4, MemberStatus::Alive)]);
    assert_eq!(standing.unaccounted.unwrap().first, name(4));

    node.connect(4, 1);
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn a_joiner_that_knows_a_farewell_waits_for_a_member_that_the_majority_counts() {
    let mut node = Transcript::new(&[], &[2]);
    let mut farewell = VerifiedRecord::clone(&record(4, 8, 44));
    farewell.record.left = true;
    node.cluster
        .swim
        .handle_heard(node.now, &name(1), Arc::new(farewell));

    let seed = node.connect(2, 1);
    let count = roll(&[2, 3, 4], HOUR, true);
    let members = [3, 4].map(|number| (number, MemberStatus::Alive));
    assert!(
        node.sync_counting(seed, &members, &count)
            .unaccounted
            .is_some()
    );

    // The process is connected, but has yet to outbid the farewell.
    let link = node.connect(4, 1);
    assert!(node.standing().unaccounted.is_some());

    node.cluster.handle_record(node.now, link, record(4, 9, 4));
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn the_death_of_a_minority_is_accepted_as_soon_as_the_others_answer() {
    let (mut node, links) = Transcript::settled(3);
    node.silence(links[1]);
    while node.cluster.swim.live_count() == 3 {
        assert_eq!(node.wait(TICK).incomplete(), None);
    }
    assert!(node.standing().has_majority);
}

#[test]
fn a_node_that_was_cut_off_waits_for_the_rest_when_the_majority_is_back() {
    let (mut node, links) = Transcript::settled(5);
    for link in &links {
        node.silence(*link);
    }
    node.await_deaths_without_contact(4);
    assert_eq!(node.wait(RECOVERY * 3).contact, minority(1, 5));

    node.connect(2, 2);
    assert_eq!(node.standing().contact, minority(2, 5));
    node.connect(3, 2);
    let standing = node.wait(RECOVERY - TICK);
    assert_eq!(standing.contact, Ok(()));
    assert_eq!(standing.unaccounted.unwrap().count, 2);

    // The return of one does not prolong the wait for the other.
    node.connect(4, 2);
    assert!(node.standing().unaccounted.is_some());
    assert_eq!(node.wait(TICK * 2).incomplete(), None);
}

#[test]
fn the_roster_keeps_only_the_losses_that_are_not_accepted_as_living() {
    let (mut node, links) = Transcript::settled(3);
    node.silence(links[1]);
    while node.cluster.swim.live_count() == 3 {
        node.wait(TICK);
    }
    node.silence(links[0]);
    node.await_deaths_without_contact(1);

    let image = node.cluster.image(node.now, |_| Arc::default());
    let saved: Vec<_> = image.entries.iter().map(|entry| entry.status).collect();
    assert_eq!(saved, [MemberStatus::Suspect, MemberStatus::Dead]);
}

#[test]
fn a_restarted_node_counts_whom_it_remembers_unless_a_senior_roll_does_not() {
    for (seniority, contact) in [(HOUR / 2, minority(2, 5)), (HOUR * 2, Ok(()))] {
        let mut node = Transcript::new(&[2, 3, 4, 5], &[2]);
        let link = node.connect(2, 1);
        node.sync_counting(link, &[], &roll(&[1, 2], seniority, true));
        assert_eq!(node.wait(RECOVERY * 3).contact, contact);
    }
}

#[test]
fn a_node_that_has_left_restarts_without_its_seat() {
    let (mut node, _) = Transcript::settled(3);
    let saved = |node: &mut Transcript| {
        let image = node.cluster.image(node.now, |_| Arc::default());
        image.roll.unwrap()
    };
    assert_eq!(saved(&mut node).seats, names(&[1, 2, 3]));
    assert!(saved(&mut node).seniority >= PROBATION);

    node.cluster.leave(node.now);
    assert_eq!(saved(&mut node).seats, names(&[2, 3]));
}

#[test]
fn a_node_that_has_left_still_lists_itself_when_it_loses_its_seat() {
    let (mut node, links) = Transcript::settled(3);
    node.cluster.leave(node.now);
    node.standing();

    node.sync_counting(links[0], &[], &roll(&[2, 3], HOUR, true));
    node.wait(TICK);
    assert_eq!(node.cluster.swim.status(&name(1)), Some(MemberStatus::Left));
}

#[test]
fn after_a_restart_of_all_a_seed_that_refuses_the_dial_still_gets_its_time() {
    let mut node = Transcript::new(&[2, 3], &[2, 3]);
    let link = node.connect(2, 1);
    node.sync(link, &[]);
    for _ in 0..3 {
        while let Some(dial) = node.take_dial(3) {
            node.cluster
                .handle_down(node.now, dial, &CloseReason::Refused);
        }
        node.wait(Duration::from_secs(1));
    }
    assert_eq!(node.standing().unaccounted.unwrap().first, name(3));
}

#[test]
fn a_paused_node_is_out_of_contact_until_its_peers_answer_again() {
    let (mut node, _) = Transcript::joined(3);
    node.now += Duration::from_secs(30);
    assert!(node.cluster.standing_expires_at().unwrap() < node.now);
    node.cluster.handle_timeout(node.now);
    assert_eq!(node.standing().contact, minority(1, 3));
    assert_eq!(node.wait(TICK).contact, Ok(()));
}

#[test]
fn a_handshake_that_the_peer_then_refuses_is_no_contact() {
    let (mut node, links) = Transcript::settled(2);
    let superseded = CloseReason::Peer(CloseCode::Superseded);
    node.cluster.handle_down(node.now, links[0], &superseded);
    assert_eq!(node.standing().contact, Err(NoContact::Displaced));

    let again = node.cluster.mesh.allocate();
    let peer = handshake(&record(2, 1, 2), Side::Dialed);
    node.cluster.handle_up(node.now, again, &peer, false);
    assert_eq!(node.standing().contact, Err(NoContact::Displaced));

    node.cluster.handle_record(node.now, again, record(2, 1, 2));
    let standing = node.sync_counting(again, &[], &Count::default());
    assert_eq!(standing.contact, Ok(()));
}

#[test]
fn a_minority_counts_a_new_peer_only_after_their_sync_even_if_that_breaks() {
    for has_senior_roll in [true, false] {
        let (mut node, links) = Transcript::settled(5);
        for link in &links[1..] {
            node.close(*link, &CloseReason::Refused);
        }
        assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(2, 5));

        let peer = node.connect_without_sync(3, 2);
        assert_eq!(node.wait(TICK).contact, minority(2, 5));
        if has_senior_roll {
            let standing = node.sync_counting(peer, &[], &roll(&[3, 4, 5], HOUR, false));
            assert!(standing.contact.is_err());
        } else {
            node.cluster.handle_sync_broken(peer);
            assert_eq!(node.standing().contact, Ok(()));
        }
    }
}

#[test]
fn later_versions_of_the_state_are_announced_only_while_a_member_is_out_of_reach() {
    let (mut node, links) = Transcript::settled(3);
    let announced = |node: &Transcript| node.cluster.swim.me().record.state_version;
    node.cluster.handle_state_published(1);
    node.cluster.handle_state_published(2);
    node.wait(ANNOUNCE_AFTER * 2);
    assert_eq!(announced(&node), 1);

    node.cluster.handle_down(
        node.now,
        links[1],
        &CloseReason::Local(CloseCode::Overloaded),
    );
    node.answering.truncate(1);
    // Gossip still passes, so the member refutes each suspicion.
    for incarnation in 2..2 * ANNOUNCE_AFTER.as_millis() as u64 / 50 {
        let refutation = record(3, incarnation, 3);
        node.cluster
            .swim
            .handle_heard(node.now, &name(2), refutation);
        node.wait(TICK);
    }
    assert_eq!(announced(&node), 2);
}

#[test]
fn members_that_a_busy_seed_has_omitted_are_awaited() {
    let mut node = Transcript::new(&[], &[2]);
    let seed = node.connect(2, 1);
    node.cluster.handle_omitted(&[name(3), name(4)]);
    let standing = node.sync(seed, &[]);
    assert_eq!(standing.unaccounted.map(|it| it.count), Some(2));

    node.connect(3, 1);
    let standing = node.wait(RECOVERY * 3 / 4);
    assert_eq!(standing.unaccounted.map(|it| it.first), Some(name(4)));

    assert_eq!(node.wait(RECOVERY / 2).incomplete(), None);
}

#[test]
fn a_node_that_has_joined_awaits_no_omitted_members() {
    let (mut node, _) = Transcript::joined(2);
    node.cluster.handle_omitted(&[name(3)]);
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn a_minority_gives_up_after_the_set_time_in_which_a_peer_has_answered() {
    let give_up_after = RECOVERY * 3;
    let config = mesh::Config {
        give_up_after: Some(give_up_after),
        ..mesh::Config::default()
    };
    let mut node = Transcript::configured(config, &[2, 3, 4, 5], MemberStatus::Suspect, &[]);
    let alone = node.wait(give_up_after * 2);
    assert_eq!(alone.contact, minority(1, 5));
    assert!(!alone.has_joined && node.cluster.missing().all(|it| it.deadline.is_none()));

    let link = node.connect(2, 1);
    assert!(node.sync(link, &[]).has_joined);
    let first = node.cluster.missing().next().unwrap();
    assert_eq!(first.deadline, Some(node.now + give_up_after));

    // A pause of this process neither counts nor begins the wait anew.
    node.wait(give_up_after / 2);
    node.now += give_up_after;
    node.standing();
    assert_eq!(node.wait(give_up_after / 2 - TICK).contact, minority(2, 5));

    let standing = node.wait(TICK * 4);
    assert!(standing.incomplete().is_none() && !standing.has_majority);
}

#[test]
fn a_restarted_node_asks_the_members_that_had_left_before_it_calls_itself_alone() {
    let mut node = Transcript::remembering(&[2, 3], MemberStatus::Left, &[]);
    assert_eq!(node.standing().contact, Err(NoContact::Joining));

    let link = node.connect(2, 2);
    assert!(!node.sync(link, &[]).has_joined);
    let standing = node.wait(joining::LISTED_SEED_TIMEOUT);
    assert!(standing.has_joined && standing.incomplete().is_none());
}

#[test]
fn members_that_have_left_for_good_cost_a_start_only_a_few_dials() {
    let former: Vec<u8> = (2..100).collect();
    let mut node = Transcript::remembering(&former, MemberStatus::Left, &[]);
    assert_eq!(node.dials.len(), joining::MAX_FORMER_ASKED);

    for (dial, _) in std::mem::take(&mut node.dials) {
        node.cluster
            .handle_down(node.now, dial, &CloseReason::Refused);
    }
    assert_eq!(node.standing().incomplete(), None);
}

const REMEMBER_FOR: Duration = Duration::from_secs(20);

/// Returns a node of five with a short memory. It has been cut off from `n3` to `n5` for much
/// longer than that.
fn forgetful_minority(give_up_after: Option<Duration>) -> (Transcript, ConnectionId) {
    let config = mesh::Config {
        remember_for: REMEMBER_FOR,
        give_up_after,
        ..mesh::Config::default()
    };
    let mut node = Transcript::configured(config, &[], MemberStatus::Alive, &[]);
    let links: Vec<_> = (2..=5).map(|number| node.connect(number, 1)).collect();
    node.sync(links[0], &[]);
    node.wait(PROBATION * 2);

    for link in &links[1..] {
        node.silence(*link);
    }
    node.await_deaths_without_contact(3);
    node.wait(REMEMBER_FOR * 5);
    (node, links[0])
}

#[test]
fn forgetting_makes_no_majority() {
    let (mut node, _) = forgetful_minority(None);

    let standing = node.standing();
    assert_eq!(standing.contact, minority(2, 5));
    assert!(!standing.has_majority);
    assert_eq!(node.cluster.swim.status(&name(5)), Some(MemberStatus::Dead));
}

#[test]
fn a_minority_that_has_given_up_forgets() {
    let (mut node, _) = forgetful_minority(Some(REMEMBER_FOR * 2));

    assert_eq!(node.standing().incomplete(), None);
    assert_eq!(node.cluster.swim.members().count(), 2);
    assert_eq!(node.cluster.roster.dead().count(), 0);
}

fn dialled(node: &Transcript) -> Vec<u8> {
    let mesh = &node.cluster.mesh;
    (3..=5)
        .filter(|it| mesh.peer(&name(*it)).is_some() && mesh.links(&name(*it)).is_empty())
        .collect()
}

impl Transcript {
    /// Ends the connections that are silent, and lets the dials fail that have begun.
    fn time_out(&mut self) {
        let mut silent: Vec<_> = self.cluster.handshakes.keys().copied().collect();
        silent.retain(|it| !self.answering.contains(it));
        silent.extend(self.dials.drain(..).map(|(dial, _)| dial));
        for connection in silent {
            self.cluster
                .handle_down(self.now, connection, &CloseReason::Idle);
        }
    }
}

#[test]
fn a_minority_dials_whom_it_has_given_up_for_a_week_or_until_a_forced_leave() {
    let (mut node, _) = forgetful_minority(Some(REMEMBER_FOR * 2));
    node.time_out();
    assert!(node.wait(mesh::DEAD_RETRY).has_majority);
    assert!(!node.dials.is_empty());

    node.cluster.force_leave(node.now, &name(4)).unwrap();
    node.time_out();
    assert_eq!(dialled(&node), [3, 5]);

    node.now += search::SEARCH_TIMEOUT;
    node.wait(TICK);
    assert!(dialled(&node).is_empty());
}

#[test]
fn the_dials_end_when_a_majority_has_returned_but_not_when_new_members_make_one() {
    for (number, expected) in [(3, vec![]), (9, vec![3, 4, 5])] {
        let (mut node, _) = forgetful_minority(Some(REMEMBER_FOR * 2));
        node.time_out();
        node.connect(8, 1);
        node.connect(number, 2);

        node.wait(search::LAST_DIALS + TICK);
        node.time_out();
        assert_eq!(dialled(&node), expected);
    }
}

#[test]
fn a_minority_stops_counting_and_dialling_whom_the_senior_roll_lacks() {
    let (mut node, link) = forgetful_minority(None);

    let count = roll(&[1, 2], HOUR, true);
    assert_eq!(node.sync_counting(link, &[], &count).incomplete(), None);

    node.wait(TICK * 4);
    node.time_out();
    assert!(dialled(&node).is_empty());
}

impl Transcript {
    fn close(&mut self, connection: ConnectionId, reason: &CloseReason) {
        self.answering.retain(|it| *it != connection);
        self.cluster.handle_down(self.now, connection, reason);
    }

    /// Lets members appear one after the other. Each falls silent before the next one appears, and
    /// nothing says that it has exited.
    fn crash_loop(&mut self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            let link = self.connect(number, 1);
            self.wait(TICK * 2);
            self.answering.retain(|it| *it != link);
            self.wait(TICK * 2);
        }
    }

    /// Returns what this node answers to the request of a sync.
    fn count_for(&mut self, link: ConnectionId, seniority: Option<Duration>) -> Count {
        let known = Known {
            seniority: seniority.map(|it| it.as_millis() as u64),
            ..Known::default()
        };
        self.cluster.handle_sync_request(self.now, link, 4, known);
        loop {
            if let Action::SendSync {
                kind: SyncKind::Response { count, .. },
                ..
            } = self.cluster.poll_action().unwrap()
            {
                return count;
            }
        }
    }
}

/// No peer of a transcript confirms a suspicion, so each takes its longest time.
const UNTIL_ALL_ARE_DEAD: Duration = Duration::from_secs(120);

#[test]
fn a_crash_loop_costs_no_contact_while_it_runs_or_afterwards() {
    let (mut node, _) = Transcript::settled(2);
    for number in 10..40 {
        node.crash_loop(number..number + 1);
        assert_eq!(node.standing().contact, Ok(()));
    }
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).incomplete(), None);
    assert_eq!(node.seats(), names(&[1, 2]));
}

#[test]
fn members_that_have_never_answered_get_no_seats() {
    let (mut node, links) = Transcript::settled(3);
    let stale = [10, 11, 12, 13].map(|number| (number, MemberStatus::Alive));
    node.sync(links[0], &stale);

    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).incomplete(), None);
    assert_eq!(node.seats(), names(&[1, 2, 3]));
}

#[test]
fn members_that_ran_together_count_behind_a_rejecting_firewall_however_new_they_are() {
    for age in [TICK * 4, PROBATION * 2] {
        let (mut node, _) = Transcript::settled(3);
        let mut links = Vec::new();
        for number in 10..14 {
            links.push(node.connect(number, 1));
            node.wait(age);
        }

        for link in links {
            node.close(link, &CloseReason::Refused);
        }
        assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(3, 7));
    }
}

#[test]
fn joiners_give_a_minority_no_contact_and_do_not_hinder_its_return() {
    let (mut node, links) = Transcript::settled(5);
    for link in &links[1..] {
        node.close(*link, &CloseReason::Refused);
    }
    for number in 10..20 {
        node.connect(number, 1);
    }
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(2, 5));

    for number in 3..=5 {
        node.connect(number, 2);
    }
    assert_eq!(node.wait(RECOVERY * 2).incomplete(), None);
    assert_eq!(node.seats().len(), 15);
}

#[test]
fn a_joiner_breaks_a_tie() {
    let (mut node, links) = Transcript::settled(2);
    node.close(links[0], &CloseReason::Refused);
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(1, 2));

    // One that crashes soon leaves the tie as it was.
    let brief = node.connect(3, 1);
    assert_eq!(node.wait(RECOVERY / 2).contact, Ok(()));
    node.close(brief, &CloseReason::Refused);
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(1, 2));

    node.connect(4, 1);
    assert_eq!(node.wait(RECOVERY * 2).incomplete(), None);
    assert_eq!(node.seats(), names(&[1, 4]));
}

#[test]
fn a_roll_outranks_that_of_a_member_which_has_just_left_it() {
    let (mut node, links) = Transcript::settled(3);
    let before = node.cluster.as_member().unwrap().seniority(node.now);

    let mut farewell = VerifiedRecord::clone(&record(3, 2, 3));
    farewell.record.left = true;
    node.cluster
        .handle_record(node.now, links[1], Arc::new(farewell));
    node.standing();

    let count = node.count_for(links[0], Some(Duration::from_millis(before)));
    assert_eq!(count.members, names(&[1, 2]));
}

#[test]
fn a_node_tells_its_peers_who_has_lost_a_seat_and_takes_their_word() {
    let (mut node, links) = Transcript::settled(5);
    node.silence(links[3]);
    while node.seats().len() == 5 {
        node.wait(TICK);
    }
    let frame = Control::Unseated("n5".to_owned());
    assert!(node.told.contains(&(links[0], frame)));

    node.silence(links[2]);
    let frame = Control::Unseated("n3 n4".to_owned());
    node.cluster.handle_frame(node.now, links[0], frame);
    assert_eq!(node.seats(), names(&[1, 2]));

    node.wait(PING_TIMEOUT * 2);
    assert_eq!(node.seats(), names(&[1, 2, 3]), "n3 still answers");
}

#[test]
fn a_node_announces_a_new_seat_once_its_member_has_stayed_or_when_it_leaves_itself() {
    let (mut node, links) = Transcript::settled(3);
    let has_announced = |node: &Transcript, name: &str| {
        let frame = Control::Seated(name.to_owned());
        node.told.contains(&(links[0], frame))
    };

    let brief = node.connect(4, 1);
    node.wait(ANNOUNCE_SEAT_AFTER / 2);
    node.answering.retain(|it| *it != brief);
    node.wait(PROBATION);
    assert!(!has_announced(&node, "n4"));

    node.connect(5, 1);
    node.wait(ANNOUNCE_SEAT_AFTER * 2);
    assert!(has_announced(&node, "n5"));

    node.connect(6, 1);
    node.wait(TICK * 4);
    assert!(!has_announced(&node, "n6"));
    node.cluster.leave(node.now);
    node.standing();
    assert!(has_announced(&node, "n6"));
}

#[test]
fn a_member_that_only_a_peer_can_reach_still_counts_when_that_peer_has_left() {
    let (mut node, links) = Transcript::settled(2);
    node.sync(links[0], &[(3, MemberStatus::Alive)]);
    let frame = Control::Seated("n3 stranger".to_owned());
    node.cluster.handle_frame(node.now, links[0], frame);
    assert_eq!(node.seats(), names(&[1, 2, 3]));

    let mut farewell = VerifiedRecord::clone(&record(2, 2, 2));
    farewell.record.left = true;
    node.cluster
        .handle_record(node.now, links[0], Arc::new(farewell));
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).contact, minority(1, 2));
}

#[test]
fn an_announced_seat_waits_for_the_record_of_its_member_but_not_for_ever() {
    for (delay, seats) in [(TICK, &[1, 2, 3][..]), (PROBATION * 2, &[1, 2])] {
        let (mut node, links) = Transcript::settled(2);
        let frame = Control::Seated("n3".to_owned());
        node.cluster.handle_frame(node.now, links[0], frame);
        assert_eq!(node.wait(delay).incomplete(), None);

        node.sync(links[0], &[(3, MemberStatus::Alive)]);
        assert_eq!(node.seats(), names(seats));
    }
}

#[test]
fn seniority_grows_only_with_a_majority_of_two_or_more() {
    let seniority = |node: &Transcript| node.cluster.role.contact().unwrap().seniority;
    let mut alone = Transcript::new(&[], &[]);
    alone.wait(RECOVERY);
    assert_eq!(seniority(&alone), Duration::ZERO);

    let (mut node, _) = forgetful_minority(None);
    let before = seniority(&node);
    node.wait(RECOVERY);
    assert!(before >= PROBATION && seniority(&node) == before);

    let (mut paused, _) = Transcript::settled(3);
    paused.now += HOUR;
    paused.wait(TICK);
    assert!(seniority(&paused) < HOUR);
}

#[test]
fn only_a_junior_gets_the_roll_and_an_old_node_gets_the_missing_members() {
    let (mut node, link) = forgetful_minority(None);

    let junior = node.count_for(link, Some(Duration::ZERO));
    assert_eq!(junior.members, names(&[1, 2, 3, 4, 5]));
    assert!(junior.seniority.is_some() && !junior.has_majority);

    assert_eq!(node.count_for(link, Some(HOUR)), Count::default());

    let old = node.count_for(link, None);
    assert_eq!((old.members, old.seniority), (names(&[3, 4, 5]), None));
}

#[test]
fn a_majority_of_a_junior_roll_yields_to_a_senior_minority() {
    let (mut node, links) = Transcript::settled(3);
    let count = roll(&[2, 4, 5, 6], HOUR, false);
    let standing = node.sync_counting(links[0], &[], &count);
    assert_eq!(standing.contact, minority(2, 5));
}

/// Returns a node that has joined `n2`, which counts `n3` to `n5`, and has an entry only for `n3`.
fn late_joiner(count: &Count) -> (Transcript, ConnectionId) {
    let mut node = Transcript::new(&[], &[2]);
    let seed = node.connect(2, 1);
    let standing = node.sync_counting(seed, &[(3, MemberStatus::Dead)], count);
    assert_eq!(standing.contact, minority(2, 5));
    (node, seed)
}

#[test]
fn a_node_that_joins_a_minority_of_either_version_has_no_contact_until_the_others_return() {
    let old = Count {
        seniority: None,
        members: names(&[3, 4, 5]),
        has_majority: false,
    };
    for count in [roll(&[2, 3, 4, 5], HOUR, false), old] {
        let (mut node, _) = late_joiner(&count);
        assert_eq!(node.wait(3 * RECOVERY).contact, minority(2, 5));

        node.connect(3, 2);
        node.connect(4, 2);
        let incomplete = node.standing().incomplete();
        assert!(matches!(incomplete, Some(Incomplete::Unaccounted(_))));
        node.connect(5, 2);
        assert_eq!(node.standing().incomplete(), None);
    }
}

#[test]
fn a_joiner_takes_the_senior_roll_whichever_seed_answers_first() {
    let healthy = roll(&[2, 6], HOUR * 2, true);
    let stale = roll(&[2, 3, 4, 5], HOUR, false);
    for counts in [[&healthy, &stale], [&stale, &healthy]] {
        let mut node = Transcript::new(&[], &[2, 6]);
        let links = [node.connect(2, 1), node.connect(6, 1)];
        for (link, count) in links.into_iter().zip(counts) {
            node.sync_counting(link, &[], count);
        }
        assert_eq!(node.standing().incomplete(), None);
    }
}

#[test]
fn new_nodes_that_meet_only_each_other_count_the_voters() {
    for (has_majority, contact) in [(false, minority(1, 4)), (true, Ok(()))] {
        let mut node = Transcript::new(&[], &[2]);
        node.cluster.set_voters(names(&[7, 8, 9]));
        let seed = node.connect(2, 1);
        node.sync_counting(seed, &[], &roll(&[], Duration::ZERO, has_majority));
        assert_eq!(node.wait(RECOVERY * 2).contact, contact);
    }
}

#[test]
fn one_command_gives_up_on_all_missing_members_and_tells_the_peers() {
    let (mut node, seed) = late_joiner(&roll(&[2, 3, 4, 5], HOUR, false));

    assert_eq!(
        node.cluster.force_leave_missing(node.now),
        names(&[3, 4, 5])
    );
    assert_eq!(node.standing().incomplete(), None);
    let frame = Control::Unseated("n3 n4 n5".to_owned());
    assert!(node.told.contains(&(seed, frame)));
}

/// The members of a large cluster with which `n1` has no connection.
const DISTANT: std::ops::Range<u8> = 4..101;

impl Transcript {
    /// Returns a node of a cluster of 100, which is connected only to `n2` and `n3`.
    fn in_a_large_cluster() -> (Self, ConnectionId) {
        let config = mesh::Config {
            max_connections: 4,
            ..mesh::Config::default()
        };
        let mut node = Self::configured(config, &[], MemberStatus::Alive, &[2]);
        node.distant = DISTANT.collect();
        let seed = node.connect(2, 1);
        node.connect(3, 1);

        let members: Vec<_> = DISTANT.map(|it| (it, MemberStatus::Alive)).collect();
        let seats: Vec<u8> = (1..DISTANT.end).collect();
        let standing = node.sync_counting(seed, &members, &roll(&seats, HOUR, true));
        assert_eq!(standing.incomplete(), None);
        node.wait(RETRY_AFTER * 2);
        (node, seed)
    }

    /// Silences a distant member, and waits until this node has declared it dead.
    fn lose_distant(&mut self, number: u8, informant: ConnectionId) -> Standing {
        self.distant.retain(|it| *it != number);
        self.sync(informant, &[(number, MemberStatus::Dead)]);
        while self.cluster.swim.status(&name(number)) != Some(MemberStatus::Dead) {
            self.wait(TICK);
        }
        self.wait(PING_TIMEOUT * 2)
    }
}

#[test]
fn a_node_of_a_large_cluster_pings_nobody_at_rest_and_a_few_after_a_death() {
    let (mut node, seed) = Transcript::in_a_large_cluster();
    assert_eq!(node.called, []);

    assert_eq!(node.lose_distant(4, seed).incomplete(), None);
    assert!((1..20).contains(&node.called.len()), "{:?}", node.called);
}

#[test]
fn a_node_whose_connections_all_answer_still_finds_the_exact_majority() {
    for (side, is_in_contact) in [(50, false), (51, true)] {
        let (mut node, _) = Transcript::in_a_large_cluster();
        node.distant.truncate(side - 3);

        let standing = node.wait(Duration::from_secs(15));
        assert_eq!(standing.contact.is_ok(), is_in_contact, "{side} of 100");
    }
}

#[test]
fn a_large_cluster_can_lose_most_of_its_members_one_after_the_other() {
    let (mut node, seed) = Transcript::in_a_large_cluster();
    for number in DISTANT.take(60) {
        assert_eq!(node.lose_distant(number, seed).incomplete(), None);
    }
    assert_eq!(node.seats().len(), 40);
}
