//! When a node says that it is in contact with its cluster, and that its view is complete.

use std::{net::UdpSocket, time::Duration};

use nodosum::{
    Incomplete, NoContact, Node, Ready, StateError,
    testing::{Cluster, TIMEOUT, eventually},
};

use kit::{
    nodes::{Lab, SMALLEST_LIMIT, id},
    path::Path,
    ports::free_addr,
};

fn named(count: usize) -> Cluster {
    Cluster::start_with(count, |name, builder| {
        builder.state().set("name", name.as_str()).unwrap();
        builder
    })
}

fn is_minority(node: &Node) -> bool {
    matches!(node.contact(), Err(NoContact::Minority { .. }))
}

#[test]
fn a_node_that_joins_a_minority_has_a_complete_view_only_after_the_partition() {
    let mut cluster = named(5);
    cluster.partition(&["n1", "n2", "n3"]);
    cluster.wait_converged();

    let joiner = cluster.add().clone();
    joiner.wait_ready(Ready::Joined, TIMEOUT).unwrap();
    assert!(is_minority(&joiner), "{:?}", joiner.contact());

    cluster.heal();
    joiner.state().wait_synced(TIMEOUT).unwrap();
    assert_eq!(joiner.state().scan("name").len(), 6);
}

#[test]
fn a_node_that_is_cut_off_calls_no_view_complete_that_lacks_a_member() {
    let cluster = named(4);
    let node = cluster.node("n1");
    node.state().wait_synced(TIMEOUT).unwrap();
    let watch = node.state().watch("");
    let mut entries = watch.try_recv().unwrap().len();
    let mut follow_until = |count: usize, is_complete: bool| {
        while entries != count || watch.incomplete().is_none() != is_complete {
            watch.receiver().recv_timeout(TIMEOUT).unwrap();
            for change in watch.try_recv().unwrap_or_default() {
                match change {
                    nodosum::StateChange::Set(_) => entries += 1,
                    nodosum::StateChange::Removed { .. } => entries -= 1,
                }
            }
            assert!(entries == 4 || watch.incomplete().is_some(), "{entries}");
        }
    };

    cluster.partition(&["n1"]);
    follow_until(1, false);
    assert!(is_minority(node) && !node.majority());
    assert!(node.status().ready, "that keeps its meaning");
    let error = node
        .wait_ready(Ready::InContact, Duration::ZERO)
        .unwrap_err();
    assert!(error.to_string().contains("only 1 of 4"), "{error}");
    cluster.node("n2").state().wait_synced(TIMEOUT).unwrap();

    cluster.heal();
    follow_until(4, true);
}

#[test]
fn a_cluster_stays_complete_while_it_shrinks_by_leaves_and_by_minorities() {
    let mut cluster = named(5);
    for (name, remaining) in [("n5", 4), ("n4", 3), ("n3", 2)] {
        cluster.crash(name);
        cluster.wait_converged();
        let state = cluster.node("n1").state();
        state.wait_synced(TIMEOUT).unwrap();
        assert_eq!(state.scan("").len(), remaining);
    }
    assert!(!cluster.node("n1").majority(), "it counts all the dead");

    cluster.stop("n2");
    cluster.wait_converged();
    cluster.node("n1").state().wait_synced(TIMEOUT).unwrap();
}

