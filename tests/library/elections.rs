//! Tests leader election on real nodes: campaigns, watches and lists, and what a node does for
//! leases when it starts and stops. `src/lease/tests.rs` and the simulator test the rules.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use nodosum::{
    Builder, Campaign, CampaignEvent, Identity, Lease, LeaseError, LeaseLoss, LeaseState,
    LeaseWarning, LeaseWatch, Node, NodeId, NotReady, Profile, Secret, VoterState,
    testing::{Cluster, TIMEOUT, eventually},
};

#[cfg(unix)]
use kit::{nodes::Lab, path::Path, ports::free_addr};

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

/// No voter votes within a test with this lease time.
const TEN_MINUTES: Duration = Duration::from_secs(600);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Starts the nodes `n1` to `n{count}`, with the usual timers of one host.
fn start(count: usize, configure: fn(&str, Builder) -> Builder) -> Cluster {
    Cluster::start_with(count, move |name, builder| {
        configure(name.as_str(), builder.profile(Profile::Local))
    })
}

/// Starts three voters and two more nodes. The lease time is long enough for a busy host.
fn five() -> Cluster {
    let cluster = start(5, |_, builder| {
        builder.voters(VOTERS).lease_time(Duration::from_secs(4))
    });
    for node in cluster.nodes() {
        node.wait_voting(TIMEOUT).unwrap();
    }
    cluster
}

fn gained(campaign: &Campaign) -> Lease {
    match campaign.receiver().recv_timeout(TIMEOUT).unwrap() {
        CampaignEvent::Gained(lease) => lease,
        other => panic!("{other:?}"),
    }
}

/// Begins a campaign, and waits until it is in the queue behind `holder`.
fn standby(node: &Node, holder: &str) -> Campaign {
    let campaign = node.campaign("leader").unwrap();
    eventually("the campaign knows the holder", || {
        campaign.waiting_for() == Some(LeaseError::Taken(id(holder)))
    });
    // One voter's answer names the holder, and a later claim could still overtake this one at the
    // others. A list waits for all voters, and follows the claim on the same connections.
    node.list_leases(TIMEOUT).unwrap();
    campaign
}

fn await_state(watch: &LeaseWatch, is_wanted: impl Fn(&LeaseState) -> bool) {
    while !is_wanted(&watch.receiver().recv_timeout(TIMEOUT).unwrap()) {}
}

fn is_held_by(state: &LeaseState, node: &str, lease: &Lease) -> bool {
    state
        .holder()
        .is_some_and(|it| it.node == id(node) && it.fencing_token == lease.fencing_token())
}

#[test]
fn campaigns_take_turns_and_any_node_can_follow_the_leader() {
    let cluster = five();
    let nodes: Vec<&Node> = cluster.nodes().collect();
    let watch = nodes[4].watch_lease("leader").unwrap();
    await_state(&watch, |state| *state == LeaseState::Free);

    let first = nodes[0].campaign("leader").unwrap();
    let lease = gained(&first);
    let state = nodes[3].lease_state("leader", TIMEOUT).unwrap();
    assert!(is_held_by(&state, "n1", &lease), "{state:?}");
    await_state(&watch, |state| is_held_by(state, "n1", &lease));
    let list = nodes[3].list_leases(TIMEOUT).unwrap();
    assert_eq!(list.leases.get("leader"), state.holder());
    assert!(list.has_quorum && list.warnings.is_empty(), "{list:?}");

    // The first standby gives up. The second keeps its place through a timeout.
    let quitter = standby(nodes[1], "n1");
    let second = standby(nodes[3], "n1");
    let _third = standby(nodes[2], "n1");
    drop(quitter);
    let timed_out = second.wait(Duration::from_millis(1)).unwrap_err();
    assert_eq!(timed_out, LeaseError::Taken(id("n1")));
    drop(lease);
    let lease = gained(&second);
    await_state(&watch, |state| is_held_by(state, "n4", &lease));
    eventually("the first leader waits again", || {
        first.waiting_for() == Some(LeaseError::Taken(id("n4")))
    });

    nodes[1].abort();
    nodes[2].abort();
    let event = second.receiver().recv_timeout(TIMEOUT).unwrap();
    let CampaignEvent::Lost(LeaseLoss::Expired(why)) = event else {
        panic!("{event:?}");
    };
    assert!(why.contains("n2: ") && why.contains("n3: "), "{why}");
    assert_eq!(lease.loss(), Some(LeaseLoss::Expired(why)));
    await_state(&watch, |state| *state == LeaseState::Unknown);

    nodes[4].shutdown(TIMEOUT);
    assert!(
        watch
            .receiver()
            .recv_timeout(TIMEOUT)
            .unwrap_err()
            .is_disconnected()
    );
}

