//! The buffer of a thread that copies one direction of a stream.
//!
//! A node can have thousands of such threads, and most of them are idle. So a buffer is large only
//! while its source keeps it busy, and while the budget for receiving has room. That budget counts
//! it then.

use std::{io, time::Duration};

use super::memory::{Budgets, Charge};

const SMALL_BYTES: usize = 8 << 10;

/// Larger chunks gain no speed.
const LARGE_BYTES: usize = 128 << 10;

/// A large buffer shrinks when its source has been silent for this long.
const SHRINK_AFTER: Duration = Duration::from_secs(1);

/// Holds one chunk at a time. The default uses the budget of this process.
#[derive(Debug)]
pub struct ChunkBuffer {
    bytes: Vec<u8>,
    was_filled: bool,
    charge: Charge,
}

impl Default for ChunkBuffer {
    fn default() -> Self {
        Self::new(&Budgets::default())
    }
}

impl ChunkBuffer {
    pub(crate) fn new(budgets: &Budgets) -> Self {
        Self {
            bytes: vec![0; SMALL_BYTES],
            was_filled: false,
            charge: Charge::on(&budgets.unread),
        }
    }

    /// Returns the next chunk, which is empty at the end. `read` gets the buffer and a timeout, and
    /// returns the number of bytes, or `None` at the timeout.
    ///
    /// # Errors
    ///
    /// The error of `read`.
    pub fn fill(
        &mut self,
        mut read: impl FnMut(&mut [u8], Option<Duration>) -> io::Result<Option<usize>>,
    ) -> io::Result<&[u8]> {
        if self.was_filled && self.charge.budget.share().is_none() {
            self.resize(LARGE_BYTES);
        }

        loop {
            let timeout = (self.bytes.len() == LARGE_BYTES).then_some(SHRINK_AFTER);
            if let Some(count) = read(&mut self.bytes, timeout)? {
                self.was_filled = count == self.bytes.len();
                return Ok(&self.bytes[..count]);
            }
            self.resize(SMALL_BYTES);
        }
    }

    fn resize(&mut self, length: usize) {
        if self.bytes.len() != length {
            self.bytes = vec![0; length];
            self.charge.set(length - SMALL_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_up(buffer: &mut ChunkBuffer) -> usize {
        buffer.fill(|bytes, _| Ok(Some(bytes.len()))).unwrap().len()
    }

    #[test]
    fn a_buffer_is_large_only_while_it_is_busy_and_the_budget_has_room() {
        let budgets = Budgets::new(None);
        let mut buffer = ChunkBuffer::new(&budgets);
        assert_eq!(fill_up(&mut buffer), SMALL_BYTES);
        assert_eq!(fill_up(&mut buffer), LARGE_BYTES);
        assert!(budgets.used() > 0);

        let after_a_pause = |_: &mut [u8], timeout: Option<_>| Ok(timeout.is_none().then_some(1));
        assert_eq!(buffer.fill(after_a_pause).unwrap().len(), 1);
        assert_eq!(budgets.used(), 0);

        let backlog = Charge::on(&budgets.unread);
        backlog.set(budgets.unread.limit());
        assert_eq!([(); 2].map(|()| fill_up(&mut buffer)), [SMALL_BYTES; 2]);
    }
}
