//! The server side of the admin socket.
//!
//! The thread `nd-admin` accepts clients and starts one thread for each client. Each client sends
//! one request. [`permits`](super::permits) limits their number.
//!
//! The server disconnects a client that sends its request too slowly or reads the answer too
//! slowly. A slow client blocks only its own thread, not the node. A client that is an application,
//! or has a stream, may read as slowly as it likes.
//!
//! When the server stops, it waits a short time, so that its clients can get their answers and the
//! remaining events. The process then ends, which disconnects the clients.

use std::{
    io::{self, BufRead, BufReader},
    os::unix::net::UnixStream,
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{Node, ShutdownReport, unversioned::spawn_for_app};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    commands::{Common, execute},
    permits::{Kind, Permit, Permits},
    process::Process,
    protocol::{Command, Envelope, MAX_REQUEST_LINE, VERSION, read_line, read_payload},
    replies::Reply,
    socket::Bound,
    stop,
    streams::write_reply,
};
use crate::print::{Deadline, Failure, cannot};

/// How often the server checks whether its socket file exists. Other programs can delete the file.
const PLACE_INTERVAL: Duration = Duration::from_secs(10);

/// The time limit for each read from a client and for each write to a client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for each write to a client that follows something. This limit is longer than
/// `CLIENT_TIMEOUT`, because people sometimes pause the output in their terminal.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(60);

/// When the server stops, it waits at most `GRACE` for all clients to get their answers. During
/// that time, it checks every `GRACE_INTERVAL` whether any client is left.
const GRACE: Duration = Duration::from_secs(1);
const GRACE_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Server {
    /// Counts the running threads of the server. The thread `nd-admin` and each client's thread
    /// hold one `Arc` of the node, so the strong count is the number of these threads.
    users: Weak<Node>,
    shared: Arc<Common>,
    /// Dropping this socket stops the thread `nd-admin`, which polls the other end of the socket
    /// pair.
    running: UnixStream,
    accepting: JoinHandle<()>,
}

impl Server {
    /// Starts the admin server of `node` on the socket `bound`.
    pub(crate) fn start(
        node: Node,
        bound: Bound,
        process: &'static dyn Process,
    ) -> Result<Self, Failure> {
        let failed = cannot("start the admin server");
        let (running, stopped) = UnixStream::pair().map_err(&failed)?;
        let node = Arc::new(node);
        let users = Arc::downgrade(&node);
        let shared = Arc::new(Common::new(process));
        let accepting = spawn_for_app("nd-admin", {
            let shared = Arc::clone(&shared);
            move || accept(&node, &shared, bound, &stopped)
        });
        Ok(Self {
            users,
            shared,
            running,
            accepting: accepting.map_err(failed)?,
        })
    }

    /// Shuts the node down, and ends the jobs of `nodosum lock` before it leaves.
    pub(crate) fn shut_down(&self, node: &Node, leave_timeout: Duration) -> ShutdownReport {
        let Common { held, jobs, .. } = &*self.shared;
        jobs.spare_none();
        stop::with_clients(node, held, jobs, leave_timeout, |timeout, has_jobs| {
            node.shutdown_with_jobs(timeout, has_jobs)
        })
    }

    /// Stops the server and waits for its clients, but not longer than about one second. Shut down
    /// the node first, so that clients get the last events of the node.
    pub(crate) fn stop(self) {
        drop(self.running);
        // `join` returns soon, because the thread `nd-admin` waits for nothing but a permit.
        let _ = self.accepting.join();
        let deadline = Deadline::after(GRACE);
        while self.users.strong_count() > 0 && !deadline.is_over() {
            thread::sleep(GRACE_INTERVAL);
        }
    }
}

