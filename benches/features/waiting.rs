//! The workloads with threads that only wait, and should cost nothing.

use std::{collections::VecDeque, thread, time::Duration};

use kit::wait::{TIMEOUT, for_a_while};
use nodosum::{App, NodeId, Receipt};
use serde_json::json;

use crate::{
    calls::{caller, send_burst, serve_echo},
    scene::{Interface, Scene},
};

/// No waiting thread gives up during a workload.
const AN_HOUR: Duration = Duration::from_secs(3_600);

const MESSAGE: [u8; 16_384] = [0; 16_384];

/// The messages of one burst.
const BURST: usize = 1_000;

pub(crate) fn senders(scene: &Scene<'_>, count: usize) {
    time_beside(scene, count, |app, to, _| {
        let _ = app.send(to, MESSAGE, AN_HOUR);
    });
}

pub(crate) fn receipts(scene: &Scene<'_>, count: usize) {
    time_beside(scene, count, |_, _, receipt| {
        let _ = receipt.wait(AN_HOUR);
    });
}

/// Times the calls of one application, while `count` threads `wait` for another one on the same
/// connection, which reads nothing. The commands and the admin socket use that connection too.
fn time_beside(scene: &Scene<'_>, count: usize, wait: fn(&App, &NodeId, &Receipt)) {
    let _echo = serve_echo(&scene.client);
    let host = scene.host_id();
    let request = json!({"command": "register", "app": "unread", "accept": ["messages"]});
    let _unread = scene.socket(request, b"");
    let stalled = caller(&scene.client, "unread", &host);

    let mut last = stalled.send_async(&host, MESSAGE, TIMEOUT).unwrap();
    while let Ok(receipt) = stalled.send_async(&host, MESSAGE, Duration::from_secs(1)) {
        last = receipt;
    }

    for _ in 0..count {
        let stalled = stalled.clone();
        let host = host.clone();
        let last = last.clone();
        // The thread ends with its node.
        thread::spawn(move || wait(&stalled, &host, &last));
    }
    for_a_while(Duration::from_millis(500));

    scene.time_rest();
    let app = scene.client.client("echo").unwrap();
    scene.time("request", Interface::Library, || {
        app.request(&host, "hello", TIMEOUT).unwrap();
    });
    scene.time_command(
        "request",
        &["request", "--to", "client", "--app", "mirror", "hello"],
    );
    scene.time("request", Interface::Socket, || {
        let request = json!({"command": "request", "to": "client", "app": "mirror"});
        scene.socket(request, b"hello").await_reply("payload");
    });
    scene.client.abort();
}

/// Times messages for a handler with `count` threads.
pub(crate) fn handlers(scene: &Scene<'_>, count: usize) {
    let receiver = scene.server.register("jobs").unwrap();
    receiver.on_message(count, drop).unwrap();
    let server = scene.server.id();
    let sender = caller(&scene.client, "jobs", server);

    // Meanwhile, the threads start.
    scene.time_rest();
    scene.time("send, confirmed", Interface::Library, || {
        sender.send_confirmed(server, "hello", TIMEOUT).unwrap();
    });
    scene.time("send 1,000, and confirm one", Interface::Library, || {
        send_burst(&sender, server, BURST);
        sender.send_confirmed(server, "hello", TIMEOUT).unwrap();
    });
}

/// Times a burst of `count` messages with receipts, with and without an event loop's polls.
pub(crate) fn polls(scene: &Scene<'_>, count: usize) {
    let _echo = serve_echo(&scene.server);
    let server = scene.server.id();
    let app = caller(&scene.client, "mirror", server);

    for (operation, is_polled) in [("send all, then wait", false), ("send and poll each", true)] {
        scene.time(operation, Interface::Library, || {
            let mut receipts = VecDeque::new();
            for _ in 0..count {
                receipts.push_back(app.send_async(server, [0; 64], TIMEOUT).unwrap());
                while is_polled
                    && receipts
                        .front()
                        .is_some_and(|it| it.wait(Duration::ZERO).is_ok())
                {
                    receipts.pop_front();
                }
            }
            for receipt in receipts {
                receipt.wait(TIMEOUT).unwrap();
            }
        });
    }
}
