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
//! A peer that is older than protocol version 3 ignores these frames. Only QUIC's windows limit it.
//!
//! None of this limits a hostile peer, or what tiny pieces cost. quiche allocates each STREAM frame separately, and
//! reports neither the number of pieces nor the bytes that wait behind a gap.
//!
//! [`Config::stream_window`]: crate::transport::Config::stream_window

use super::{CONTROL, Session};
use crate::{
    transport::memory::{Charge, UNREAD},
    wire::control::{Control, Window},
};

#[derive(Debug)]
pub(super) struct Windows {
    /// The bytes that the connection had received when the excess was last measured.
    measured_at_bytes: u64,
    pub(super) excess: Charge,
    /// True if this node has asked the peer to keep to the initial windows.
    pub(super) is_throttling: bool,
}

impl Default for Windows {
    fn default() -> Self {
        Self {
            measured_at_bytes: 0,
            excess: Charge::on(&UNREAD),
            is_throttling: false,
        }
    }
}

/// How far this node has read a stream.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) read_bytes: u64,
    /// The value of `read_bytes` that the last `Window` frame was based on.
    reported_bytes: u64,
}

impl Session {
    /// Measures the excess whenever another window of bytes has arrived. `received_bytes` is the connection's total.
    pub(super) fn watch_excess(&mut self, received_bytes: u64) {
        if received_bytes - self.windows.measured_at_bytes >= self.config.stream_window {
            self.windows.measured_at_bytes = received_bytes;
            self.measure_excess();
        }
    }

    /// Gives back to the process what applications have read since the last bytes arrived.
    pub(super) fn refresh_excess(&mut self) {
        if self.windows.excess.bytes() > 0 {
            self.measure_excess();
        }
    }

    #[cold]
    fn measure_excess(&mut self) {
        if self.up_at.is_none() {
            return;
        }

        let initial = self.config.stream_window as usize;
        let excess: usize = self
            .quic
            .readable()
            .map(|id| self.quic.stream_readable_len(id, usize::MAX))
            .map(|unread| unread.saturating_sub(initial))
            .sum();
        self.windows.excess.release_all();
        self.windows.excess.add(excess);

        let must_throttle = excess as u64 > self.config.max_excess() || UNREAD.is_used_up();
        if must_throttle != self.windows.is_throttling {
            self.windows.is_throttling = must_throttle;
            if must_throttle {
                self.report_windows();
            }

            self.outbox.push_control(Control::Throttle(must_throttle));
        }
    }

    /// Tells a throttled peer how far it may send on the streams of which a quarter of a window has been read.
    #[cold]
    pub(super) fn report_windows(&mut self) {
        let window = self.config.stream_window;
        for (&stream, incoming) in &mut self.streams {
            let Some(incoming) = incoming else {
                continue;
            };
            let progress = &mut incoming.progress;
            if stream == CONTROL || progress.read_bytes - progress.reported_bytes <= window / 4 {
                continue;
            }

            progress.reported_bytes = progress.read_bytes;
            let end = progress.read_bytes + window;
            self.outbox
                .push_control(Control::Window(Window { stream, end }));
        }
    }

    /// Handles the peer's frame `Throttle`.
    #[cold]
    pub(super) fn on_throttle(&mut self, is_on: bool) {
        self.outbox.throttled_window = None;
        if is_on && let Some(peer) = self.quic.peer_transport_params() {
            self.outbox.throttled_window = Some(peer.initial_max_stream_data_uni);
        }
    }
}
