//! A pool of buffers for sending and receiving. All connections of the process share the pool.
//!
//! A thread takes a buffer before it uses a socket, and returns the buffer afterwards. So an idle
//! connection needs no buffer. A buffer has 64 KiB, because one send or receive can carry many
//! datagrams.
//!
//! The buffers also hold large pieces of outgoing data until the peer has acknowledged them. Each
//! connection limits how much unacknowledged data it has.
//!
//! The pool saves time, because fresh memory must come from the system page by page. The pool keeps
//! at most [`MAX_KEPT`] unused buffers.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::sys::udp::RECEIVE_BYTES;

/// The maximum number of unused buffers in the pool (4 MiB in all). That is enough for one busy
/// stream with the default settings, or for one thread per CPU on most machines.
const MAX_KEPT: usize = 64;

/// Each slot has a lock of its own, and a thread passes over a locked one. If the holder of a
/// single lock lost the CPU, the threads of all connections would either queue up, or each allocate
/// a buffer. Every search begins at the first slot, so the same few buffers stay in use, and in the
/// CPU's cache.
static KEPT: [Mutex<Option<Box<[u8]>>>; MAX_KEPT] = [const { Mutex::new(None) }; MAX_KEPT];

/// A buffer of [`RECEIVE_BYTES`] bytes. When this value is dropped, its memory goes back to this
/// module, so that [`take`] can return it again.
#[derive(Debug)]
pub(in crate::transport) struct Buffer(pub(in crate::transport) Box<[u8]>);

/// Returns a buffer. The buffer can contain old data.
pub(in crate::transport) fn take() -> Buffer {
    let kept = KEPT.iter().find_map(|slot| slot.try_lock()?.take());
    Buffer(kept.unwrap_or_else(|| vec![0; RECEIVE_BYTES].into_boxed_slice()))
}

/// Copies `bytes`. The copy uses a pooled buffer (64 KiB) only if `bytes` fill at least 7/8 of it.
/// Otherwise, a 1 KiB message could occupy 64 KiB, but count as only 1 KiB against the connection's
/// memory limit.
pub(in crate::transport) fn copy_of(bytes: &[u8]) -> Bytes {
    if bytes.len() < RECEIVE_BYTES / 8 * 7 || bytes.len() > RECEIVE_BYTES {
        return Bytes::copy_from_slice(bytes);
    }
    let mut buffer = take();
    buffer.0[..bytes.len()].copy_from_slice(bytes);
    Bytes::from_owner(buffer).slice(..bytes.len())
}

/// Wraps bytes that belong to an application. If the application's `Drop` code for these bytes
/// panics, the wrapper catches the panic. Otherwise, the panic would hit a thread that holds locks
/// and also sends the data of other callers.
pub(in crate::transport) fn lent(bytes: Bytes) -> Bytes {
    Bytes::from_owner(Wrapper {
        bytes,
        _in_flight: None,
    })
}

/// Wraps the last bytes that this node sends on a stream, so that the caller can tell when they
/// have arrived. The wrapper holds a clone of `in_flight`. When the peer has acknowledged all bytes
/// of the stream, quiche drops the wrapper. The caller then sees the reference count of `in_flight`
/// fall.
pub(in crate::transport) fn end(bytes: &'static [u8], in_flight: &Arc<()>) -> Bytes {
    Bytes::from_owner(Wrapper {
        bytes: bytes.into(),
        _in_flight: Some(Arc::clone(in_flight)),
    })
}

struct Wrapper {
    bytes: Bytes,
    /// Only the reference count matters.
    _in_flight: Option<Arc<()>>,
}

impl AsRef<[u8]> for Wrapper {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Wrapper {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        // Dropping `bytes` can run application code, which may panic. The panic is not logged here,
        // because this thread may hold locks. The panic hook has already reported it.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(bytes)));
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut slots = KEPT.iter().filter_map(Mutex::try_lock);
        if let Some(mut slot) = slots.find(|slot| slot.is_none()) {
            *slot = Some(std::mem::take(&mut self.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::sys::threads;

    #[test]
    fn more_buffers_can_be_taken_and_returned_than_the_pool_keeps() {
        for _ in 0..2 {
            let taken: Vec<Buffer> = (0..2 * MAX_KEPT).map(|_| take()).collect();
            assert!(taken.iter().all(|buffer| buffer.0.len() == RECEIVE_BYTES));
        }
    }

    #[test]
    fn others_go_on_reusing_buffers_while_a_thread_stalls_in_the_pool() {
        let _stalled = KEPT[0].lock();
        let (sender, done) = crossbeam_channel::bounded(1);
        let _other = threads::spawn("other", move || {
            // A new buffer has only zeros. Other tests share the pool, and can take a marked one.
            let is_reused = (0..1_000).any(|_| {
                take().0[0] = 1;
                take().0[0] == 1
            });
            sender.send(is_reused).unwrap();
        })
        .unwrap();
        assert_eq!(done.recv_timeout(Duration::from_secs(30)), Ok(true));
    }

    #[test]
    fn an_owner_that_panics_harms_nobody() {
        struct Owner;
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                b"lent"
            }
        }
        impl Drop for Owner {
            fn drop(&mut self) {
                panic!("the pool is gone");
            }
        }
        let bytes = lent(Bytes::from_owner(Owner));
        assert_eq!(bytes, b"lent"[..]);
        drop(bytes);
    }

    #[test]
    fn a_copy_has_all_bytes_whatever_their_number() {
        for length in [0, 1, RECEIVE_BYTES - 1, RECEIVE_BYTES, RECEIVE_BYTES + 1] {
            let bytes: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let copies = [copy_of(&bytes), copy_of(&bytes)];
            assert!(copies.iter().all(|copy| *copy == bytes), "{length}");
        }
    }
}
