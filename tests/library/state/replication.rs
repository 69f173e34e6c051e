//! Shared state on real nodes.

use std::{thread, time::Duration};

use nodosum::{
    MAX_STATE_BYTES, MAX_STATE_KEYS, Node, Ready, State, StateChange, StateError,
    crossbeam_channel::{RecvTimeoutError, TryRecvError},
    testing::{Cluster, TIMEOUT, eventually},
};

use kit::{
    nodes::{Lab, SMALLEST_LIMIT, id},
    path::Path,
    ports::free_addr,
};

/// Returns the entries as `node:key=value`.
fn entries(state: &State) -> Vec<String> {
    let entries = state.scan("").into_iter();
    entries
        .map(|it| format!("{}:{}={}", it.node, it.key, it.text().unwrap()))
        .collect()
}

fn await_entries(node: &Node, expected: &[&str]) {
    let what = format!("{} has {expected:?}", node.id());
    eventually(&what, || entries(&node.state()) == expected);
}

#[test]
fn a_joiner_that_has_waited_has_everything_and_a_restart_takes_the_entries_along() {
    let mut cluster = Cluster::start_with(3, |name, builder| {
        builder.state().set("name", name.as_str()).unwrap();
        builder
    });
    let large = vec![7; MAX_STATE_BYTES - 1_000];
    cluster.node("n2").state().set("large", &large).unwrap();
    cluster.wait_converged();

    let state = cluster.add().state();
    state.wait_synced(TIMEOUT).unwrap();
    assert_eq!(state.scan("name").len(), 4);
    assert_eq!(state.get(&id("n2"), "large").unwrap(), large);

    cluster.restart("n2");
    cluster.stop("n3");
    for node in cluster.nodes() {
        eventually("the old value is gone", || {
            node.state().scan("large").is_empty()
        });
        await_entries(node, &["n1:name=n1", "n2:name=n2", "n4:name=n4"]);
    }
}

#[test]
fn a_key_that_is_removed_during_a_partition_does_not_return() {
    let cluster = Cluster::start(3);
    let state = cluster.node("n3").state();
    state.set("kept", "1").unwrap();
    state.set("removed", "2").unwrap();
    cluster.wait_converged();

    cluster.partition(&["n3"]);
    assert_eq!(state.remove("removed"), Ok(true));
    cluster.wait_converged();
    let watch = cluster.node("n1").state().watch("");
    assert_eq!(watch.try_recv(), Err(TryRecvError::Empty));

    cluster.heal();
    let changes = watch.recv_timeout(TIMEOUT).unwrap();
    assert!(
        matches!(&changes[..], [StateChange::Set(entry)] if entry.key == "kept"),
        "{changes:?}"
    );
}

#[test]
fn a_watcher_sees_whole_updates_in_order_and_ends_at_the_last() {
    const LAST: u64 = 20_000;
    let cluster = Cluster::start(2);
    let watch = cluster.node("n2").state().watch("pair/");
    let state = cluster.node("n1").state();
    let writer = thread::spawn(move || {
        for number in 1..=LAST {
            let written = state.update(|own| {
                own.set("pair/a", number.to_string());
                own.set("pair/b", number.to_string());
                own.set("other", number.to_string());
            });
            written.unwrap();
        }
    });

    let mut seen = 0;
    while seen < LAST {
        let changes = watch.recv_timeout(TIMEOUT).unwrap();
        // A busy host can make a member seem dead for a moment.
        if let [StateChange::Removed { .. }, StateChange::Removed { .. }] = changes[..] {
            continue;
        }
        let [StateChange::Set(a), StateChange::Set(b)] = &changes[..] else {
            panic!("{changes:?}");
        };
        assert_eq!(a.value, b.value);
        let number: u64 = a.text().unwrap().parse().unwrap();
        assert!(number >= seen, "{number} after {seen}");
        seen = number;
    }
    writer.join().unwrap();

    drop(cluster);
    while watch.recv_timeout(TIMEOUT).is_ok() {}
    assert_eq!(
        watch.recv_timeout(TIMEOUT),
        Err(RecvTimeoutError::Disconnected)
    );
}

