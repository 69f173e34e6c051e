//! The workloads with many nodes: members, and guests.

use std::{collections::BTreeMap, hint::black_box};

use kit::{nodes::await_event, wait::TIMEOUT};
use nodosum::{App, EventKind, Events, MemberInfo, Node, QueryFilter, Ready, StateWatch};
use rustix::process::Signal;
use serde_json::json;

use crate::{
    calls::{caller, serve_echo},
    scene::{Interface, Scene},
    state::Writer,
};

/// A node that has rested publishes this many versions of its state without a pause.
const SHORT_BURST: u32 = 15;

pub(crate) fn members(scene: &Scene<'_>, count: usize) {
    let added: Vec<Node> = (3..count)
        .map(|i| scene.add_member(&format!("member{i}")))
        .collect();
    let others: Vec<&Node> = added.iter().chain([&scene.server]).collect();
    let node = &scene.client;
    let mut apps = Vec::new();
    for other in others.iter().chain([&node]) {
        other.wait_ready(Ready::Peers(count - 1), TIMEOUT).unwrap();
        other.on_query("load", |_| Some(b"0.4".to_vec())).unwrap();
        other.state().set("services/web", "10.0.0.7:8080").unwrap();
        apps.push(serve_echo(other));
    }
    let app = apps.last().unwrap();
    app.wait_for_members(others.len(), TIMEOUT).unwrap();

    scene.time_rest();
    time_lists(scene);
    scene.time("owners", Interface::Library, || {
        black_box(node.owners("user/7", 2, |_| true));
    });
    scene.time_command("owners", &["owners", "user/7", "--count", "2"]);
    scene.time_socket(
        "owners",
        &json!({"command": "owners", "key": "user/7", "count": 2}),
        "owners",
    );

    scene.time_command(
        "wait for an application",
        &["wait", "--app", "mirror", "--count", "2"],
    );

    let ids: Vec<_> = others.iter().map(|other| other.id().clone()).collect();
    scene.time("request to any", Interface::Library, || {
        app.request_any(&ids, "hello", TIMEOUT).unwrap();
    });
    let sender = node.register("mail").unwrap();
    let receivers: Vec<App> = others
        .iter()
        .map(|it| it.register("mail").unwrap())
        .collect();
    sender.wait_for_members(others.len(), TIMEOUT).unwrap();
    scene.time("a message reaches all", Interface::Library, || {
        assert_eq!(sender.send_many(&ids, b"hello", TIMEOUT).failed, []);
        for receiver in &receivers {
            receiver.messages().recv_timeout(TIMEOUT).unwrap();
        }
    });
    scene.time_command("broadcast", &["broadcast", "--app", "mirror", "hello"]);
    scene.time_socket(
        "broadcast",
        &json!({"command": "broadcast", "app": "mirror"}),
        "delivery",
    );

    scene.in_a_burst(|| {
        scene.time("query", Interface::Library, || {
            let answers = node
                .query("load", "", QueryFilter::default(), TIMEOUT)
                .unwrap();
            assert!(answers.count() >= others.len());
        });
        scene.time_command("query", &["query", "--app", "load"]);
        scene.time_command(
            "query, expecting two",
            &["query", "--app", "load", "--expect", "2"],
        );
        scene.time_socket(
            "query",
            &json!({"command": "query", "name": "load"}),
            "asked",
        );
    });

    scene.time("force_leave_missing", Interface::Library, || {
        node.force_leave_missing().unwrap();
    });
    scene.time_command("force_leave_missing", &["force-leave", "--missing"]);
    let request = json!({"command": "force_leave_missing"});
    scene.time_socket("force_leave_missing", &request, "forced_out");

    let mut writer = Writer::new(node, "leader");
    scene.at_most(SHORT_BURST, || {
        scene.time("a few confirmed writes, each", Interface::Library, || {
            writer.write();
            node.state().wait_replicated(TIMEOUT).unwrap();
        });
    });
    scene.time("set a key and wait_replicated", Interface::Library, || {
        writer.write();
        node.state().wait_replicated(TIMEOUT).unwrap();
    });
    time_news(scene, Interface::Library, &others);

    // These come last, because their gossip outlasts them.
    let mut number = 0;
    scene.time("set a tag", Interface::Library, || {
        number += 1;
        node.set_tags(BTreeMap::from([("build".to_owned(), number.to_string())]))
            .unwrap();
    });
    scene.in_a_burst(|| {
        scene.time_command("event", &["event", "deploy", "v2"]);
        scene.time_socket(
            "event",
            &json!({"command": "event", "name": "deploy"}),
            "done",
        );
    });
}

