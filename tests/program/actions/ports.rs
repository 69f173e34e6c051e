//! `nodosum stream --listen` and `nodosum accept --connect`, between sockets of the test.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixListener,
    thread,
    time::Duration,
};

use nodosum::unversioned::raise_open_files_limit;
use rustix::{net::sockopt::set_socket_linger, process::Signal};

use crate::actions::running::{cluster, error_of, with_input};
use kit::{
    ports::free_addr,
    processes::{Node, Running, Site},
    wait::{TIMEOUT, eventually},
};

/// A server's port, and a port on another node that leads to it.
pub(super) struct Tunnel {
    server: TcpListener,
    entrance: SocketAddr,
    pub(super) accept: Running,
    pub(super) listen: Running,
}

impl Tunnel {
    pub(super) fn new(from: &Node<'_>, to: &Node<'_>, flags: &[&str]) -> Self {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        let port = server.local_addr().unwrap().port().to_string();
        let accept = accept(to, &port, flags);
        let (listen, entrance) = listen(from, &to.name);
        Self {
            server,
            entrance,
            accept,
            listen,
        }
    }

    /// Returns the client's and the server's end of a new connection.
    pub(super) fn connect(&self) -> (TcpStream, TcpStream) {
        (dial(self.entrance), self.await_connection())
    }

    fn await_connection(&self) -> TcpStream {
        let mut accepted = None;
        eventually("the server gets a connection", || {
            accepted = self.server.accept().ok();
            accepted.is_some()
        });
        let (socket, _) = accepted.unwrap();
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }

    /// Opens this many connections at once, and checks that each carries bytes in both directions.
    pub(super) fn hold(&self, count: u16) -> Vec<(TcpStream, TcpStream)> {
        let mut clients = Vec::new();
        let mut servers = Vec::new();
        // The queue of the test's listener is short.
        for batch in Vec::from_iter(0..count).chunks(100) {
            clients.extend(batch.iter().map(|_| dial(self.entrance)));
            servers.extend(batch.iter().map(|_| self.await_connection()));
        }

        for (number, mut client) in (0..count).zip(&clients) {
            client.write_all(&number.to_le_bytes()).unwrap();
        }
        for mut server in &servers {
            let number: [u8; 2] = read_array(server);
            server.write_all(&number).unwrap();
        }
        for (number, client) in (0..count).zip(&clients) {
            assert_eq!(read_array(client), number.to_le_bytes());
        }
        clients.into_iter().zip(servers).collect()
    }
}

fn accept(node: &Node<'_>, server: &str, flags: &[&str]) -> Running {
    let args = [
        &["accept", "--app", "db", "--verbose", "--connect", server],
        flags,
    ]
    .concat();
    Running::start(node.command(&args)).ready()
}

fn listen(node: &Node<'_>, to: &str) -> (Running, SocketAddr) {
    let args = ["stream", "--app", "db", "--listen", "0", "--to", to];
    let listen = Running::start(node.command(&[&args[..], &["--connect-timeout", "60s"]].concat()));
    let note = listen.await_note("ready for connections");
    let addr: SocketAddr = note.rsplit(' ').next().unwrap().parse().unwrap();
    assert!(addr.ip().is_loopback());
    (listen, addr)
}

fn dial(addr: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(addr).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn read_array<const N: usize>(mut socket: &TcpStream) -> [u8; N] {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes).unwrap();
    bytes
}

pub(super) fn pass_byte(mut from: &TcpStream, to: &TcpStream) {
    from.write_all(b"x").unwrap();
    assert_eq!(read_array(to), *b"x");
}

fn reset(socket: TcpStream) {
    set_socket_linger(&socket, Some(Duration::ZERO)).unwrap();
}

#[track_caller]
pub(super) fn assert_reset(mut socket: &TcpStream) {
    let error = io::copy(&mut socket, &mut io::sink()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

/// Checks that a connection to `addr` is reset, which can happen before `connect` returns.
#[track_caller]
fn assert_refused(addr: SocketAddr) {
    match TcpStream::connect(addr) {
        Ok(socket) => {
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            assert_reset(&socket);
        }
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

/// Writes until nothing has moved for a while.
fn fill(mut socket: &TcpStream) {
    socket
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let mut written = 0;
    while let Ok(count) = socket.write(&[0; 64 << 10]) {
        written += count;
        assert!(written < 256 << 20, "nothing holds the writer back");
    }
}

#[test]
fn each_half_close_passes_while_the_other_direction_goes_on() {
    let site = Site::new(crate::PROGRAM, "port-half");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let tunnel = Tunnel::new(&n2, &n1, &[]);
    let large: Vec<u8> = (0..251).cycle().take(3 << 20).collect();

    for is_client_first in [true, false] {
        let (mut first, mut second) = tunnel.connect();
        if !is_client_first {
            (first, second) = (second, first);
        }
        first.write_all(b"hello").unwrap();
        first.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&second).unwrap(), "hello");

        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| {
                second.write_all(&large).unwrap();
                drop(second);
            });
            first.read_to_end(&mut received).unwrap();
        });
        assert!(received == large);

        let line = tunnel.accept.await_note("stream db from n2");
        assert!(line.starts_with("stream db from n2: ok ("), "{line}");
        assert!(line.contains("5 B") && line.contains("3.0 MiB"), "{line}");
    }
}

