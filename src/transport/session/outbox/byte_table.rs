//! Follows each byte stream until both ends are done with it.
//!
//! QUIC forgets a stream as soon as its bytes have arrived, whether or not an application has read
//! them. So each end sends the frame [`Done`] when its application reads no more. That frame does
//! three things:
//!
//! - It frees the stream's place. An application has [`MAX_STREAMS`] places on a connection, so it
//!   cannot get further ahead of its reader than that, and takes nothing from other applications.
//! - It tells the writer whether everything was read.
//! - It brings the reason for a refusal.
//!
//! A stream of this node is *unsent* until QUIC gets its first byte. If the peer allows fewer
//! streams than there are places, the others stay unsent, and leave in the order of their ids.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::content::AppQueue;
use crate::{
    delivery::{
        inbox::{MAX_APPS, Permit},
        places::Places,
        stream::MAX_STREAMS,
    },
    error::StreamError,
    sys::slot::Slot,
    wire::control::{Done, StreamRefusal},
};

/// The most `Done` frames that are kept because they have overtaken their streams. An honest peer
/// has fewer streams.
const MAX_EARLY: usize = MAX_APPS * MAX_STREAMS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opener {
    ThisNode,
    Peer,
}

/// The state of this node's direction of a stream.
#[derive(Debug)]
pub(super) enum Writing {
    Open,
    /// The last buffer of the stream holds a clone, until the peer has acknowledged all bytes.
    Finished(Arc<()>),
    Aborted,
}

#[derive(Debug)]
pub(crate) struct ByteStream {
    pub(super) app: Arc<str>,
    opener: Opener,
    /// True while the application or its inbox has the stream.
    pub(super) is_held: bool,
    /// Its `written_bytes` when this node began to stop, if the stream was there by then.
    pub(super) written_at_stop: Option<u64>,
    /// False once this node reads no more.
    is_reading: bool,
    /// The bytes that the application has read.
    read_bytes: u64,
    /// True if the application has stopped reading while bytes were there.
    has_left_unread: bool,
    pub(super) writing: Writing,
    pub(super) written_bytes: u64,
    /// Set once the peer reads no more.
    pub(super) peer_done: Option<Done>,
    /// The threads that wait for that.
    pub(super) confirmers: Vec<Arc<Slot<()>>>,
    /// What the stream counts against its inbox after the end of the connection.
    leftover: Option<Permit>,
}

impl ByteStream {
    /// Returns true if the application has finished writing, and the peer still needs some of the
    /// bytes.
    fn is_ending(&self) -> bool {
        let is_unacknowledged =
            matches!(&self.writing, Writing::Finished(last) if Arc::strong_count(last) > 1);
        is_unacknowledged && self.peer_done.is_none()
    }

    /// Returns true if the application has dropped the stream, and had neither written nor
    /// finished.
    fn is_abandoned(&self) -> bool {
        !self.is_held && self.written_bytes == 0 && matches!(self.writing, Writing::Open)
    }

    /// Returns true if the application has abandoned the stream while bytes were there.
    pub(crate) fn has_ignored_bytes(&self) -> bool {
        self.is_abandoned() && self.has_left_unread
    }

    /// Returns true if this node has neither finished nor aborted its direction.
    pub(crate) fn is_unfinished(&self) -> bool {
        matches!(self.writing, Writing::Open)
    }

    pub(crate) fn may_write(&self) -> bool {
        self.is_unfinished() && self.peer_done.is_none()
    }

    pub(crate) fn is_of_peer(&self) -> bool {
        self.opener == Opener::Peer
    }

    /// Returns the bytes that the application has read and written.
    pub(crate) fn moved_bytes(&self) -> u64 {
        self.read_bytes + self.written_bytes
    }

    /// Returns true if the peer has abandoned the stream before it had read all that this node has
    /// written.
    pub(crate) fn is_ignored_by_peer(&self) -> bool {
        self.peer_done
            .is_some_and(|done| done.is_abandoned && done.read_bytes < self.written_bytes)
    }