/// A node limits its clients that follow something, and notices only later that one has gone.
pub(crate) const FOLLOWERS: u32 = 20;

/// Times the calls for sharding, with `count` members in three zones.
pub(crate) fn shards(scene: &Scene<'_>, count: usize) {
    let added: Vec<Node> = (3..count)
        .map(|i| scene.add_member(&format!("member{i}")))
        .collect();
    let node = &scene.client;
    let stores: Vec<&Node> = added.iter().chain([&scene.server, node]).collect();
    let mut apps = Vec::new();
    for (store, zone) in stores.iter().zip(["a", "b", "c"].iter().cycle()) {
        let tags = BTreeMap::from([("zone".to_owned(), zone.to_string())]);
        store.set_tags(tags).unwrap();
        apps.push(serve_echo(store));
    }
    let app = apps.last().unwrap();
    let is_store = |member: &MemberInfo| member.tags.contains_key("zone");
    let all = node.wait_for(stores.len(), is_store, TIMEOUT).unwrap();
    app.wait_for_members(stores.len(), TIMEOUT).unwrap();
    // Meanwhile, the mesh forms, and the gossip about the tags ends.
    scene.time_rest();

    scene.time("owners across zones", Interface::Library, || {
        black_box(node.owners_across("zone", "user/7", 3, is_store));
    });
    let args = ["owners", "user/7", "--count", "3", "--across", "zone"];
    scene.time_command("owners across zones", &args);
    let request =
        json!({"command": "owners_across", "across": "zone", "key": "user/7", "count": 3});
    scene.time_socket("owners across zones", &request, "owners");

    for (operation, replicas) in [
        ("request_many to three", &all[..3]),
        ("request_many to all", &all[..]),
    ] {
        scene.time(operation, Interface::Library, || {
            for (_, reply) in app.request_many(replicas, "hello", TIMEOUT) {
                reply.unwrap();
            }
        });
    }

    scene.time("begin a watch of members", Interface::Library, || {
        assert_eq!(node.watch_members().try_recv().unwrap().len(), count);
    });
    let request = json!({"command": "watch_members"});
    scene.at_most(FOLLOWERS, || {
        scene.time_socket("begin a watch of members", &request, "member_view");
    });
    let watch = node.watch_members();
    scene.time("poll a watch of members", Interface::Library, || {
        black_box(watch.try_recv().ok());
    });
    let mut number = 0;
    scene.time(
        "a tag reaches a watch of members",
        Interface::Library,
        || {
            number += 1;
            let tags = BTreeMap::from([("build".to_owned(), number.to_string())]);
            node.set_tags(tags).unwrap();
            watch.recv_timeout(TIMEOUT).unwrap();
        },
    );
}

pub(crate) fn guests(scene: &Scene<'_>, count: usize) {
    let _echo = serve_echo(&scene.server);
    let server = scene.server.id();
    let guests: Vec<Node> = (0..count)
        .map(|i| scene.add_guest(&format!("guest{i}")))
        .collect();

    scene.time_rest();
    time_lists(scene);
    let app = caller(&guests[0], "mirror", server);
    scene.time("request", Interface::Guest, || {
        app.request(server, "hello", TIMEOUT).unwrap();
    });
    scene.time("reachable_guests", Interface::Guest, || {
        let others = guests[0].reachable_guests(TIMEOUT).unwrap();
        assert_eq!(others.len(), count - 1);
    });
    time_news(scene, Interface::Guest, &Vec::from_iter(&guests));

    time_visit(scene);
    scene.time("start, wait and stop", Interface::Command, || {
        let mut visitor = scene.process("visitor").flags(&["--role", "guest"]);
        visitor.start();
        visitor.wait(3, 3, TIMEOUT);
        visitor.signal(Signal::TERM);
        visitor.ended(TIMEOUT);
    });
}

