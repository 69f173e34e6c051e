//! The test kit itself.

use std::{rc::Rc, thread, time::Duration};

use nodosum::{
    MemberStatus, Node, RequestError,
    testing::{Cluster, TIMEOUT, eventually},
};

fn living(node: &Node) -> Vec<String> {
    node.members()
        .into_iter()
        .filter(|member| member.status == MemberStatus::Alive)
        .map(|member| member.node.to_string())
        .collect()
}

#[test]
fn a_partition_splits_the_members_and_healing_joins_them() {
    let cluster = Cluster::start(5);
    cluster.partition(&["n1", "n4"]);
    cluster.partition(&["n5"]);
    cluster.wait_converged();
    eventually("each side sees itself", || {
        living(cluster.node("n4")) == ["n1", "n4"]
            && living(cluster.node("n2")) == ["n2", "n3"]
            && living(cluster.node("n5")) == ["n5"]
    });

    cluster.heal();
    cluster.wait_converged();
    eventually("all see all", || {
        cluster.nodes().all(|node| living(node).len() == 5)
    });
}

#[test]
fn a_partition_is_silence_in_both_directions_even_if_the_other_side_crashes() {
    let mut cluster = Cluster::run(2, |_, builder| {
        // The usual timers leave time to ask before the others are dead.
        let builder = builder.profile(nodosum::Profile::Wan);
        let app = builder.register("echo")?;
        app.on_request(1, |request| Ok(request.payload.clone()))?;
        Ok((builder.start()?, app))
    });
    let [n1, n2] = ["n1", "n2"].map(|name| cluster.node(name).id().clone());
    cluster
        .program("n1")
        .request(&n2, "before", TIMEOUT)
        .unwrap();

    cluster.partition(&["n2"]);
    let short = Duration::from_millis(300);
    let error = cluster.program("n2").request(&n1, "up", short).unwrap_err();
    assert!(matches!(error, RequestError::Timeout { .. }), "{error}");
    cluster.crash("n2");
    let error = cluster
        .program("n1")
        .request(&n2, "down", short)
        .unwrap_err();
    assert!(matches!(error, RequestError::Timeout { .. }), "{error}");
}

#[test]
fn a_node_that_restarts_during_a_partition_stays_on_its_side_and_gets_its_settings_again() {
    let mut cluster = Cluster::start_with(3, |name, builder| builder.tag("name", name.as_str()));
    cluster.partition(&["n1"]);
    let before = cluster.node("n1").boot_id();
    assert_ne!(cluster.restart("n1").boot_id(), before);
    cluster.wait_converged();
    assert_eq!(living(cluster.node("n1")), ["n1"]);

    cluster.heal();
    cluster.stop("n3");
    cluster.wait_converged();
    let members = cluster.node("n2").members();
    assert_eq!(members[0].boot, cluster.node("n1").boot_id());
    assert_eq!(members[0].tags["name"], "n1");
    assert_eq!(members[2].status, MemberStatus::Left);
}

#[test]
fn threads_share_a_cluster_whose_closure_they_could_not_share() {
    let zone = Rc::new("a");
    let cluster = Cluster::start_with(2, move |_, builder| builder.tag("zone", *zone));

    thread::scope(|scope| {
        scope.spawn(|| cluster.partition(&["n2"]));
        scope.spawn(|| eventually("n1 is alone", || living(cluster.node("n1")) == ["n1"]));
    });
}

#[test]
fn a_paused_node_is_dead_for_the_others_and_keeps_its_old_view() {
    let mut cluster = Cluster::start(4);
    cluster.pause("n3");
    cluster.wait_converged();
    // A node that was only cut off would see the others die during this second wait.
    cluster.crash("n4");
    cluster.wait_converged();
    assert_eq!(living(cluster.node("n1")), ["n1", "n2"]);
    assert_eq!(living(cluster.node("n3")), ["n1", "n2", "n3", "n4"]);

    cluster.resume("n3");
    cluster.wait_converged();
    eventually("n3 is back", || {
        cluster
            .nodes()
            .all(|node| living(node) == ["n1", "n2", "n3"])
    });

    cluster.pause("n2");
    cluster.restart("n2");
    cluster.wait_converged();
    assert!(cluster.node("n2").set_tags([].into()).is_ok());
}

#[test]
fn a_cut_drops_the_datagrams_of_one_direction() {
    let cluster = Cluster::run(2, |_, builder| {
        let builder = builder.profile(nodosum::Profile::Wan);
        let app = builder.register("mail")?;
        Ok((builder.start()?, app))
    });
    let n1 = cluster.program("n1");
    let n2 = cluster.program("n2");

    cluster.cut("n1", "n2");
    let receipt = n1
        .send_async(cluster.node("n2").id(), "held up", TIMEOUT)
        .unwrap();
    n2.send(cluster.node("n1").id(), "passes", TIMEOUT).unwrap();
    assert_eq!(
        n1.messages().recv_timeout(TIMEOUT).unwrap().payload,
        b"passes"
    );
    let outcome = receipt.wait(Duration::from_millis(200));
    assert!(outcome.is_err() && n2.messages().is_empty());

    cluster.heal();
    assert_eq!(
        n2.messages().recv_timeout(TIMEOUT).unwrap().payload,
        b"held up"
    );
}

#[test]
#[should_panic = "there is no node \"n3\", only n1 to n1"]
fn a_wrong_name_is_explained() {
    Cluster::start(1).partition(&["n3"]);
}

// The manual shows the next test.
#[test]
fn a_service_is_listed_only_while_its_node_can_be_reached() {
    let mut cluster = Cluster::start(3);
    let listed = |cluster: &Cluster| cluster.node("n1").state().scan("services/").len();
    cluster
        .node("n3")
        .state()
        .set("services/orders", "10.0.0.3:80")
        .unwrap();

    cluster.partition(&["n3"]);
    cluster.wait_converged();
    assert_eq!(listed(&cluster), 0);

    cluster.heal();
    eventually("the service is back", || listed(&cluster) == 1);

    cluster.crash("n3");
    cluster.wait_converged();
    assert_eq!(listed(&cluster), 0);
}
