//! Gathers packets into batches, each of which one system call sends.

use crate::sys::udp::{MAX_BATCH_BYTES, MAX_SEGMENTS};

/// The datagrams that one system call sends. Each datagram has `segment` bytes, but the last one
/// may be shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) bytes: usize,
    pub(crate) segment: usize,
    /// True if QUIC has nothing more to send, or pacing allows no more now.
    pub(crate) is_last: bool,
}

impl Batch {
    /// Returns a batch of at most one datagram, after which nothing follows.
    pub(crate) fn last(bytes: usize) -> Self {
        Self {
            bytes,
            segment: bytes,
            is_last: true,
        }
    }
}

/// How large packets may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizes {
    /// The size of a packet that is full of data. The path is known to carry it.
    pub(crate) full: usize,
    /// The room for a packet with which QUIC probes whether the path carries more.
    pub(crate) probe: usize,
}

impl Sizes {
    pub(crate) fn without_probe(full: usize) -> Self {
        Self { full, probe: full }
    }
}

/// Fills `buffer` with a batch of datagrams. Each call of `make` writes one datagram into a slice.
/// The kernel later splits the buffer into pieces of one size (GSO), so a datagram that is not full
/// ends the batch. Only the first one has room for a probe, which then is a batch by itself.
///
/// The batch is empty if `make` has nothing to write. If `together` is false, the batch has at most
/// one datagram.
pub(crate) fn gather(
    buffer: &mut [u8],
    sizes: Sizes,
    together: bool,
    mut make: impl FnMut(&mut [u8]) -> Option<usize>,
) -> Batch {
    let mut bytes = 0;
    let mut segment = 0;
    let mut room = sizes.probe;
    for _ in 0..MAX_SEGMENTS {
        if bytes + room > buffer.len().min(MAX_BATCH_BYTES) {
            break;
        }

        let Some(made @ 1..) = make(&mut buffer[bytes..bytes + room]) else {
            break;
        };

        bytes += made;
        segment = segment.max(made);
        if made != sizes.full || !together {
            break;
        }
        room = sizes.full;
    }

    Batch {
        bytes,
        segment,
        is_last: bytes == 0,
    }
}
