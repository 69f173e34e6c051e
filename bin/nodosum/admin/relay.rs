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
//!
//! A line cannot overtake the chunks before it. So a client that is not reading learns of the peer
//! in two other ways: its writes fail when the peer reads no more, and its connection closes when
//! the stream is cut.

use std::{
    io::{self, BufReader, ErrorKind, Read as _, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::Duration,
};

use crossbeam_channel::bounded;
use nodosum::{Stream, errors::StreamError};
use serde::Serialize;

use super::{
    chunks::{CHUNK_BYTES, StreamCommand, StreamReply, write_chunk_while},
    liveness::stopped,
    offers::Offers,
    protocol::read_command,
    replies::Reply,
    socket::{await_hang_up, has_hung_up},
    streams::{DISCONNECT_CHECK_INTERVAL, write_reply},
};
use crate::print::{Exit, Failure, cannot};

/// The code of the reset for a client that has not finished. `App::on_stream` uses it for a handler
/// that fails.
pub(super) const CLIENT_FAILED: u64 = 5;

/// How often a thread that is blocked at one end of a stream looks at the other.
pub(super) const CUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How soon the node ends the exchange with a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// Only after the client's `finish`, or an error.
    AfterFinish,
    /// Also when the peer has finished, and reads no more.
    WithPeer,
    /// Also in the middle of a chunk, if the stream is cut while the client is not reading.
    AtOnce,
}

impl Ending {
    pub(super) fn only_if(self, is_wanted: bool) -> Self {
        if is_wanted { self } else { Self::AfterFinish }
    }
}

/// Returns an offered stream, unless it was cut while it waited.
pub(super) fn take(offers: &Offers, id: u64) -> Result<Stream, Failure> {
    let Some(stream) = offers.take(id) else {
        return Err(Failure::new(Exit::Unmet, "the stream is no longer offered"));
    };

    if let Err(error) = stream.check_not_cut() {
        stream.reset(CLIENT_FAILED);
        return Err(broken(&stream, &error));
    }
    Ok(stream)
}

/// Serves the client until both directions have ended, or the stream is cut. `refused` is the exit
/// code for a refusal by the peer.
pub(super) fn serve(
    mut reader: BufReader<&UnixStream>,
    stream: Stream,
    ending: Ending,
    refused: Exit,
) -> io::Result<()> {
    // These timeouts only let the threads look whether the client is still there.
    stream.set_read_timeout(Some(DISCONNECT_CHECK_INTERVAL));
    stream.set_write_timeout(Some(DISCONNECT_CHECK_INTERVAL));
    let relay = Relay {
        client: reader.get_ref(),
        stream,
        ending,
        refused,
        is_stopped: AtomicBool::new(false),
        is_peer_stopped: AtomicBool::new(false),
        is_chunk_cut: AtomicBool::new(false),
    };
    let (report_sent, sent) = bounded(1);

    thread::scope(|scope| {
        let sending = relay.greet().and_then(|()| {
            thread::Builder::new()
                .name("nd-admin-stream".to_owned())
                .spawn_scoped(scope, || {
                    let outcome = relay.send(&mut reader);
                    let is_finished = outcome.is_ok();
                    let _ = report_sent.send(outcome);
                    if is_finished {
                        relay.stop_with_client();
                    }
                })
        });
        let outcome = match sending {
            Ok(_) => relay
                .receive()
                .map(|()| relay.await_peer_stop())
                .and_then(|()| sent.recv().expect("the sender does not panic"))
                .and_then(|()| relay.await_confirmation()),
            Err(error) => {
                relay.stream.reset(CLIENT_FAILED);
                Err(cannot("serve the stream")(error))
            }
        };

        let written = match outcome {
            Ok(()) => relay.write_last(&StreamReply::End),
            Err(failure) => relay.write_last(&Reply::Error(failure)),
        };
        // Wakes the other thread.
        let _ = relay.client.shutdown(Shutdown::Both);
        written
    })
}

