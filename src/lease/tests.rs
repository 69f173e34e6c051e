use super::*;

const SECOND: u64 = 1_000_000;
const LEASE: u64 = 10 * SECOND;

/// Three voters, `n0` to `n2`, and two more nodes. Messages arrive at once, unless a node is cut off.
struct Cluster {
    now: Now,
    cores: Vec<Core>,
    cut: Vec<usize>,
}

fn node(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

fn voters(numbers: impl IntoIterator<Item = usize>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(node).collect()
}

impl Cluster {
    /// Starts five nodes, and lets one lease time pass, because a new voter does not vote before then.
    fn new() -> Self {
        let now = Now {
            uptime: SECOND,
            wall: 1_000_000 * SECOND,
        };
        let core = |number| Core::new(now, voters(0..3), LEASE, number);
        let mut cluster = Self {
            now,
            cores: (0..5).map(core).collect(),
            cut: Vec::new(),
        };
        cluster.pass(LEASE);
        cluster
    }

    /// Lets time pass, in steps of 100 ms.
    fn pass(&mut self, time: u64) {
        for _ in 0..time / (SECOND / 10) {
            self.now.uptime += SECOND / 10;
            self.now.wall += SECOND / 10;
            for core in &mut self.cores {
                core.handle_timeout(self.now);
            }
            self.deliver();
        }
    }

    fn deliver(&mut self) {
        for from in (0..self.cores.len()).cycle().take(20 * self.cores.len()) {
            while let Some((to, bytes)) = self.cores[from].poll_transmit() {
                let there = (0..self.cores.len()).find(|it| node(*it) == to).unwrap();
                if from == there || !self.cut.contains(&from) && !self.cut.contains(&there) {
                    self.cores[there].handle_message(self.now, &node(from), &bytes);
                }
            }
        }
    }

    fn claim(&mut self, number: usize, name: &str) -> u64 {
        let id = self.cores[number].claim(self.now, name);
        self.deliver();
        id
    }

    fn release(&mut self, number: usize, id: u64) {
        self.cores[number].release(self.now, id);
        self.deliver();
    }

    /// Returns the fence of the claim `id` if node `number` now holds the lease with that claim.
    fn fence(&self, number: usize, id: u64) -> Option<u64> {
        let claimed = self.cores[number].claims.get(&id)?;
        (claimed.until > self.now.uptime).then_some(id)
    }

    /// Returns the node that holds the lease, according to the waiting claim `id` of node `number`.
    fn holder(&self, number: usize, id: u64) -> Option<NodeId> {
        self.cores[number].claims.get(&id)?.holder.clone()
    }

    fn is_open(&self, number: usize, id: u64) -> bool {
        self.cores[number].claims.contains_key(&id)
    }
}

#[test]
fn a_free_lease_takes_one_round_and_the_next_node_gets_it_at_its_end_with_a_higher_fence() {
    let mut cluster = Cluster::new();
    let first = cluster.claim(3, "report");
    let fence = cluster.fence(3, first).unwrap();
    cluster.pass(SECOND);
    let second = cluster.claim(4, "report");
    assert_eq!(cluster.fence(4, second), None);
    assert_eq!(cluster.holder(4, second), Some(node(3)));
    cluster.pass(3 * LEASE);
    assert_eq!(cluster.fence(3, first), Some(fence));
    cluster.release(3, first);
    assert!(cluster.fence(4, second).unwrap() > fence);
}

#[test]
fn a_holder_without_a_majority_loses_the_lease_before_another_node_gets_it() {
    let mut cluster = Cluster::new();
    let first = cluster.claim(3, "report");
    cluster.pass(SECOND);
    let second = cluster.claim(4, "report");
    cluster.cut = vec![3];
    let (mut lost_at, mut taken_at) = (0, 0);
    for _ in 0..2 * LEASE / (SECOND / 10) {
        cluster.pass(SECOND / 10);
        let is_held = cluster.fence(3, first).is_some();
        let is_taken = cluster.fence(4, second).is_some();
        assert!(!is_held || !is_taken);
        if is_held {
            lost_at = cluster.now.uptime;
        }
        if !is_taken {
            taken_at = cluster.now.uptime;
        }
    }
    assert!(cluster.fence(4, second).is_some());
    assert!(taken_at - lost_at >= LEASE / 6, "{lost_at} {taken_at}");
}

#[test]
fn one_voter_can_fail_but_without_two_of_three_the_lease_is_lost() {
    let mut cluster = Cluster::new();
    let id = cluster.claim(3, "report");
    cluster.cut = vec![0];
    cluster.pass(3 * LEASE);
    assert!(cluster.fence(3, id).is_some());
    cluster.cut = vec![0, 1];
    cluster.pass(LEASE);
    assert!(!cluster.is_open(3, id));
}

#[test]
fn of_nodes_that_ask_at_once_one_gets_the_lease_and_the_others_know_it() {
    let mut cluster = Cluster::new();
    // Three nodes ask at the same moment, so their claims have the same fence.
    let nodes = [0, 1, 2];
    let mut ids = nodes.map(|number| cluster.cores[number].claim(cluster.now, "report"));
    cluster.deliver();
    for number in nodes {
        // A node that has given up its claim makes a new one.
        if !cluster.is_open(number, ids[number]) {
            ids[number] = cluster.claim(number, "report");
        }
    }
    let holders = nodes.map(|number| cluster.fence(number, ids[number]).map(|_| number));
    let holders: Vec<usize> = holders.into_iter().flatten().collect();
    assert_eq!(holders.len(), 1);
    for number in nodes.into_iter().filter(|number| *number != holders[0]) {
        let holder = cluster.holder(number, ids[number]);
        assert_eq!(holder, Some(node(holders[0])));
    }
}

#[test]
fn a_voter_that_has_just_started_waits_for_one_lease_time() {
    let mut cluster = Cluster::new();
    let first = cluster.claim(3, "report");
    let fence = cluster.fence(3, first).unwrap();
    for voter in 0..3 {
        cluster.cores[voter] = Core::new(cluster.now, voters(0..3), LEASE, 7);
    }
    cluster.cores[3] = Core::default();
    let second = cluster.claim(4, "report");
    cluster.pass(LEASE - SECOND);
    assert_eq!(cluster.fence(4, second), None);
    let problems: Vec<_> = cluster.cores[4].voters().map(|(_, why)| why).collect();
    let is_told = problems.iter().all(|why| why.contains("just started"));
    assert!(is_told, "{problems:?}");
    // The restarted voters refuse the fence of `second` as too low, so node 4 needs a new claim.
    cluster.pass(LEASE / 2);
    assert!(!cluster.is_open(4, second));
    let third = cluster.claim(4, "report");
    assert!(cluster.fence(4, third).unwrap() > fence);
}

#[test]
fn askers_with_dangerous_settings_get_no_vote_and_the_reason() {
    let mut cluster = Cluster::new();
    let mut ask = |voters: BTreeSet<NodeId>, time, wall| {
        let uptime = cluster.now.uptime;
        let now = Now { uptime, wall };
        cluster.cores[3] = Core::new(now, voters, time, 7);
        let mut id = cluster.cores[3].claim(now, "report");
        cluster.deliver();
        if !cluster.is_open(3, id) {
            // A voter that has just started may refuse the first fence as too low, so the node claims again.
            id = cluster.cores[3].claim(now, "report");
            cluster.deliver();
        }
        let held = cluster.fence(3, id).is_some();
        let why = cluster.cores[3].voters().next().unwrap().1.to_owned();
        cluster.release(3, id);
        (held, why)
    };
    let wall = 1_000_100 * SECOND;
    let (held, why) = ask(voters([0, 1, 4]), LEASE, wall);
    assert!(!held && why.starts_with("its voters are"), "{why}");
    let (held, why) = ask(voters(0..3), 2 * LEASE, wall);
    assert!(!held && why.contains("lease time"), "{why}");
    let (held, why) = ask(voters(0..3), LEASE, 2 * wall);
    assert!(!held && why.contains("clock"), "{why}");
    // The node's list of voters may have one name more or fewer than the voters' own list. This allows
    // an operator to add or remove a voter while the cluster runs.
    assert!(ask(voters(0..4), LEASE, wall).0);
    assert!(ask(voters(0..2), LEASE, wall).0);
}

#[test]
fn a_node_cannot_fill_a_voter_and_a_long_name_is_refused() {
    let mut cluster = Cluster::new();
    let claim = |number| Claim {
        name: format!("lease {number}"),
        fence: cluster.now.wall + 1 + number,
        ..Claim::default()
    };
    // One node sends three messages with claims. The first message almost reaches the voter's limit of
    // 4,096 claims per node.
    for numbers in [0..4_000, 3_000..10_000, 10_000..11_000] {
        let question = Message {
            voters: vec!["n0".to_owned(), "n1".to_owned(), "n2".to_owned()],
            time: LEASE,
            process: 3,
            claims: numbers.map(claim).collect(),
            ..Message::default()
        };
        let bytes = question.encode_to_vec();
        cluster.cores[0].handle_message(cluster.now, &node(3), &bytes);
    }
    assert_eq!(cluster.cores[0].leases.len(), 4_096);
    let id = cluster.claim(4, "report");
    assert!(cluster.fence(4, id).is_some());
    let id = cluster.claim(4, &"x".repeat(MAX_NAME_BYTES + 1));
    assert_eq!(cluster.fence(4, id), None);
    cluster.pass(2 * LEASE);
    assert_eq!(cluster.cores[0].leases.len(), 1);
}

#[test]
fn everybody_can_see_who_holds_what() {
    let mut cluster = Cluster::new();
    cluster.claim(3, "report");
    cluster.pass(SECOND);
    cluster.cut = vec![2];
    cluster.cores[4].look(cluster.now);
    cluster.deliver();
    let seen: Vec<_> = cluster.cores[4].seen.iter().collect();
    assert_eq!(
        (&*seen[0].name, &*seen[0].node, seen.len()),
        ("report", "n3", 1)
    );
    let voters: Vec<_> = cluster.cores[4].voters().map(|(_, why)| why).collect();
    assert_eq!(voters, ["", "", NO_ANSWER]);
}

#[test]
fn a_holder_keeps_its_lease_while_all_voters_restart_one_after_the_other() {
    let mut cluster = Cluster::new();
    let first = cluster.claim(3, "report");
    let mut second = cluster.claim(4, "report");
    for voter in 0..3 {
        cluster.pass(LEASE + SECOND);
        cluster.cores[voter] = Core::new(cluster.now, voters(0..3), LEASE, 7);
        for _ in 0..20 {
            cluster.pass(SECOND / 2);
            if !cluster.is_open(4, second) {
                second = cluster.claim(4, "report");
            }
            assert!(cluster.fence(3, first).is_some());
        }
    }
    cluster.pass(LEASE);
    cluster.release(3, first);
    assert!(cluster.fence(4, second).is_some());
}
