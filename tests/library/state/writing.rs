//! What a writer can find out, and what watchers see when its process ends.

use std::time::Duration;

use nodosum::{
    StateChange, StateError, StateWatch,
    crossbeam_channel::TryRecvError,
    testing::{Cluster, TIMEOUT, eventually},
};

use kit::{
    nodes::{Lab, SMALLEST_LIMIT, id},
    path::Path,
    ports::free_addr,
};

const HOUR: Duration = Duration::from_secs(3_600);

/// Returns the next batch as `+node:key=value` and `-node:key`.
fn next_batch(watch: &StateWatch) -> Vec<String> {
    let changes = watch.recv_timeout(TIMEOUT).unwrap();
    changes
        .into_iter()
        .map(|change| match change {
            StateChange::Set(it) => format!("+{}:{}={}", it.node, it.key, it.text().unwrap()),
            StateChange::Removed { node, key } => format!("-{node}:{key}"),
        })
        .collect()
}

#[test]
fn an_update_that_fails_publishes_nothing() {
    let cluster = Cluster::start(1);
    let state = cluster.node("n1").state();
    let write = |port: &str| {
        state.try_update(|own| -> Result<(), Box<dyn std::error::Error>> {
            own.set("host", "web1");
            own.set("port", port.parse::<u16>()?.to_string());
            Ok(())
        })
    };

    assert!(write("eighty").is_err());
    assert!(state.scan("").is_empty());
    write("80").unwrap();
    assert_eq!(state.scan("").len(), 2);
}

#[test]
fn every_member_has_a_write_once_the_writer_has_waited_also_beyond_max_connections() {
    let cluster = Cluster::start_with(7, |_, builder| builder.max_connections(SMALLEST_LIMIT));
    let writer = cluster.node("n3").state();
    for round in 0..5_u8 {
        writer.set("round", vec![round; 200_000]).unwrap();
        writer.wait_replicated(TIMEOUT).unwrap();
        for node in cluster.nodes() {
            assert_eq!(node.state().get(&id("n3"), "round").unwrap()[0], round);
        }
    }
}

#[test]
fn a_writer_learns_who_lacks_its_write_and_that_it_is_cut_off() {
    let cluster = Cluster::start_with(3, |name, builder| match name.as_str() {
        "n2" => builder.state_capacity(1_000),
        _ => builder,
    });
    let writer = cluster.node("n1").state();
    writer.set("large", [0; 2_000]).unwrap();
    let only_n2 = Err(StateError::Unconfirmed {
        members: vec![id("n2")],
    });
    eventually("only n2 lacks it", || {
        writer.wait_replicated(Duration::from_millis(200)) == only_n2
    });

    cluster.partition(&["n1"]);
    cluster.wait_converged();
    let outcome = writer.wait_replicated(Duration::ZERO);
    assert!(
        matches!(outcome, Err(StateError::MembersUnknown(_))),
        "{outcome:?}"
    );
}

#[test]
fn a_grace_period_bridges_a_restart_but_not_a_removal_or_a_death() {
    let mut cluster = Cluster::start(3);
    let watch = cluster.node("n1").state().watch("web").with_grace(HOUR);
    let write = |cluster: &Cluster, key: &str, value: Option<&str>| {
        let state = cluster.node("n3").state();
        match value {
            Some(value) => state.set(key, value).unwrap(),
            None => assert!(state.remove(key).unwrap()),
        }
        state.wait_replicated(TIMEOUT).unwrap();
    };
    write(&cluster, "web1", Some("a"));
    write(&cluster, "web2", Some("b"));
    assert_eq!(next_batch(&watch), ["+n3:web1=a", "+n3:web2=b"]);

    // The watcher looks only after the member has left.
    write(&cluster, "web2", None);
    cluster.stop("n3");
    cluster.wait_converged();
    assert!(cluster.node("n1").state().scan("web").is_empty());
    assert_eq!(next_batch(&watch), ["-n3:web2"]);

    cluster.restart("n3");
    write(&cluster, "other", Some("c"));
    write(&cluster, "web1", Some("a"));
    assert_eq!(watch.try_recv(), Err(TryRecvError::Empty));
    write(&cluster, "web1", None);
    assert_eq!(next_batch(&watch), ["-n3:web1"]);

    write(&cluster, "web3", Some("d"));
    assert_eq!(next_batch(&watch), ["+n3:web3=d"]);
    cluster.crash("n3");
    assert_eq!(next_batch(&watch), ["-n3:web3"]);
}

#[test]
fn a_removal_just_before_a_leave_ends_an_entry_and_the_others_get_their_grace() {
    let lab = Lab::new("last-write");
    let addr = free_addr();
    let path = Path::to(addr);
    path.set_delay(Duration::from_millis(10));
    let reader = lab
        .builder("n1")
        .bind(addr)
        .advertise(path.addr)
        .start()
        .unwrap();
    let watch = reader.state().watch("").with_grace(HOUR);

    let writer = lab.builder("n2").seed(path.addr.to_string());
    writer.state().set("mail", "up").unwrap();
    writer.state().set("web", "up").unwrap();
    let writer = writer.start().unwrap();
    assert_eq!(next_batch(&watch), ["+n2:mail=up", "+n2:web=up"]);
    writer.state().wait_replicated(TIMEOUT).unwrap();

    writer.state().remove("web").unwrap();
    writer.shutdown(TIMEOUT);
    assert_eq!(next_batch(&watch), ["-n2:web"]);
}

#[test]
fn kept_entries_go_when_the_grace_period_ends() {
    let mut cluster = Cluster::start(2);
    let watch = cluster.node("n1").state().watch("");
    let watch = watch.with_grace(Duration::from_millis(300));
    cluster.node("n2").state().set("web", "up").unwrap();
    assert_eq!(next_batch(&watch), ["+n2:web=up"]);

    cluster.stop("n2");
    assert_eq!(next_batch(&watch), ["-n2:web"]);
}

#[test]
fn a_watch_neither_wakes_for_other_prefixes_nor_keeps_their_values() {
    let cluster = Cluster::start(1);
    let state = cluster.node("n1").state();
    state.wait_synced(TIMEOUT).unwrap();
    let value = nodosum::Bytes::from(vec![7; 1_000]);
    state.set("load", value.clone()).unwrap();
    state.set("users/ada", "here").unwrap();
    let watch = state.watch("users/");
    assert_eq!(next_batch(&watch), ["+n1:users/ada=here"]);

    state.set("load", "low").unwrap();
    eventually("the old value is freed", || value.is_unique());
    assert!(watch.receiver().is_empty());

    state.remove("users/ada").unwrap();
    assert_eq!(next_batch(&watch), ["-n1:users/ada"]);
}
