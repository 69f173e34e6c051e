//! A stream between two applications on the same node. Its bytes stay in memory.
//!
//! It has the places and the windows of a stream between two nodes, except that no window needs to
//! grow.

use std::{
    collections::VecDeque,
    io::{self, Read as _},
    sync::Arc,
    time::Instant,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    memory::{BUDGET_RECHECK_INTERVAL, Budgets, Charge},
    places::Places,
    stream::{DROPPED_UNREAD, Given, MAX_STREAMS, Pipe, Stream, write_after_end},
    wait_list::{Reservation, Turn},
    work::LocalWork,
};
use crate::{
    error::StreamError, names::NodeId, schedule::buffers, sys::clock::now,
    wire::control::StreamRefusal,
};

/// The maximum number of unread bytes in each direction. A stream to another node has the same
/// limit by default.
const MAX_UNREAD_BYTES: usize = 512 << 10;

/// The streams of one application have a budget of their own too, as those of a connection have. So
/// they leave half of the default budget of the process to the peers.
const APP_BUDGET_BYTES: usize = 128 << 20;

/// Spare capacity saves allocations, but no budget counts it. So an application with more streams
/// than this keeps little.
const MAX_KEPT_BUFFERS: usize = 16;

/// Counts the streams that one application has to its own node, and their unread bytes.
pub(crate) struct OwnStreams {
    places: Mutex<Places<()>>,
    unread: Charge,
}

/// The place of one stream. Dropping it frees the place.
pub(crate) struct StreamPlace {
    streams: Arc<OwnStreams>,
}

impl OwnStreams {
    pub(crate) fn new(budgets: &Budgets) -> Arc<Self> {
        Arc::new(Self {
            places: Mutex::default(),
            unread: Charge::on(&budgets.unread),
        })
    }

    /// Takes a place for another stream. If there is none for this call, `reservation` keeps its
    /// turn.
    pub(crate) fn take_place(
        self: &Arc<Self>,
        reservation: &Reservation,
    ) -> Result<StreamPlace, Turn> {
        self.places.lock().take(&(), MAX_STREAMS, reservation)?;
        Ok(StreamPlace {
            streams: Arc::clone(self),
        })
    }

    fn window(&self, kept_up_bytes: u64) -> usize {
        let of_app = buffers::share(APP_BUDGET_BYTES, self.unread.bytes());
        match buffers::smaller_share(of_app, self.unread.budget.share()) {
            Some(share) if buffers::has_backlog(self.unread.bytes(), MAX_UNREAD_BYTES) => {
                buffers::window(share, kept_up_bytes).min(MAX_UNREAD_BYTES)
            }
            Some(_) | None => MAX_UNREAD_BYTES,
        }
    }
}

impl Drop for StreamPlace {
    fn drop(&mut self) {
        self.streams.places.lock().give_back(&());
    }
}

/// The bytes that flow in one direction.
#[derive(Default)]
struct Flow {
    state: Mutex<PipeState>,
    changed: Condvar,
}

#[derive(Default)]
struct PipeState {
    bytes: VecDeque<u8>,
    written_bytes: u64,
    /// What was written when the reader last wanted more than was there.
    kept_up_bytes: u64,
    end: Option<End>,
    reader: Reader,
}

