//! Tests the watch of members, and the owners that follow from the members.

use std::{collections::BTreeMap, thread, time::Duration};

use kit::nodes::id;
use nodosum::{
    MemberChange, MemberInfo, MemberStatus, MemberWatch, Node, NodeId,
    crossbeam_channel::{RecvError, TryRecvError, bounded},
    testing::{Cluster, TIMEOUT, eventually},
};

use crate::manual::assert_shown;

/// A program's copy of the members. It checks that each change fits the ones before it.
struct Mirror {
    watch: MemberWatch,
    members: BTreeMap<NodeId, MemberInfo>,
    changes: Vec<MemberChange>,
}

impl Mirror {
    fn of(watch: MemberWatch) -> Self {
        Self {
            watch,
            members: BTreeMap::new(),
            changes: Vec::new(),
        }
    }

    /// Looks only after a signal, so that a change without one fails the test.
    #[track_caller]
    fn follow_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        self.changes.clear();
        while !is_reached(self) {
            self.watch.receiver().recv_timeout(TIMEOUT).unwrap();
            for change in self.watch.try_recv().unwrap_or_default() {
                self.apply(change);
            }
        }
    }

    fn apply(&mut self, change: MemberChange) {
        let last = match change.living() {
            Some(member) => self.members.insert(member.node.clone(), member.clone()),
            None => self.members.remove(change.node()),
        };
        match &change {
            MemberChange::Added(_) => assert_eq!(last, None),
            MemberChange::Updated { before, .. }
            | MemberChange::Restarted { before, .. }
            | MemberChange::Removed { before, .. } => assert_eq!(last.as_ref(), Some(before)),
        }
        self.changes.push(change);
    }

    fn has(&self, names: &[&str]) -> bool {
        self.members
            .keys()
            .map(NodeId::as_str)
            .eq(names.iter().copied())
    }

    fn is_complete_with(&self, names: &[&str]) -> bool {
        self.has(names) && self.watch.incomplete().is_none()
    }

    fn reason_of_removal(&self) -> Option<MemberStatus> {
        self.changes.iter().find_map(|change| match change {
            MemberChange::Removed { after, .. } => Some(after.as_ref()?.status),
            _ => None,
        })
    }
}

fn set_tag(node: &Node, key: &str, value: &str) {
    node.set_tags([(key.into(), value.into())].into()).unwrap();
}

#[test]
fn a_watch_reports_the_members_and_then_tags_restarts_crashes_and_stops() {
    let mut cluster = Cluster::start(4);
    let mut mirror = Mirror::of(cluster.node("n1").watch_members());
    mirror.follow_until(|it| it.is_complete_with(&["n1", "n2", "n3", "n4"]));

    for name in ["n1", "n2"] {
        set_tag(cluster.node(name), "role", "store");
        mirror.follow_until(|it| it.members[name].tags.contains_key("role"));
    }

    let boot = cluster.restart("n2").boot_id();
    cluster.wait_converged();
    mirror.follow_until(|it| it.members["n2"].boot == boot);
    let is_restart = |change: &MemberChange| {
        matches!(change, MemberChange::Restarted { before, after }
            if before.tags.contains_key("role") && after.tags.is_empty())
    };
    assert!(mirror.changes.iter().any(is_restart));

    cluster.crash("n3");
    mirror.follow_until(|it| it.is_complete_with(&["n1", "n2", "n4"]));
    assert_eq!(mirror.reason_of_removal(), Some(MemberStatus::Dead));

    cluster.stop("n4");
    mirror.follow_until(|it| it.has(&["n1", "n2"]));
    assert_eq!(mirror.reason_of_removal(), Some(MemberStatus::Left));

    cluster.stop("n1");
    mirror.watch.by_ref().for_each(drop);
    assert_eq!(mirror.watch.recv(), Err(RecvError));
    assert!(mirror.watch.incomplete().is_some());
}

#[test]
fn a_watch_that_is_cut_off_says_so_with_each_removal_and_recovers() {
    let cluster = Cluster::start(3);
    let mut mirror = Mirror::of(cluster.node("n1").watch_members());
    let mut majority = Mirror::of(cluster.node("n2").watch_members());
    mirror.follow_until(|it| it.is_complete_with(&["n1", "n2", "n3"]));

    cluster.partition(&["n1"]);
    mirror.follow_until(|it| it.has(&["n1"]));
    assert!(mirror.watch.incomplete().is_some());
    majority.follow_until(|it| it.is_complete_with(&["n2", "n3"]));

    cluster.heal();
    for mirror in [&mut mirror, &mut majority] {
        mirror.follow_until(|it| it.is_complete_with(&["n1", "n2", "n3"]));
    }
}

