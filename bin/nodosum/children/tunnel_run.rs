//! Connects a stream to a server's socket, in place of a program that would do that. The node
//! carries the bytes; see [`tunnel`](crate::admin::tunnel).

use std::{
    io,
    net::{TcpStream, ToSocketAddrs as _},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags};
use socket2::{Domain, SockAddr, Socket, Type};

use super::child::{Flag, Moved, Outcome, Program, RunError, poll_until};
use crate::{
    admin::{
        Client, Command,
        tunnel::{self, Cut, Report},
    },
    args::Admin,
    print::{Deadline, cannot},
    values::Server,
};

/// A server on this host or nearby accepts at once, unless its queue is full. This allows for three
/// repetitions of a dropped SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes the offered stream `id`, and returns when its tunnel has ended.
pub(super) fn run(program: &Program, id: u64, server: &Server, abort: &Flag) -> Outcome {
    let mut client = match open(program, id, server) {
        Ok(client) => client,
        Err(error) => return Outcome::of_stream(Err(error), Moved::default()),
    };

    let awaited = await_end(&client, program.timeout, abort);
    if awaited.is_err() {
        client.end_tunnel();
    }
    let (report, reported) = match client.reply_as() {
        Ok(report) => (report, Ok(())),
        Err(failure) => (Report::default(), Err(RunError::Stream(failure))),
    };

    let result = awaited.and(reported).and(match report.cut {
        None => Ok(()),
        Some(Cut::Socket) => Err(RunError::Closed(
            "the server has closed the connection early",
        )),
        Some(Cut::Unread) => Err(RunError::Closed("the sender has not read all")),
        Some(Cut::Failed(failure)) => Err(RunError::Stream(failure)),
    });
    let moved = Moved {
        received_bytes: report.received_bytes,
        sent_bytes: report.sent_bytes,
    };
    Outcome::of_stream(result, moved)
}

fn open(program: &Program, id: u64, server: &Server) -> Result<Client, RunError> {
    let admin = Admin {
        path: program.admin.clone(),
    };
    let mut client =
        Client::ask(&admin, Command::TakeTunnel { id }, &[], None).map_err(RunError::Stream)?;

    // A stream that is cut already causes no connection.
    let connected = || connect(server).map_err(cannot(format!("connect to {server}")));
    client.begin_tunnel(connected).map_err(RunError::Stream)?;
    Ok(client)
}

fn connect(server: &Server) -> io::Result<Socket> {
    let socket = match server {
        Server::Tcp(name) => connect_tcp(name)?.into(),
        Server::Unix(path) => {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            // This also limits the wait for room in the server's queue.
            socket.set_write_timeout(Some(CONNECT_TIMEOUT))?;
            socket.connect(&SockAddr::unix(path)?)?;
            socket
        }
    };
    tunnel::prepare(&socket)?;
    Ok(socket)
}

fn connect_tcp(name: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for addr in name.to_socket_addrs()? {
        match TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT) {
            Ok(socket) => return Ok(socket),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Waits for the node's report. Fails if a stop or the timeout comes first.
fn await_end(client: &Client, timeout: Duration, abort: &Flag) -> Result<(), RunError> {
    let deadline = Deadline::after(timeout);
    loop {
        let mut fds = [PollFd::new(client, PollFlags::IN), abort.poll_fd()];
        poll_until(&mut fds, deadline);
        if !fds[0].revents().is_empty() {
            return Ok(());
        }
        if abort.is_raised() {
            return Err(RunError::Ended("nodosum is stopping"));
        }
        if deadline.is_over() {
            return Err(RunError::Ended("it has reached --timeout"));
        }
    }
}