#[derive(Clone, Copy)]
enum End {
    Finished,
    Reset(u64),
    /// No application has taken the writer's end.
    Refused(StreamRefusal),
    /// The node has stopped.
    Aborted,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Reader {
    #[default]
    Reading,
    /// It has read the end, or has stopped with no byte unread.
    HasAll,
    /// It has stopped, and has left bytes unread.
    Stopped,
    /// No application has taken the reader's end.
    Refused(StreamRefusal),
}

impl PipeState {
    fn note_wanted(&mut self, bytes: usize) {
        if bytes > self.bytes.len() {
            self.kept_up_bytes = self.written_bytes;
        }
    }
}

impl Flow {
    fn change(&self, change: impl FnOnce(&mut PipeState)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    /// Waits for a change. Returns an error at the deadline.
    fn wait(&self, state: &mut MutexGuard<'_, PipeState>, deadline: Instant) -> io::Result<()> {
        if self.changed.wait_until(state, deadline).timed_out() {
            let why = "the other end took too long";
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        Ok(())
    }
}

/// Both directions of a stream.
pub(crate) struct Flows {
    directions: [Flow; 2],
    app: Arc<str>,
    place: StreamPlace,
    /// Reports that no application has taken the stream.
    on_refusal: Box<dyn Fn() + Send + Sync>,
}

impl Flows {
    /// Adds this stream if one of its ends can still write, or has bytes to read.
    pub(crate) fn survey(&self, work: &mut LocalWork) {
        let mut is_open = false;
        let mut moved_bytes = 0;
        for flow in &self.directions {
            let state = flow.state.lock();
            if state.reader == Reader::Reading && (state.end.is_none() || !state.bytes.is_empty()) {
                is_open = true;
            }
            let read_bytes = state.written_bytes - state.bytes.len() as u64;
            moved_bytes += state.written_bytes + read_bytes;
        }

        if is_open {
            work.open_streams += 1;
            work.stream_bytes += moved_bytes;
        } else if self.directions[1].state.lock().end.is_none() {
            // The receiver has read everything, and may still be storing it.
            work.held += 1;
        }
    }

    /// Ends the stream, because the node has stopped.
    pub(crate) fn abort(&self) {
        for flow in &self.directions {
            flow.change(|state| {
                state.end.get_or_insert(End::Aborted);
            });
        }
    }
}

/// Creates an in-memory stream from `node` to itself. Returns the shared state and the two ends.
pub(crate) fn pair(
    node: &NodeId,
    app: &Arc<str>,
    place: StreamPlace,
    on_refusal: impl Fn() + Send + Sync + 'static,
) -> (Arc<Flows>, [Stream; 2]) {
    let flows = Arc::new(Flows {
        directions: Default::default(),
        app: Arc::clone(app),
        place,
        on_refusal: Box::new(on_refusal),
    });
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
        &self.flows.directions[self.side]
    }

    fn incoming(&self) -> &Flow {
        &self.flows.directions[1 - self.side]
    }

    fn streams(&self) -> &OwnStreams {
        &self.flows.place.streams
    }

    fn discard(&self, state: &mut PipeState) {
        self.streams().unread.release(state.bytes.len());
        state.bytes = VecDeque::new();
    }

    fn refusal(&self, why: StreamRefusal) -> StreamError {
        StreamError::refused(why, &self.flows.app)
    }

    /// Returns true if this end has stopped with bytes unread, and has neither written nor
    /// finished.
    fn has_ignored_bytes(&self) -> bool {
        let has_unread = self.incoming().state.lock().reader == Reader::Stopped;
        let outgoing = self.outgoing().state.lock();
        has_unread && outgoing.written_bytes == 0 && outgoing.end.is_none()
    }

    /// Waits until there are bytes to read, or until there will be none.
    fn await_bytes(&self, deadline: Instant) -> io::Result<MutexGuard<'_, PipeState>> {
        let flow = self.incoming();
        let mut state = flow.state.lock();
        while state.bytes.is_empty() && state.reader == Reader::Reading {
            if let Some(end) = state.end {
                self.check_end(end)?;
                break;
            }
            flow.wait(&mut state, deadline)?;
        }
        Ok(state)
    }

    /// Returns what a read gets at this end of the incoming direction.
    fn check_end(&self, end: End) -> io::Result<()> {
        let error = match end {
            End::Finished => return Ok(()),
            End::Reset(code) => StreamError::Reset { code: Some(code) },
            End::Refused(why) => self.refusal(why),
            End::Aborted => StreamError::Stopped,
        };
        Err(error.of_read())
    }
}

impl Pipe for Half {
    fn peer(&self) -> &NodeId {
        &self.node
    }

    fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let mut state = self.await_bytes(deadline)?;
        state.note_wanted(buffer.len());
        let count = state.bytes.read(buffer)?;
        self.streams().unread.release(count);

        // Each place holds a reference.
        let has_many = Arc::strong_count(&self.flows.place.streams) > MAX_KEPT_BUFFERS;
        if has_many && state.bytes.len() <= state.bytes.capacity() / 4 {
            state.bytes.shrink_to_fit();
        }
        if count == 0 && state.reader == Reader::Reading {
            state.reader = Reader::HasAll;
        }