/// Runs in the thread `nd-admin` and accepts clients until the server stops.
fn accept(node: &Arc<Node>, shared: &Arc<Common>, mut bound: Bound, stopped: &UnixStream) {
    let interval = Timespec::try_from(PLACE_INTERVAL).ok();
    let permits = Arc::new(Permits::default());
    let mut next_warning = Deadline::after(Duration::ZERO);
    loop {
        let mut waiting = [
            PollFd::new(&bound.listener, PollFlags::IN),
            PollFd::new(stopped, PollFlags::IN),
        ];
        match poll(&mut waiting, interval.as_ref()) {
            Ok(0) => {
                bound.restore();
                continue;
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => {
                log::error!(target: "admin", error:% = error; "admin server failed");
                return;
            }
        }
        if !waiting[1].revents().is_empty() {
            return;
        }

        match bound
            .listener
            .accept()
            .and_then(|(stream, _)| admit(node, &permits, shared, stream, &mut next_warning))
        {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // The process probably has too many open files, and the next attempt would fail
                // too. The pause limits this loop to about one attempt per second.
                log::warn!(target: "admin", error:% = error; "cannot accept a client");
                thread::sleep(Duration::from_secs(1));
            }
        }
    }
}

/// The least time between two warnings about threads, so that a client that retries at once cannot
/// flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

fn admit(
    node: &Arc<Node>,
    permits: &Arc<Permits>,
    shared: &Arc<Common>,
    stream: UnixStream,
    next_warning: &mut Deadline,
) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;

    let permit = match permits.admit() {
        Ok(permit) => permit,
        Err(refusal) => {
            // This write never blocks, because one short line fits into the buffer of a new socket.
            // An error is ignored, because the client may have disconnected already.
            let _ = write_reply(&stream, &Reply::Error(refusal));
            return Ok(());
        }
    };
    let node = Arc::clone(node);
    let shared = Arc::clone(shared);
    let started = spawn_for_app("nd-admin-client", move || {
        serve(&node, &shared, &stream, permit)
    });
    if let Err(error) = started
        && next_warning.is_over()
    {
        *next_warning = Deadline::after(WARNING_INTERVAL);
        log::warn!(target: "admin", error:% = error;
            "cannot start a thread for a client; raise the limit on threads (TasksMax, ulimit -u)");
    }
    Ok(())
}

/// Runs in the thread of one client. Reads the request and writes the answer.
fn serve(node: &Node, shared: &Common, stream: &UnixStream, permit: Permit) {
    let written = match answer(node, shared, stream, permit) {
        Ok(written) => written,
        Err(failure) => write_reply(stream, &Reply::Error(failure)),
    };
    if let Err(error) = written {
        log::debug!(target: "admin", error:% = error; "client disconnected");
    }
}

fn answer(
    node: &Node,
    shared: &Common,
    stream: &UnixStream,
    permit: Permit,
) -> Result<io::Result<()>, Failure> {
    let mut reader = BufReader::new(stream);
    let (request, payload) = read_request(&mut reader)?;

    let kind = match &request.command {
        Command::Lock { .. } => Kind::Lock,
        Command::Register(_) | Command::HoldState { .. } => Kind::Provider,
        Command::Stream { .. } => Kind::Stream,
        Command::TakeStream { .. } => Kind::TakenStream,
        Command::Tunnel { .. } => Kind::Tunnel,
        Command::TakeTunnel { .. } => Kind::TakenTunnel,
        command if command.is_following() => Kind::Follower,
        _ => Kind::Command,
    };
    let sender = match &request.command {
        Command::TakeStream { id, .. } | Command::TakeTunnel { id } => shared.offers.sender_of(*id),
        _ => None,
    };
    let _permit = permit.change_to(kind, sender)?;
    if kind == Kind::Follower {
        stream
            .set_write_timeout(Some(FOLLOWER_TIMEOUT))
            .map_err(cannot("set a timeout"))?;
    }

    execute(node, shared, reader, request, payload)
}

