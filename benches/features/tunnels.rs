//! The workloads of forwarded ports, and of streams from one guest to another.

use std::{
    io::{self, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
};

use kit::{processes::Running, wait::TIMEOUT};
use serde_json::json;

use crate::{
    calls::{download, read_stream, serve_files},
    cost::Payers,
    scene::{Interface, Scene},
};

/// Times a TCP connection through `stream --listen` and `accept --connect`.
pub(crate) fn ports(scene: &Scene<'_>, bytes: usize) {
    let server = serve_tcp(bytes);
    let mut far = scene.process("far");
    far.start();
    let args = ["accept", "--app", "db", "--connect", &server.to_string()];
    let accept = Running::start(far.command(&args)).ready();
    scene.host.text(&["wait", "--app", "db"]);

    let args = ["stream", "--app", "db", "--to", "far", "--listen", "0"];
    let listen = Running::start(scene.host.command(&args));
    let note = listen.await_note("ready for connections");
    let entrance = note.rsplit(' ').next().unwrap().parse().unwrap();

    scene.time("download over plain TCP", Interface::Library, || {
        download_tcp(server, bytes);
    });
    let pids = [
        scene.host.pid(),
        far.pid(),
        accept.child.id(),
        listen.child.id(),
    ];
    let payers = Payers::ThisAnd(&pids);
    scene.add_row(
        "download through a port",
        Interface::Command,
        payers,
        || {
            download_tcp(entrance, bytes);
        },
    );
}

/// Starts a server that sends `bytes` on each connection. Its thread ends with the process.
fn serve_tcp(bytes: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let file = vec![7; bytes];
    thread::spawn(move || {
        for socket in listener.incoming() {
            socket.unwrap().write_all(&file).unwrap();
        }
    });
    addr
}

fn download_tcp(from: SocketAddr, bytes: usize) {
    let mut socket = TcpStream::connect(from).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let received = io::copy(&mut socket, &mut io::sink()).unwrap();
    assert_eq!(received, bytes as u64);
}

/// Times a stream that a member relays. Any of the three may do that.
pub(crate) fn relays(scene: &Scene<'_>, bytes: usize) {
    let edge = scene.add_guest("edge");
    let _source = serve_files(&edge, bytes);
    let guest = scene.add_guest("guest");
    let mut laptop = scene.process("laptop").flags(&["--role", "guest"]);
    laptop.start();
    laptop.wait(3, 3, TIMEOUT);
    scene.host.text(&["wait", "--app", "files"]);

    let app = guest.client("files").unwrap();
    let pids = [scene.host.pid(), laptop.pid()];
    let payers = Payers::ThisAnd(&pids);
    scene.add_row("open and download", Interface::Guest, payers, || {
        download(&app, edge.id(), bytes);
    });
    scene.add_row("open and download", Interface::Command, payers, || {
        let output = laptop.client(&["stream", "--to", "edge", "--app", "files"]);
        assert!(output.status.success() && output.stdout.len() == bytes);
    });
    scene.add_row("open and download", Interface::Socket, payers, || {
        let request = json!({"command": "stream", "to": "edge", "app": "files"});
        read_stream(laptop.socket(request, b""));
    });
}