    pub(super) fn wake_confirmers(&mut self) {
        self.confirmers.drain(..).for_each(|it| it.fill(()));
    }

    pub(super) fn refusal(&self) -> Option<StreamError> {
        let refusal = self.peer_done?.refused()?;
        Some(StreamError::refused(refusal, &self.app))
    }
}

/// The byte streams of one application.
#[derive(Debug, Default)]
struct AppStreams {
    all: usize,
    /// Those that the peer has opened.
    theirs: usize,
    /// This node's unsent streams, each with the `Done` that follows its first byte.
    unsent: BTreeMap<u64, Option<Done>>,
    /// This node's other streams that the peer still reads.
    at_peer: usize,
    /// The bytes that wait in the outbox on all of them.
    queue: Arc<AppQueue>,
}

#[derive(Debug, Default)]
pub(crate) struct ByteStreams {
    streams: BTreeMap<u64, ByteStream>,
    apps: BTreeMap<Arc<str>, AppStreams>,
    /// The places of the streams that this node opens.
    pub(super) places: Places<Arc<str>>,
    /// The frames that have overtaken the first bytes of their streams.
    early: BTreeMap<u64, Done>,
    /// The highest number of streams so far.
    most_streams: usize,
    /// The refused streams that are not reported yet, by application and reason.
    refused: BTreeMap<(Arc<str>, StreamRefusal), u64>,
}

impl ByteStreams {
    pub(crate) fn get(&self, id: u64) -> Option<&ByteStream> {
        self.streams.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut ByteStream> {
        self.streams.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &ByteStream)> {
        self.streams.iter().map(|(id, stream)| (*id, stream))
    }

    pub(super) fn most_streams(&self) -> usize {
        self.most_streams
    }

    /// Returns the ids of the streams that the application or its inbox has. Unless `counts_all`,
    /// only of those that were there when the stop began.
    pub(crate) fn held(&self, counts_all: bool) -> Vec<u64> {
        self.iter()
            .filter(|(_, it)| it.is_held && (counts_all || it.written_at_stop.is_some()))
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns true if the program reads a stream that it has opened since the stop began.
    pub(crate) fn reads_new_stream(&self) -> bool {
        self.streams.values().any(|it| {
            let is_new = it.opener == Opener::ThisNode && it.written_at_stop.is_none();
            is_new && it.is_held && it.is_reading
        })
    }

    pub(crate) fn has_refusals(&self) -> bool {
        !self.refused.is_empty()
    }

    pub(crate) fn take_refusals(&mut self) -> BTreeMap<(Arc<str>, StreamRefusal), u64> {
        mem::take(&mut self.refused)
    }

    /// Notes that the application has read `count` more bytes, and returns the total.
    pub(crate) fn note_read(&mut self, id: u64, count: usize) -> u64 {
        let Some(stream) = self.streams.get_mut(&id) else {
            return 0;
        };
        debug_assert!(stream.is_reading, "the peer has been told the total");
        stream.read_bytes += count as u64;
        stream.read_bytes
    }

    fn app_of(&mut self, id: u64) -> Option<&mut AppStreams> {
        self.apps.get_mut(&self.streams.get(&id)?.app)
    }

    /// Keeps a `Done` back if its stream is unsent, because the peer would have to store it.
    /// Otherwise, returns false.
    pub(super) fn keep_back(&mut self, done: Done) -> bool {
        let of_app = self.app_of(done.stream);
        let Some(kept) = of_app.and_then(|it| it.unsent.get_mut(&done.stream)) else {
            return false;
        };
        *kept = Some(done);
        true
    }

    /// Returns false if the stream must stay unsent, because the peer allows only `max`.
    pub(super) fn may_send(&mut self, id: u64, max: usize) -> bool {
        let Some(of_app) = self.app_of(id).filter(|it| it.unsent.contains_key(&id)) else {
            return true;
        };
        let free = max.saturating_sub(of_app.at_peer);
        of_app.unsent.keys().take(free).any(|it| *it == id)
    }

    /// Notes that QUIC has the stream. Returns the `Done` that has waited for that.
    pub(super) fn note_sent(&mut self, id: u64) -> Option<Done> {
        let of_app = self.app_of(id)?;
        let done = of_app.unsent.remove(&id)?;
        of_app.at_peer += 1;
        done
    }

    /// Returns the last unsent stream of `app` that may leave while the peer allows `max`.
    pub(super) fn last_to_send(&self, app: &str, max: usize) -> Option<u64> {
        let of_app = self.apps.get(app)?;
        let free = max.saturating_sub(of_app.at_peer);
        of_app.unsent.keys().nth(free.checked_sub(1)?).copied()
    }

    /// Notes that the application stops reading although bytes are there.
    pub(crate) fn note_left_unread(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.has_left_unread = true;
        }
    }

    /// Notes that this node reads no more. The first time, returns the frame that tells the peer.
    pub(crate) fn end_reading(&mut self, id: u64, refusal: Option<StreamRefusal>) -> Option<Done> {
        let stream = self.streams.get_mut(&id).filter(|it| it.is_reading)?;
        stream.is_reading = false;
        Some(Done {
            stream: id,
            read_bytes: stream.read_bytes,
            refusal: refusal.map_or(0, |it| it as u32),
            is_abandoned: stream.is_abandoned(),
        })
    }

    /// Notes that the application is dropping a stream, whose directions have yet to be ended.
    pub(crate) fn begin_release(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_held = false;
        }
    }