#[test]
fn a_node_that_stops_leaves_the_queue_but_does_not_give_away_a_lease_in_use() {
    let cluster = five();
    let nodes: Vec<&Node> = cluster.nodes().collect();
    let lease = nodes[0].lease("leader", TIMEOUT).unwrap();
    let leaver = standby(nodes[4], "n1");
    nodes[4].shutdown(TIMEOUT);
    assert_eq!(leaver.wait(TIMEOUT).unwrap_err(), LeaseError::Stopped);

    // A claim that was left behind would get the votes, and keep them for at least 4/5 of the lease
    // time.
    drop(lease);
    eventually("the voters have the release", || {
        nodes[3].list_leases(TIMEOUT).unwrap().leases.is_empty()
    });
    let lease = nodes[3].lease("leader", Duration::ZERO).unwrap();

    // A lease that the program has never received is not in use.
    let unread = nodes[3].campaign("unread").unwrap();
    eventually("the campaign has won", || !unread.receiver().is_empty());

    let valid_until = Instant::now() + lease.remaining();
    nodes[3].shutdown(TIMEOUT);
    assert_eq!(lease.loss(), Some(LeaseLoss::Stopped));
    assert!(unread.receiver().is_empty());
    let _free = nodes[1].lease("unread", TIMEOUT).unwrap();
    let _next = nodes[1].lease("leader", TIMEOUT).unwrap();
    assert!(Instant::now() >= valid_until);
}

#[test]
fn a_voter_that_has_just_started_says_what_it_waits_for_and_keeps_the_timeout() {
    let cluster = start(2, |_, builder| {
        builder.voters(["n1"]).lease_time(TEN_MINUTES)
    });
    let nodes: Vec<&Node> = cluster.nodes().collect();
    assert!(matches!(
        nodes[0].voter_state(),
        Some(VoterState::Starting { .. })
    ));
    let not_ready = nodes[0].wait_voting(Duration::ZERO).unwrap_err();
    assert!(matches!(not_ready, NotReady::Timeout { .. }));
    assert!(not_ready.to_string().contains("votes in"), "{not_ready}");
    assert_eq!(nodes[1].voter_state(), None);
    nodes[1].wait_voting(Duration::ZERO).unwrap();

    // A busy host may delay any one call, but not all of them by a second.
    eventually("a short timeout is kept", || {
        let began_at = Instant::now();
        let error = nodes[0]
            .lease("job", Duration::from_millis(10))
            .unwrap_err();
        assert!(
            error.to_string().contains("n1: it has just started"),
            "{error}"
        );
        began_at.elapsed() < Duration::from_secs(1)
    });
    assert_eq!(
        nodes[0].lease_state("job", TIMEOUT),
        Ok(LeaseState::Unknown)
    );
    assert!(!nodes[0].list_leases(TIMEOUT).unwrap().has_quorum);
}

#[test]
fn nodes_that_each_name_themselves_as_the_voter_are_warned() {
    // `n2` uses no leases, and stands between the others.
    let cluster = start(3, |name, builder| match name {
        "n2" => builder,
        _ => builder.voters([name]),
    });
    let nodes: Vec<&Node> = cluster.nodes().collect();
    for (node, other) in [(nodes[0], "n3"), (nodes[2], "n1")] {
        let warning = LeaseWarning::DifferentVoters {
            node: id(other),
            voters: vec![id(other)],
        };
        eventually("the warning", || {
            node.list_leases(TIMEOUT)
                .unwrap()
                .warnings
                .contains(&warning)
        });
    }
}

#[test]
fn the_first_request_reaches_voters_that_are_dialled_on_demand() {
    let cluster = start(12, |_, builder| {
        builder
            .max_connections(4)
            .voters(VOTERS)
            .lease_time(TEN_MINUTES)
    });
    let lacks_a_voter = |node: &Node| {
        let members = node.members();
        members
            .iter()
            .any(|it| VOTERS.contains(&it.node.as_str()) && it.on_demand && !it.connected)
    };
    eventually("a node lacks a connection to a voter", || {
        cluster.nodes().any(lacks_a_voter)
    });

    // A list is requested only once, so each answer shows that the request has waited for its
    // connection.
    eventually("such a node hears all voters at its first try", || {
        let Some(node) = cluster.nodes().find(|it| lacks_a_voter(it)) else {
            return false;
        };
        let list = node.list_leases(Duration::from_secs(5)).unwrap();
        list.voters
            .values()
            .all(|it| matches!(it, VoterState::Starting { .. }))
    });
}