/// Few enough that the cluster keeps about its size.
const JOINERS: u32 = 3;

/// Times a new node that calls a member other than its seed, in a cluster of `count` members.
pub(crate) fn visits(scene: &Scene<'_>, count: usize) {
    let _members: Vec<Node> = (3..count)
        .map(|i| scene.add_member(&format!("member{i}")))
        .collect();
    let _echo = serve_echo(&scene.client);

    // Meanwhile, the mesh forms, and gossip brings the seed the name of the application.
    scene.time_rest();
    time_visit(scene);

    let identity = scene.identity("reader");
    scene.client.state().set("config", "v2").unwrap();
    scene.time("start, read a key and stop", Interface::Guest, || {
        let visitor = scene.start_visitor(identity.clone());
        visitor.state().wait_synced(TIMEOUT).unwrap();
        black_box(visitor.state().get(scene.client.id(), "config"));
        visitor.shutdown(TIMEOUT);
    });

    scene.time("start, request and stop", Interface::Command, || {
        let mut visitor = scene.process("visitor").flags(&["--role", "guest"]);
        visitor.spawn();
        visitor.text(&["wait", "--app", "mirror"]);
        visitor.text(&["request", "--app", "mirror", "hello"]);
        visitor.signal(Signal::TERM);
        visitor.ended(TIMEOUT);
    });

    // Each joiner has a new name, which sorts after the client's. It stays, because a leave takes
    // far longer than the rest.
    let mut identities = (0..=JOINERS)
        .map(|i| scene.identity(&format!("web{i}")))
        .collect::<Vec<_>>();
    let mut joiners = Vec::new();
    scene.at_most(JOINERS, || {
        scene.time("join as a member, and request", Interface::Library, || {
            let builder = Node::builder(identities.pop().unwrap());
            let joiner = builder.seed(scene.server.quic_addr()).start().unwrap();
            joiner.wait_ready(Ready::Started, TIMEOUT).unwrap();
            let client = joiner.client("mirror").unwrap();
            client.request(scene.client.id(), "hello", TIMEOUT).unwrap();
            joiners.push(joiner);
        });
    });
}

fn time_visit(scene: &Scene<'_>) {
    let identity = scene.identity("visitor");
    scene.time("start, request and stop", Interface::Guest, || {
        let visitor = scene.start_visitor(identity.clone());
        let client = visitor.client("mirror").unwrap();
        let servers = client.wait_for_members(1, TIMEOUT).unwrap();
        client.request_any(&servers, "hello", TIMEOUT).unwrap();
        visitor.shutdown(TIMEOUT);
    });
}

fn time_lists(scene: &Scene<'_>) {
    scene.time("members", Interface::Library, || {
        black_box(scene.client.members());
    });
    scene.time("one member", Interface::Library, || {
        black_box(scene.client.member(scene.server.id())).unwrap();
    });
    scene.time("status", Interface::Library, || {
        black_box(scene.client.status());
    });
    for command in ["members", "status"] {
        scene.time_command(command, &[command]);
        scene.time_socket(command, &json!({"command": command}), command);
    }
}

/// Times what the client tells all `readers`, until the last one has it.
fn time_news(scene: &Scene<'_>, interface: Interface, readers: &[&Node]) {
    let watches: Vec<StateWatch> = readers.iter().map(|it| it.state().watch("news")).collect();
    let mut writer = Writer::new(&scene.client, "news");
    scene.time("a key reaches all", interface, || {
        writer.write();
        for watch in &watches {
            watch.recv_timeout(TIMEOUT).unwrap();
        }
    });

    let subscribers: Vec<Events> = readers.iter().map(|it| it.events()).collect();
    scene.in_a_burst(|| {
        scene.time("an event reaches all", interface, || {
            scene.client.emit_event("deploy", "v2").unwrap();
            for events in &subscribers {
                await_event(events, "event", |it| {
                    matches!(it, EventKind::UserEvent { .. })
                });
            }
        });
    });
}
