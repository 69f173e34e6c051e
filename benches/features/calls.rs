//! The workloads between two nodes: requests, messages, datagrams and streams.

use std::io::{self, Write as _};

use kit::{
    processes::{Running, Socket},
    wait::{TIMEOUT, eventually},
};
use nodosum::{App, Node, NodeId};
use serde_json::json;

use crate::scene::{Interface, Scene};

/// Registers an application that returns each request, and discards each message.
pub(crate) fn serve_echo(node: &Node) -> App {
    let app = node.register("mirror").unwrap();
    app.on_request(1, |request| Ok(request.payload.clone()))
        .unwrap();
    app.on_message(1, drop).unwrap();
    app
}

/// Registers an application, and waits until `peer` is known to have it too.
pub(crate) fn caller(node: &Node, name: &str, peer: &NodeId) -> App {
    let app = node.register(name).unwrap();
    eventually("the peer has the application", || {
        app.members().contains(peer)
    });
    app
}

pub(crate) fn payloads(scene: &Scene<'_>, bytes: usize) {
    let _echo = serve_echo(&scene.server);
    let server = scene.server.id();
    let guest = scene.add_guest("guest");
    let text = "x".repeat(bytes);

    for (interface, node) in [
        (Interface::Library, &scene.client),
        (Interface::Guest, &guest),
    ] {
        let app = caller(node, "mirror", server);
        scene.time("request", interface, || {
            app.request(server, text.as_str(), TIMEOUT).unwrap();
        });
        scene.time("send, confirmed", interface, || {
            app.send_confirmed(server, text.as_str(), TIMEOUT).unwrap();
        });
    }

    for command in ["request", "send"] {
        scene.time_command(
            command,
            &[command, "--to", "server", "--app", "mirror", &text],
        );
    }
    scene.time("request", Interface::Socket, || {
        let request = json!({"command": "request", "to": "server", "app": "mirror"});
        scene
            .socket(request, text.as_bytes())
            .await_reply("payload");
    });
    scene.time("send", Interface::Socket, || {
        let request = json!({"command": "send", "to": ["server"], "app": "mirror"});
        scene
            .socket(request, text.as_bytes())
            .await_reply("delivery");
    });

    scene.time_command("request to any", &["request", "--app", "mirror", &text]);
    scene.time("request to any", Interface::Socket, || {
        let request = json!({"command": "request", "app": "mirror"});
        scene
            .socket(request, text.as_bytes())
            .await_reply("payload");
    });

    let host = scene.host_id();
    let answer = Running::start(scene.host.command(&["answer", "--app", "cat", "--", "cat"]));
    let app = caller(&scene.client, "cat", &host);
    scene.time_with("answer with cat", &answer, || {
        app.request(&host, text.as_str(), TIMEOUT).unwrap();
    });

    let args = ["answer", "--app", "picky", "--from", "cli*", "--", "cat"];
    let answer = Running::start(scene.host.command(&args));
    let app = caller(&scene.client, "picky", &host);
    scene.time_with("answer a pattern of senders", &answer, || {
        app.request(&host, text.as_str(), TIMEOUT).unwrap();
    });
}

pub(crate) fn bursts(scene: &Scene<'_>, count: usize) {
    let receiver = scene.server.register("mail").unwrap();
    let server = scene.server.id();
    let guest = scene.add_guest("guest");

    for (interface, node) in [
        (Interface::Library, &scene.client),
        (Interface::Guest, &guest),
    ] {
        let sender = caller(node, "mail", server);
        scene.time("send and receive all", interface, || {
            send_burst(&sender, server, count);
            for _ in 0..count {
                receiver.messages().recv_timeout(TIMEOUT).unwrap();
            }
        });
    }

    let host = scene.host_id();
    let receive = Running::start(scene.host.command(&["receive", "--app", "lines"]));
    let sender = caller(&scene.client, "lines", &host);
    scene.time_with("receive all", &receive, || {
        send_burst(&sender, &host, count);
        for _ in 0..count {
            receive.line();
        }
    });

    let request = json!({"command": "register", "app": "raw", "accept": ["messages"]});
    let mut socket = scene.socket(request, b"");
    let sender = caller(&scene.client, "raw", &host);
    scene.time("receive all", Interface::Socket, || {
        send_burst(&sender, &host, count);
        for _ in 0..count {
            socket.await_reply("message");
        }
    });
}

pub(crate) fn send_burst(app: &App, to: &NodeId, count: usize) {
    for number in 0..count {
        app.send(to, format!("order {number} has shipped"), TIMEOUT)
            .unwrap();
    }
}

pub(crate) fn datagrams(scene: &Scene<'_>, bytes: usize) {
    let receiver = scene.server.register("game").unwrap();
    let server = scene.server.id();
    let sender = caller(&scene.client, "game", server);
    let payload = vec![7; bytes];

    scene.time("send and receive", Interface::Library, || {
        sender.send_datagram(server, &payload).unwrap();
        receiver.datagrams().recv_timeout(TIMEOUT).unwrap();
    });
}

/// Registers an application that sends `bytes` on each stream, once it has read that to its end.
pub(crate) fn serve_files(node: &Node, bytes: usize) -> App {
    let source = node.register("files").unwrap();
    let file = vec![7; bytes];
    source
        .on_stream(1, move |stream| {
            io::copy(stream, &mut io::sink())?;
            stream.write_all(&file)
        })
        .unwrap();
    source
}

pub(crate) fn streams(scene: &Scene<'_>, bytes: usize) {
    let _source = serve_files(&scene.server, bytes);
    let server = scene.server.id();
    let guest = scene.add_guest("guest");

    // These come first, while the server alone has the application.
    scene.host.text(&["wait", "--app", "files"]);
    scene.time("download from any", Interface::Command, || {
        let output = scene.host.client(&["stream", "--app", "files"]);
        assert!(output.status.success() && output.stdout.len() == bytes);
    });
    scene.time("download from any", Interface::Socket, || {
        let request = json!({"command": "stream", "app": "files"});
        read_stream(scene.socket(request, b""));
    });

    for (interface, node) in [
        (Interface::Library, &scene.client),
        (Interface::Guest, &guest),
    ] {
        let app = caller(node, "files", server);
        scene.time("open and download", interface, || {
            download(&app, server, bytes)
        });
    }

    scene.time("open and download", Interface::Command, || {
        let output = scene
            .host
            .client(&["stream", "--to", "server", "--app", "files"]);
        assert!(output.status.success() && output.stdout.len() == bytes);
    });
    scene.time("open and download", Interface::Socket, || {
        let request = json!({"command": "stream", "to": "server", "app": "files"});
        read_stream(scene.socket(request, b""));
    });

    let host = scene.host_id();
    let count = bytes.to_string();
    let args = [
        "accept",
        "--app",
        "zeros",
        "--",
        "head",
        "-c",
        &count,
        "/dev/zero",
    ];
    let accept = Running::start(scene.host.command(&args));
    let app = caller(&scene.client, "zeros", &host);
    scene.time_with("accept with head", &accept, || download(&app, &host, bytes));
}

/// Writes nothing to the stream that `socket` has asked for, and reads it to its end.
pub(crate) fn read_stream(mut socket: Socket) {
    socket.await_reply("done");
    socket.send(&json!({"command": "finish"}));
    socket.await_reply("end");
}

pub(crate) fn download(app: &App, from: &NodeId, bytes: usize) {
    let mut stream = app.open_stream(from, TIMEOUT).unwrap();
    stream.finish();
    assert_eq!(
        io::copy(&mut stream, &mut io::sink()).unwrap(),
        bytes as u64
    );
}
