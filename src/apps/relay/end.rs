//! Makes a leg look like a stream to the guest at the far end.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use super::legs::Leg;
use crate::{
    delivery::stream::{DROPPED_UNREAD, Given, Pipe, Stream},
    error::StreamError,
    names::NodeId,
    sys::clock::now,
    wire::{
        control::StreamRefusal,
        relay::{Header, RELAY_LOST},
    },
};

/// Returns the application's stream for a leg whose header and verdict have passed.
pub(super) fn stream(leg: Leg, header: Header) -> Stream {
    Stream::new(Arc::new(End {
        leg,
        peer: header.guest,
        app: header.app,
        has_answered: AtomicBool::new(false),
    }))
}

struct End {
    leg: Leg,
    peer: NodeId,
    app: String,
    /// True once the application has written or finished. The leg cannot tell, because it counts
    /// the header.
    has_answered: AtomicBool,
}

impl End {
    /// Returns the error as the application should see it.
    fn translate(&self, error: io::Error) -> io::Error {
        let app = self.app.clone();
        let translated = match StreamError::of(&error) {
            Some(StreamError::NoApplication { .. }) => StreamError::NoApplication { app },
            Some(StreamError::Overloaded { .. }) => StreamError::Overloaded { app },
            Some(StreamError::Reset { .. } | StreamError::NotRead) if self.is_lost() => {
                let peer = self.peer.clone();
                let relay = self.leg.stream.peer().clone();
                return StreamError::RelayLost { peer, relay }.of_read();
            }
            Some(_) | None => return error,
        };
        io::Error::new(error.kind(), translated)
    }

    fn is_lost(&self) -> bool {
        let lost = StreamError::Reset {
            code: Some(RELAY_LOST),
        };
        let outcome = self.leg.pipe.check_not_cut();
        outcome.is_err_and(|error| StreamError::of(&error) == Some(&lost))
    }

    /// Returns true if bytes are there, and the application has neither written nor finished.
    fn has_ignored_bytes(&self) -> bool {
        !self.has_answered.load(Relaxed) && matches!(self.leg.pipe.peek(&mut [0], now()), Ok(1..))
    }
}

impl Pipe for End {
    fn peer(&self) -> &NodeId {
        &self.peer
    }

    fn relay(&self) -> Option<&NodeId> {
        Some(self.leg.stream.peer())
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let read = self.leg.pipe.read(buffer, deadline);
        read.map_err(|error| self.translate(error))
    }

    fn peek(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let peeked = self.leg.pipe.peek(buffer, deadline);
        peeked.map_err(|error| self.translate(error))
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        let written = self.leg.pipe.write(bytes, deadline);
        if written.is_ok() {
            self.has_answered.store(true, Relaxed);
        }
        written.map_err(|error| self.translate(error))
    }

    fn flush(&self) -> io::Result<()> {
        let flushed = self.leg.pipe.flush();
        flushed.map_err(|error| self.translate(error))?;
        match self.check_not_cut() {
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn finish(&self) {
        self.has_answered.store(true, Relaxed);
        self.leg.stream.finish();
    }

    fn check_not_cut(&self) -> io::Result<()> {
        let checked = self.leg.pipe.check_not_cut();
        checked.map_err(|error| self.translate(error))
    }

    fn confirm(&self, deadline: Instant) -> io::Result<()> {
        let confirmed = self.leg.pipe.confirm(deadline);
        confirmed.map_err(|error| self.translate(error))
    }

    fn reset(&self, code: u64) {
        self.leg.pipe.reset(code);
    }

    fn stop(&self) {
        self.leg.pipe.stop();
    }

    fn refuse(&self, refusal: StreamRefusal) {
        self.leg.pipe.refuse(refusal);
    }

    /// The leg frees itself when it is dropped.
    fn release(&self, abort: Option<u64>) {
        match abort {
            Some(code) => self.reset(code),
            None if self.has_ignored_bytes() => self.reset(DROPPED_UNREAD),
            None => {}
        }
    }
}