    /// Keeps what `charge` takes from the stream's application, until the stream is gone.
    pub(crate) fn charge_leftover(&mut self, id: u64, charge: impl FnOnce(&str) -> Option<Permit>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.leftover = charge(&stream.app);
        }
    }

    pub(crate) fn free_leftover(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.leftover = None;
        }
    }

    /// Notes that this node begins to stop.
    pub(crate) fn mark_accepted(&mut self) {
        for stream in self.streams.values_mut() {
            stream.written_at_stop = Some(stream.written_bytes);
        }
    }

    /// Returns false if the peer has more streams to `app` than an honest one would. That is twice
    /// its places, because a new stream can overtake the peer's `Done` for an old one.
    pub(crate) fn peer_may_open(&self, app: &str) -> bool {
        let max = 2 * MAX_STREAMS;
        if self.apps.get(app).is_none_or(|it| it.theirs < max) {
            return true;
        }

        // The application may keep streams whose places are free again.
        let open = self
            .streams
            .values()
            .filter(|it| it.opener == Opener::Peer && *it.app == *app)
            .filter(|it| it.is_reading || it.peer_done.is_none());
        open.count() < max
    }

    /// Adds a stream. Returns the counts of what its application has queued.
    pub(super) fn add(&mut self, id: u64, app: &Arc<str>, opener: Opener) -> Arc<AppQueue> {
        let stream = ByteStream {
            app: Arc::clone(app),
            opener,
            is_held: true,
            written_at_stop: None,
            is_reading: true,
            read_bytes: 0,
            has_left_unread: false,
            writing: Writing::Open,
            written_bytes: 0,
            peer_done: None,
            confirmers: Vec::new(),
            leftover: None,
        };
        let earlier = self.streams.insert(id, stream);
        debug_assert!(earlier.is_none(), "an id is used once");
        self.most_streams = self.most_streams.max(self.streams.len());

        let of_app = self.apps.entry(Arc::clone(app)).or_default();
        of_app.all += 1;
        if opener == Opener::Peer {
            of_app.theirs += 1;
        } else {
            of_app.unsent.insert(id, None);
        }
        Arc::clone(&of_app.queue)
    }

    /// Notes that the application has dropped a stream.
    pub(super) fn release(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.is_held = false;
        stream.leftover = None;
        if stream.peer_done.is_some() {
            self.remove(id);
        }
    }

    /// Notes that the peer reads no more of a stream.
    pub(super) fn note_done(&mut self, done: Done) {
        let Some(stream) = self.streams.get_mut(&done.stream) else {
            return;
        };
        if stream.peer_done.is_some() {
            return;
        }

        stream.peer_done = Some(done);
        stream.wake_confirmers();
        if stream.opener == Opener::ThisNode {
            let of_app = self.apps.get_mut(&stream.app);
            let of_app = of_app.expect("`add` has counted it");
            if of_app.unsent.remove(&done.stream).is_none() {
                of_app.at_peer -= 1;
            }
        }
        if let Some(refusal) = done.refused() {
            let key = (Arc::clone(&stream.app), refusal);
            *self.refused.entry(key).or_default() += 1;
        }
        if !stream.is_held {
            self.remove(done.stream);
        }
    }

    pub(crate) fn note_early(&mut self, done: Done) {
        if self.early.len() < MAX_EARLY {
            self.early.insert(done.stream, done);
        }
    }

    pub(super) fn take_early(&mut self, id: u64) -> Option<Done> {
        self.early.remove(&id)
    }

    /// Wakes the threads that wait for the peer, because the connection has ended.
    pub(super) fn wake_all(&mut self) {
        self.streams
            .values_mut()
            .for_each(ByteStream::wake_confirmers);
    }

    /// Returns true if some finished stream has bytes that the peer has not acknowledged.
    pub(super) fn is_ending(&self) -> bool {
        self.streams.values().any(ByteStream::is_ending)
    }

    /// Returns true if the peer has yet to say that it has read some finished stream.
    pub(super) fn awaits_done(&self) -> bool {
        self.awaiting_done().next().is_some()
    }

    pub(super) fn awaiting_done(&self) -> impl Iterator<Item = (u64, &ByteStream)> {
        self.iter().filter(|(_, it)| {
            let is_finished = matches!(it.writing, Writing::Finished(_));
            is_finished && it.written_bytes > 0 && it.peer_done.is_none()
        })
    }

    /// Returns the number of streams of each application whose written bytes may never be read if
    /// the connection ends now.
    ///
    /// A node that shuts down knows of the streams that it has left unfinished, and has no reason
    /// to doubt that its peer will read what has arrived. Otherwise, the peer may have gone with
    /// the streams in its inbox.
    pub(crate) fn incomplete(&self, is_own_shutdown: bool) -> BTreeMap<Arc<str>, u64> {
        let mut counts = BTreeMap::new();
        for stream in self.streams.values() {
            let is_in_doubt = match stream.writing {
                Writing::Open => !is_own_shutdown,
                Writing::Finished(_) => stream.is_ending() || !is_own_shutdown,
                Writing::Aborted => false,
            };
            if is_in_doubt && stream.written_bytes > 0 && stream.peer_done.is_none() {
                *counts.entry(Arc::clone(&stream.app)).or_default() += 1;
            }
        }
        counts
    }

    /// Returns the ids of the peer's streams that the application or its inbox still has.
    pub(crate) fn held_of_peer(&self) -> Vec<u64> {
        self.streams
            .iter()
            .filter(|(_, it)| it.opener == Opener::Peer && it.is_held)
            .map(|(id, _)| *id)
            .collect()
    }

    fn remove(&mut self, id: u64) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        debug_assert!(
            !stream.is_held && stream.peer_done.is_some(),
            "both ends are done with it"
        );

        let of_app = self
            .apps
            .get_mut(&stream.app)
            .expect("`add` has counted it");
        of_app.all -= 1;
        if stream.opener == Opener::Peer {
            of_app.theirs -= 1;
        } else {
            self.places.give_back(&stream.app);
        }
        debug_assert!(of_app.theirs <= of_app.all);
        if of_app.all == 0 {
            self.apps.remove(&stream.app);
        }
    }
}