fn read_request(reader: &mut impl BufRead) -> Result<(Envelope, Vec<u8>), Failure> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u64,
    }

    let line = read_line(reader, MAX_REQUEST_LINE).map_err(malformed)?;

    // Looks at the version first, because requests of other versions can have different keys.
    let Versioned { version } = serde_json::from_slice(&line).map_err(malformed)?;
    if version != u64::from(VERSION) {
        return Err(Failure::failed(format!(
            "the node speaks version {VERSION} of the admin protocol, the command version {version}"
        )));
    }

    let envelope: Envelope =
        serde_json::from_slice(&line).map_err(|error| invalid(&line, &error))?;
    let payload = read_payload(reader, envelope.payload_bytes)
        .map_err(|error| Failure::usage(format!("payload: {error}")))?;
    Ok((envelope, payload))
}

/// Returns the failure for a request that is JSON of the right version. Clients take a message that
/// begins with `request: unknown variant` as the sign of an older node. So only an unknown command
/// may get it, not a mistyped value.
fn invalid(line: &[u8], error: &serde_json::Error) -> Failure {
    let request: Value = serde_json::from_slice(line).unwrap_or_default();
    let Some(command) = request["command"].as_str() else {
        return malformed(error);
    };

    match Command::deserialize(json!({ "command": command })) {
        Err(bare) if bare.to_string().starts_with("unknown variant") => malformed(error),
        Ok(_) | Err(_) => malformed(format!("invalid {command}: {error}")),
    }
}

fn malformed(error: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("request: {error}"))
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, net::Shutdown};

    use super::*;
    use crate::print::Exit;

    fn exchange(request: &[u8]) -> Result<(Envelope, Vec<u8>), Failure> {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(request).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        read_request(&mut BufReader::new(server))
    }

    fn refused(request: &[u8]) -> (Exit, String) {
        let failure = exchange(request).unwrap_err();
        (failure.exit, failure.message)
    }

    #[test]
    fn a_request_and_its_payload_are_read_byte_for_byte() {
        let mut bytes = b"{\"version\":1,\"command\":\"request\",\"to\":\"n2\",\"app\":\"echo\",\
                          \"timeout_seconds\":1,\"payload_bytes\":4}\n"
            .to_vec();
        bytes.extend([0, b'\n', 255, 128]);
        let (request, payload) = exchange(&bytes).unwrap();
        assert!(
            matches!(request.command, Command::Request { to: Some(to), .. } if to.as_str() == "n2")
        );
        assert_eq!(request.timeout_seconds, Some(1.0));
        assert_eq!(payload, [0, b'\n', 255, 128]);
    }

    #[test]
    fn broken_requests_are_refused_with_a_reason() {
        for bytes in [
            &b""[..],
            b"\n",
            b"{}\n",
            b"[1]\n",
            b"{\"version\":1}\n",
            &[0xff; 100],
        ] {
            assert_eq!(refused(bytes).0, Exit::Usage, "{bytes:?}");
        }
        assert_eq!(refused(&[b' '; 70_000]).0, Exit::Usage);
        let (exit, message) = refused(b"{\"version\":2,\"command\":\"dance\"}\n");
        assert_eq!(exit, Exit::Failed);
        assert!(message.contains("version 1"), "{message}");
    }

    #[test]
    fn only_an_unknown_command_gets_the_error_of_an_older_node() {
        let (_, message) = refused(b"{\"version\":1,\"command\":\"dance\"}\n");
        assert!(message.starts_with("request: unknown variant"), "{message}");

        let mistyped =
            b"{\"version\":1,\"command\":\"register\",\"app\":\"a\",\"accept\":[\"request\"]}\n";
        let (exit, message) = refused(mistyped);
        assert_eq!(exit, Exit::Usage);
        assert!(
            message.starts_with("request: invalid register: unknown variant `request`"),
            "{message}"
        );
    }

    #[test]
    fn a_payload_larger_than_a_message_is_refused_before_it_is_read() {
        let request = b"{\"version\":1,\"command\":\"broadcast\",\"app\":\"a\",\
                        \"timeout_seconds\":1,\"payload_bytes\":99999999999}\n";
        assert_eq!(refused(request).0, Exit::Usage);
    }
}
