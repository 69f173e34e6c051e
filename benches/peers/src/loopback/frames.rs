//! Requests and replies for the candidates that have none of their own. A frame has four bytes for
//! the length, eight bytes for an id, and then the payload. A server sends each frame back
//! unchanged.

use std::{
    io,
    time::{Duration, Instant},
};

use super::{
    measure::{Meter, Tally},
    workloads::Work,
};

const LENGTH_BYTES: usize = 4;
const ID_BYTES: usize = 8;

/// Returns a payload for requests and streams. No part of it looks like the id of a request, so
/// [`Requests::check`] notices a frame that begins at the wrong byte.
pub(super) fn payload(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|index| (index * 37 + 11) as u8).collect()
}

/// Creates the client's requests and checks the replies.
struct Requests {
    payload: Vec<u8>,
    next_id: u64,
    /// When each request in flight was sent, by [`Self::slot`].
    sent_at: Vec<Option<Instant>>,
}

impl Requests {
    fn new(work: Work) -> Self {
        Self {
            payload: payload(work.payload_bytes()),
            next_id: 0,
            sent_at: vec![None; work.depth()],
        }
    }

    /// Appends the next request to `out`.
    fn put(&mut self, out: &mut Vec<u8>, now: Instant) {
        let length = (ID_BYTES + self.payload.len()) as u32;
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&self.next_id.to_be_bytes());
        out.extend_from_slice(&self.payload);

        *self.slot(self.next_id) = Some(now);
        self.next_id += 1;
    }

    /// Checks a reply, which must equal its request. Returns how long it took.
    fn check(&mut self, frame: &[u8], now: Instant) -> io::Result<Duration> {
        let (id, payload) = split_frame(frame).ok_or_else(wrong_reply)?;
        let sent_at = self.slot(id).take().ok_or_else(wrong_reply)?;
        if payload != self.payload || id >= self.next_id {
            return Err(wrong_reply());
        }
        Ok(now.saturating_duration_since(sent_at))
    }

    fn slot(&mut self, id: u64) -> &mut Option<Instant> {
        let index = id % self.sent_at.len() as u64;
        &mut self.sent_at[index as usize]
    }
}

pub(super) fn wrong_reply() -> io::Error {
    io::Error::other("a reply does not match its request")
}

fn split_frame(frame: &[u8]) -> Option<(u64, &[u8])> {
    let (id, payload) = frame.get(LENGTH_BYTES..)?.split_first_chunk::<ID_BYTES>()?;
    Some((u64::from_be_bytes(*id), payload))
}

/// Returns the length of the first frame in `bytes`, or `None` if it is incomplete.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let length = u32::from_be_bytes(*length) as usize;
    if rest.len() < length {
        return None;
    }
    Some(LENGTH_BYTES + length)
}

/// Cuts a byte stream into frames.
pub(super) struct FrameBuffer {
    bytes: Vec<u8>,
    /// The bytes from `start` to `end` are received, and not taken yet.
    start: usize,
    end: usize,
}

impl FrameBuffer {
    /// Creates a buffer with room for many requests of the largest size.
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; 16 << 10],
            start: 0,
            end: 0,
        }
    }

    /// Returns the free part of the buffer. It is never empty: callers take all complete frames
    /// first, and the buffer is much larger than the incomplete frame that is left.
    pub(super) fn room(&mut self) -> &mut [u8] {
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    /// Notes that `bytes` were read into [`Self::room`], and takes all frames that are now
    /// complete.
    pub(super) fn take_frames(&mut self, bytes: usize) -> &[u8] {
        self.end += bytes;
        let first = self.start;
        while self.take_frame().is_some() {}
        &self.bytes[first..self.start]
    }

    fn take_frame(&mut self) -> Option<&[u8]> {
        let first = self.start;
        self.start += frame_length(&self.bytes[first..self.end])?;
        Some(&self.bytes[first..self.start])
    }
}

/// The client's end of a byte stream that carries requests. It does no I/O: the caller writes
/// `unsent`, and reads into [`Self::room`].
pub(super) struct Pipeline {
    pub(super) unsent: Vec<u8>,
    requests: Requests,
    replies: FrameBuffer,
    in_flight: usize,
}

impl Pipeline {
    /// Begins with as many requests as the work has in flight.
    pub(super) fn new(work: Work) -> Self {
        let mut pipeline = Self {
            requests: Requests::new(work),
            replies: FrameBuffer::new(),
            unsent: Vec::new(),
            in_flight: work.depth(),
        };
        for _ in 0..pipeline.in_flight {
            pipeline.requests.put(&mut pipeline.unsent, Instant::now());
        }
        pipeline
    }

    pub(super) fn is_done(&self) -> bool {
        self.in_flight == 0
    }

    pub(super) fn room(&mut self) -> &mut [u8] {
        self.replies.room()
    }

    /// Counts the replies that `bytes` more have completed. Until the run is over, each is followed
    /// by a new request.
    pub(super) fn refill(
        &mut self,
        bytes: usize,
        meter: &Meter,
        tally: &mut Tally,
    ) -> io::Result<()> {
        self.add_received(bytes)?;
        let now = Instant::now();
        while let Some(frame) = self.replies.take_frame() {
            tally.add_reply(meter, self.requests.check(frame, now)?);
            if meter.is_over() {
                self.in_flight -= 1;
            } else {
                self.requests.put(&mut self.unsent, now);
            }
        }
        Ok(())
    }

    /// Checks the replies that `bytes` more have completed, and makes no new requests.
    pub(super) fn drain(&mut self, bytes: usize) -> io::Result<()> {
        self.add_received(bytes)?;
        while let Some(frame) = self.replies.take_frame() {
            self.requests.check(frame, Instant::now())?;
            self.in_flight -= 1;
        }
        Ok(())
    }

    fn add_received(&mut self, bytes: usize) -> io::Result<()> {
        if bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.replies.end += bytes;
        Ok(())
    }
}
