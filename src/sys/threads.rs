//! Starts the threads of the library, and waits for their end.

use std::{
    env, fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use super::fork;

/// What a thread of `std` gets by default. Any thread of the library can run code of the program,
/// such as an inline handler or the logger, and glibc takes the program's thread-local data out of
/// each stack. Only the part in use takes memory.
const MIN_STACK_BYTES: usize = 2 << 20;

pub(crate) type Handle = thread::JoinHandle<()>;

/// Starts a thread with at least the stack of a thread of `std`. The name must have at most 15
/// bytes, because Linux cuts off longer names.
///
/// # Errors
///
/// Returns the error of the operating system if it cannot start the thread.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<Handle> {
    debug_assert!(name.len() <= 15, "{name} would be cut");
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(stack_bytes())
        .spawn(body)
}

/// Follows `RUST_MIN_STACK` as `std` does, but only upwards, because a TLS handshake needs a large
/// stack.
fn stack_bytes() -> usize {
    static WANTED: LazyLock<Option<usize>> =
        LazyLock::new(|| env::var("RUST_MIN_STACK").ok()?.parse().ok());
    MIN_STACK_BYTES.max(WANTED.unwrap_or(0))
}

/// Returns the number of threads in this process, or `None` if the system does not tell it.
pub(crate) fn in_process() -> Option<usize> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let count = status
        .lines()
        .find_map(|line| line.strip_prefix("Threads:"))?;
    count.trim().parse().ok()
}

/// Changes the name that the operating system shows for this thread. Panic messages still use the
/// first name.
#[cfg(target_os = "linux")]
pub(crate) fn show_as(name: String) {
    if let Ok(name) = std::ffi::CString::new(name) {
        // Ignores an error, because the thread works under any name.
        let _ = rustix::thread::set_name(&name);
    }
}

/// Does nothing. The thread keeps its first name.
#[cfg(not(target_os = "linux"))]
pub(crate) fn show_as(_name: String) {}

/// How often a waiting thread looks whether another has ended.
pub(crate) const JOIN_INTERVAL: Duration = Duration::from_millis(2);

/// Waits until `deadline` for a thread to end. If the thread is still running then, returns the
/// name of the thread.
///
/// A thread cannot wait for itself. So if `handle` belongs to the calling thread, the function
/// immediately returns `None`.
#[expect(clippy::disallowed_methods, reason = "threads end by the real clock")]
pub(crate) fn join_by(handle: Handle, deadline: Instant) -> Option<String> {
    if handle.thread().id() == thread::current().id() {
        return None;
    }

    while !handle.is_finished() {
        if Instant::now() >= deadline {
            return Some(handle.thread().name().unwrap_or_default().to_owned());
        }
        thread::park_timeout(JOIN_INTERVAL);
    }

    // The result can only report a panic, and the panic hook has already printed that.
    let _ = handle.join();
    None
}

/// Logs in a place where a panic of the program's logger would skip a clean-up, or end a thread
/// that nobody replaces.
pub(crate) fn log_safely(log: impl FnOnce()) {
    // The panic hook has reported the panic, and the log cannot.
    let _ = catch(log);
}

/// Does the same as [`catch`] for a handler or a callback of the program. If that forks, the child
/// exits when it returns, with the code that `main` would give.
pub(crate) fn catch_handler<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    let outcome = catch(body);
    if fork::is_child() {
        fork::exit_child(if outcome.is_ok() { 0 } else { 101 });
    }
    outcome
}

/// Runs code that may panic. After a panic, returns the message of the panic.
pub(crate) fn catch<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(body)).map_err(|panic| {
        if let Some(text) = panic.downcast_ref::<&str>() {
            (*text).to_owned()
        } else if let Some(text) = panic.downcast_ref::<String>() {
            text.clone()
        } else {
            "no message".to_owned()
        }
    })
}
