//! Transcripts of one node, `n1`, with hand-made peers. `tests/kit/src/worlds/cluster` has the
//! rules for whole clusters.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use super::{
    losses::{PROBATION, RECOVERY},
    *,
};
use crate::{
    cluster::{
        Action,
        announce::ANNOUNCE_AFTER,
        tests::{addr, first_of_two, handshake, name, record},
    },
    membership::{self, FailureSign, SyncEntry},
    mesh,
    names::ConnectionId,
    observe::rows::{MemberStatus, Side},
    roster,
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Count, Process, Processes},
        record::VerifiedRecord,
    },
};

const TICK: Duration = Duration::from_millis(50);

struct Transcript {
    cluster: Cluster,
    now: Instant,
    /// The peers that answer pings.
    answering: Vec<ConnectionId>,
    dials: Vec<(ConnectionId, SocketAddr)>,
    pinged: Vec<ConnectionId>,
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
        let mut cluster = Cluster::new(membership::Config::lan(), mesh, record(1, 1, 1), 7, now);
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
        cluster.start(now, seeds.iter().map(|it| addr(*it).to_string()).collect());

        let mut transcript = Self {
            cluster,
            now,
            answering: Vec::new(),
            dials: Vec::new(),
            pinged: Vec::new(),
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
                Some(Action::Ping { connection }) => self.pinged.push(connection),
                Some(Action::Tell { connection, frames }) => {
                    self.told
                        .extend(frames.into_iter().map(|it| (connection, it)));
                }
                Some(_) => {}
                None => return self.cluster.standing(now),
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
        }
        self.standing()
    }

    fn take_dial(&mut self, number: u8) -> Option<ConnectionId> {
        let index = self.dials.iter().position(|it| it.1 == addr(number))?;
        Some(self.dials.remove(index).0)
    }

    /// Connects a peer, which answers the dial if there is one, and sends its record.
    fn connect(&mut self, number: u8, incarnation: u64) -> ConnectionId {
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
        self.sync_counting(connection, members, &[], false)
    }

    /// Plays the response of a peer that still counts the members in `vanished`.
    fn sync_counting(
        &mut self,
        connection: ConnectionId,
        members: &[(u8, MemberStatus)],
        vanished: &[u8],
        has_majority: bool,
    ) -> Standing {
        let entries = members.iter().map(|&(number, status)| SyncEntry {
            record: record(number, 1, number),
            status,
            gone_for: Duration::ZERO,
            forced: None,
        });
        self.cluster
            .handle_entries(self.now, connection, entries.collect());
        let count = Count {
            vanished: vanished.iter().map(|number| name(*number)).collect(),
            presumed: Vec::new(),
            has_majority,
        };
        self.cluster.handle_count(self.now, connection, &count);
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
fn a_joiner_that_knows_a_farewell_waits_only_for_another_process_of_that_member() {
    for (boot, is_awaited) in [(4, false), (44, true)] {
        let mut node = Transcript::new(&[], &[2]);
        let mut farewell = VerifiedRecord::clone(&record(4, 8, boot));
        farewell.record.left = true;
        node.cluster
            .swim
            .handle_heard(node.now, &name(1), Arc::new(farewell));

        let seed = node.connect(2, 1);
        let standing = node.sync(seed, &[(4, MemberStatus::Alive)]);
        assert_eq!(standing.unaccounted.is_some(), is_awaited);

        // The process is connected, but has yet to outbid the farewell.
        let link = node.connect(4, 1);
        assert_eq!(node.standing().unaccounted.is_some(), is_awaited);

        node.cluster.handle_record(node.now, link, record(4, 9, 4));
        assert_eq!(node.standing().incomplete(), None);
    }
}

#[test]
fn the_death_of_a_minority_is_accepted_as_soon_as_the_others_answer() {
    let (mut node, links) = Transcript::joined(3);
    node.silence(links[1]);
    while node.cluster.swim.live_count() == 3 {
        assert_eq!(node.wait(TICK).incomplete(), None);
    }
    assert!(node.standing().has_majority);
}

#[test]
fn a_node_that_was_cut_off_waits_for_the_rest_when_the_majority_is_back() {
    let (mut node, links) = Transcript::joined(5);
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
    let (mut node, links) = Transcript::joined(3);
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
fn a_restarted_node_counts_whom_it_remembers_unless_all_seeds_know_better() {
    let mut seedless = Transcript::new(&[2, 3, 4, 5], &[]);
    let link = seedless.connect(2, 1);
    seedless.sync(link, &[]);
    assert_eq!(seedless.wait(RECOVERY * 3).contact, minority(2, 5));

    let mut node = Transcript::new(&[2, 3, 4, 5], &[2]);
    let link = node.connect(2, 1);
    let standing = node.sync(link, &[]);
    assert_eq!(standing.contact, Ok(()));
    assert_eq!(standing.unaccounted.unwrap().count, 3);
    let standing = node.wait(RECOVERY + TICK);
    assert!(standing.incomplete().is_none() && !standing.has_majority);
}

#[test]
fn a_restart_beside_the_seeds_does_not_turn_a_minority_into_the_cluster() {
    let mut node = Transcript::remembering(&[2, 3, 4, 5], MemberStatus::Suspect, &[2]);
    let link = node.connect(2, 1);
    node.sync(link, &[]);
    assert_eq!(node.wait(RECOVERY * 3).contact, minority(2, 5));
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
    let (mut node, links) = Transcript::joined(2);
    let superseded = CloseReason::Peer(CloseCode::Superseded);
    node.cluster.handle_down(node.now, links[0], &superseded);
    assert_eq!(node.standing().contact, Err(NoContact::Displaced));

    let again = node.cluster.mesh.allocate();
    let peer = handshake(&record(2, 1, 2), Side::Dialed);
    node.cluster.handle_up(node.now, again, &peer, false);
    assert_eq!(node.standing().contact, Err(NoContact::Displaced));

    node.cluster.handle_record(node.now, again, record(2, 1, 2));
    assert_eq!(node.standing().contact, Ok(()));
}

#[test]
fn later_versions_of_the_state_are_announced_only_while_a_member_is_out_of_reach() {
    let (mut node, links) = Transcript::joined(3);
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
    assert_eq!(standing.contact, Ok(()));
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

    fn hear_gone(&mut self, link: ConnectionId, gone: &[(u8, u8)]) -> Result<(), NoContact> {
        let frame = Control::Gone(processes(gone));
        self.cluster.handle_frame(self.now, link, frame);
        self.standing().contact
    }

    fn answer_to(&mut self, link: ConnectionId, missing: &[(u8, u8)]) -> Vec<Control> {
        let frame = Control::Missing(processes(missing));
        self.cluster.handle_frame(self.now, link, frame);
        match self.cluster.poll_action() {
            Some(Action::Tell { frames, .. }) => frames,
            _ => Vec::new(),
        }
    }
}

/// Each pair has the number of a member, and that of its process.
fn processes(pairs: &[(u8, u8)]) -> Processes {
    let list = pairs.iter().map(|&(number, boot)| Process {
        node: name(number).to_string(),
        boot: vec![boot; 16],
    });
    Processes {
        list: list.collect(),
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
fn a_minority_stops_counting_and_dialling_whom_a_peer_knows_to_be_gone_also_after_a_restart() {
    let (mut node, link) = forgetful_minority(None);

    assert_eq!(node.hear_gone(link, &[(3, 3)]), minority(2, 4));
    assert_eq!(node.hear_gone(link, &[(4, 9)]), Ok(()));
    assert_eq!(node.wait(RECOVERY + TICK * 4).incomplete(), None);

    node.time_out();
    assert!(dialled(&node).is_empty());
}

#[test]
fn only_a_majority_vouches_and_only_for_those_that_it_neither_lists_nor_misses() {
    let (mut node, links) = Transcript::joined(5);
    node.silence(links[3]);
    while node.cluster.swim.live_count() == 5 {
        node.wait(TICK);
    }
    let gone = [Control::Gone(processes(&[(5, 9), (6, 6)]))];
    assert_eq!(node.answer_to(links[0], &[(4, 9), (5, 9), (6, 6)]), gone);

    node.silence(links[1]);
    node.silence(links[2]);
    node.await_deaths_without_contact(2);
    assert_eq!(node.answer_to(links[0], &[(4, 4), (5, 5), (6, 6)]), []);
}

impl Transcript {
    fn close(&mut self, connection: ConnectionId, reason: &CloseReason) {
        self.answering.retain(|it| *it != connection);
        self.cluster.handle_down(self.now, connection, reason);
    }

    /// Lets members appear one after the other. The connection of each ends with `reason` before
    /// the next one appears.
    fn crash_loop(&mut self, numbers: std::ops::Range<u8>, reason: &CloseReason) {
        for number in numbers {
            let link = self.connect(number, 1);
            self.wait(TICK * 2);
            self.close(link, reason);
            self.wait(TICK * 2);
        }
    }

    /// Returns a node of a cluster that has had `size` members for a while, and its connections.
    fn settled(size: u8) -> (Self, Vec<ConnectionId>) {
        let (mut node, links) = Self::joined(size);
        node.wait(RECOVERY * 2);
        (node, links)
    }

    fn assert_no_contact_for_good(&mut self) {
        let until = self.now + UNTIL_ALL_ARE_DEAD;
        while self.now < until {
            assert!(self.wait(TICK).contact.is_err());
        }
    }
}

/// No peer of a transcript confirms a suspicion, so each takes its longest time.
const UNTIL_ALL_ARE_DEAD: Duration = Duration::from_secs(120);

#[test]
fn a_crash_loop_costs_no_contact_while_it_runs_or_afterwards() {
    let (mut node, _) = Transcript::settled(3);
    for number in 10..110 {
        node.crash_loop(number..number + 1, &CloseReason::Refused);
        assert_eq!(node.standing().contact, Ok(()));
    }
    assert_eq!(node.wait(UNTIL_ALL_ARE_DEAD).incomplete(), None);
}

#[test]
fn the_names_of_a_crash_loop_count_as_one_although_one_sync_brings_them_all() {
    let (mut node, links) = Transcript::settled(3);
    let names = [10, 11, 12, 13].map(|number| (number, MemberStatus::Alive));
    node.sync(links[0], &names);

    for _ in 0..UNTIL_ALL_ARE_DEAD.as_secs() {
        for (dial, _) in std::mem::take(&mut node.dials) {
            node.close(dial, &CloseReason::Refused);
        }
        node.wait(Duration::from_secs(1));
    }
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn new_members_count_if_their_hosts_are_silent() {
    let (mut node, _) = Transcript::settled(3);
    node.crash_loop(10..26, &CloseReason::Idle);
    node.assert_no_contact_for_good();
}

#[test]
fn members_that_ran_together_count_behind_a_rejecting_firewall_however_new_they_are() {
    for age in [TICK, RECOVERY * 2] {
        let (mut node, _) = Transcript::settled(3);
        let mut links = Vec::new();
        for number in 10..14 {
            links.push(node.connect(number, 1));
            node.wait(age);
        }

        for link in links {
            node.close(link, &CloseReason::Refused);
        }
        node.assert_no_contact_for_good();
        assert_eq!(node.standing().contact, minority(3, 7));
    }
}

#[test]
fn a_crash_loop_gives_a_minority_no_contact_and_does_not_hinder_its_return() {
    let (mut node, links) = Transcript::settled(5);
    for link in &links[1..] {
        node.close(*link, &CloseReason::Refused);
    }
    node.crash_loop(10..26, &CloseReason::Refused);
    node.assert_no_contact_for_good();

    for number in 3..=5 {
        node.connect(number, 2);
    }
    assert_eq!(node.wait(RECOVERY * 2).incomplete(), None);
}

#[test]
fn a_new_member_makes_the_node_ping_the_other_new_ones_unless_they_are_many() {
    let (mut node, _) = Transcript::settled(3);
    let first = node.connect(10, 1);
    node.connect(11, 1);
    assert_eq!(node.pinged, [first]);

    for number in 12..100 {
        node.connect(number, 1);
    }
    assert!(node.pinged.len() < 40);
}

/// Returns a node that has joined `n2`, which counts `n3` to `n5`, and has an entry only for `n3`.
fn late_joiner() -> (Transcript, ConnectionId) {
    let mut node = Transcript::new(&[], &[2]);
    let seed = node.connect(2, 1);
    let standing = node.sync_counting(seed, &[(3, MemberStatus::Dead)], &[3, 4, 5], false);
    assert_eq!(standing.contact, minority(2, 5));
    (node, seed)
}

#[test]
fn a_node_that_joins_a_minority_has_no_contact_until_the_others_return() {
    let (mut node, seed) = late_joiner();
    assert_eq!(node.wait(3 * RECOVERY).contact, minority(2, 5));
    assert_eq!(node.sync(seed, &[]).contact, minority(2, 5));
    assert_eq!(
        node.cluster.as_member().unwrap().count().vanished,
        [3, 4, 5].map(name)
    );

    node.connect(3, 2);
    node.connect(4, 2);
    assert!(matches!(
        node.standing().incomplete(),
        Some(Incomplete::Unaccounted(_))
    ));
    node.connect(5, 2);
    assert_eq!(node.standing().incomplete(), None);
}

#[test]
fn a_joiner_asks_its_other_seeds_about_the_members_that_a_stale_seed_counts() {
    let mut node = Transcript::new(&[], &[2, 6]);
    let healthy = node.connect(6, 1);
    node.sync_counting(healthy, &[], &[], true);
    let stale = node.connect(2, 1);
    let standing = node.sync_counting(stale, &[], &[3, 4, 5], false);
    assert_eq!(standing.contact, minority(3, 6));

    let inherited = [(3, 0), (4, 0), (5, 0)];
    let question = Control::Missing(processes(&inherited));
    assert!(node.told.contains(&(healthy, question)));
    assert_eq!(node.hear_gone(healthy, &inherited), Ok(()));
    assert_eq!(node.wait(RECOVERY + TICK).incomplete(), None);
}

#[test]
fn a_late_joiner_waits_a_while_for_a_member_that_the_majority_lists_as_living() {
    for does_return in [true, false] {
        let (mut node, _) = late_joiner();
        node.connect(5, 1);
        let healed = node.connect(4, 1);

        // The record of `n3` does not outrank its death until `n3` has refuted that.
        let standing = node.sync_counting(healed, &[(3, MemberStatus::Alive)], &[], true);
        assert_eq!(standing.contact, Ok(()));
        assert_eq!(standing.unaccounted, SomeNodes::of([name(3)].iter()));

        if does_return {
            node.connect(3, 2);
        } else {
            node.wait(2 * RECOVERY);
        }
        assert_eq!(node.standing().incomplete(), None);
    }
}

#[test]
fn an_operator_can_force_out_a_member_that_a_late_joiner_knows_only_by_name() {
    let (mut node, _) = late_joiner();
    for number in [4, 5] {
        node.cluster.force_leave(node.now, &name(number)).unwrap();
    }
    assert_eq!(node.standing().contact, Ok(()));
}

#[test]
fn the_long_dead_do_not_delay_a_joiner_and_a_member_inherits_nobody() {
    let mut node = Transcript::new(&[], &[2]);
    let seed = node.connect(2, 1);
    let dead = [3, 4, 5].map(|number| (number, MemberStatus::Dead));
    assert_eq!(
        node.sync_counting(seed, &dead, &[], true).incomplete(),
        None
    );

    let standing = node.sync_counting(seed, &[], &[3, 4, 5], false);
    assert_eq!(standing.incomplete(), None);
}

/// The members of a large cluster with which `n1` has no connection.
const DISTANT: std::ops::Range<u8> = 4..21;

impl Transcript {
    /// Returns a node of a cluster of 20, in which only `n2` and `n3` answer it.
    fn with_a_sample() -> (Self, ConnectionId) {
        let mut node = Self::new(&[], &[2]);
        let seed = node.connect(2, 1);
        node.connect(3, 1);
        let distant: Vec<_> = DISTANT.map(|it| (it, MemberStatus::Alive)).collect();
        assert_eq!(
            node.sync_counting(seed, &distant, &[], true).contact,
            Ok(())
        );
        (node, seed)
    }

    /// Lets time pass, while the living members without a connection refute each suspicion.
    fn wait_among_the_living(&mut self, time: Duration, silent: Option<u8>) -> Standing {
        let until = self.now + time;
        while self.now < until {
            let suspects: Vec<_> = self
                .cluster
                .swim
                .members()
                .filter(|it| it.status == MemberStatus::Suspect)
                .map(|it| (it.record.record.boot.0[0], it.record.record.incarnation))
                .filter(|(number, _)| Some(*number) != silent)
                .collect();
            for (number, incarnation) in suspects {
                let refutation = record(number, incarnation + 1, number);
                self.cluster
                    .swim
                    .handle_heard(self.now, &name(2), refutation);
            }
            self.wait(TICK);
        }
        self.standing()
    }

    /// Waits until this node has declared a member dead, and its peers have answered since.
    fn lose_distant(&mut self, number: u8, informant: ConnectionId) -> Standing {
        let member = self.cluster.swim.member(&name(number)).unwrap();
        let accusation = SyncEntry {
            record: Arc::clone(member.record),
            status: MemberStatus::Dead,
            gone_for: Duration::ZERO,
            forced: None,
        };
        self.cluster
            .handle_entries(self.now, informant, vec![accusation]);

        while self.cluster.swim.status(&name(number)) != Some(MemberStatus::Dead) {
            self.wait_among_the_living(TICK, Some(number));
        }
        self.wait_among_the_living(TICK, None)
    }
}

#[test]
fn a_sample_that_keeps_answering_does_not_give_up_on_half_of_a_large_cluster() {
    let (mut node, seed) = Transcript::with_a_sample();
    for number in DISTANT.take(7) {
        assert_eq!(node.lose_distant(number, seed).incomplete(), None);
    }
    assert_eq!(node.answer_to(seed, &[(4, 4)]), []);

    for number in DISTANT.skip(7).take(3) {
        node.lose_distant(number, seed);
    }
    let standing = node.wait_among_the_living(PROBATION + RECOVERY, None);
    assert!(matches!(
        standing.contact,
        Err(NoContact::Minority { members: 20, .. })
    ));
    assert_eq!(standing.unaccounted.unwrap().count, 10);
}

#[test]
fn a_large_cluster_can_lose_any_number_of_members_over_time() {
    let (mut node, seed) = Transcript::with_a_sample();
    for number in DISTANT.take(7) {
        node.lose_distant(number, seed);
    }
    node.wait_among_the_living(PROBATION, None);

    for number in DISTANT.skip(7).take(4) {
        assert_eq!(node.lose_distant(number, seed).incomplete(), None);
    }
}

#[test]
fn members_that_crash_and_return_under_new_names_cost_a_large_cluster_no_contact() {
    let (mut node, seed) = Transcript::with_a_sample();
    for number in DISTANT {
        assert_eq!(node.lose_distant(number, seed).incomplete(), None);
        node.sync(seed, &[(number + 100, MemberStatus::Alive)]);
        assert_eq!(node.cluster.as_member().unwrap().counted_members(), 20);
    }
}

#[test]
fn a_large_cluster_that_is_scaled_down_after_some_crashes_keeps_its_contact() {
    let (mut node, seed) = Transcript::with_a_sample();
    for number in DISTANT.take(5) {
        node.lose_distant(number, seed);
    }

    for number in DISTANT.skip(5) {
        let known = node.cluster.swim.member(&name(number)).unwrap();
        let mut farewell = VerifiedRecord::clone(known.record);
        farewell.record.incarnation += 1;
        farewell.record.left = true;
        node.cluster
            .swim
            .handle_heard(node.now, &name(2), Arc::new(farewell));
        assert_eq!(node.standing().incomplete(), None);
    }
    assert_eq!(node.cluster.as_member().unwrap().counted_members(), 3);
}

#[test]
fn a_joiner_counts_whom_its_seed_presumes_dead_for_the_rest_of_the_probation() {
    let mut node = Transcript::new(&[], &[2]);
    let seed = node.connect(2, 1);
    let mut entries = Vec::new();
    for (number, status) in [
        (3, MemberStatus::Alive),
        (4, MemberStatus::Alive),
        (5, MemberStatus::Dead),
    ] {
        entries.push(SyncEntry {
            record: record(number, 1, number),
            status,
            gone_for: PROBATION - RECOVERY,
            forced: None,
        });
    }
    let count = Count {
        vanished: Vec::new(),
        presumed: vec![name(5)],
        has_majority: true,
    };
    node.cluster.handle_entries(node.now, seed, entries);
    node.cluster.handle_count(node.now, seed, &count);
    node.cluster.handle_sync_response(node.now, seed);

    assert_eq!(node.standing().incomplete(), None);
    assert_eq!(
        node.cluster.as_member().unwrap().count().presumed,
        [name(5)]
    );
    node.wait_among_the_living(RECOVERY + TICK, None);
    assert_eq!(node.cluster.as_member().unwrap().count().presumed, []);
}