        drop(state);
        self.incoming().changed.notify_all();
        Ok(count)
    }

    fn peek(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let mut state = self.await_bytes(deadline)?;
        state.note_wanted(buffer.len());
        self.incoming().changed.notify_all();
        let mut bytes: &[u8] = state.bytes.make_contiguous();
        bytes.read(buffer)
    }

    fn write(&self, bytes: Given<'_>, deadline: Instant) -> io::Result<usize> {
        let flow = self.outgoing();
        let mut state = flow.state.lock();
        loop {
            match (state.end, state.reader) {
                (Some(End::Aborted), _) => return Err(StreamError::Stopped.of_write()),
                (Some(_), _) => return Err(write_after_end()),
                (None, Reader::Refused(why)) => return Err(self.refusal(why).of_write()),
                (None, Reader::HasAll | Reader::Stopped) => {
                    return Err(StreamError::NotRead.of_write());
                }
                (None, Reader::Reading) => {}
            }

            let window = self.streams().window(state.kept_up_bytes);
            let room = match bytes {
                Given::Repeated(bytes) => bytes.len(),
                Given::Borrowed(_) | Given::Shared(_) => window.saturating_sub(state.bytes.len()),
            };
            let count = room.min(bytes.as_ref().len());
            if count > 0 {
                state.bytes.extend(&bytes.as_ref()[..count]);
                self.streams().unread.add(count);
                state.written_bytes += count as u64;
                drop(state);
                flow.changed.notify_all();
                return Ok(count);
            }

            // The window grows when other streams are read, and those do not wake this writer.
            let recheck_at = now() + BUDGET_RECHECK_INTERVAL;
            if window < MAX_UNREAD_BYTES && recheck_at < deadline {
                flow.changed.wait_until(&mut state, recheck_at);
            } else {
                flow.wait(&mut state, deadline)?;
            }
        }
    }

    fn flush(&self) -> io::Result<()> {
        let state = self.outgoing().state.lock();
        match (state.end, state.reader) {
            (Some(End::Aborted), _) => Err(StreamError::Stopped.of_write()),
            (_, Reader::Refused(why)) => Err(self.refusal(why).of_write()),
            _ => Ok(()),
        }
    }

    fn check_not_cut(&self) -> io::Result<()> {
        let end = self.incoming().state.lock().end;
        end.map_or(Ok(()), |end| self.check_end(end))
    }

