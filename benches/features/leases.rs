//! The workloads of leases. Each times the same operations on a lease that nothing else uses.

use kit::wait::{TIMEOUT, eventually};
use nodosum::{Campaign, Lease, LeaseWatch};
use serde_json::json;

use crate::{
    calls::serve_echo,
    scene::{Interface, Scene},
};

pub(crate) fn held(scene: &Scene<'_>, count: usize) {
    let node = &scene.client;
    let _leases: Vec<Lease> = (0..count)
        .map(|i| node.lease(&format!("shards/{i}"), TIMEOUT).unwrap())
        .collect();

    time_other_lease(scene);
    scene.time("list all", Interface::Library, || {
        node.list_leases(TIMEOUT).unwrap();
    });
    scene.time_command("list all", &["leases"]);
    scene.time_socket("list all", &json!({"command": "leases"}), "leases");

    let guest = scene.add_guest("guest");
    scene.time("take and release", Interface::Guest, || {
        guest
            .lease("job", TIMEOUT)
            .unwrap()
            .release(TIMEOUT)
            .unwrap();
    });
    scene.time_command("lock with true", &["lock", "job", "--", "true"]);
    scene.time_command("look up", &["leases", "shards/7"]);
    scene.time_socket(
        "look up",
        &json!({"command": "holder", "name": "shards/7"}),
        "holder",
    );
}

pub(crate) fn waiters(scene: &Scene<'_>, count: usize) {
    let lease = scene.server.lease("leader", TIMEOUT).unwrap();
    let campaigns: Vec<Campaign> = (0..count)
        .map(|_| {
            let campaign = scene.client.campaign("leader").unwrap();
            eventually("it has its place in the queue", || {
                campaign.waiting_for().is_some()
            });
            campaign
        })
        .collect();
    time_other_lease(scene);

    // A campaign queues again when its lease is dropped, so they take turns.
    drop(lease);
    let mut turns = campaigns.iter().cycle();
    scene.time("hand over", Interface::Library, || {
        drop(turns.next().unwrap().wait(TIMEOUT).unwrap());
    });
}

pub(crate) fn watched(scene: &Scene<'_>, count: usize) {
    scene.server.wait_voting(TIMEOUT).unwrap();
    let _watches: Vec<LeaseWatch> = (0..count)
        .map(|i| scene.client.watch_lease(&format!("shards/{i}")).unwrap())
        .collect();
    time_other_lease(scene);
}

fn time_other_lease(scene: &Scene<'_>) {
    let node = &scene.client;
    scene.time_rest();
    scene.time("take and release", Interface::Library, || {
        node.lease("job", TIMEOUT)
            .unwrap()
            .release(TIMEOUT)
            .unwrap();
    });
    scene.time("look up", Interface::Library, || {
        node.lease_state("job", TIMEOUT).unwrap();
    });

    let _echo = serve_echo(&scene.server);
    let _lease = scene.server.lease("singleton", TIMEOUT).unwrap();
    let holder = node.watch_lease("singleton").unwrap();
    let app = node.client("mirror").unwrap();
    scene.time("request to the holder", Interface::Library, || {
        app.request_holder(&holder, "hello", TIMEOUT).unwrap();
    });
}
