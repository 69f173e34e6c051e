//! The commands of a member that has many idle guests.
//!
//! The guests run in this process, where they rest for more CPU time than most commands take. So
//! they have a member of their own, and only its CPU time and that of the command count.

use std::{fs, time::Duration};

use kit::{
    processes::{self, Running},
    wait::{TIMEOUT, for_a_while},
};
use nodosum::{App, Node, Profile};
use serde_json::{Value, json};

use crate::{
    cluster::FOLLOWERS,
    cost::Payers,
    scene::{Interface, Scene},
};

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3_600);

/// The commands that need no preparation, and can be repeated.
const COMMANDS: &[&str] = &[
    "status",
    "members",
    "members hub",
    "conns",
    "events",
    "top -b -n 1",
    "doctor",
    "wait --ready",
    "wait --app mirror",
    "ping edge0",
    "request --to edge0 --app mirror hello",
    "request --app mirror hello",
    "send --to edge0 --app mirror hello",
    "broadcast --app mirror hello",
    "stream --to edge0 --app mirror",
    "tags",
    "owners user/7",
    "owners user/7 --across zone",
    "state get config",
    "state list",
    "lock job -- true",
    "leases",
    "keys list",
    "log show",
    "reload",
    "tls status",
    "deny --list",
    "force-leave --missing",
];

/// The commands that keep running, and say when they are ready.
const SERVERS: &[&str] = &[
    "answer --app cat -- cat",
    "receive --app lines",
    "accept --app pipe -- cat",
];

pub(crate) fn guests(scene: &Scene<'_>, count: usize) {
    let flags = "--profile wan --voter hub --lease-time 3s --tag zone=a";
    let mut node = scene.site.node("hub").flags(&words(flags));
    node.start();
    let guests = start_guests(scene, &node, count);
    let _mirror = serve_mirror(&guests[0]);
    node.text(&words("wait --voting --app mirror"));
    node.text(&words("state set config v1"));

    let hub = Hub { scene, node };
    hub.time_rest("rest for a second");
    let pending = Running::start(hub.node.command(&words("wait --members 2 --timeout 1h")));
    hub.time_rest("rest beside a pending wait");
    drop(pending);

    for command in COMMANDS {
        hub.time_command(command);
    }
    for command in ["members", "conns", "status"] {
        hub.time_socket(command, &json!({"command": command}), command);
    }
    scene.at_most(FOLLOWERS, || time_followers(&hub));

    hub.time("debug bundle", Interface::Command, || {
        hub.node
            .text(&words("debug bundle --for 1ms --out bundle.tar"));
        fs::remove_file(scene.site.path("bundle.tar")).unwrap();
    });
    scene.in_a_burst(|| time_news(&hub));
    hub.time_rest("rest after all that");

    // A thousand leaves, one after the other, would take minutes.
    guests.iter().for_each(Node::abort);
}

fn start_guests(scene: &Scene<'_>, hub: &processes::Node<'_>, count: usize) -> Vec<Node> {
    let ca = scene.site.authority();
    let mut guests = Vec::new();
    for number in 0..count {
        let name = format!("edge{number}").parse().unwrap();
        let identity = ca.identity(&name, CERTIFICATE_LIFETIME).unwrap();
        let builder = Node::builder(identity).guest().profile(Profile::Wan);
        let guest = builder.seed(&hub.quic).start().unwrap();
        // `doctor` asks this. The answer need not be a time.
        guest.on_query("clock", |_| Some(Vec::new())).unwrap();
        guest.state().wait_synced(TIMEOUT).unwrap();
        guests.push(guest);
    }
    guests
}

fn serve_mirror(guest: &Node) -> App {
    let app = crate::calls::serve_echo(guest);
    app.on_stream(1, |_| Ok(())).unwrap();
    app
}

fn time_followers(hub: &Hub<'_, '_>) {
    for command in SERVERS {
        hub.time(command, Interface::Command, || {
            Running::start(hub.node.command(&words(command)))
                .ready()
                .stop();
        });
    }
    hub.time("watch, up to its first view", Interface::Command, || {
        let mut watch = Running::start(hub.node.command(&words("watch -- echo seen")));
        watch.line();
        watch.stop();
    });
    let request = json!({"command": "watch_members"});
    hub.time_socket("watch, up to its first view", &request, "member_view");
}

/// Times the commands that reach every guest.
fn time_news(hub: &Hub<'_, '_>) {
    hub.time_command("query --app clock");
    let request = json!({"command": "query", "name": "clock"});
    hub.time_socket("query --app clock", &request, "asked");

    let mut number = 0;
    hub.time("state set --wait", Interface::Command, || {
        number += 1;
        let command = format!("state set config {number} --wait 60s");
        hub.node.text(&words(&command));
    });

    // These return before the guests have the news, so each gets the time for that.
    for command in ["state set config", "event deploy", "tags --set"] {
        hub.time(command, Interface::Command, || {
            number += 1;
            hub.node.text(&words(&format!("{command} build={number}")));
            for_a_while(Duration::from_millis(300));
        });
    }
}

struct Hub<'a, 'site> {
    scene: &'a Scene<'site>,
    node: processes::Node<'site>,
}

impl Hub<'_, '_> {
    fn time(&self, operation: &'static str, interface: Interface, work: impl FnMut()) {
        let payers = Payers::Only(&[self.node.pid()]);
        self.scene.add_row(operation, interface, payers, work);
    }

    fn time_rest(&self, operation: &'static str) {
        self.time(operation, Interface::Command, || {
            for_a_while(Duration::from_secs(1));
        });
    }

    fn time_command(&self, command: &'static str) {
        self.time(command, Interface::Command, || {
            self.node.text(&words(command));
        });
    }

    fn time_socket(&self, operation: &'static str, request: &Value, last: &str) {
        self.time(operation, Interface::Socket, || {
            let mut socket = self.node.socket(request.clone(), b"");
            socket.await_reply(last);
        });
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}