#[test]
fn a_watch_that_is_not_read_ends_at_the_present_and_a_connection_is_no_change() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let mut mirror = Mirror::of(node.watch_members());
    mirror.follow_until(|it| it.is_complete_with(&["n1"]));

    // That is more than the queue of events holds.
    for number in 1..=1_100 {
        set_tag(node, "build", &number.to_string());
    }
    eventually("the node lists its last tag", || {
        node.member(node.id()).unwrap().tags["build"] == "1100"
    });
    mirror.follow_until(|it| !it.changes.is_empty());
    assert_eq!(mirror.changes.len(), 1);
    assert_eq!(mirror.members["n1"].tags["build"], "1100");

    let _app = node.register("orders").unwrap();
    let nothing = mirror.watch.recv_timeout(Duration::from_millis(300));
    assert!(nothing.unwrap_err().is_timeout());
    assert_eq!(mirror.watch.try_recv(), Err(TryRecvError::Empty));
}

#[test]
fn a_watch_has_guests_only_if_it_asks_for_them_and_a_guest_follows_the_members() {
    let mut cluster = Cluster::start_with(3, |name, builder| match name.as_str() {
        "n3" => builder.guest(),
        _ => builder,
    });
    let mut plain = Mirror::of(cluster.node("n1").watch_members());
    let mut all = Mirror::of(cluster.node("n1").watch_members().with_guests());
    let mut of_guest = Mirror::of(cluster.node("n3").watch_members());
    all.follow_until(|it| it.is_complete_with(&["n1", "n2", "n3"]));
    plain.follow_until(|it| it.is_complete_with(&["n1", "n2"]));
    of_guest.follow_until(|it| it.is_complete_with(&["n1", "n2"]));

    let boot = cluster.restart("n2").boot_id();
    of_guest.follow_until(|it| it.members.get("n2").is_some_and(|it| it.boot == boot));
    cluster.stop("n3");
    all.follow_until(|it| it.has(&["n1", "n2"]));
}

fn owners(node: &Node, key: &str) -> Vec<NodeId> {
    node.owners_across("zone", key, 3, |member| member.tags.contains_key("store"))
}

#[test]
fn copies_stay_in_different_zones_across_a_restart_and_a_partition() {
    let is_east = |node: &NodeId| node.as_str() <= "n3";
    let mut cluster = Cluster::start_with(5, move |name, builder| {
        let zone = if is_east(name) { "east" } else { "west" };
        builder.tag("store", "").tag("zone", zone)
    });
    let table = |node: &Node| -> Vec<Vec<NodeId>> {
        (0..100).map(|key| owners(node, &key.to_string())).collect()
    };
    let at_first = table(cluster.node("n1"));
    assert!(at_first.iter().all(|it| is_east(&it[0]) != is_east(&it[1])));

    cluster.restart("n4");
    cluster.wait_converged();
    assert!(cluster.nodes().all(|node| table(node) == at_first));

    // With a whole zone gone, the other one has all copies.
    cluster.partition(&["n4", "n5"]);
    cluster.wait_converged();
    for (now, before) in table(cluster.node("n2")).iter().zip(&at_first) {
        assert!(now.len() == 3 && now.iter().all(is_east));
        assert!(before.contains(&now[0]));
    }

    cluster.heal();
    cluster.wait_converged();
    assert!(cluster.nodes().all(|node| table(node) == at_first));
}

fn follow_members(node: &Node, mut copy_keys_to_their_owners: impl FnMut()) {
    let members = node.watch_members();
    while members.recv().is_ok() {
        if members.incomplete().is_none() {
            copy_keys_to_their_owners();
        }
    }
}

#[test]
fn the_recipe_for_moving_keys_acts_on_a_new_member_but_never_while_it_is_cut_off() {
    let page = include_str!("../../docs/SHARDING.md");
    for beginning in ["fn owners(", "fn follow_members("] {
        assert_shown(page, beginning, include_str!("member_watch.rs"));
    }

    let mut cluster = Cluster::start_with(2, |_, builder| builder.tag("store", ""));
    let node = cluster.node("n1").clone();
    let (sender, rounds) = bounded(1_000);
    #[expect(clippy::disallowed_methods, reason = "a test starts its own threads")]
    let follower = thread::spawn(move || {
        follow_members(&node, || {
            sender.send(node.owners("key", 3, |_| true)).unwrap();
        });
    });

    cluster.add();
    while !rounds.recv_timeout(TIMEOUT).unwrap().contains(&id("n3")) {}
    cluster.wait_converged();
    cluster.partition(&["n1"]);
    cluster.wait_converged();
    cluster.crash("n1");

    follower.join().unwrap();
    assert!(rounds.try_iter().all(|owners| owners.len() > 1));
}