    fn confirm(&self, deadline: Instant) -> io::Result<()> {
        let flow = self.outgoing();
        let mut state = flow.state.lock();
        loop {
            match (state.end, state.reader) {
                (Some(End::Aborted), _) => return Err(StreamError::Stopped.of_write()),
                (Some(End::Reset(_)), _) => return Err(write_after_end()),
                (_, Reader::HasAll) => return Ok(()),
                (_, Reader::Stopped) => return Err(StreamError::NotRead.of_write()),
                (_, Reader::Refused(why)) => return Err(self.refusal(why).of_write()),
                (_, Reader::Reading) => flow.wait(&mut state, deadline)?,
            }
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
                self.discard(state);
                state.end = Some(End::Reset(code));
            }
        });
    }

    fn stop(&self) {
        self.incoming().change(|state| {
            if state.reader == Reader::Reading {
                state.reader = if state.bytes.is_empty() {
                    Reader::HasAll
                } else {
                    Reader::Stopped
                };
            }
            self.discard(state);
        });
    }

    fn refuse(&self, refusal: StreamRefusal) {
        (self.flows.on_refusal)();
        self.incoming()
            .change(|state| state.reader = Reader::Refused(refusal));
        self.outgoing().change(|state| {
            state.end.get_or_insert(End::Refused(refusal));
        });
    }

    fn release(&self, abort: Option<u64>) {
        self.stop();
        match abort {
            Some(code) => self.reset(code),
            None if self.has_ignored_bytes() => self.reset(DROPPED_UNREAD),
            None => self.finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{ErrorKind, Write as _},
        thread,
        time::Duration,
    };

    use super::*;

    fn open() -> (Arc<Flows>, [Stream; 2]) {
        open_among(&OwnStreams::new(&Budgets::new(None)))
    }

    fn open_among(streams: &Arc<OwnStreams>) -> (Arc<Flows>, [Stream; 2]) {
        let place = streams.take_place(&Reservation::default());
        pair(
            &"n1".parse().unwrap(),
            &"files".into(),
            place.unwrap(),
            || (),
        )
    }

    #[test]
    fn a_writer_goes_on_when_the_backlog_of_another_application_ends() {
        let budgets = Budgets::new(Some(64 << 20));
        let streams = OwnStreams::new(&budgets);
        let file = vec![0; MAX_UNREAD_BYTES];
        let unread = [(); 3].map(|()| open_among(&streams).1);
        for [writer, _] in &unread {
            (&*writer).write_all(&file).unwrap();
        }
        let backlog = Charge::on(&budgets.unread);
        backlog.set(budgets.unread.limit());

        let (flows, [mut writer, _reader]) = open_among(&streams);
        writer.set_write_timeout(Some(Duration::from_secs(20)));
        thread::scope(|scope| {
            let writing = scope.spawn(|| writer.write_all(&file));

            // This wakes the writer, and so tells that it has waited. It finds no room, and waits
            // again.
            while !flows.directions.iter().any(|it| it.changed.notify_one()) {
                assert!(!writing.is_finished());
                thread::yield_now();
            }
            // No event shows the second wait. If this pause is too short, the test proves less, but
            // does not fail.
            thread::sleep(BUDGET_RECHECK_INTERVAL / 10);
            drop(backlog);
            writing.join().unwrap().unwrap();
        });
    }

    #[test]
    fn unread_streams_keep_to_the_budget_and_spare_other_applications_and_readers() {
        let budgets = Budgets::new(Some(64 << 20));
        let [busy, other] = [(); 2].map(|()| OwnStreams::new(&budgets));
        let mut file = vec![0; MAX_UNREAD_BYTES];

        let stalled: Vec<_> = (0..200).map(|_| open_among(&busy).1).collect();
        for [writer, _] in &stalled {
            assert!((&*writer).write(&file).unwrap() > 0);
        }
        assert!(budgets.unread.used() < budgets.unread.limit() / 2);
        assert_eq!(open_among(&other).1[0].write(&file).unwrap(), file.len());

        let [mut writer, mut reader] = stalled[199].each_ref();
        let small = reader.read(&mut file).unwrap();
        assert!(writer.write(&file).unwrap() > 10 * small);

        drop(stalled);
        assert_eq!(budgets.used(), 0);
    }

    #[test]
    fn readers_that_pause_after_a_start_leave_half_of_the_budget_and_free_what_they_read() {
        let budgets = Budgets::new(None);
        let streams = OwnStreams::new(&budgets);
        let mut file = vec![0; MAX_UNREAD_BYTES];

        let paused: Vec<_> = (0..400).map(|_| open_among(&streams)).collect();
        for (_, [writer, reader]) in &paused {
            for _ in 0..2 {
                let written = (&*writer).write(&file[..20_000]).unwrap();
                assert_eq!((&*reader).read(&mut file).unwrap(), written);
            }
            assert!((&*writer).write(&file).unwrap() > 20_000);
        }
        assert!(budgets.unread.used() < budgets.unread.limit() / 2);

        let (flows, [_, reader]) = &paused[0];
        (&*reader).read_exact(&mut file[1..]).unwrap();
        assert!(flows.directions[0].state.lock().bytes.capacity() < 1_024);
    }

    #[test]
    fn bytes_come_whole_and_in_order_and_a_slow_reader_makes_the_writer_wait() {
        let (_, [mut writer, mut reader]) = open();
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
        let (_, [here, mut there]) = open();
        (&here).write_all(b"lost").unwrap();
        here.reset(7);
        let error = there.read(&mut [0; 4]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
        assert!(there.read(&mut [0; 4]).is_err(), "it never looks complete");
        here.stop();
        assert_eq!(there.write(b"x").unwrap_err().kind(), ErrorKind::BrokenPipe);
        assert_eq!((&here).read(&mut [0; 4]).unwrap(), 0);
        let (flows, [mut here, mut there]) = open();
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
