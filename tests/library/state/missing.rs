//! What goes on while a node misses members, and how that ends.

use std::{collections::BTreeMap, time::Duration};

use kit::nodes::id;
use nodosum::{
    Node, Ready, StateChange, StateWatch,
    testing::{Cluster, TIMEOUT, eventually},
};

/// Follows the key `web` of all members.
struct Balancer {
    watch: StateWatch,
    /// For each owner, whether its entry is only kept.
    entries: BTreeMap<String, bool>,
}

impl Balancer {
    fn on(node: &Node) -> Self {
        Self {
            watch: node.state().watch("web").keep_missing(),
            entries: BTreeMap::new(),
        }
    }

    fn await_entries(&mut self, living: &[&str], kept: &[&str]) {
        let mut expected = BTreeMap::new();
        expected.extend(living.iter().map(|it| (it.to_string(), false)));
        expected.extend(kept.iter().map(|it| (it.to_string(), true)));
        eventually(&format!("the watch has {expected:?}"), || {
            for change in self.watch.try_recv().unwrap_or_default() {
                match change {
                    StateChange::Set(it) => self.entries.insert(it.node.to_string(), it.is_kept),
                    StateChange::Removed { node, .. } => self.entries.remove(node.as_str()),
                };
            }
            self.entries == expected
        });
    }
}

fn serve(cluster: &Cluster, names: &[&str]) {
    for name in names {
        cluster.node(name).state().set("web", "up").unwrap();
    }
}

#[test]
fn a_watch_in_a_minority_keeps_the_missing_and_follows_the_reachable() {
    let cluster = Cluster::start(4);
    let mut balancer = Balancer::on(cluster.node("n1"));
    serve(&cluster, &["n3", "n4"]);
    balancer.await_entries(&["n3", "n4"], &[]);

    cluster.partition(&["n1", "n2"]);
    balancer.await_entries(&[], &["n3", "n4"]);
    serve(&cluster, &["n2"]);
    balancer.await_entries(&["n2"], &["n3", "n4"]);
    cluster.node("n2").state().remove("web").unwrap();
    cluster.node("n3").state().remove("web").unwrap();
    balancer.await_entries(&[], &["n3", "n4"]);
    assert!(balancer.watch.incomplete().is_some());

    cluster.heal();
    balancer.await_entries(&["n4"], &[]);
}

#[test]
fn survivors_give_up_on_the_dead_but_a_watch_keeps_them_until_it_has_another_entry() {
    let mut cluster = Cluster::start_with(4, |_, builder| {
        builder.give_up_after(Duration::from_millis(200))
    });
    let mut balancer = Balancer::on(cluster.node("n1"));
    serve(&cluster, &["n4"]);
    balancer.await_entries(&["n4"], &[]);

    cluster.crash("n3");
    cluster.crash("n4");
    cluster.wait_converged();
    cluster.node("n1").state().wait_synced(TIMEOUT).unwrap();
    assert!(!cluster.node("n1").majority());
    balancer.await_entries(&[], &["n4"]);

    serve(&cluster, &["n2"]);
    balancer.await_entries(&["n2"], &[]);

    cluster.crash("n2");
    balancer.await_entries(&[], &["n2"]);
    cluster.node("n1").force_leave(&id("n2")).unwrap();
    balancer.await_entries(&[], &[]);
}

#[test]
fn voters_have_joined_and_reach_their_quorum_without_the_other_members() {
    let cluster = Cluster::start_with(4, |_, builder| builder.voters(["n1", "n2", "n3"]));
    let [n1, n3, n4] = ["n1", "n3", "n4"].map(|name| cluster.node(name));
    n1.wait_ready(Ready::Joined, TIMEOUT).unwrap();

    cluster.partition(&["n1", "n2"]);
    eventually("n1 misses both, and keeps its quorum", || {
        let status = n1.status();
        status.missing.len() == 2 && status.reaches_quorum == Some(true)
    });
    assert!(n1.status().joined && n1.contact().is_err());
    eventually("n3 has no quorum", || {
        n3.status().reaches_quorum == Some(false)
    });
    assert_eq!(n4.status().reaches_quorum, None);
}
