//! Copies between the two legs of a relayed stream, so that its ends see what they would without a
//! relay.
//!
//! Each direction has a thread, which holds one chunk. A finish passes as a finish, and everything
//! else as a reset.
//!
//! The member never says by itself how much is read. It passes on the frame [`Done`] of the far
//! end, so that `finish_confirmed` and a refusal hold from end to end.

use std::{
    io::{self, ErrorKind},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    apps::routing,
    delivery::{
        chunk_buffer::ChunkBuffer,
        memory::Budgets,
        stream::{Given, Pipe as _, Stream},
    },
    error::{SendErrorKind, StreamError},
    names::NodeId,
    snapshot::Snapshot,
    sys::clock::{deadline_after, now},
    transport::{NOBODY_TAKES_IT, RemotePipe},
    wire::{
        control::Done,
        internal::InternalApp,
        relay::{Header, RELAY_LOST, Verdict},
    },
};

/// How often a thread that is blocked on one leg looks at the other.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A stream between a guest and the member that relays it.
#[derive(Clone)]
pub(super) struct Leg {
    /// Dropping its last clone frees the leg.
    pub(super) stream: Stream,
    pub(super) pipe: Arc<RemotePipe>,
    /// The bytes of the header or the verdict, which the other leg does not carry.
    pub(super) own_bytes_read: u64,
    pub(super) own_bytes_written: u64,
}

impl Leg {
    /// Returns `None` for a stream within this node.
    pub(super) fn of(stream: Stream) -> Option<Self> {
        Some(Self {
            pipe: stream.pipe_as()?,
            stream,
            own_bytes_read: 0,
            own_bytes_written: 0,
        })
    }

    /// Opens a leg, and sends its header. Waits for a connection only until `connect_by`.
    pub(super) fn open(
        snapshot: &Snapshot,
        to: &NodeId,
        header: &Header,
        connect_by: Option<Instant>,
        deadline: Instant,
    ) -> Result<Self, SendErrorKind> {
        let app = InternalApp::Relay.name().into();
        let pipe = routing::on_current(snapshot, to, connect_by, deadline, |connection| {
            // The grants are those of this very connection, whatever process had the name before.
            connection
                .check_served(&header.app)
                .map_err(SendErrorKind::from)?;
            connection.open_stream(&app, deadline)
        })?;

        let header = header.encode();
        let mut leg = Self::of(Stream::new(Arc::new(pipe))).expect("the pipe is remote");
        leg.own_bytes_written = header.len() as u64;
        let mut unwritten = &header[..];
        while !unwritten.is_empty() {
            match leg.pipe.write(Given::Borrowed(unwritten), deadline) {
                Ok(count) => unwritten = &unwritten[count..],
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    leg.pipe.reset(RELAY_LOST);
                    return Err(SendErrorKind::Timeout(to.clone()));
                }
                // The first read tells why.
                Err(_) => break,
            }
        }
        Ok(leg)
    }

    /// Sends the member's verdict. Never waits, because a new stream has room for a byte.
    pub(super) fn tell(&self, verdict: Verdict) {
        let written = self.pipe.write(Given::Borrowed(&[verdict as u8]), now());
        if written.is_err() {
            self.pipe.reset(RELAY_LOST);
        }
    }
}

/// Why a direction has not reached its end.
enum CopyError {
    Source(io::Error),
    /// It reads no more, or its connection has ended.
    Sink,
}

/// Passes one direction on, and calls `note` with the size of each piece. Returns when neither end
/// reads any more.
pub(super) fn forward(source: &Leg, sink: &Leg, budgets: &Budgets, note: impl Fn(usize)) {
    match copy(source, sink, ChunkBuffer::new(budgets), note) {
        Ok(()) => sink.stream.finish(),
        Err(CopyError::Source(error)) => {
            let code = reset_code(&error);
            // A refusal must be there before the reset, or the reader would report that instead.
            if code == NOBODY_TAKES_IT {
                pass_done(source, sink, Duration::ZERO);
            }
            sink.pipe.reset(code);
        }
        Err(CopyError::Sink) => {}
    }

    // The other thread may be blocked in a read, so this one watches both ends.
    while !pass_done(source, sink, Duration::ZERO) {
        if pass_done(sink, source, CHECK_INTERVAL) {
            pass_done(source, sink, Duration::MAX);
        }
    }
    pass_done(sink, source, Duration::MAX);
}

fn copy(
    source: &Leg,
    sink: &Leg,
    mut buffer: ChunkBuffer,
    note: impl Fn(usize),
) -> Result<(), CopyError> {
    loop {
        let mut chunk = buffer
            .fill(|bytes, timeout| read(source, bytes, timeout))
            .map_err(CopyError::Source)?;
        if chunk.is_empty() {
            return Ok(());
        }

        while !chunk.is_empty() {
            match sink
                .pipe
                .write(Given::Borrowed(chunk), now() + CHECK_INTERVAL)
            {
                Ok(count) => {
                    note(count);
                    chunk = &chunk[count..];
                }
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    source.pipe.check_not_cut().map_err(CopyError::Source)?;
                    pass_done(source, sink, Duration::ZERO);
                }
                Err(_) => return Err(CopyError::Sink),
            }
        }
    }
}

fn read(source: &Leg, bytes: &mut [u8], timeout: Option<Duration>) -> io::Result<Option<usize>> {
    let deadline = deadline_after(now(), timeout.unwrap_or(Duration::MAX));
    match source.pipe.read_unconfirmed(bytes, deadline) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn reset_code(error: &io::Error) -> u64 {
    match StreamError::of(error) {
        Some(StreamError::Reset { code: Some(code) }) => *code,
        Some(StreamError::NoApplication { .. } | StreamError::Overloaded { .. }) => NOBODY_TAKES_IT,
        Some(_) | None => RELAY_LOST,
    }
}

/// Waits until the guest of `reader` reads no more, and tells the guest of `writer` how much it has
/// read. Returns false at the timeout. Only the first time has an effect.
fn pass_done(reader: &Leg, writer: &Leg, timeout: Duration) -> bool {
    let done = match reader.pipe.await_done(deadline_after(now(), timeout)) {
        Ok(done) => {
            let relayed_bytes = done.read_bytes.saturating_sub(reader.own_bytes_written);
            Done {
                read_bytes: relayed_bytes.saturating_add(writer.own_bytes_read),
                ..done
            }
        }
        Err(error) if error.kind() == ErrorKind::TimedOut => return false,
        // The connection has ended, so nothing is known to be read.
        Err(_) => Done::default(),
    };
    writer.pipe.stop_as(done);
    true
}
