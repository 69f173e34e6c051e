//! Decides which thread reads the socket of a connection. This module does not use the socket
//! itself.
//!
//! Normally, the connection's *worker* thread reads the socket. A thread that waits for a reply
//! reads the socket itself, because this avoids a switch between threads. After the reply, the
//! worker reads the socket again.
//!
//! There is an exception for a thread that sends requests in a loop. Between two requests, this
//! thread leaves the socket *vacant*, so that no thread reads it. Otherwise, each request would
//! need two more system calls to pass the socket to the worker and back.
//!
//! The thread in the loop normally takes the socket again soon, for its next request. If it does
//! not, the timer gives the socket to the worker after [`VACANT`]. If this node still waits for the
//! reply to another request, the worker gets the socket immediately.
//!
//! A thread that writes much data to a stream in a loop does the same. It reads the socket at each
//! write, and leaves it vacant between writes.
//!
//! A handler thread that answers one request after another also reads the socket, until it has its
//! next request. It never leaves the socket vacant, because its handler may block.

use std::time::{Duration, Instant};

/// If a caller sends its next request within this time after a reply, it counts as sending requests
/// in a loop.
const LOOP_PAUSE: Duration = Duration::from_millis(1);

/// The longest time for which a caller that sends requests in a loop may leave the socket unread.
/// The timer then makes the worker thread read it again. The timer may be up to 2 ms late, so data
/// waits at most about 3 ms.
const VACANT: Duration = Duration::from_micros(500);

/// After this many large writes in a row, the writing thread reads the socket instead of the
/// worker. In a shorter burst, the worker keeps reading, so that it can send the rest of the burst
/// without delay.
const BULK_WRITES: u32 = 16;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    #[default]
    Worker,
    /// A thread that blocks on the socket until data arrives, normally a reply. `in_loop` is true
    /// if the thread seems to send requests in a loop: it started to wait soon after the previous
    /// reply, and the peer was quiet.
    ///
    /// The worker also has this state while it blocks in a receive call for the peer's next
    /// request.
    Caller { in_loop: bool },
    /// No thread reads the socket for now, because an application's thread will probably read it
    /// again soon. The value is the time of the last read.
    Vacant(Instant),
}

/// Tracks which thread reads a connection's socket. `left_at` is when a `Reader::Caller` last got
/// what it waited for, or when a thread last made a large write to a stream.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    pub(crate) by: Reader,
    left_at: Option<Instant>,
    /// Counts large stream writes in a row. A pause between two writes only halves the count,
    /// because the pause may be a brief stall of the host and not the end of the transfer.
    writes: u32,
    /// The number of remaining cycles that stop reading the socket after a small read, because the
    /// socket is then probably empty. This saves a system call. At 0, the next cycle does read
    /// again.
    pub(crate) trusted_cycles: u32,
    /// When a handler thread last offered to read the socket.
    pub(crate) offered_at: Option<Instant>,
}

impl Reading {
    /// Notes that the calling thread now reads the socket, normally to wait for a reply. No other
    /// thread may be waiting on the socket. `is_quiet` is true if the peer has sent no message or
    /// request lately.
    pub(crate) fn take(&mut self, now: Instant, is_quiet: bool) {
        let in_loop = is_quiet && self.is_in_loop(now);
        self.by = Reader::Caller { in_loop };
    }

    /// Notes that the caller has received its reply and no longer reads the socket. `is_quiet` is
    /// true if the peer will probably send nothing soon.
    pub(crate) fn leave(&mut self, now: Instant, is_quiet: bool) {
        self.left_at = Some(now);
        self.by = match self.by {
            Reader::Caller { in_loop: true } if is_quiet => Reader::Vacant(now),
            _ => Reader::Worker,
        };
    }

    /// Records a large write to a stream. Returns `true` if the socket is now *vacant*: no thread
    /// waits on it. The caller must then read the received datagrams itself.
    pub(crate) fn note_bulk_write(&mut self, now: Instant) -> bool {
        if !self.is_in_loop(now) {
            self.writes /= 2;
        }

        self.writes = (self.writes + 1).min(4 * BULK_WRITES);
        self.left_at = Some(now);
        self.trusted_cycles = 0;

        let is_vacant = match self.by {
            Reader::Vacant(_) => true,
            Reader::Worker => self.writes >= BULK_WRITES,
            Reader::Caller { .. } => false,
        };
        if is_vacant {
            self.by = Reader::Vacant(now);
        }
        is_vacant
    }

    /// Returns true if a handler thread has offered to read the socket within the last `span`.
    pub(crate) fn is_offered(&self, span: Duration, now: Instant) -> bool {
        self.offered_at.is_some_and(|at| now < at + span)
    }

    fn is_in_loop(&self, now: Instant) -> bool {
        self.left_at.is_some_and(|at| now <= at + LOOP_PAUSE)
    }

    /// Gives a vacant socket (one that no thread reads) back to the worker thread after [`VACANT`].
    /// Does so at once if `is_awaited`, which means that a request or a thread waits for the peer.
    pub(crate) fn reclaim(&mut self, now: Instant, is_awaited: bool) {
        if let Reader::Vacant(since) = self.by
            && (is_awaited || now >= since + VACANT)
        {
            self.by = Reader::Worker;
        }
    }

    /// Returns when the timer must check whether the socket has been without a reader for too long.
    ///
    /// A caller that sends requests in a loop stops reading when its reply arrives. The check is
    /// scheduled while that caller is still reading, so that it does not have to wake the timer
    /// later.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        match self.by {
            Reader::Vacant(since) => Some(since + VACANT),
            Reader::Caller { in_loop: true } => Some(now + VACANT),
            Reader::Worker | Reader::Caller { in_loop: false } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "some time is as good as another")]

    use super::*;

    #[test]
    fn only_a_caller_in_a_loop_leaves_the_socket_vacant_and_not_for_long() {
        let now = Instant::now();
        let mut reading = Reading::default();
        reading.take(now, true);
        reading.leave(now, true);
        assert_eq!(reading.by, Reader::Worker);
        reading.take(now + LOOP_PAUSE, true);
        let left = now + 2 * LOOP_PAUSE;
        reading.leave(left, true);
        assert_eq!(reading.by, Reader::Vacant(left));
        reading.reclaim(left, false);
        assert_eq!(reading.deadline(left), Some(left + VACANT));
        reading.take(left, true);
        reading.leave(left, false);
        assert_eq!(reading.by, Reader::Worker, "the peer asks as well");
        reading.take(left, false);
        assert_eq!(reading.deadline(left), None, "the timer can sleep");
        for (later, is_awaited) in [(Duration::ZERO, true), (VACANT, false)] {
            reading.take(left, true);
            reading.leave(left, true);
            reading.reclaim(left + later, is_awaited);
            assert_eq!(reading.by, Reader::Worker);
        }
    }

    #[test]
    fn only_a_writer_in_a_loop_takes_the_socket_from_the_worker_and_none_from_a_caller() {
        let now = Instant::now();
        let mut reading = Reading::default();
        assert!((1..BULK_WRITES).all(|_| !reading.note_bulk_write(now)));
        let again = now + 2 * LOOP_PAUSE;
        assert!((0..BULK_WRITES / 2).all(|_| !reading.note_bulk_write(again)));
        assert!(reading.note_bulk_write(again));
        reading.take(again, true);
        assert!(!reading.note_bulk_write(again));
        reading.leave(again, true);
        let later = now + 10 * LOOP_PAUSE;
        assert!(reading.note_bulk_write(later));
        reading.reclaim(later, false);
        assert_eq!(reading.deadline(later), Some(later + VACANT));
    }
}