struct Relay<'a> {
    client: &'a UnixStream,
    stream: Stream,
    ending: Ending,
    refused: Exit,
    /// True once this end reads no more. A read then returns 0, although the peer has not finished.
    is_stopped: AtomicBool,
    /// True once the client's direction is closed, because the peer reads no more.
    is_peer_stopped: AtomicBool,
    /// True if the client has got a part of a chunk, so that it would take a line for the rest.
    is_chunk_cut: AtomicBool,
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
        self.client.set_write_timeout(Some(CUT_CHECK_INTERVAL))?;
        write_reply(self.client, &Reply::Done)
    }

    /// Passes the client's direction on. Finishes it only at the client's word, or if the peer
    /// reads no more, and resets it in every other case.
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
            ForwardError::Peer(error) => Err(self.failure(&error)),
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
                None if self.is_peer_stopped.load(SeqCst) => return Ok(()),
                None => return Err(ForwardError::Client(client_gone())),
            };

            while left > 0 {
                let chunk = &mut buffer[..left.min(CHUNK_BYTES as u64) as usize];
                reader.read_exact(chunk).map_err(|_| self.missing_bytes())?;
                self.write_all(chunk)?;
                left -= chunk.len() as u64;
            }
        }
    }

    /// Returns why the client's chunk is not whole.
    fn missing_bytes(&self) -> ForwardError {
        if self.is_peer_stopped.load(SeqCst) {
            return ForwardError::Peer(io::Error::other(StreamError::NotRead));
        }
        ForwardError::Client(client_gone())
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

    /// Tells the peer at once if the client goes away after its `finish`.
    fn stop_with_client(&self) {
        await_hang_up(self.client);
        if !self.is_peer_stopped.load(SeqCst) {
            self.stop();
        }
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
                .map_err(|error| self.failure(&error))?;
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
        write_chunk_while(self.client, &line, payload, || self.check_peer()).map_err(|_| {
            self.is_chunk_cut.store(true, SeqCst);
            client_gone()
        })
    }

    /// Acts on what the peer has done while the client is not reading. Fails if the stream is cut.
    fn check_peer(&self) -> io::Result<()> {
        if self.ending != Ending::AtOnce {
            return Ok(());
        }

        self.stream.check_not_cut()?;
        let stop = self.stream.await_stop(Duration::ZERO);
        if !stop.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            self.close_client_direction();
        }
        Ok(())
    }

    fn await_peer_stop(&self) {
        if self.ending != Ending::AfterFinish {
            // The confirmation repeats the outcome.
            let _ = self.while_client_waits(|stream| stream.await_stop(DISCONNECT_CHECK_INTERVAL));
            self.close_client_direction();
        }
    }

    /// Makes the client's further writes fail. The other thread still gets the earlier ones, so no
    /// byte can be lost without an error.
    fn close_client_direction(&self) {
        self.is_peer_stopped.store(true, SeqCst);
        let _ = self.client.shutdown(Shutdown::Read);
    }

    fn write_last(&self, line: &impl Serialize) -> io::Result<()> {
        if self.is_chunk_cut.load(SeqCst) {
            return Ok(());
        }
        write_chunk_while(self.client, line, &[], || match self.ending {
            Ending::AtOnce => Err(ErrorKind::TimedOut.into()),
            Ending::AfterFinish | Ending::WithPeer => Ok(()),
        })
    }

    fn await_confirmation(&self) -> Result<(), Failure> {
        self.while_client_waits(|stream| stream.finish_confirmed(DISCONNECT_CHECK_INTERVAL))
            .ok_or_else(client_gone)?
            .map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &io::Error) -> Failure {
        let mut failure = broken(&self.stream, error);
        if let Some(StreamError::NoApplication { .. } | StreamError::Overloaded { .. }) =
            StreamError::of(error)
        {
            failure.exit = self.refused;
        }
        failure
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

/// Reads with this timeout. Returns `None` when it has passed.
pub(super) fn read_within(
    mut stream: &Stream,
    bytes: &mut [u8],
    timeout: Option<Duration>,
) -> io::Result<Option<usize>> {
    stream.set_read_timeout(timeout);
    match stream.read(bytes) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Returns true if the node has reported that the peer itself has reset the stream.
pub(crate) fn is_reset_by_peer(failure: &Failure) -> bool {
    let reset = StreamError::Reset { code: None };
    failure.message.contains(&reset.to_string())
}

pub(super) fn client_gone() -> Failure {
    Failure::failed("the client has closed the connection before the end of the stream")
}

pub(super) fn broken(stream: &Stream, error: &io::Error) -> Failure {
    let peer = stream.peer();
    let failure = Failure::failed(format!("stream with {peer}: {error}"));
    match StreamError::of(error) {
        Some(StreamError::Stopped) => stopped(),
        Some(StreamError::NoApplication { .. }) if stream.relay().is_some() => failure.hint(format!(
            "{peer} needs version 0.4.0 or later, and a program or a 'nodosum accept' for it, whose --from allows this node"
        )),
        Some(StreamError::NoApplication { .. }) => failure.hint(format!(
            "{peer} needs a program or a 'nodosum accept' for it, whose --from allows this node"
        )),
        Some(StreamError::Reset {
            code: Some(CLIENT_FAILED),
        }) => failure.hint(format!(
            "the command, handler or connection on {peer} has failed, or was killed; see its log"
        )),
        Some(_) | None => failure,
    }
}
