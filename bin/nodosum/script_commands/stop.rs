//! Ends this process in three steps, after SIGTERM, SIGINT or SIGHUP.
//!
//! 1. The main thread takes no new work, and finishes what it has.
//! 2. After the stop timeout, or at a second signal, the programs that still run are terminated.
//! 3. If the process is still there after that, it exits at once. Its main thread may be writing to
//!    a pipe that nobody reads.

use std::{io, os::unix::net::UnixStream, sync::Arc, thread, time::Duration};

use crossbeam_channel::{Receiver, bounded};
use nodosum::unversioned::spawn_for_app;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::{
    consts::signal::{SIGHUP, SIGINT, SIGTERM},
    iterator::{backend::SignalDelivery, exfiltrator::SignalOnly},
    low_level,
};

use crate::{
    children::child::{Flag, KILL_AFTER},
    duplicate_signal::DuplicateSignal,
    print::{Deadline, Exit},
    sys,
};

/// The time between steps 2 and 3. It lets the main thread report the programs that were killed.
const EXIT_AFTER: Duration = KILL_AFTER.saturating_add(Duration::from_secs(5));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Requested,
    Overdue,
}

/// Starts the thread that handles signals. It reports the first two steps, and raises `abort` at
/// the second.
pub(super) fn catch_signals(timeout: Duration, abort: Arc<Flag>) -> io::Result<Receiver<Step>> {
    let mut signals = vec![SIGTERM, SIGINT];
    // A handler would undo `nohup`.
    if !sys::is_hangup_ignored() {
        signals.push(SIGHUP);
    }
    let (read, write) = UnixStream::pair()?;
    let mut delivery = SignalDelivery::with_pipe(read, write, SignalOnly, signals)?;

    let (sender, steps) = bounded(2);
    spawn_for_app("nd-signals", move || {
        let mut duplicate = DuplicateSignal::default();
        await_signal(&mut delivery, &mut duplicate, None);
        let _ = sender.send(Step::Requested);

        await_signal(
            &mut delivery,
            &mut duplicate,
            Some(Deadline::after(timeout)),
        );
        let _ = sender.send(Step::Overdue);
        abort.raise();

        thread::sleep(EXIT_AFTER);
        low_level::exit(Exit::Failed.code().into());
    })?;
    Ok(steps)
}

fn await_signal(
    delivery: &mut SignalDelivery<UnixStream, SignalOnly>,
    duplicate: &mut DuplicateSignal,
    deadline: Option<Deadline>,
) {
    while delivery
        .pending()
        .filter(|signal| !duplicate.check(*signal))
        .count()
        == 0
        && !deadline.is_some_and(Deadline::is_over)
    {
        let timeout = deadline.and_then(|deadline| Timespec::try_from(deadline.remaining()).ok());
        let mut fds = [PollFd::new(delivery.get_read(), PollFlags::IN)];
        // An error means that a signal has arrived.
        let _ = poll(&mut fds, timeout.as_ref());
    }
}