#[test]
fn a_reset_stays_a_reset_and_is_no_reason_to_warn() {
    let site = Site::new(crate::PROGRAM, "port-reset");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let tunnel = Tunnel::new(&n2, &n1, &[]);

    for is_client_first in [true, false] {
        let (mut first, mut second) = tunnel.connect();
        if !is_client_first {
            (first, second) = (second, first);
        }
        pass_byte(&first, &second);
        reset(first);
        assert_reset(&second);

        let line = tunnel.accept.await_note("stream db from n2");
        assert!(!line.contains("warning") && !line.contains("ok"), "{line}");
    }
}

#[test]
fn a_reset_passes_also_while_the_server_is_not_reading() {
    let site = Site::new(crate::PROGRAM, "port-blocked");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let tunnel = Tunnel::new(&n2, &n1, &[]);
    let (client, server) = tunnel.connect();

    fill(&client);
    reset(client);

    tunnel.accept.await_note("the peer reset the stream");
    assert_reset(&server);
}

#[test]
fn both_sockets_are_reset_if_any_of_the_four_processes_is_killed() {
    for victim in ["listen", "sender", "receiver", "accept"] {
        let site = Site::new(crate::PROGRAM, &format!("port-kill-{victim}"));
        let [mut n1, mut n2] = cluster(&site, ["n1", "n2"]);
        let tunnel = Tunnel::new(&n2, &n1, &[]);
        let (client, server) = tunnel.connect();
        pass_byte(&client, &server);
        pass_byte(&server, &client);

        match victim {
            "listen" => tunnel.listen.signal(Signal::KILL),
            "sender" => n2.kill(),
            "receiver" => n1.kill(),
            _ => tunnel.accept.signal(Signal::KILL),
        }

        assert_reset(&client);
        assert_reset(&server);
    }
}

#[test]
fn a_stop_of_accept_resets_the_connections_that_outlast_its_timeout() {
    let site = Site::new(crate::PROGRAM, "port-stop");
    let [n1] = cluster(&site, ["n1"]);
    let mut tunnel = Tunnel::new(&n1, &n1, &["--stop-timeout", "100ms"]);
    let (client, server) = tunnel.connect();
    pass_byte(&client, &server);

    assert_eq!(tunnel.accept.stop(), Some(0));

    assert_reset(&client);
    assert_reset(&server);
    let line = tunnel.accept.await_note("because nodosum is stopping");
    assert!(line.contains("1 B in"), "{line}");
}

#[test]
fn a_server_or_an_application_that_is_missing_resets_the_client_and_is_logged() {
    let site = Site::new(crate::PROGRAM, "port-missing");
    let [n1] = cluster(&site, ["n1"]);
    let (listen, entrance) = listen(&n1, "n1");
    assert_refused(entrance);
    listen.await_note("has no application \"db\"");

    let accept = accept(&n1, &free_addr().to_string(), &[]);
    assert_refused(entrance);
    accept.await_note("warning: stream db from n1: cannot connect to");
    listen.await_note("see its log");
}

#[test]
fn stream_reaches_a_unix_socket_and_exits_when_the_server_has_closed() {
    let site = Site::new(crate::PROGRAM, "port-unix");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let server = UnixListener::bind(site.short_path("db")).unwrap();
    let _accept = accept(&n1, "./db", &[]);

    let mut talk = Running::job(n2.command(&["stream", "--to", "n1", "--app", "db"]));
    let (mut socket, _) = server.accept().unwrap();
    socket.write_all(b"bye\n").unwrap();
    drop(socket);

    assert_eq!(talk.line(), "bye");
    assert_eq!(talk.exit_code(), Some(0));
}

#[test]
fn a_thousand_connections_stay_open_and_those_beyond_the_limit_are_refused() {
    if raise_open_files_limit()
        .unwrap()
        .is_some_and(|it| it < 4_096)
    {
        return kit::skip("the limit of file descriptors is below 4,096");
    }
    let site = Site::new(crate::PROGRAM, "port-thousand");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let tunnel = Tunnel::new(&n2, &n1, &[]);

    let connections = tunnel.hold(1_024);
    assert_refused(tunnel.entrance);
    tunnel.listen.await_note("1024 connections are open");

    drop(connections);
    for _ in 0..1_024 {
        tunnel.accept.await_note("stream db from n2: ok");
    }
    let (client, server) = tunnel.connect();
    pass_byte(&client, &server);
}

#[test]
fn connect_refuses_a_sender_that_has_all_its_places_and_serves_another() {
    let site = Site::new(crate::PROGRAM, "port-fair");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let tunnel = Tunnel::new(&n2, &n1, &["--parallel", "4"]);
    let _connections = tunnel.hold(3);

    assert_refused(tunnel.entrance);
    tunnel.listen.await_note("is overloaded");
    tunnel.accept.await_note("--parallel 4 leaves no place");

    let (_listen, entrance) = listen(&n1, "n1");
    let client = dial(entrance);
    pass_byte(&client, &tunnel.await_connection());
}

#[test]
fn flags_that_cannot_work_are_refused_at_the_start() {
    let site = Site::new(crate::PROGRAM, "port-flags");
    let [n1] = cluster(&site, ["n1"]);
    for (flags, expected) in [
        (&["--connect", "db.example"][..], "not a port"),
        (&["--connect", "22", "--", "cat"], "cannot be used with"),
        (&["--parallel", "129", "--", "cat"], "at most 128"),
        (&[], "required"),
    ] {
        let accept = n1.command(&[&["accept", "--app", "db"], flags].concat());
        let error = error_of(&with_input(accept, b""), 2);
        assert!(error.contains(expected), "{error}");
    }

    let (_listen, taken) = listen(&n1, "n1");
    let second = n1.command(&["stream", "--app", "db", "--listen", &taken.to_string()]);
    assert!(error_of(&with_input(second, b""), 5).contains("cannot listen"));
}
