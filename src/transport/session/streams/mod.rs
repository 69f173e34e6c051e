//! The streams on which the peer sends, and the beginning and end of byte streams.

mod byte_ends;
pub(super) mod byte_read;
pub(super) mod confirmations;
mod datagrams;
mod hand_over;
pub(super) mod incoming;
mod large;
pub(super) mod late;
mod opening;
mod read;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use self::{confirmations::Confirmations, incoming::Incoming};
use super::{Session, outbox::withdrawal::Early};
use crate::wire::framing::StreamKind;

#[derive(Default)]
pub(super) struct Inbound {
    /// The streams on which the peer sends data, by id. A value is `None` only while `visit` has
    /// taken it out to read the stream.
    pub(super) streams: BTreeMap<u64, Option<Box<Incoming>>>,
    /// The streams that this node has paused reading, for example because an application's inbox is
    /// full.
    stalled: BTreeSet<u64>,
    /// True once applications may get what arrives.
    pub(super) is_open: bool,
    pub(super) confirmations: Confirmations,
    /// When the reactor was last told of streams that the peer has refused.
    refusals_reported_at: Option<Instant>,
    early_withdrawals: Early,
    /// The number of datagrams that this node has delivered to applications or has counted as
    /// dropped.
    datagrams_seen: usize,
    /// The number of streams that the peer has reset, when this node last looked for their ends.
    resets_seen: u64,
}

impl Inbound {
    /// Drops the messages that have not reached an inbox, and all that still come.
    pub(super) fn drop_messages(&mut self) {
        for (id, stream) in &mut self.streams {
            if let Some(stream) = stream.as_mut().filter(|it| it.is(StreamKind::Messages)) {
                stream.drop_rest();
                self.stalled.insert(*id);
            }
        }
    }

    /// Keeps only the byte streams, which stay readable after the end of the connection, and wakes
    /// their readers.
    pub(super) fn close(&mut self) {
        self.streams.retain(|_, stream| {
            stream
                .as_ref()
                .is_some_and(|it| it.is(StreamKind::ByteStream))
        });
        for byte_stream in self.streams.values_mut().flatten() {
            byte_stream.wake_readers();
        }
        self.stalled.clear();
    }
}

impl Session {
    /// Returns whether this node has paused reading a stream, for example because an application's
    /// inbox is full.
    pub(crate) fn is_stalled(&self) -> bool {
        !self.inbound.stalled.is_empty()
    }

    pub(super) fn watch_resets(&mut self, stats: &quiche::Stats) {
        if stats.reset_stream_count_remote != self.inbound.resets_seen {
            self.inbound.resets_seen = stats.reset_stream_count_remote;
            self.find_missed_ends();
        }
    }
}
