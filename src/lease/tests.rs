//! Transcripts of small clusters. The simulator in `tests/kit/src/worlds/leases` plays random
//! faults.

use std::collections::BTreeMap;

use super::*;
use crate::names::BootId;

const STEP: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);
const TWO_DAYS: Duration = Duration::from_secs(2 * 86_400);
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

fn node(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

fn voters(numbers: impl IntoIterator<Item = usize>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(node).collect()
}

struct Host {
    core: Core,
    /// What the wall clock showed at the beginning of the test.
    epoch: Duration,
    events: Vec<Event>,
}

/// The voters `n0` to `n2`, and three more nodes. Messages arrive at once, unless their link is
/// cut.
struct Cluster {
    elapsed: Duration,
    hosts: Vec<Host>,
    cuts: BTreeSet<(usize, usize)>,
    processes: u64,
}

impl Cluster {
    /// Starts the nodes, and waits until the voters vote.
    fn new() -> Self {
        Self::with_clocks([EPOCH; 6])
    }

    fn with_clocks(epochs: [Duration; 6]) -> Self {
        let mut cluster = Self {
            elapsed: Duration::ZERO,
            hosts: Vec::new(),
            cuts: BTreeSet::new(),
            processes: 0,
        };
        for (number, epoch) in epochs.into_iter().enumerate() {
            let now = Now {
                uptime: Uptime::default(),
                wall: epoch,
            };
            let core = Core::new(now, cluster.config(number));
            let events = Vec::new();
            cluster.hosts.push(Host {
                core,
                epoch,
                events,
            });
        }
        cluster.pass(2 * LEASE);
        cluster
    }

    fn config(&mut self, number: usize) -> Config {
        self.processes += 1;
        Config {
            node: node(number),
            voters: voters(0..3),
            lease_time: LEASE,
            process: self.processes,
        }
    }

    fn now(&self, number: usize) -> Now {
        Now {
            uptime: Uptime::default() + self.elapsed,
            wall: self.hosts[number].epoch + self.elapsed,
        }
    }

    fn restart(&mut self, number: usize) {
        self.restart_with(number, |_| {});
    }

    fn restart_with(&mut self, number: usize, change: impl FnOnce(&mut Config)) {
        let mut config = self.config(number);
        change(&mut config);
        self.hosts[number].core = Core::new(self.now(number), config);
        self.hosts[number].events.clear();
    }

    fn restart_voters_one_by_one(&mut self) {
        for voter in 0..3 {
            self.restart(voter);
            self.pass(LEASE + STEP);
        }
    }

    fn cut(&mut self, one: usize, other: usize) {
        self.cuts.extend([(one, other), (other, one)]);
    }

    fn isolate(&mut self, number: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != number) {
            self.cut(number, other);
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = self.elapsed + time;
        while self.elapsed < end {
            self.elapsed += STEP;
            for number in 0..self.hosts.len() {
                let now = self.now(number);
                self.hosts[number].core.handle_timeout(now);
            }
            self.deliver();
        }
    }

    fn deliver(&mut self) {
        while (0..self.hosts.len())
            .filter(|from| self.deliver_from(*from))
            .count()
            > 0
        {}
    }

    /// Returns true if the node had anything to send.
    fn deliver_from(&mut self, from: usize) -> bool {
        let mut has_sent = false;
        while let Some((to, bytes)) = self.hosts[from].core.poll_transmit() {
            has_sent = true;
            let to = (0..self.hosts.len()).find(|it| node(*it) == to).unwrap();
            if !self.cuts.contains(&(from, to)) {
                let now = self.now(to);
                self.hosts[to].core.handle_message(now, &node(from), &bytes);
            }
        }
        let host = &mut self.hosts[from];
        host.events
            .extend(std::iter::from_fn(|| host.core.poll_event()));
        has_sent
    }

    fn claim_unsent(&mut self, number: usize, name: &str) -> Claim {
        let now = self.now(number);
        let id = self.hosts[number].core.claim(now, name);
        Claim { number, id }
    }

    fn claim(&mut self, number: usize, name: &str) -> Claim {
        let claim = self.claim_unsent(number, name);
        self.deliver();
        claim
    }

    fn release(&mut self, claim: Claim) {
        let now = self.now(claim.number);
        self.hosts[claim.number].core.release(now, claim.id);
        self.deliver();
    }

    /// Returns the fence of a claim that holds its lease now.
    fn fence(&self, claim: Claim) -> Option<Fence> {
        let host = &self.hosts[claim.number];
        if host.core.held_until(claim.id)? <= self.now(claim.number).uptime {
            return None;
        }
        host.events.iter().find_map(|event| match event {
            Event::Gained(id, fence) if *id == claim.id => Some(*fence),
            _ => None,
        })
    }

    fn holds(&self, claim: Claim) -> bool {
        self.fence(claim).is_some()
    }

    /// Takes a lease that must be granted at once, gives it back, and returns its fence.
    #[track_caller]
    fn take_turn(&mut self, number: usize) -> Fence {
        let claim = self.claim(number, "report");
        let fence = self.fence(claim);
        assert!(fence.is_some(), "{:?}", self.obstacle(claim));
        self.release(claim);
        fence.unwrap()
    }

    fn obstacle(&self, claim: Claim) -> Option<LeaseError> {
        let core = &self.hosts[claim.number].core;
        core.obstacle(self.now(claim.number), claim.id)
    }

    fn observations(&self, number: usize) -> Vec<Observation> {
        let events = self.hosts[number].events.iter();
        let observations = events.filter_map(|event| match event {
            Event::Observed(_, observation) => Some(observation.clone()),
            _ => None,
        });
        observations.collect()
    }

    fn is_near_true_time(&self, fence: Fence) -> bool {
        fence < Fence::at(EPOCH + self.elapsed) + LEASE
    }
}

#[derive(Clone, Copy)]
struct Claim {
    number: usize,
    id: ClaimId,
}

#[test]
fn a_free_lease_takes_one_round_and_the_next_node_gets_it_at_its_end_with_a_higher_fence() {
    let mut cluster = Cluster::new();
    let first = cluster.claim_unsent(3, "report");
    for number in [3, 0, 1, 3] {
        cluster.deliver_from(number);
    }
    let fence = cluster.fence(first).unwrap();

    cluster.pass(SECOND);
    let second = cluster.claim(4, "report");
    assert_eq!(cluster.obstacle(second), Some(LeaseError::Taken(node(3))));
    cluster.pass(3 * LEASE);
    assert_eq!(cluster.fence(first), Some(fence));

    cluster.release(first);
    assert!(cluster.fence(second).unwrap() > fence);
}

#[test]
fn a_holder_without_a_quorum_loses_the_lease_before_another_node_gets_it() {
    let mut cluster = Cluster::new();
    let first = cluster.claim(3, "report");
    cluster.pass(SECOND);
    let second = cluster.claim(4, "report");

    cluster.isolate(3);
    while cluster.holds(first) {
        assert!(!cluster.holds(second));
        cluster.pass(STEP);
    }
    cluster.pass(LEASE / 6);
    assert!(!cluster.holds(second));
    cluster.pass(LEASE / 6);
    assert!(cluster.holds(second));
}

#[test]
fn one_voter_can_fail_but_without_two_of_three_the_lease_is_lost_with_the_reason() {
    let mut cluster = Cluster::new();
    let claim = cluster.claim(3, "report");
    cluster.isolate(0);
    cluster.pass(3 * LEASE);
    assert!(cluster.holds(claim));

    cluster.isolate(1);
    cluster.pass(LEASE);
    let loss = LeaseLoss::Expired("n0: it does not answer; n1: it does not answer".to_owned());
    assert_eq!(
        cluster.hosts[3].events.last(),
        Some(&Event::Lost(claim.id, loss))
    );
}

#[test]
fn of_nodes_that_ask_at_once_one_gets_the_lease_and_the_others_know_it() {
    let mut cluster = Cluster::new();
    let claims = [0, 1, 2].map(|number| cluster.claim_unsent(number, "report"));
    // Each voter hears its own node first.
    cluster.isolate(0);
    cluster.isolate(1);
    cluster.deliver();
    cluster.cuts.clear();
    cluster.pass(LEASE / 5);

    let (holders, others): (Vec<Claim>, Vec<Claim>) =
        claims.iter().partition(|it| cluster.holds(**it));
    assert_eq!(holders.len(), 1);
    for claim in others {
        let taken = LeaseError::Taken(node(holders[0].number));
        assert_eq!(cluster.obstacle(claim), Some(taken));
    }
}

#[test]
fn a_voter_that_has_just_started_waits_for_one_lease_time() {
    let mut cluster = Cluster::new();
    let fence = cluster.take_turn(3);
    (0..3).for_each(|voter| cluster.restart(voter));

    let second = cluster.claim(4, "report");
    cluster.pass(LEASE - SECOND);
    let why = cluster.obstacle(second).unwrap().to_string();
    assert!(
        why.contains("n2: it has just started, and votes in 1 s"),
        "{why}"
    );
    cluster.pass(SECOND);
    assert!(cluster.fence(second).unwrap() > fence);
}

#[test]
fn proposers_with_dangerous_settings_get_no_vote_and_the_reason() {
    let mut cluster = Cluster::new();
    let mut obstacle = |voters: BTreeSet<NodeId>, lease_time| {
        cluster.restart_with(3, |config| {
            config.voters = voters;
            config.lease_time = lease_time;
        });
        let claim = cluster.claim(3, "report");
        let obstacle = cluster.obstacle(claim);
        cluster.release(claim);
        obstacle.map(|it| it.to_string())
    };

    let why = obstacle(voters([0, 1, 4]), LEASE).unwrap();
    assert!(why.contains("n0: its voters are"), "{why}");
    let why = obstacle(voters(0..3), 2 * LEASE).unwrap();
    assert!(why.contains("n0: its lease time"), "{why}");
    // One name more or fewer lets an operator add or remove a voter while the cluster runs.
    assert_eq!(obstacle(voters(0..4), LEASE), None);
    assert_eq!(obstacle(voters(0..2), LEASE), None);
}

#[test]
fn a_node_cannot_fill_a_voter_and_a_long_name_is_refused() {
    let mut cluster = Cluster::new();
    let names = (0..MAX_CLAIMS + 10).map(|number| format!("lease {number}"));
    let claims: Vec<Claim> = names.map(|name| cluster.claim(3, &name)).collect();
    assert_eq!(cluster.hosts[0].core.voter.claimed_leases(), MAX_CLAIMS);
    let why = cluster
        .obstacle(*claims.last().unwrap())
        .unwrap()
        .to_string();
    assert!(why.contains("too many claims"), "{why}");

    let claim = cluster.claim(4, "report");
    assert!(cluster.holds(claim));
    let claim = cluster.claim(4, &"x".repeat(MAX_NAME_BYTES + 1));
    assert!(!cluster.holds(claim));

    cluster.restart(3);
    cluster.elapsed += LEASE / 2;
    cluster.pass(STEP);
    cluster.elapsed += LEASE / 2;
    cluster.pass(STEP);
    assert_eq!(cluster.hosts[0].core.voter.claimed_leases(), 1);
}

#[test]
fn everybody_can_list_who_holds_what() {
    let mut cluster = Cluster::new();
    cluster.claim(3, "report");
    cluster.isolate(2);
    let now = cluster.now(4);
    let id = cluster.hosts[4].core.begin_listing(now);
    cluster.deliver();

    let listing = cluster.hosts[4].core.end_listing(id).unwrap();
    assert_eq!(listing.holders.len(), 1);
    assert_eq!(listing.holders["report"].node, node(3));
    let states: Vec<VoterState> = listing.voters.into_values().collect();
    assert_eq!(
        states,
        [VoterState::Voting, VoterState::Voting, VoterState::NoAnswer]
    );
}

#[test]
fn a_watch_sees_each_holder_at_once_and_knows_nothing_without_a_quorum() {
    let mut cluster = Cluster::new();
    let now = cluster.now(5);
    cluster.hosts[5].core.watch(now, "report");
    cluster.deliver();

    let first = cluster.claim(3, "report");
    let second = cluster.claim(4, "report");
    let first_fence = cluster.fence(first).unwrap();
    cluster.release(first);
    let second_fence = cluster.fence(second).unwrap();
    cluster.release(second);
    cluster.cut(5, 0);
    cluster.pass(LEASE);
    cluster.cut(5, 1);
    cluster.pass(LEASE);

    let held = |number, fence| {
        let (node, since) = (node(number), now.wall);
        Observation::Held(Holder { node, fence, since })
    };
    let expected = [
        Observation::Free,
        held(3, first_fence),
        held(4, second_fence),
        Observation::Free,
        Observation::Unknown,
    ];
    assert_eq!(cluster.observations(5), expected);
}

#[test]
fn the_holder_and_the_order_of_waiters_survive_a_rolling_restart() {
    let mut cluster = Cluster::new();
    let mut claims = Vec::new();
    for number in [3, 5, 4, 3, 5, 4] {
        claims.push(cluster.claim(number, "report"));
        cluster.pass(7 * STEP);
    }
    cluster.claim(4, "a later lease");

    cluster.restart_voters_one_by_one();
    for claim in claims {
        assert!(cluster.holds(claim));
        cluster.release(claim);
    }
}

#[test]
fn a_step_of_the_wall_clocks_does_not_reorder_the_waiters() {
    let mut cluster = Cluster::new();
    let holder = cluster.claim(3, "report");
    let first = cluster.claim(5, "report");
    cluster.pass(SECOND);
    let second = cluster.claim(4, "report");

    // This lifts the floor that the voters derive from their wall clocks above both waiting fences.
    for host in &mut cluster.hosts {
        host.epoch += HOUR;
    }
    cluster.pass(LEASE);

    cluster.release(holder);
    assert!(cluster.holds(first));
    cluster.release(first);
    assert!(cluster.holds(second));
}

#[test]
fn a_waiter_gives_back_a_vote_that_the_holder_needs_and_keeps_its_place() {
    let mut cluster = Cluster::new();
    let holder = cluster.claim(3, "report");
    cluster.pass(SECOND);
    let standby = cluster.claim(4, "report");
    cluster.pass(SECOND);
    cluster.claim(5, "report");

    cluster.cut(3, 2);
    cluster.pass(2 * LEASE);
    cluster.cuts.clear();
    cluster.pass(LEASE / 5);
    cluster.isolate(1);
    cluster.pass(2 * LEASE);
    assert!(cluster.holds(holder));

    cluster.release(holder);
    assert!(cluster.holds(standby));
}

#[test]
fn a_vote_that_was_given_back_does_not_count() {
    let mut cluster = Cluster::new();
    let holder = cluster.claim(3, "report");
    cluster.pass(SECOND);
    let standby = cluster.claim(4, "report");
    cluster.cut(3, 2);
    cluster.pass(2 * LEASE);

    // `n2` returns to the holder, and `n1` goes over to the standby less than 4/5 of a lease time
    // later.
    cluster.cut(3, 1);
    cluster.pass(LEASE / 2);
    cluster
        .cuts
        .retain(|link| *link == (3, 1) || *link == (1, 3));
    cluster.pass(LEASE);
    assert!(cluster.holds(holder) && !cluster.holds(standby));
}

#[test]
fn other_leases_do_not_raise_the_floor_of_a_free_one() {
    let mut cluster = Cluster::new();
    let distant = cluster.claim_unsent(5, "mine");
    let requests: Vec<_> = std::iter::from_fn(|| cluster.hosts[5].core.poll_transmit()).collect();

    cluster.elapsed += STEP;
    cluster.take_turn(3);
    for (voter, (_, bytes)) in requests.iter().enumerate() {
        let now = cluster.now(voter);
        cluster.hosts[voter]
            .core
            .handle_message(now, &node(5), bytes);
        cluster.deliver_from(voter);
    }
    assert!(cluster.hosts[5].core.held_until(distant.id).is_some());
}

#[test]
fn a_voter_whose_clock_was_ahead_at_its_start_leaves_no_trace() {
    let mut cluster = Cluster::with_clocks([EPOCH, EPOCH, EPOCH + TWO_DAYS, EPOCH, EPOCH, EPOCH]);
    for number in [3, 2] {
        let fence = cluster.take_turn(number);
        assert!(cluster.is_near_true_time(fence), "{fence:?}");
    }

    cluster.hosts[2].epoch = EPOCH;
    cluster.isolate(1);
    cluster.pass(SECOND);
    let fence = cluster.take_turn(3);
    assert!(cluster.is_near_true_time(fence), "{fence:?}");
}

#[test]
fn a_proposer_with_a_wrong_clock_gets_leases_and_does_not_move_the_fences() {
    let mut cluster = Cluster::new();
    let mut last = Fence::default();
    for epoch in [
        EPOCH + TWO_DAYS,
        EPOCH,
        EPOCH + HOUR,
        EPOCH - TWO_DAYS,
        EPOCH,
    ] {
        cluster.hosts[3].epoch = epoch;
        let fence = cluster.take_turn(3);
        assert!(
            fence > last && cluster.is_near_true_time(fence),
            "{fence:?}"
        );
        last = fence;
    }
}

#[test]
fn fences_that_are_ahead_of_all_clocks_keep_rising_through_a_rolling_restart() {
    let mut cluster = Cluster::with_clocks([EPOCH + TWO_DAYS; 6]);
    let first = cluster.take_turn(3);
    for host in &mut cluster.hosts {
        host.epoch = EPOCH;
    }
    let second = cluster.take_turn(4);

    cluster.restart_voters_one_by_one();
    let third = cluster.take_turn(5);
    assert!(first < second && second < third);
}

#[test]
fn a_voter_that_is_being_added_does_not_vouch_for_earlier_fences() {
    let mut cluster = Cluster::new();
    for number in [0, 1, 3] {
        cluster.restart_with(number, |config| config.voters = voters([0]));
    }
    cluster.pass(4 * LEASE);
    let first = cluster.take_turn(3);

    // The fence of this proposer would be lower, and `n1` has never seen the first one.
    cluster.hosts[4].epoch = EPOCH - LEASE * 3 / 2;
    for number in [0, 4] {
        cluster.restart_with(number, |config| config.voters = voters([0, 1]));
    }
    cluster.pass(LEASE + STEP);
    assert!(cluster.take_turn(4) > first);
}

#[test]
fn a_voter_whose_clock_is_behind_still_makes_a_quorum() {
    let mut cluster = Cluster::with_clocks([EPOCH, EPOCH, EPOCH - TWO_DAYS, EPOCH, EPOCH, EPOCH]);
    cluster.isolate(1);
    let claim = cluster.claim(3, "report");
    cluster.pass(LEASE / 5);
    assert!(cluster.holds(claim), "{:?}", cluster.obstacle(claim));
}

#[test]
fn both_ends_of_a_comparison_warn_until_the_lists_agree() {
    let mut cluster = Cluster::new();
    cluster.restart_with(4, |config| config.voters = voters([4]));
    for _ in 0..2 {
        cluster.hosts[3].core.compare_voters(&node(4));
        cluster.deliver();
    }
    let warning = LeaseWarning::DifferentVoters {
        node: node(4),
        voters: vec![node(4)],
    };
    let conflict = LeaseWarning::ConflictingVoters {
        one: voters(0..3).into_iter().collect(),
        other: vec![node(4)],
    };
    assert_eq!(
        cluster.hosts[3].events,
        [warning, conflict.clone()].map(Event::Warning)
    );
    assert_eq!(cluster.hosts[4].core.warnings().len(), 1);

    cluster.restart(4);
    cluster.hosts[3].core.compare_voters(&node(4));
    cluster.deliver();
    assert_eq!(cluster.hosts[3].core.warnings(), [conflict]);
    cluster.pass(LEASE);
    assert_eq!(cluster.hosts[3].core.warnings(), []);

    cluster.restart_with(5, |config| config.voters = voters(0..2));
    assert_eq!(cluster.hosts[5].core.warnings(), [LeaseWarning::TwoVoters]);
}

#[test]
fn damaged_messages_cause_no_panic() {
    let mut cluster = Cluster::new();
    let mut rng = crate::rng::Rng::new(1);
    let numbers: BTreeMap<NodeId, usize> = (0..6).map(|number| (node(number), number)).collect();
    for round in 0..300 {
        let number = rng.index(6);
        let now = cluster.now(number);
        cluster.hosts[number].core.watch(now, "report");
        cluster.claim_unsent(number, "report");
        if round % 10 == 0 {
            cluster.restart(rng.index(6));
            cluster.elapsed += LEASE;
        }

        for from in 0..6 {
            let now = cluster.now(from);
            cluster.hosts[from].core.handle_timeout(now);
            let messages: Vec<_> =
                std::iter::from_fn(|| cluster.hosts[from].core.poll_transmit()).collect();
            for (to, mut bytes) in messages {
                let index = rng.index(2 * bytes.len());
                if let Some(byte) = bytes.get_mut(index) {
                    *byte ^= 1 << rng.below(8);
                }
                // A damaged list of voters can name a node that does not exist.
                if let Some(&to) = numbers.get(&to) {
                    cluster.hosts[to]
                        .core
                        .handle_message(now, &node(from), &bytes);
                }
            }
        }
    }
}

#[test]
fn an_answer_is_reported_only_for_the_question_that_it_answers() {
    let mut cluster = Cluster::new();
    let now = cluster.now(3);
    cluster.hosts[3].core.watch(now, "other");
    cluster.claim(4, "taken");
    cluster.claim(3, "taken");

    let mut answers_to = |ask: fn(&mut Core, Now) -> Question| {
        cluster.hosts[3].events.clear();
        let question = ask(&mut cluster.hosts[3].core, now);
        cluster.deliver();

        let mut answers = 0;
        for event in &cluster.hosts[3].events {
            if let Event::Answered(answered) = event {
                assert_eq!(*answered, question);
                answers += 1;
            }
        }
        answers
    };
    assert_eq!(
        answers_to(|core, now| Question::Watch(core.watch(now, "report"))),
        3
    );
    assert_eq!(
        answers_to(|core, now| Question::Listing(core.begin_listing(now))),
        3
    );
    // With the second vote, the claim no longer waits.
    assert_eq!(
        answers_to(|core, now| Question::Claim(core.claim(now, "free"))),
        2
    );
}

/// Returns a cluster in which `n0` has missed the release of "report", and still votes for it.
fn cluster_with_a_missed_release() -> Cluster {
    let mut cluster = Cluster::new();
    let claim = cluster.claim(3, "report");
    cluster.cut(3, 0);
    cluster.release(claim);
    cluster
}

#[test]
fn a_watch_does_not_name_a_holder_that_only_one_of_two_voters_remembers() {
    let mut cluster = cluster_with_a_missed_release();
    cluster.cut(5, 2);
    let now = cluster.now(5);
    cluster.hosts[5].core.watch(now, "report");
    cluster.pass(2 * SECOND);
    assert_eq!(cluster.observations(5), [Observation::Unknown]);

    cluster.cuts.clear();
    cluster.pass(LEASE / 5);
    assert_eq!(
        cluster.observations(5),
        [Observation::Unknown, Observation::Free]
    );
}

#[test]
fn a_watch_does_not_call_a_lease_free_whose_holder_was_cut_off_as_it_won() {
    let mut cluster = Cluster::new();
    let claim = cluster.claim_unsent(3, "report");
    for number in [3, 0, 1, 2] {
        cluster.deliver_from(number);
    }
    cluster.isolate(3);

    let now = cluster.now(5);
    cluster.hosts[5].core.watch(now, "report");
    cluster.pass(2 * SECOND);
    assert!(cluster.holds(claim));
    assert_eq!(cluster.observations(5), [Observation::Unknown]);
}

#[test]
fn a_watch_names_the_latest_holder_if_the_voters_name_different_ones() {
    let mut cluster = cluster_with_a_missed_release();
    cluster.pass(STEP);
    cluster.claim(4, "report");
    cluster.cut(5, 2);
    let now = cluster.now(5);
    cluster.hosts[5].core.watch(now, "report");
    cluster.pass(2 * SECOND);

    let seen = cluster.observations(5);
    assert!(
        matches!(&seen[..], [Observation::Held(it)] if it.node == node(4)),
        "{seen:?}"
    );
}

#[test]
fn a_list_leaves_out_a_holder_that_only_one_of_three_voters_remembers() {
    let mut cluster = cluster_with_a_missed_release();
    cluster.cut(4, 1);
    cluster.claim(4, "held with two votes");

    let now = cluster.now(5);
    let id = cluster.hosts[5].core.begin_listing(now);
    cluster.deliver();
    let listing = cluster.hosts[5].core.end_listing(id).unwrap();
    assert_eq!(
        listing.holders.into_keys().collect::<Vec<_>>(),
        ["held with two votes"]
    );
}

impl Cluster {
    /// Restarts a node with the checkpoint that it has saved last.
    fn restore(&mut self, number: usize, change: impl FnOnce(&mut Config)) {
        let checkpoint = self.hosts[number].core.poll_checkpoint().unwrap();
        let mut config = self.config(number);
        change(&mut config);
        self.hosts[number].core = Core::restore(self.now(number), config, checkpoint);
        self.hosts[number].events.clear();
    }

    fn votes(&self, number: usize) -> bool {
        self.hosts[number].core.own_state(self.now(number)) == Some(VoterState::Voting)
    }

    /// Lets each node compare its list with that of the next one, and lets half a lease time pass.
    fn compare_lists(&mut self) {
        for (number, host) in self.hosts[..6].iter_mut().enumerate() {
            host.core.compare_voters(&node((number + 1) % 6));
        }
        self.pass(LEASE / 2);
    }
}

#[test]
fn beside_a_quorum_of_another_list_voters_only_renew_and_say_why() {
    let mut cluster = Cluster::new();
    let holder = cluster.claim(3, "held");
    cluster.restart_with(4, |config| config.voters = voters([4]));
    (0..4).for_each(|_| cluster.compare_lists());

    let claims = [3, 4].map(|number| cluster.claim(number, "report"));
    for claim in claims {
        let why = cluster.obstacle(claim).unwrap().to_string();
        assert!(
            why.contains("(n0, n1, n2) and the voters (n4) could each grant"),
            "{why}"
        );
    }
    for name in ["held", "report"] {
        let now = cluster.now(5);
        cluster.hosts[5].core.watch(now, name);
    }
    cluster.pass(2 * SECOND);
    let seen = cluster.observations(5);
    assert!(
        matches!(seen[..], [Observation::Held(_), Observation::Unknown]),
        "{seen:?}"
    );

    // The votes of the other list can outlive its voter by a lease time.
    cluster.restart(4);
    cluster.compare_lists();
    assert!(!cluster.holds(claims[0]));
    (0..2).for_each(|_| cluster.compare_lists());
    assert!(cluster.holds(claims[0]) && cluster.holds(holder));
}

impl Cluster {
    fn attendance(&mut self, number: usize) -> Attendance {
        let presence = |_: &NodeId| Presence::Connected(BootId([1; 16]));
        let now = self.now(number);
        self.hosts[number].core.call_roll(now, presence);
        self.deliver();
        self.hosts[number].core.attendance(now, presence)
    }
}

#[test]
fn a_node_that_names_only_itself_is_not_ready_and_all_voters_know_of_the_conflict() {
    for odd in [2, 4] {
        let mut cluster = Cluster::new();
        cluster.restart_with(odd, |config| config.voters = voters([odd]));
        (0..4).for_each(|_| cluster.compare_lists());

        for number in [0, 1, odd] {
            let attendance = cluster.attendance(number);
            assert!(attendance.conflict.is_some(), "n{number}");
            assert_eq!(attendance.reaches_quorum, number != odd, "n{number}");
        }

        cluster.restart(odd);
        (0..4).for_each(|_| cluster.compare_lists());
        assert_eq!(cluster.attendance(0).conflict, None);
    }
}

#[test]
fn all_stay_ready_during_an_update_from_one_voter_to_three() {
    let mut cluster = Cluster::new();
    for number in 0..6 {
        cluster.restart_with(number, |config| config.voters = voters([0]));
    }
    (0..4).for_each(|_| cluster.compare_lists());

    for number in [2, 1] {
        cluster.restart(number);
        (0..4).for_each(|_| cluster.compare_lists());
    }

    for number in 0..3 {
        let attendance = cluster.attendance(number);
        assert!(attendance.conflict.is_some(), "n{number}");
        assert!(attendance.reaches_quorum, "n{number}");
    }
}

#[test]
fn a_voter_is_ready_with_a_list_that_keeps_most_of_the_voters() {
    let mut cluster = Cluster::new();
    for number in 0..6 {
        cluster.restart_with(number, |config| config.voters = voters(0..5));
    }
    (0..4).for_each(|_| cluster.compare_lists());

    for number in [0, 1] {
        cluster.restart(number);
        (0..4).for_each(|_| cluster.compare_lists());
    }

    let attendance = cluster.attendance(1);
    assert!(attendance.conflict.is_some() && attendance.reaches_quorum);
}

#[test]
fn a_conflict_ends_when_the_voters_of_the_other_list_are_gone() {
    let mut cluster = Cluster::new();
    cluster.restart_with(4, |config| config.voters = voters([4]));
    cluster.compare_lists();
    cluster.isolate(4);

    let claim = cluster.claim(3, "report");
    assert!(!cluster.holds(claim));
    cluster.pass(3 * LEASE + SECOND);
    assert!(cluster.holds(claim));
}

#[test]
fn a_misspelt_voter_on_one_node_stops_nobody_else() {
    let mut cluster = Cluster::new();
    cluster.restart_with(2, |config| config.voters = voters([0, 2, 5]));
    (0..4).for_each(|_| cluster.compare_lists());
    cluster.take_turn(3);
}

#[test]
fn a_voter_with_a_shortened_lease_time_hears_from_the_others_how_long_to_wait() {
    let mut cluster = Cluster::new();
    cluster.claim(3, "report");
    cluster.isolate(3);
    cluster.restart_with(2, |config| config.lease_time = SECOND);

    cluster.pass(LEASE - STEP);
    assert!(!cluster.votes(2));
    cluster.pass(STEP);
    assert!(cluster.votes(2));
}

#[test]
fn a_voter_that_hears_late_of_a_longer_holder_renews_no_vote_until_its_time_is_over() {
    let mut cluster = Cluster::new();
    cluster.claim(3, "report");
    cluster.isolate(3);
    for number in [0, 1, 2, 4] {
        cluster.restart_with(number, |config| config.lease_time = SECOND);
    }
    cluster.pass(2 * SECOND);
    let short = cluster.claim(4, "other");
    assert!(cluster.holds(short));

    cluster.cuts.clear();
    cluster.pass(4 * SECOND);
    assert!(!cluster.holds(short) && !cluster.votes(0));
    cluster.pass(4 * SECOND);
    cluster.take_turn(4);
}

#[test]
fn a_node_with_a_mistyped_lease_time_keeps_no_voter_waiting() {
    let mut cluster = Cluster::new();
    cluster.restart_with(4, |config| config.lease_time = 60 * LEASE);
    cluster.restart(2);
    cluster.claim(4, "report");
    cluster.pass(LEASE);
    assert!(cluster.votes(2));
}

#[test]
fn checkpoints_keep_fences_rising_when_all_voters_restart_with_corrected_clocks() {
    let mut cluster = Cluster::with_clocks([EPOCH + TWO_DAYS; 6]);
    let first = cluster.take_turn(3);
    for host in &mut cluster.hosts {
        host.epoch = EPOCH;
    }
    // No voter hears from a process that has seen the first fence.
    (0..3).for_each(|voter| cluster.isolate(voter));
    for voter in 0..3 {
        cluster.restore(voter, |_| {});
        cluster.pass(SECOND);
    }
    cluster.cuts.clear();

    // The checkpoints also reach the voters that restart later without one.
    cluster.pass(LEASE);
    cluster.restart_voters_one_by_one();
    assert!(cluster.take_turn(4) > first);
}

#[test]
fn checkpoints_cost_no_waiter_its_place_in_a_rolling_restart() {
    let mut cluster = Cluster::new();
    let mut claims = Vec::new();
    for number in [3, 5, 4, 3, 5, 4] {
        claims.push(cluster.claim(number, "report"));
        cluster.pass(7 * STEP);
    }
    cluster.claim(4, "a later lease");

    for voter in 0..3 {
        cluster.restore(voter, |_| {});
        cluster.pass(LEASE + STEP);
    }
    for claim in claims {
        assert!(cluster.holds(claim));
        cluster.release(claim);
    }
}

#[test]
fn a_busy_lease_changes_the_checkpoint_twice_in_a_lease_time_and_never_overtakes_it() {
    let mut cluster = Cluster::new();
    let mut checkpoints = Vec::new();
    for _ in 0..100 {
        let fence = cluster.take_turn(3);
        let earlier = checkpoints.last().copied();
        assert!(earlier.is_none_or(|it: Checkpoint| it.fence > fence));

        checkpoints.extend(cluster.hosts[0].core.poll_checkpoint());
        cluster.pass(STEP);
    }
    assert_eq!(checkpoints.len(), 2);
}

#[test]
fn a_watch_sees_a_brief_holder_after_the_node_has_asked_about_very_many_leases() {
    let mut cluster = Cluster::new();
    let now = cluster.now(5);
    for number in 0..MAX_CLAIMS {
        let id = cluster.hosts[5].core.watch(now, &number.to_string());
        cluster.hosts[5].core.unwatch(id);
    }

    // The end of an earlier watch of the same lease must not end this one.
    let earlier = cluster.hosts[5].core.watch(now, "report");
    cluster.hosts[5].core.unwatch(earlier);
    cluster.hosts[5].core.watch(now, "report");
    cluster.deliver();

    cluster.take_turn(3);
    let seen = cluster.observations(5);
    assert!(
        matches!(
            seen[..],
            [Observation::Free, Observation::Held(_), Observation::Free]
        ),
        "{seen:?}"
    );
}

/// Returns a cluster in which `n3` holds "report", its claim, and `count` claims of `n4` that wait.
fn cluster_with_waiters(count: usize) -> (Cluster, Claim, Vec<Claim>) {
    let mut cluster = Cluster::new();
    let holder = cluster.claim(3, "report");
    let mut waiters = Vec::new();
    for _ in 0..count {
        cluster.elapsed += Duration::from_millis(1);
        waiters.push(cluster.claim(4, "report"));
    }
    cluster.pass(LEASE / 5);
    (cluster, holder, waiters)
}

#[test]
fn a_handover_takes_as_many_answers_among_many_waiters_as_among_few() {
    let [few, many] = [3, 100].map(|count| {
        let (mut cluster, holder, waiters) = cluster_with_waiters(count);
        cluster.hosts[4].events.clear();
        cluster.release(holder);

        assert!(cluster.holds(waiters[0]));
        for waiter in &waiters[1..] {
            assert_eq!(cluster.obstacle(*waiter), Some(LeaseError::Taken(node(4))));
        }
        cluster.hosts[4].events.len()
    });
    assert_eq!(many, few);
}

#[test]
fn waiters_learn_the_new_holder_although_the_claim_that_was_told_has_ended() {
    let (mut cluster, holder, waiters) = cluster_with_waiters(3);
    let now = cluster.now(3);
    cluster.hosts[3].core.release(now, holder.id);
    cluster.deliver_from(3);
    for voter in 0..3 {
        cluster.deliver_from(voter);
    }

    // The voters hear of the new holder, and answer the last claim, before they hear of its end.
    cluster.release(waiters[2]);
    assert_eq!(
        cluster.obstacle(waiters[1]),
        Some(LeaseError::Taken(node(4)))
    );
}

#[test]
fn a_claim_that_listens_hears_of_a_holder_that_is_named_to_another_claim() {
    let (mut cluster, holder, waiters) = cluster_with_waiters(4);
    cluster.hosts[4].core.listen_for_holder(waiters[1].id);
    cluster.hosts[4].events.clear();
    cluster.release(holder);

    let is_answered = |claim: Claim| {
        let question = Question::Claim(claim.id);
        let mut events = cluster.hosts[4].events.iter();
        events.any(|it| matches!(it, Event::Answered(answered) if *answered == question))
    };
    assert!(is_answered(waiters[1]) && !is_answered(waiters[2]));
}