#[test]
fn a_refused_update_changes_nothing() {
    let mut cluster = Cluster::start(1);
    let state = cluster.node("n1").state();
    state.set("a", "1").unwrap();
    let refused = |key: &str, value: &[u8]| {
        let outcome = state.update(|own| {
            own.remove_prefix("");
            own.set(key, value);
        });
        outcome.unwrap_err()
    };

    assert!(matches!(refused("", b""), StateError::InvalidKey { .. }));
    assert!(matches!(
        refused("b", &vec![0; MAX_STATE_BYTES]),
        StateError::TooLarge { .. }
    ));
    let outcome =
        state.update(|own| (0..MAX_STATE_KEYS).for_each(|it| own.set(&it.to_string(), "")));
    assert!(matches!(outcome, Err(StateError::TooManyKeys { .. })));
    assert_eq!(entries(&state), ["n1:a=1"]);

    // A write inside an update neither blocks nor gets lost.
    let nested = state.update(|own| {
        own.set("b", "2");
        state.set("c", "3")
    });
    assert_eq!(nested, Ok(Ok(())));
    assert_eq!(entries(&state), ["n1:a=1", "n1:b=2", "n1:c=3"]);

    cluster.stop("n1");
    assert_eq!(state.set("a", "2"), Err(StateError::Stopped));
    assert_eq!(state.wait_synced(TIMEOUT), Err(StateError::Stopped));
}

#[test]
fn a_node_without_room_says_whose_state_is_missing_and_gets_it_when_it_fits() {
    let cluster = Cluster::start_with(3, |_, builder| builder.state_capacity(10_000));
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| cluster.node(name).state());
    n2.set("small", "x").unwrap();
    n3.set("large", [0; 20_000]).unwrap();

    let incomplete = Err(StateError::Incomplete {
        omitted: vec![id("n3")],
    });
    eventually("n1 omits n3", || n1.wait_synced(TIMEOUT) == incomplete);
    await_entries(cluster.node("n1"), &["n2:small=x"]);

    n3.set("large", "no more").unwrap();
    await_entries(cluster.node("n1"), &["n2:small=x", "n3:large=no more"]);
    eventually("nothing is omitted", || n1.stats().omitted.is_empty());
}

#[test]
fn a_node_is_not_synced_while_no_seed_answers() {
    let lab = Lab::new("unsynced");
    let seed = free_addr().to_string();
    let node = lab.builder("n1").seed(&seed).start().unwrap();
    node.wait_ready(Ready::Started, TIMEOUT).unwrap();
    let error = node.state().wait_synced(Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains(&seed), "{error}");

    let addr = free_addr();
    let own_seed = lab.builder("n2").bind(addr).seed(addr.to_string());
    own_seed
        .start()
        .unwrap()
        .state()
        .wait_synced(TIMEOUT)
        .unwrap();
}

#[test]
fn state_crosses_a_cluster_beyond_max_connections_without_threads_for_peers() {
    let cluster = Cluster::start_with(10, |name, builder| {
        builder.state().set("name", name.as_str()).unwrap();
        builder.max_connections(SMALLEST_LIMIT)
    });
    cluster.node("n7").state().set("news", "1").unwrap();
    for node in cluster.nodes() {
        eventually("all entries arrive", || node.state().scan("").len() == 11);
        assert!(
            node.stats().threads["peer"] <= 2,
            "{:?}",
            node.stats().threads
        );
    }
}

#[test]
fn only_the_changed_value_is_sent_on_a_path_with_delay_and_loss() {
    let lab = Lab::new("lossy");
    let addr = free_addr();
    let path = Path::to(addr);
    path.set_delay(Duration::from_millis(20));
    path.set_loss(3);
    // The lower name dials, so the connection takes the path.
    let far = lab
        .builder("n2")
        .bind(addr)
        .advertise(path.addr)
        .start()
        .unwrap();
    let written = far.state().update(|own| {
        for number in 0..1_000 {
            own.set(&format!("key/{number}"), [1; 1_000]);
        }
    });
    written.unwrap();

    let near = lab
        .builder("n1")
        .seed(path.addr.to_string())
        .start()
        .unwrap();
    let state = near.state();
    state.wait_synced(TIMEOUT).unwrap();
    assert_eq!(state.scan("key/").len(), 1_000);

    eventually("the counter is published", || {
        state.stats().received_bytes > 1_000_000
    });
    let before = state.stats().received_bytes;
    far.state().set("key/500", "small").unwrap();
    eventually("the change arrives", || {
        state
            .get(far.id(), "key/500")
            .is_some_and(|it| it == "small")
    });
    // What the first transfer has not counted yet is less than a window.
    let received = state.stats().received_bytes - before;
    assert!(received < 150_000, "{received}");
}

#[test]
fn a_joiner_gets_the_state_of_a_member_that_has_changed_its_key() {
    let lab = Lab::new("renewed");
    let nodes = lab.start_as(&["n1", "n2"]);
    nodes[1].state().set("k", "before").unwrap();
    await_entries(&nodes[0], &["n2:k=before"]);

    let version = |node: &Node| node.state().stats().members[&id("n2")].version;
    nodes[1].renew_identity(lab.identity("n2")).unwrap();
    eventually("n1 has the new signature", || version(&nodes[0]) == 2);

    let joiner = lab
        .builder("n3")
        .seed(nodes[0].quic_addr().to_string())
        .start()
        .unwrap();
    await_entries(&joiner, &["n2:k=before"]);
}
