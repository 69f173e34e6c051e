//! Starts and joins the threads of a run.

use std::{
    io,
    thread::{self, JoinHandle},
};

use crate::Result;

/// How many connections are set up at the same time.
pub(crate) const DIALS_AT_ONCE: usize = 16;

const PANICKED: &str = "a thread panicked";

/// Starts the thread of one connection. There can be a thousand of them, so its stack is small.
pub(crate) fn spawn_small<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().stack_size(256 << 10).spawn(work)
}

pub(crate) fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    thread.join().map_err(|_| PANICKED)?
}

/// Calls `work` on another thread, and waits for it.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).map_err(|_| PANICKED)?
}

/// Calls `work` with each number below `count`, on up to [`DIALS_AT_ONCE`] threads. The results are
/// in no useful order.
pub(crate) fn in_parallel<T: Send>(
    count: usize,
    work: impl Fn(usize) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for first in 0..DIALS_AT_ONCE.min(count) {
            let calls = (first..count).step_by(DIALS_AT_ONCE).map(&work);
            threads.push(scope.spawn(move || calls.collect::<Result<Vec<T>>>()));
        }

        let mut results = Vec::new();
        for thread in threads {
            results.extend(thread.join().map_err(|_| PANICKED)??);
        }
        Ok(results)
    })
}

/// Reports the error of a server's thread, which nobody joins.
pub(crate) fn warn_if_stopped(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("the server stops: {error}");
    }
}
