//! A stream that goes to the next replica if one refuses it.
//!
//! A peer does not say that it takes a stream, and its refusal comes only after the first bytes
//! have left. So the stream keeps a copy of what is written, and repeats that to the next replica.
//! No application has read a stream that is refused, so none of the bytes can count twice.
//!
//! The copy goes when the peer has answered, or has taken more than it could without a reader.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Instant,
};

use parking_lot::Mutex;

use super::{
    memory::{Budgets, Charge},
    stream::{Given, Pipe, Stream},
};
use crate::{error::StreamError, names::NodeId, sys::clock::now, wire::control::StreamRefusal};

/// More than the send queues and the first windows of a relayed stream hold together. Beyond this,
/// or while the budget for send queues is used up, a refusal ends the stream.
const MAX_KEPT_BYTES: usize = 4 << 20;

/// Returns a stream that begins as `first`. After each refusal, `open_next` gives it another, up to
/// `fallbacks` times. If that has none, the calls of the stream report the last refusal.
pub fn with_fallbacks(
    first: Stream,
    fallbacks: usize,
    open_next: impl FnMut() -> Option<Stream> + Send + 'static,
) -> Stream {
    if fallbacks == 0 {
        return first;
    }

    let mut ends = vec![OnceLock::new(); fallbacks + 1];
    ends[0] = OnceLock::from(FarEnd::of(&first));
    Stream::new(Arc::new(Fallback {
        ends,
        state: Mutex::new(State {
            stream: first,
            attempt: 0,
            undecided: Some(Undecided {
                written: Vec::new(),
                charge: Charge::on(&Budgets::default().queued),
                is_finished: false,
                open_next: Box::new(open_next),
            }),
        }),
    }))
}

struct Fallback {
    /// The far end of each attempt. A caller may still borrow the name of an earlier one.
    ends: Vec<OnceLock<FarEnd>>,
    /// It is not held while a call waits for the peer, but while the next stream is opened.
    state: Mutex<State>,
}

#[derive(Clone)]
struct FarEnd {
    peer: NodeId,
    relay: Option<NodeId>,
}

impl FarEnd {
    fn of(stream: &Stream) -> Self {
        Self {
            peer: stream.peer().clone(),
            relay: stream.relay().cloned(),
        }
    }
}

struct State {
    stream: Stream,
    attempt: usize,
    /// `None` once the stream stays with its peer.
    undecided: Option<Undecided>,
}

/// What it takes to begin again.
struct Undecided {
    written: Vec<u8>,
    charge: Charge,
    is_finished: bool,
    open_next: Box<dyn FnMut() -> Option<Stream> + Send>,
}

impl State {
    fn keep(&mut self, bytes: &[u8]) {
        let Some(undecided) = &mut self.undecided else {
            return;
        };
        let length = undecided.written.len() + bytes.len();
        if length > MAX_KEPT_BYTES || undecided.charge.budget.is_used_up() {
            return self.settle();
        }
        undecided.written.extend_from_slice(bytes);
        undecided.charge.set(undecided.written.capacity());
    }

    fn settle(&mut self) {
        self.undecided = None;
    }
}

impl Fallback {
    /// Makes a call, and repeats it on each further attempt. `note` gets its success under the
    /// lock, so that the next attempt cannot begin in between.
    fn call<T>(
        &self,
        mut call: impl FnMut(&dyn Pipe) -> io::Result<T>,
        note: impl FnOnce(&mut State, &T),
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        loop {
            let stream = state.stream.clone();
            let attempt = state.attempt;
            drop(state);
            let outcome = call(stream.pipe());

            state = self.state.lock();
            if state.attempt != attempt {
                continue;
            }
            match outcome {
                Ok(value) => {
                    note(&mut state, &value);
                    return Ok(value);
                }
                Err(error) if is_refusal(&error) && self.begin_again(&mut state) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns false if no further replica gets the stream.
    fn begin_again(&self, state: &mut State) -> bool {
        let Some(mut undecided) = state.undecided.take() else {
            return false;
        };
        let Some(stream) = (undecided.open_next)() else {
            return false;
        };

        let mut rest = &undecided.written[..];
        while !rest.is_empty() {
            match stream.pipe().write(Given::Repeated(rest), now()) {
                Ok(count) => rest = &rest[count..],
                // This stream has failed too, which each later call reports.
                Err(_) => break,
            }
        }
        if undecided.is_finished {
            stream.finish();
        }

        state.attempt += 1;
        self.ends[state.attempt].get_or_init(|| FarEnd::of(&stream));
        state.stream = stream;
        if state.attempt + 1 < self.ends.len() {
            state.undecided = Some(undecided);
        }
        true
    }

    fn far_end(&self) -> &FarEnd {
        let attempt = self.state.lock().attempt;
        self.ends[attempt].get().expect("each attempt sets its end")
    }

    /// Returns the present stream, which no other replaces from now on.
    fn settled(&self) -> Stream {
        let mut state = self.state.lock();
        state.settle();
        state.stream.clone()
    }
}

fn is_refusal(error: &io::Error) -> bool {
    matches!(
        StreamError::of(error),
        Some(StreamError::NoApplication { .. } | StreamError::Overloaded { .. })
    )
}

impl Pipe for Fallback {
    fn peer(&self) -> &NodeId {
        &self.far_end().peer
    }

    fn relay(&self) -> Option<&NodeId> {
        self.far_end().relay.as_ref()
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        self.call(
            |it| it.read(buffer, deadline),
            |state, count| {
                state.stream.note_received(*count);
                state.settle();
            },
        )
    }

    fn peek(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        self.call(|it| it.peek(buffer, deadline), |state, _| state.settle())
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        self.call(
            |it| it.write(bytes, deadline),
            |state, count| {
                state.stream.note_sent(*count);
                state.keep(&bytes.as_ref()[..*count]);
            },
        )
    }

    fn flush(&self) -> io::Result<()> {
        self.call(|it| it.flush(), |_, ()| ())
    }

    fn finish(&self) {
        let mut state = self.state.lock();
        if let Some(undecided) = &mut state.undecided {
            undecided.is_finished = true;
        }
        state.stream.finish();
    }

    fn check_not_cut(&self) -> io::Result<()> {
        self.call(|it| it.check_not_cut(), |_, ()| ())
    }

    fn confirm(&self, deadline: Instant) -> io::Result<()> {
        self.call(|it| it.confirm(deadline), |state, ()| state.settle())
    }

    fn reset(&self, code: u64) {
        self.settled().reset(code);
    }

    fn stop(&self) {
        self.settled().stop();
    }

    fn refuse(&self, refusal: StreamRefusal) {
        self.settled().refuse(refusal);
    }

    /// The present stream frees itself when it is dropped.
    fn release(&self, abort: Option<u64>) {
        if let Some(code) = abort {
            self.reset(code);
        }
    }
}
