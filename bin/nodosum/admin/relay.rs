//! Carries a stream between a client and a peer: the node's side of `nodosum stream`, and of each
//! run of `nodosum accept`. [`chunks`](super::chunks) has the exchange.
//!
//! ```text
//! client ──▶ socket ── nd-admin-stream ──▶ stream ──▶ peer
//! client ◀── socket ◀── nd-admin-client ── stream ◀── peer
//! ```
//!
//! Each thread holds one chunk, and waits for as long as its reader does. So a slow reader makes
//! the writer at the far end wait, and nobody else.

use std::{
    io::{self, BufReader, ErrorKind, Read as _, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use nodosum::{Stream, errors::StreamError};

use super::{
    chunks::{CHUNK_BYTES, StreamCommand, StreamReply, write_chunk},
    liveness::stopped,
    offers::Offers,
    protocol::read_command,
    replies::Reply,
    socket::has_hung_up,
    streams::{DISCONNECT_CHECK_INTERVAL, write_reply},
};
use crate::print::{Exit, Failure, cannot};

/// The code of the reset for a client that has not finished. `App::on_stream` uses it for a handler
/// that fails.
const CLIENT_FAILED: u64 = 5;

/// Returns an offered stream, unless it was cut while it waited.
pub(super) fn take(offers: &Offers, id: u64) -> Result<Stream, Failure> {
    let Some(stream) = offers.take(id) else {
        return Err(Failure::new(Exit::Unmet, "the stream is no longer offered"));
    };

    stream.set_nonblocking(true);
    let peeked = stream.peek(&mut [0]);
    stream.set_nonblocking(false);
    match peeked {
        Err(error) if error.kind() != ErrorKind::WouldBlock => {
            stream.reset(CLIENT_FAILED);
            Err(broken(&stream, &error))
        }
        Ok(_) | Err(_) => Ok(stream),
    }
}

/// Serves the client until both directions have ended, or the stream is cut.
pub(super) fn serve(mut reader: BufReader<&UnixStream>, stream: Stream) -> io::Result<()> {
    // These timeouts only let the threads look whether the client is still there.
    stream.set_read_timeout(Some(DISCONNECT_CHECK_INTERVAL));
    stream.set_write_timeout(Some(DISCONNECT_CHECK_INTERVAL));
    let relay = Relay {
        client: reader.get_ref(),
        stream,
        is_stopped: AtomicBool::new(false),
    };

    thread::scope(|scope| {
        let sending = relay.greet().and_then(|()| {
            thread::Builder::new()
                .name("nd-admin-stream".to_owned())
                .spawn_scoped(scope, || relay.send(&mut reader))
        });
        let outcome = match sending {
            Ok(sending) => relay
                .receive()
                .and_then(|()| sending.join().expect("the sender does not panic"))
                .and_then(|()| relay.await_confirmation()),
            Err(error) => {
                relay.stream.reset(CLIENT_FAILED);
                Err(cannot("serve the stream")(error))
            }
        };

        let written = match outcome {
            Ok(()) => write_chunk(relay.client, &StreamReply::End, &[]),
            Err(failure) => write_reply(relay.client, &Reply::Error(failure)),
        };
        // Wakes the other thread, if the stream was cut.
        let _ = relay.client.shutdown(Shutdown::Both);
        written
    })
}

struct Relay<'a> {
    client: &'a UnixStream,
    stream: Stream,
    /// True once this end reads no more. A read then returns 0, although the peer has not finished.
    is_stopped: AtomicBool,
}

/// Why the client's direction has not reached its end.
enum ForwardError {
    /// The client is gone, or has sent nonsense.
    Client(Failure),
    Peer(io::Error),
}

impl Relay<'_> {
    fn greet(&self) -> io::Result<()> {
        self.client.set_read_timeout(None)?;
        self.client.set_write_timeout(None)?;
        write_reply(self.client, &Reply::Done)
    }

    /// Passes the client's direction on. Finishes it only at the client's word, and resets it in
    /// every other case.
    fn send(&self, reader: &mut BufReader<&UnixStream>) -> Result<(), Failure> {
        let Err(unsent) = self.send_until_finish(reader) else {
            self.stream.finish();
            return Ok(());
        };

        self.stream.reset(CLIENT_FAILED);
        // The client's further writes fail, as on a pipe.
        let _ = self.client.shutdown(Shutdown::Read);
        match unsent {
            ForwardError::Client(failure) => {
                self.stop();
                Err(failure)
            }
            // A peer that reads no more may still have an answer.
            ForwardError::Peer(error) => Err(broken(&self.stream, &error)),
        }
    }

    fn send_until_finish(&self, reader: &mut BufReader<&UnixStream>) -> Result<(), ForwardError> {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let command = read_command(reader).map_err(|error| {
                ForwardError::Client(Failure::usage(format!("command: {error}")))
            })?;
            let mut left = match command {
                Some(StreamCommand::Data { payload_bytes }) => payload_bytes,
                Some(StreamCommand::Stop) => {
                    self.stop();
                    continue;
                }
                Some(StreamCommand::Finish) => return Ok(()),
                None => return Err(ForwardError::Client(client_gone())),
            };

            while left > 0 {
                let chunk = &mut buffer[..left.min(CHUNK_BYTES as u64) as usize];
                reader
                    .read_exact(chunk)
                    .map_err(|_| ForwardError::Client(client_gone()))?;
                self.write_all(chunk)?;
                left -= chunk.len() as u64;
            }
        }
    }

    fn write_all(&self, mut bytes: &[u8]) -> Result<(), ForwardError> {
        while !bytes.is_empty() {
            match self.while_client_waits(|mut stream| stream.write(bytes)) {
                Some(Ok(count)) => bytes = &bytes[count..],
                Some(Err(error)) => return Err(ForwardError::Peer(error)),
                None => return Err(ForwardError::Client(client_gone())),
            }
        }
        Ok(())
    }

    fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
        self.stream.stop();
    }

    /// Passes the peer's direction on, until it ends or the client stops it.
    fn receive(&self) -> Result<(), Failure> {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let count = self
                .while_client_waits(|mut stream| stream.read(&mut buffer))
                .ok_or_else(client_gone)?
                .map_err(|error| broken(&self.stream, &error))?;
            if self.is_stopped.load(SeqCst) {
                return Ok(());
            }
            if count == 0 {
                return self.reply(StreamReply::Finished, &[]);
            }

            let payload_bytes = count as u64;
            self.reply(StreamReply::Data { payload_bytes }, &buffer[..count])?;
        }
    }

    fn reply(&self, line: StreamReply, payload: &[u8]) -> Result<(), Failure> {
        write_chunk(self.client, &line, payload).map_err(|_| client_gone())
    }

    fn await_confirmation(&self) -> Result<(), Failure> {
        self.while_client_waits(|stream| stream.finish_confirmed(DISCONNECT_CHECK_INTERVAL))
            .ok_or_else(client_gone)?
            .map_err(|error| broken(&self.stream, &error))
    }

    /// Repeats `call` for as long as it times out. Returns `None` if the client has gone meanwhile.
    fn while_client_waits<T>(
        &self,
        mut call: impl FnMut(&Stream) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        loop {
            match call(&self.stream) {
                Err(error) if error.kind() == ErrorKind::TimedOut => {}
                outcome => return Some(outcome),
            }
            if has_hung_up(self.client) {
                return None;
            }
        }
    }
}

fn client_gone() -> Failure {
    Failure::failed("the client has closed the connection before the end of the stream")
}

fn broken(stream: &Stream, error: &io::Error) -> Failure {
    let peer = stream.peer();
    let failure = Failure::failed(format!("stream with {peer}: {error}"));
    match StreamError::of(error) {
        Some(StreamError::Stopped) => stopped(),
        Some(StreamError::NoApplication { .. }) => failure.hint(format!(
            "{peer} needs a program or a 'nodosum accept' for it, whose --from allows this node"
        )),
        Some(StreamError::Reset {
            code: Some(CLIENT_FAILED),
        }) => failure.hint(format!(
            "the command or handler on {peer} has failed, or was killed; see its log"
        )),
        Some(_) | None => failure,
    }
}
