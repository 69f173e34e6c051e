//! A stream between two applications on the same node. Its bytes stay in memory.

use std::{
    collections::VecDeque,
    io::{self, Read as _},
    sync::Arc,
    time::Instant,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{
    delivery::stream::{Given, Pipe, Stream},
    names::NodeId,
};

/// The maximum number of unread bytes in each direction. A stream to another node has the same limit by default.
const MAX_UNREAD_BYTES: usize = 512 << 10;

/// The bytes that flow in one direction.
#[derive(Default)]
struct Flow {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    bytes: VecDeque<u8>,
    end: Option<End>,
    /// True if the reader wants no more bytes.
    is_stopped: bool,
}

#[derive(Clone, Copy)]
enum End {
    Finished,
    Reset(u64),
    /// The node has stopped.
    Aborted,
}

fn aborted() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "node is shut down")
}

fn broken_pipe(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, why)
}

impl Flow {
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    /// Waits for a change. Returns an error at the deadline.
    fn wait(&self, state: &mut MutexGuard<'_, State>, deadline: Instant) -> io::Result<()> {
        if self.changed.wait_until(state, deadline).timed_out() {
            let why = "the other end took too long";
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        Ok(())
    }
}

/// Both directions of a stream.
#[derive(Default)]
pub(crate) struct Flows([Flow; 2]);

impl Flows {
    /// Ends the stream, because the node has stopped.
    pub(crate) fn abort(&self) {
        for flow in &self.0 {
            flow.change(|state| {
                state.end.get_or_insert(End::Aborted);
            });
        }
    }
}

/// Creates an in-memory stream from `node` to itself. Returns the shared state and the two ends.
pub(crate) fn pair(node: &NodeId) -> (Arc<Flows>, [Stream; 2]) {
    let flows = Arc::new(Flows::default());
    let ends = [0, 1].map(|side| {
        Stream::new(Arc::new(Half {
            node: node.clone(),
            flows: Arc::clone(&flows),
            side,
        }))
    });
    (flows, ends)
}

/// One end of a stream.
struct Half {
    node: NodeId,
    flows: Arc<Flows>,
    side: usize,
}

impl Half {
    fn outgoing(&self) -> &Flow {
        &self.flows.0[self.side]
    }

    fn incoming(&self) -> &Flow {
        &self.flows.0[1 - self.side]
    }
}

impl Pipe for Half {
    fn peer(&self) -> &NodeId {
        &self.node
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let flow = self.incoming();
        let mut state = flow.state.lock();
        loop {
            if !state.bytes.is_empty() {
                let count = state.bytes.read(buffer)?;
                drop(state);
                flow.changed.notify_all();
                return Ok(count);
            }

            match state.end {
                Some(End::Finished) => return Ok(0),
                Some(End::Reset(code)) => {
                    let why = format!("the peer reset the stream with code {code}");
                    return Err(io::Error::new(io::ErrorKind::ConnectionReset, why));
                }
                Some(End::Aborted) => return Err(aborted()),
                None if state.is_stopped => return Ok(0),
                None => flow.wait(&mut state, deadline)?,
            }
        }
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        let flow = self.outgoing();
        let mut state = flow.state.lock();
        loop {
            match state.end {
                Some(End::Aborted) => return Err(aborted()),
                Some(_) => return Err(broken_pipe("this end of the stream is finished")),
                None if state.is_stopped => {
                    return Err(broken_pipe("the peer wants no more of the stream"));
                }
                None => {}
            }

            let room = MAX_UNREAD_BYTES - state.bytes.len();
            let count = room.min(bytes.as_ref().len());
            if count > 0 {
                state.bytes.extend(&bytes.as_ref()[..count]);
                drop(state);
                flow.changed.notify_all();
                return Ok(count);
            }
            flow.wait(&mut state, deadline)?;
        }
    }

    fn flush(&self, _: Instant) -> io::Result<()> {
        match self.outgoing().state.lock().end {
            Some(End::Aborted) => Err(aborted()),
            _ => Ok(()),
        }
    }

    fn finish(&self) {
        self.outgoing().change(|state| {
            state.end.get_or_insert(End::Finished);
        });
    }

    fn reset(&self, code: u64) {
        self.outgoing().change(|state| {
            let is_read_to_end = state.end.is_some() && state.bytes.is_empty();
            if !is_read_to_end {
                state.bytes.clear();
                state.end = Some(End::Reset(code));
            }
        });
    }

    fn stop(&self) {
        self.incoming().change(|state| {
            state.bytes.clear();
            state.is_stopped = true;
        });
    }

    fn release(&self) {}
}

#[cfg(test)]
mod tests {
    use std::{
        io::{ErrorKind, Read as _, Write as _},
        thread,
        time::Duration,
    };

    use super::*;

    #[test]
    fn bytes_come_whole_and_in_order_and_a_slow_reader_makes_the_writer_wait() {
        let (_, [mut writer, mut reader]) = pair(&"n1".parse().unwrap());
        let sent: Vec<u8> = (0..3 * MAX_UNREAD_BYTES)
            .map(|at| (at % 251) as u8)
            .collect();
        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| {
                writer.write_all(&sent).unwrap();
                writer.finish();
            });
            reader.read_to_end(&mut received).unwrap();
        });
        assert!(received == sent);
        writer.set_write_timeout(Some(Duration::from_millis(1)));
        assert_eq!(
            writer.write(b"x").unwrap_err().kind(),
            ErrorKind::BrokenPipe
        );
        reader.set_write_timeout(Some(Duration::from_millis(1)));
        while reader.write(&sent).is_ok() {}
        assert_eq!(reader.write(b"x").unwrap_err().kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn each_way_to_end_a_stream_is_told_as_between_two_nodes() {
        let (_, [here, mut there]) = pair(&"n1".parse().unwrap());
        (&here).write_all(b"lost").unwrap();
        here.reset(7);
        let error = there.read(&mut [0; 4]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
        assert!(there.read(&mut [0; 4]).is_err(), "it never looks complete");
        here.stop();
        assert_eq!(there.write(b"x").unwrap_err().kind(), ErrorKind::BrokenPipe);
        assert_eq!((&here).read(&mut [0; 4]).unwrap(), 0);
        let (flows, [mut here, mut there]) = pair(&"n1".parse().unwrap());
        here.write_all(b"late").unwrap();
        flows.abort();
        assert_eq!(there.read(&mut [0; 8]).unwrap(), 4);
        for mut end in [here, there] {
            let error = end.read(&mut [0; 4]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
            assert!(end.write(b"x").is_err() && end.flush().is_err());
        }
    }
}