#[test]
fn a_node_that_restarts_alone_is_incomplete_until_the_others_are_forced_out() {
    let lab = Lab::new("remembering");
    let dir = std::env::temp_dir().join(format!("nodosum-remembering-{}", std::process::id()));
    let first = lab.builder("n1").state_dir(&dir).start().unwrap();
    let second = lab.builder("n2").seed(first.quic_addr().to_string());
    let second = second.start().unwrap();
    first.wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    second.abort();
    eventually("n2 is dead", || first.status().members.dead == 1);
    first.shutdown(TIMEOUT);

    let again = lab.builder("n1").state_dir(&dir).start().unwrap();
    again.wait_ready(Ready::Started, TIMEOUT).unwrap();
    assert!(is_minority(&again));
    let waited = again.state().wait_synced(Duration::ZERO);
    assert!(matches!(waited, Err(StateError::Timeout { .. })));

    again.force_leave(&id("n2")).unwrap();
    again.state().wait_synced(TIMEOUT).unwrap();
    again.shutdown(TIMEOUT);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn two_nodes_that_meet_first_still_wait_for_a_distant_seed() {
    let lab = Lab::new("distant");
    let addr = free_addr();
    let path = Path::to(addr);
    path.set_delay(Duration::from_millis(100));
    let distant = lab.builder("n1").bind(addr).advertise(path.addr);
    distant.state().set("services/orders", "here").unwrap();
    let _distant = distant.start().unwrap();

    let addrs = [free_addr(), free_addr()];
    let seeds = [path.addr, addrs[0], addrs[1]].map(|addr| addr.to_string());
    let pair = [("n2", addrs[0]), ("n3", addrs[1])].map(|(name, addr)| {
        let builder = lab.builder(name).bind(addr).seeds(seeds.clone());
        builder.start().unwrap()
    });
    for node in &pair {
        node.state().wait_synced(TIMEOUT).unwrap();
        assert_eq!(node.state().scan("services/").len(), 1);
    }
}

#[test]
fn a_member_without_a_quic_port_is_waited_for_only_if_no_relay_has_its_map() {
    let lab = Lab::new("relayed");
    let relay = lab.builder("n1").state_capacity(10_000).start().unwrap();
    let seed = relay.quic_addr().to_string();

    // Both advertise a port that answers nothing. So each reaches the relay, and only gossip passes
    // between them.
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let start = |name: &str, port: &UdpSocket| {
        let builder = lab.builder(name).seed(&seed);
        builder
            .advertise(port.local_addr().unwrap())
            .start()
            .unwrap()
    };
    let owner = start("n2", &silent[0]);
    owner.state().set("small", "x").unwrap();
    owner.state().wait_replicated(TIMEOUT).unwrap();

    let reader = start("n3", &silent[1]);
    reader.state().wait_synced(TIMEOUT).unwrap();
    assert_eq!(reader.state().scan("small").len(), 1);
    assert!(!reader.peers().iter().any(|peer| peer.node == id("n2")));

    owner.state().set("large", [0; 20_000]).unwrap();
    eventually("the reader knows that its copy is stale", || {
        let incomplete = reader.state().incomplete();
        matches!(incomplete, Some(Incomplete::NotArrived(nodes)) if nodes.first == id("n2"))
    });
    eventually("it shows a lag", || reader.state().stats().behind == 1);

    owner.state().remove("large").unwrap();
    eventually("the view is complete again", || {
        reader.state().incomplete().is_none()
    });
}

#[test]
fn joiners_of_a_cluster_beyond_max_connections_have_all_maps_when_they_say_so() {
    let mut cluster = Cluster::start_with(6, |name, builder| {
        builder
            .state()
            .set(name.as_str(), vec![0; 300_000])
            .unwrap();
        builder.max_connections(SMALLEST_LIMIT)
    });
    for expected in 7..=10 {
        let state = cluster.add().state();
        state.wait_synced(TIMEOUT).unwrap();
        assert_eq!(state.scan("").len(), expected);
        cluster.wait_converged();
    }
}

#[test]
fn a_process_that_its_twin_has_displaced_is_not_ready() {
    let lab = Lab::new("twins");
    let seed = lab.builder("n1").start().unwrap();
    let start = || {
        let builder = lab.builder("n2").seed(seed.quic_addr().to_string());
        let node = builder.start().unwrap();
        node.wait_ready(Ready::InContact, TIMEOUT).unwrap();
        node
    };
    let first = start();
    let second = start();

    eventually("the first is displaced", || {
        first.contact() == Err(NoContact::Displaced)
    });
    assert!(!first.status().ready && second.status().ready);
}

#[test]
fn a_voter_that_reaches_no_seed_does_not_count_as_voting() {
    let lab = Lab::new("lone-voter");
    let start = |name: &str, seeds: &[String]| {
        let builder = lab.builder(name).voters(["n1", "n2", "n3"]).seeds(seeds);
        builder
            .lease_time(Duration::from_millis(500))
            .start()
            .unwrap()
    };
    let first = start("n1", &[]);
    let lost = start("n2", &[free_addr().to_string()]);
    first.wait_voting(TIMEOUT).unwrap();

    eventually("n2 votes", || {
        lost.voter_state() == Some(nodosum::VoterState::Voting)
    });
    let error = lost.wait_voting(Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("seed"), "{error}");
    assert!(!lost.majority());

    lost.join_cluster(&[first.quic_addr().to_string()], TIMEOUT)
        .unwrap();
    lost.wait_voting(TIMEOUT).unwrap();
}