#[test]
fn a_campaign_beyond_the_limit_is_refused_until_a_campaign_or_a_lease_is_dropped() {
    let cluster = start(1, |_, builder| {
        builder.voters(["n1"]).lease_time(Duration::from_secs(8))
    });
    let node = cluster.node("n1");
    let campaign = |number: usize| node.campaign(&number.to_string());

    // The lease comes last. On a busy host, it could expire while the campaigns begin, and a lost
    // lease takes no room.
    let mut campaigns: Vec<Campaign> = (1..4_096).map(|it| campaign(it).unwrap()).collect();
    let lease = node.lease("held", TIMEOUT).unwrap();
    assert_eq!(campaign(0).unwrap_err(), LeaseError::TooManyLeases);
    let error = node.lease("other", TIMEOUT).unwrap_err();
    assert_eq!(error, LeaseError::TooManyLeases);

    drop(lease);
    campaigns.push(campaign(0).unwrap());
    assert_eq!(campaign(4_096).unwrap_err(), LeaseError::TooManyLeases);

    drop(campaigns.swap_remove(0));
    assert!(node.lease("other", TIMEOUT).is_ok());
}

#[test]
fn a_watch_beyond_the_limit_is_refused() {
    let cluster = start(1, |_, builder| {
        builder.voters(["n1"]).lease_time(TEN_MINUTES)
    });
    let nodes: Vec<&Node> = cluster.nodes().collect();
    let watch = |number: usize| nodes[0].watch_lease(&number.to_string());

    let mut watches: Vec<LeaseWatch> = (0..4_096).map(|it| watch(it).unwrap()).collect();
    assert_eq!(watch(4_096).unwrap_err(), LeaseError::TooManyWatches);
    assert!(
        watch(0).is_ok(),
        "a second watch of one lease takes no room"
    );

    watches.pop();
    assert!(watch(4_096).is_ok());
}

#[test]
#[cfg(unix)]
fn a_call_that_does_not_wait_for_a_lease_still_waits_for_the_dial_of_a_distant_voter() {
    let lab = Lab::new("distant-voter");
    let addr = free_addr();
    let path = Path::to(addr);
    let start = |builder: Builder| {
        let builder = builder.voters(["n1"]).lease_time(Duration::from_secs(5));
        builder.start().unwrap()
    };
    let voter = start(lab.builder("n1").bind(addr).advertise(path.addr));
    let relay = start(lab.builder("n2").seed(addr.to_string()));
    voter.wait_voting(TIMEOUT).unwrap();

    // The voter cannot dial this node, and the handshake in the other direction takes more than a
    // second.
    path.set_delay(Duration::from_millis(300));
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let builder = lab.builder("a").seed(relay.quic_addr().to_string());
    let asker = start(builder.advertise(silent.local_addr().unwrap()));
    asker
        .wait_ready(nodosum::Ready::Members(3), TIMEOUT)
        .unwrap();
    drop(asker.lease("job", Duration::ZERO).unwrap());
}

#[test]
fn a_released_lease_is_free_for_the_next_node_at_once() {
    let cluster = five();
    for round in 0..200 {
        let name = format!("job-{round}");
        let lease = cluster.node("n4").lease(&name, TIMEOUT).unwrap();
        lease.release(TIMEOUT).unwrap();

        let next = cluster.node("n5").lease(&name, Duration::ZERO);
        assert!(next.is_ok(), "round {round}: {next:?}");
    }
}

#[test]
fn a_release_needs_a_quorum_and_names_the_voters_that_are_missing() {
    let cluster = five();
    let holder = cluster.node("n4");
    let first = holder.lease("first", TIMEOUT).unwrap();
    let second = holder.lease("second", TIMEOUT).unwrap();
    let third = holder.lease("third", TIMEOUT).unwrap();

    cluster.partition(&["n3"]);
    assert_eq!(first.release(TIMEOUT), Ok(()));

    cluster.partition(&["n2"]);
    let outcome = second.release(Duration::from_millis(200));
    let Err(LeaseError::NoMajority(missing)) = outcome else {
        panic!("{outcome:?}");
    };
    assert!(
        missing.contains("n2: ") && missing.contains("n3: "),
        "{missing}"
    );

    holder.abort();
    assert_eq!(third.release(TIMEOUT), Err(LeaseError::Stopped));
}

