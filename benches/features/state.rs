//! The workloads of shared state.

use std::{hint::black_box, time::Duration};

use kit::{
    processes::Running,
    wait::{TIMEOUT, eventually},
};
use nodosum::{Node, State, StateWatch};
use serde_json::json;

use crate::scene::{Interface, Scene};

/// Gives one key a new value each time.
pub(crate) struct Writer {
    state: State,
    key: String,
    count: u64,
}

impl Writer {
    pub(crate) fn new(node: &Node, key: &str) -> Self {
        Self {
            state: node.state(),
            key: key.to_owned(),
            count: 0,
        }
    }

    /// Returns the value.
    pub(crate) fn write(&mut self) -> String {
        self.count += 1;
        let value = format!("<version {}>", self.count);
        self.state.set(&self.key, &value).unwrap();
        value
    }
}

/// Writes keys one by one and in no order, as sessions come about.
fn fill(node: &Node, count: usize) {
    let state = node.state();
    for number in 0..count {
        let key = format!("sessions/{}", number * 7_919 % count);
        state.set(&key, "x".repeat(100)).unwrap();
    }
    state.wait_replicated(TIMEOUT).unwrap();
}

pub(crate) fn keys(scene: &Scene<'_>, count: usize) {
    const KEY: &str = "sessions/77";

    let guest = scene.add_guest("guest");
    fill(&scene.server, count);
    let mut writer = Writer::new(&scene.server, KEY);
    let state = scene.client.state();

    scene.time("get", Interface::Library, || {
        black_box(state.get(scene.server.id(), KEY)).unwrap();
    });
    scene.time_command("get", &["state", "get", KEY]);
    let request = json!({"command": "state", "prefix": KEY, "exact": true});
    scene.time_socket("get", &request, "consistent");

    scene.time("list all", Interface::Library, || {
        assert_eq!(state.scan("sessions/").len(), count);
    });
    scene.time_command("list all", &["state", "list", "sessions/"]);
    let request = json!({"command": "state", "prefix": "sessions/"});
    scene.time_socket("list all", &request, "consistent");

    scene.time("set", Interface::Library, || drop(writer.write()));
    for (interface, node) in [
        (Interface::Library, &scene.client),
        (Interface::Guest, &guest),
    ] {
        let value = writer.write();
        eventually("the reader has caught up", || {
            node.state()
                .get(scene.server.id(), KEY)
                .is_some_and(|it| it == value)
        });
        let watch = node.state().watch("sessions/");
        watch.recv_timeout(TIMEOUT).unwrap();
        scene.time("a change reaches a watch of all", interface, || {
            writer.write();
            assert_eq!(watch.recv_timeout(TIMEOUT).unwrap().len(), 1);
        });
    }

    let args = ["state", "list", "sessions/", "--follow", "-o", "jsonl"];
    let follower = Running::start(scene.host.command(&args));
    scene.time_with("a change reaches a watch of all", &follower, || {
        let value = writer.write();
        while !follower.line().contains(&value) {}
    });
    drop(follower);

    let request = json!({"command": "state", "prefix": "sessions/", "follow": true});
    let mut socket = scene.socket(request, b"");
    socket.await_reply("consistent");
    scene.time("a change reaches a watch of all", Interface::Socket, || {
        writer.write();
        socket.await_reply("entry");
        socket.await_reply("consistent");
    });
}

pub(crate) fn values(scene: &Scene<'_>, bytes: usize) {
    let state = scene.server.state();
    let watch = scene.client.state().watch("blob");
    let mut value = vec![0xff_u8; bytes];

    scene.time("a change reaches a watch", Interface::Library, || {
        value[0] = value[0].wrapping_add(1);
        state.set("blob", &value).unwrap();
        watch.recv_timeout(TIMEOUT).unwrap();
    });
    state.wait_replicated(TIMEOUT).unwrap();
    scene.time_command("get", &["state", "get", "blob"]);
    scene.time_socket(
        "get",
        &json!({"command": "state", "prefix": "blob"}),
        "consistent",
    );

    scene.time("a change reaches a watch", Interface::Socket, || {
        value[0] = value[0].wrapping_add(1);
        let set = json!([{"key": "blob", "value_bytes": bytes}]);
        scene
            .socket(json!({"command": "update_state", "set": set}), &value)
            .await_reply("done");
        watch.recv_timeout(TIMEOUT).unwrap();
    });
    scene.time_command("set another key", &["state", "set", "small", "value"]);
}

pub(crate) fn watches(scene: &Scene<'_>, count: usize) {
    let state = scene.client.state();
    let watches: Vec<StateWatch> = (0..count)
        .map(|i| state.watch(&format!("rooms/{i}/")))
        .collect();

    let mut writer = Writer::new(&scene.server, "rooms/7/ada");
    scene.time("a change reaches one", Interface::Library, || {
        writer.write();
        watches[7].recv_timeout(TIMEOUT).unwrap();
    });
    let mut writer = Writer::new(&scene.client, "unwatched");
    scene.time("set", Interface::Library, || drop(writer.write()));
    time_reactor(scene);
}

pub(crate) fn kept(scene: &Scene<'_>, count: usize) {
    let state = scene.client.state();
    let watch = state
        .watch("sessions/")
        .with_grace(Duration::from_secs(3_600));
    let owner = scene.add_member("owner");
    fill(&owner, count);
    owner.shutdown(TIMEOUT);
    eventually("the entries are gone", || {
        state.scan("sessions/").is_empty()
    });
    assert_eq!(watch.try_recv().unwrap().len(), count);

    time_reactor(scene);
    let owner = scene.add_member("owner");
    let mut writer = Writer::new(&owner, "sessions/new");
    scene.time(
        "a change of the restarted owner",
        Interface::Library,
        || {
            writer.write();
            assert_eq!(watch.recv_timeout(TIMEOUT).unwrap().len(), 1);
        },
    );
}

/// Times a call that is little more than one cycle of the client's reactor.
fn time_reactor(scene: &Scene<'_>) {
    scene.time("list the gossip keys", Interface::Library, || {
        scene.client.keys().unwrap();
    });
}
