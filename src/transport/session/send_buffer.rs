//! Limits the bytes that quiche holds for sending: those in flight, and those that it has not sent yet.
//!
//! quiche would take a whole congestion window after every acknowledgement, however much it holds already. Only the
//! peer's flow-control windows would limit that. So the outbox keeps quiche's buffer at about twice the congestion
//! window, as TCP does. The second half is for the time after a loss, in which quiche cannot free anything.
//!
//! quiche does not tell how much it holds. But it drops each piece when the peer has acknowledged it, so the pieces
//! count themselves.

use std::sync::Arc;

use bytes::Bytes;

use crate::transport::{
    memory::{Charge, SENDING},
    quic::Quic,
};

/// Every connection may have this much, even while the budget of the process is used up.
const MIN_BYTES: usize = 512 << 10;

/// Twice the largest default window of a stream. The peer's connection window has room for this much to arrive after
/// the peer has asked for smaller windows.
const MAX_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub(super) struct SendBuffer {
    held: Arc<Charge>,
    /// The last limit that followed from the congestion window. Asking quiche for each piece would be slow.
    limit: usize,
}

impl Default for SendBuffer {
    fn default() -> Self {
        Self {
            held: Arc::new(Charge::on(&SENDING)),
            limit: MIN_BYTES,
        }
    }
}

impl SendBuffer {
    /// Follows the congestion window. Call this before each series of pieces.
    pub(super) fn resize(&mut self, quic: &Quic) {
        self.limit = MIN_BYTES;
        if self.held.bytes() < MIN_BYTES / 2 || SENDING.is_used_up() {
            return;
        }

        if let Some(path) = quic.path_stats().next() {
            self.limit = path.cwnd.saturating_mul(2).clamp(MIN_BYTES, MAX_BYTES);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.bytes() >= self.limit
    }

    /// Returns the same bytes. They count as part of this buffer until quiche drops them.
    pub(super) fn count(&self, piece: Bytes) -> Bytes {
        self.held.add(piece.len());
        Bytes::from_owner(Counted {
            piece,
            held: Arc::clone(&self.held),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.bytes() == 0
    }

    /// Stops counting, because the connection has ended. An application can keep it in memory by keeping a stream, and
    /// that must not slow the other connections down.
    pub(super) fn close(&self) {
        self.held.release_all();
    }
}

struct Counted {
    piece: Bytes,
    held: Arc<Charge>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.piece
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.held.release(self.piece.len());
    }
}