/// Returns how often this thread has gone to sleep.
#[cfg(target_os = "linux")]
fn sleeps_of_this_thread() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    let (_, rest) = status.split_once("\nvoluntary_ctxt_switches:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
#[cfg(target_os = "linux")]
fn a_thread_in_release_sleeps_through_other_calls_but_not_through_the_stop() {
    const CALLS: u64 = 2_000;

    let cluster = five();
    let node = cluster.node("n4");
    let lease = node.lease("job", TIMEOUT).unwrap();
    let lost = lease.lost().clone();
    cluster.partition(&["n4"]);

    thread::scope(|scope| {
        let releaser = scope.spawn(|| {
            let outcome = lease.release(TEN_MINUTES);
            (outcome, sleeps_of_this_thread())
        });
        assert!(lost.recv_timeout(TIMEOUT).unwrap_err().is_disconnected());
        for _ in 0..CALLS {
            drop(node.watch_lease("other").unwrap());
        }

        node.abort();
        eventually("the release ends", || releaser.is_finished());
        let (outcome, sleeps) = releaser.join().unwrap();
        assert_eq!(outcome, Err(LeaseError::Stopped));
        assert!(sleeps < CALLS / 100, "{sleeps}");
    });
}

/// A single voter that keeps its state directory when it starts again.
struct SingleVoter {
    secret: Secret,
    dir: PathBuf,
}

impl SingleVoter {
    fn new(test: &str) -> Self {
        let name = format!("nd-voter-{test}-{}", std::process::id());
        Self {
            secret: Secret::generate(&"shop".parse().unwrap()).unwrap(),
            dir: std::env::temp_dir().join(name),
        }
    }

    fn start(&self) -> Node {
        let identity = Identity::from_secret(&self.secret, &id("n1")).unwrap();
        let builder = Node::builder(identity).profile(Profile::Local);
        builder.voters(["n1"]).state_dir(&self.dir).start().unwrap()
    }

    /// Starts the node, takes a lease, stops at once, and returns the fencing token.
    fn run_a_job(&self) -> u64 {
        let node = self.start();
        let token = node.lease("job", TIMEOUT).unwrap().fencing_token();
        node.shutdown(TIMEOUT);
        token
    }

    fn saved_token(&self) -> u64 {
        let text = fs::read_to_string(self.dir.join("leases")).unwrap();
        text.split_whitespace().nth(1).unwrap().parse().unwrap()
    }
}

impl Drop for SingleVoter {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[test]
fn a_single_voter_goes_on_above_the_token_that_it_has_saved_while_its_clock_was_ahead() {
    let voter = SingleVoter::new("ahead");
    assert!(voter.run_a_job() < voter.saved_token());

    let tomorrow = UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(86_400);
    let saved = tomorrow.as_secs() * 1_000_000;
    let text = format!("fencing_token {saved}\nlease_time_micros 0\n");
    fs::write(voter.dir.join("leases"), text).unwrap();

    let first = voter.run_a_job();
    assert!(saved < first && first < voter.run_a_job());
}

#[test]
fn a_voter_replaces_a_damaged_file_and_grants_leases_while_it_cannot_write() {
    let voter = SingleVoter::new("damaged");
    voter.start().shutdown(TIMEOUT);
    fs::write(voter.dir.join("leases"), b"fencing_to\xff\0").unwrap();
    let obstacle = voter.dir.join("leases.tmp");
    fs::create_dir(&obstacle).unwrap();

    let node = voter.start();
    let token = node.lease("job", TIMEOUT).unwrap().fencing_token();
    let is_reported = || {
        let problems = node.problems();
        problems
            .iter()
            .any(|it| it.message.contains("the highest fencing token"))
    };
    eventually("the node reports the failed write", is_reported);

    fs::remove_dir(&obstacle).unwrap();
    eventually("the write succeeds", || !is_reported());
    assert!(token < voter.saved_token());
}

#[test]
fn an_update_from_one_voter_to_three_grants_nothing_until_it_is_complete() {
    let is_updated = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_updated);
    let mut cluster = Cluster::start_with(3, move |_, builder| {
        let count = if flag.load(Relaxed) { 3 } else { 1 };
        let builder = builder
            .profile(Profile::Local)
            .lease_time(Duration::from_secs(4));
        builder.voters(VOTERS.into_iter().take(count))
    });
    let first = cluster.node("n1").lease("primary", TIMEOUT).unwrap();

    is_updated.store(true, Relaxed);
    for name in ["n2", "n3"] {
        cluster.stop(name);
        cluster.restart(name).wait_voting(TIMEOUT).unwrap();
    }
    let campaign = cluster.node("n2").campaign("primary").unwrap();
    eventually("the campaign names the conflict", || {
        assert!(campaign.receiver().is_empty(), "the lease has two holders");
        campaign
            .waiting_for()
            .is_some_and(|why| why.to_string().contains("n3: the voters (n1) and"))
    });
    assert!(first.is_held());

    cluster.stop("n1");
    cluster.restart("n1");
    assert!(gained(&campaign).fencing_token() > first.fencing_token());
}
