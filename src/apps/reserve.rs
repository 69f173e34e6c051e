//! Lets only a few of a handler's idle threads wait at its channel.
//!
//! A channel wakes a sleeping receiver for each item. With hundreds of them, each item would cost a
//! switch of threads, although those that run could have taken it. So the others sleep in reserve,
//! and one is called only when the last thread at the channel gets work. No item waits for a
//! handler while a thread is idle. `tests/model` checks this under many interleavings of the
//! threads.

use crate::sys::lock::{Condvar, Mutex};

pub(super) struct Reserve {
    max_listening: usize,
    threads: Mutex<Threads>,
    call: Condvar,
}

#[derive(Default)]
struct Threads {
    /// Those that wait at the channel, or are called to it.
    listening: usize,
    /// Those in reserve that are not called.
    resting: usize,
    /// The calls that no thread has followed yet.
    calls: usize,
    has_ended: bool,
}

impl Reserve {
    pub(super) fn new(max_listening: usize) -> Self {
        assert!(max_listening > 0, "somebody must wait at the channel");
        Self {
            max_listening,
            threads: Mutex::default(),
            call: Condvar::new(),
        }
    }

    /// Waits until this thread may wait at the channel, and returns what `receive` gets there.
    /// `None` means that the channel has ended, and brings all threads out of the reserve.
    pub(super) fn next<T>(&self, receive: impl FnOnce() -> Option<T>) -> Option<T> {
        self.begin_listening();
        let item = receive();

        let mut threads = self.threads.lock();
        if item.is_none() {
            threads.has_ended = true;
            self.call.notify_all();
        } else if threads.listening == 1 && threads.resting > 0 {
            threads.resting -= 1;
            threads.calls += 1;
            self.call.notify_one();
        } else {
            threads.listening -= 1;
        }
        item
    }

    fn begin_listening(&self) {
        let mut threads = self.threads.lock();
        if threads.listening < self.max_listening {
            threads.listening += 1;
            return;
        }

        threads.resting += 1;
        while threads.calls == 0 && !threads.has_ended {
            self.call.wait(&mut threads);
        }
        if threads.calls > 0 {
            threads.calls -= 1;
        } else {
            threads.resting -= 1;
            threads.listening += 1;
        }
    }
}
