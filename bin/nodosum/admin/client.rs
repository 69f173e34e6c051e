//! The client side of the admin socket. Commands use this module to send a request to a running node.

use std::{
    io::{self, BufReader, ErrorKind, Write as _},
    os::{fd::AsFd, unix::net::UnixStream},
    time::Duration,
};

use nodosum::unversioned::json::Json;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    protocol::{Command, Envelope, MAX_REPLY_LINE, Reply, VERSION, read_json, read_payload},
    socket,
};
use crate::{
    CALL_TIMEOUT,
    args::Admin,
    print::{Failure, cannot, clean},
};

/// The client waits this much longer than the command's time-out, so that the node's own time-out
/// error can still arrive. This is also the time limit for sending a request.
const PATIENCE: Duration = Duration::from_secs(10);

/// A connection to a node. Each connection carries one request.
pub(crate) struct Client {
    reader: BufReader<UnixStream>,
}

/// What has ended [`Client::await_more`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum More {
    /// The next reply has arrived, or the node has closed the connection.
    Reply,
    OutputClosed,
    Timeout,
}

impl Client {
    /// Connects to the node and sends `command` with `payload`.
    ///
    /// The node waits at most `timeout` for other nodes. The client waits at most `timeout` plus `PATIENCE` for each
    /// reply. With `--follow`, the client has no time limit, because the next reply can take days.
    pub(crate) fn ask(
        admin: &Admin,
        command: Command,
        payload: &[u8],
        timeout: Option<Duration>,
    ) -> Result<Self, Failure> {
        let stream = match &admin.path {
            Some(path) if !path.as_os_str().is_empty() => socket::connect(path)?,
            _ => socket::connect_only()?,
        };
        let patience = if command.is_following() {
            None
        } else {
            Some(timeout.unwrap_or(CALL_TIMEOUT) + PATIENCE)
        };
        let request = Json::of(&Envelope {
            version: VERSION,
            command,
            timeout_seconds: timeout.map(|timeout| timeout.as_secs_f64()),
            payload_bytes: payload.len() as u64,
        });
        let send = || {
            stream.set_write_timeout(Some(PATIENCE))?;
            stream.set_read_timeout(patience)?;
            (&stream).write_all(format!("{request}\n").as_bytes())?;
            (&stream).write_all(payload)
        };
        // The node can refuse a request and close the connection before it has read the whole request.
        // So `BrokenPipe` is not an error here: `reply` later reads the reason for the refusal.
        if let Err(error) = send()
            && error.kind() != ErrorKind::BrokenPipe
        {
            return Err(lost(error));
        }
        let reader = BufReader::new(stream);
        Ok(Self { reader })
    }

    /// Returns the next reply from the node. If the node has sent an error instead, this function returns that error as
    /// a [`Failure`].
    pub(crate) fn reply(&mut self) -> Result<Reply, Failure> {
        let reply: Reply = read_json(&mut self.reader, MAX_REPLY_LINE).map_err(lost)?;
        if reply.kind != "error" {
            return Ok(reply);
        }
        let failure: Failure = reply.object.to().map_err(|error| lost(error.into()))?;
        if failure.message.contains("unknown variant") {
            let why = "the node has an earlier version, which does not know this command";
            return Err(Failure::usage(why));
        }
        // `clean` escapes control characters, because the message and the hint can contain text from another node.
        Err(Failure {
            message: clean(&failure.message),
            hint: failure.hint.as_deref().map(clean),
            ..failure
        })
    }

    /// Returns the JSON object of the next reply.
    pub(crate) fn object(&mut self) -> Result<Json, Failure> {
        let mut reply = self.reply()?;
        if reply.kind == "status" {
            // A node that runs the first release of nodosum does not send `certificate_renewal_due`, so the client adds
            // a default value.
            let missing = Json::object().with("certificate_renewal_due", false);
            reply.object.complete(missing);
        }
        Ok(reply.object)
    }

    /// Returns the next reply as a `T`, which sees the kind of the reply under the key `reply`.
    pub(crate) fn typed_reply<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        Json::of(&self.reply()?).to().map_err(|_| unexpected())
    }

    /// Sends a further line after the request.
    pub(crate) fn send(&self, message: &impl Serialize) -> Result<(), Failure> {
        let line = format!("{}\n", Json::of(message));
        self.reader
            .get_ref()
            .write_all(line.as_bytes())
            .map_err(lost)
    }

    /// Returns the connection. Replies that have arrived but were not read may be lost.
    pub(crate) fn into_stream(self) -> UnixStream {
        self.reader.into_inner()
    }

    /// Reads replies as long as their kind is `kind`. Returns their JSON objects, and the first reply of another kind.
    pub(crate) fn all(&mut self, kind: &str) -> Result<(Vec<Json>, Reply), Failure> {
        let mut objects = Vec::new();
        loop {
            let reply = self.reply()?;
            if reply.kind != kind {
                return Ok((objects, reply));
            }
            objects.push(reply.object);
        }
    }

    /// Blocks until the node sends data, the reader of `output` goes away, or `timeout` has passed.
    ///
    /// For example, the user can pipe the events into `head`, which closes the pipe after ten lines. Without this
    /// function, the command would notice the closed pipe only at the next event, perhaps days later.
    pub(crate) fn await_more(
        &self,
        output: impl AsFd,
        timeout: Option<Duration>,
    ) -> Result<More, Failure> {
        if !self.reader.buffer().is_empty() {
            return Ok(More::Reply);
        }
        let mut fds = [
            PollFd::new(self.reader.get_ref(), PollFlags::IN),
            // `poll` always reports errors and closed pipes. Therefore this entry needs no flags.
            PollFd::new(&output, PollFlags::empty()),
        ];
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let ready = retry_on_intr(|| poll(&mut fds, timeout.as_ref())).map_err(cannot("wait"))?;

        if ready == 0 {
            Ok(More::Timeout)
        } else if fds[1].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            Ok(More::OutputClosed)
        } else {
            Ok(More::Reply)
        }
    }

    /// Reads a payload of `length` bytes. The caller knows the length from the previous reply.
    pub(crate) fn payload(&mut self, length: u64) -> Result<Vec<u8>, Failure> {
        read_payload(&mut self.reader, length).map_err(lost)
    }
}

/// Sends a command that the node can answer immediately, and returns the JSON object of the reply. An empty object is
/// an error.
pub(crate) fn call(admin: &Admin, command: Command) -> Result<Json, Failure> {
    let object = Client::ask(admin, command, &[], None)?.object()?;
    match object.fields() {
        [] => Err(unexpected()),
        _ => Ok(object),
    }
}

/// Returns the events that the node remembers.
pub(crate) fn events(admin: &Admin) -> Result<Vec<Json>, Failure> {
    let command = Command::Events { follow: false };
    let (events, _) = Client::ask(admin, command, &[], None)?.all("event")?;
    Ok(events)
}

/// Returns the error for a reply without the expected content.
pub(crate) fn unexpected() -> Failure {
    Failure::failed("the node gave an answer that does not belong to the question")
}

fn lost(error: io::Error) -> Failure {
    match error.kind() {
        ErrorKind::UnexpectedEof => Failure::unreachable("the node ended before it answered"),
        // A read from a socket reports its time-out as `WouldBlock`.
        ErrorKind::WouldBlock => Failure::unreachable("the node did not answer in time")
            .hint("its process is there, but stopped, hung, or without a processor"),
        ErrorKind::InvalidData => cannot("understand the node's answer")(error),
        _ => Failure::unreachable(format!("lost the node: {error}")),
    }
}
