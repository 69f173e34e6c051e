//! Keeps grown flow-control windows from using too much memory.
//!
//! quiche doubles the window of a stream whose reader keeps up, until the window fills the path. That costs no memory
//! while the application reads. But if it stops, a whole window arrives and stays, and QUIC cannot take a window back.
//! Enough such streams would fill the connection's window, and so block all applications.
//!
//! So this node measures the *excess*: the unread bytes beyond [`Config::stream_window`] on each stream. If the
//! connection or the process has too much of it, this node sends `Throttle`. The peer then keeps to the initial window
//! on all streams, and `Window` frames tell it how far that reaches. Streams that are read go on at that pace.
//!
//! If very many raw streams stall, even their initial windows are too much; see [`narrowing`](super::narrowing).
//!
//! A peer that is older than protocol version 3 ignores these frames. Only QUIC's windows limit it.
//!
//! None of this limits a hostile peer, or what tiny pieces cost. quiche allocates each STREAM frame separately, and
//! reports neither the number of pieces nor the bytes that wait behind a gap.
//!
//! [`Config::stream_window`]: crate::transport::Config::stream_window

use std::collections::BTreeMap;

use super::{CONTROL, Session, narrowing::Narrowing};
use crate::{
    transport::memory::{Budgets, Charge},
    wire::{
        control::{Control, Window},
        framing::StreamKind,
    },
};

/// A measurement walks through all unread bytes. So the next one waits until they could have grown by this part.
const MEASURE_AFTER_PART: u64 = 16;

#[derive(Debug)]
pub(super) struct Windows {
    /// The bytes that the connection had received when the excess was last measured.
    measured_at_bytes: u64,
    /// What the raw streams held within their initial windows at that time.
    held_bytes: u64,
    pub(super) excess: Charge,
    /// The bytes on the raw streams that applications have not begun to read.
    pub(super) untouched: Charge,
    /// True if this node has asked the peer to keep to the initial windows.
    pub(super) is_throttling: bool,
    /// The applications for whose raw streams this node has asked for less than that.
    pub(super) narrowed: BTreeMap<String, Narrowing>,
}

impl Windows {
    pub(super) fn new(budgets: &Budgets) -> Self {
        Self {
            measured_at_bytes: 0,
            held_bytes: 0,
            excess: Charge::on(&budgets.unread),
            untouched: Charge::on(&budgets.untouched),
            is_throttling: false,
            narrowed: BTreeMap::new(),
        }
    }

    /// Gives the memory back to the process, because the connection has ended.
    pub(super) fn release(&mut self) {
        self.excess.release_all();
        self.untouched.release_all();
        self.narrowed.clear();
    }
}

/// How far this node has read a stream.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) read_bytes: u64,
    /// True once the application has tried to read this raw stream.
    pub(super) is_begun: bool,
    /// The end that the last `Window` frame has named.
    window_end: Option<u64>,
}

impl Progress {
    /// Returns the frame that lets the peer send `window` bytes beyond those that were read, unless it would add less than
    /// a quarter of that. Before any such frame, the peer sends up to `first_window`.
    fn next_window(&mut self, stream: u64, first_window: u64, window: u64) -> Option<Control> {
        let known = self.window_end.unwrap_or(first_window);
        let end = self.read_bytes + window;
        if (known..=known + window / 4).contains(&end) {
            return None;
        }

        self.window_end = Some(end);
        Some(Control::Window(Window { stream, end }))
    }
}

impl Session {
    /// Measures the excess whenever another window of bytes has arrived. `received_bytes` is the connection's total.
    pub(super) fn watch_excess(&mut self, received_bytes: u64) {
        let new_bytes = received_bytes - self.windows.measured_at_bytes;
        if new_bytes >= self.config.stream_window
            && new_bytes >= self.windows.held_bytes / MEASURE_AFTER_PART
        {
            self.windows.measured_at_bytes = received_bytes;
            self.measure_excess();
        }
    }

    /// Gives back to the process what applications have read since the last bytes arrived.
    pub(super) fn refresh_excess(&mut self) {
        if self.windows.excess.bytes() > 0 || self.windows.held_bytes > 0 {
            self.measure_excess();
        }
    }

    #[cold]
    fn measure_excess(&mut self) {
        if self.up_at.is_none() {
            return;
        }

        let unread: BTreeMap<u64, usize> = self
            .streams
            .keys()
            .map(|&id| (id, self.quic.stream_readable_len(id, usize::MAX)))
            .collect();
        self.windows.held_bytes = self.narrow(&unread) as u64;

        let initial = self.config.stream_window as usize;
        let excess: usize = unread
            .values()
            .map(|bytes| bytes.saturating_sub(initial))
            .sum();
        self.windows.excess.release_all();
        self.windows.excess.add(excess);

        let must_throttle =
            excess as u64 > self.config.max_excess() || self.config.budgets.unread.is_used_up();
        if must_throttle != self.windows.is_throttling {
            self.windows.is_throttling = must_throttle;
            if must_throttle {
                self.report_windows();
            }

            self.outbox.push_control(Control::Throttle(must_throttle));
        }
    }

    /// Tells the peer how far it may send on the throttled and the narrowed streams whose windows have moved.
    #[cold]
    pub(super) fn report_windows(&mut self) {
        let ids: Vec<u64> = self.streams.keys().copied().collect();
        for id in ids {
            self.report_window(id);
        }
    }

    /// Notes that this node has read from a stream, and moves the stream's window on if it is throttled or narrowed.
    pub(super) fn note_read(&mut self, id: u64) {
        if !self.windows.is_throttling && self.windows.narrowed.is_empty() {
            return;
        }

        // While a whole window is unread, the peer could not use a new one.
        if let Some((_, window)) = self.windows_of(id)
            && self.quic.stream_readable_len(id, window as usize) < window as usize
        {
            self.report_window(id);
        }
    }

    fn report_window(&mut self, id: u64) {
        if let Some((first_window, window)) = self.windows_of(id)
            && let Some(Some(incoming)) = self.streams.get_mut(&id)
            && let Some(frame) = incoming.progress.next_window(id, first_window, window)
        {
            self.outbox.push_control(frame);
        }
    }

    /// Returns how far the peer sends on a stream without a `Window` frame, and the window that such a frame grants.
    /// Returns `None` if the stream needs no frames.
    fn windows_of(&self, id: u64) -> Option<(u64, u64)> {
        let incoming = self.incoming_at(id).filter(|it| !it.fin && id != CONTROL)?;
        // Until its first bytes have come, the peer may not know the stream, and would drop a frame about it.
        if incoming.progress.read_bytes == 0 {
            return None;
        }

        if incoming.is(StreamKind::Raw)
            && let Some(narrowing) = self.windows.narrowed.get(incoming.app())
        {
            if !incoming.progress.is_begun {
                return None;
            }
            return Some((narrowing.untouched, narrowing.begun));
        }

        if !self.windows.is_throttling {
            return None;
        }
        let window = self.config.stream_window;
        Some((window, window))
    }

    /// Handles the peer's frame `Throttle`.
    #[cold]
    pub(super) fn on_throttle(&mut self, is_on: bool) {
        self.outbox.resume_all();
        self.outbox.throttled_window = None;
        if is_on && let Some(peer) = self.quic.peer_transport_params() {
            self.outbox.throttled_window = Some(peer.initial_max_stream_data_uni);
        }
    }
}
