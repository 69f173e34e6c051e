//! Catches the signals that `nodosum lock` passes on, and lets a process sleep until something
//! happens.

use std::{
    collections::BTreeSet,
    io,
    os::{fd::BorrowedFd, unix::net::UnixStream},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::{
    consts::signal::SIGCHLD,
    iterator::{backend::SignalDelivery, exfiltrator::SignalOnly},
};

use crate::sys;

/// The longest sleep. It matters only if the caller has blocked SIGCHLD, so that the exit of a
/// child wakes nobody.
const MAX_SLEEP: Duration = Duration::from_secs(1);

pub(super) struct Signals {
    delivery: SignalDelivery<UnixStream, SignalOnly>,
}

impl Signals {
    /// Catches SIGCHLD and the signals for the job.
    pub(super) fn catch() -> io::Result<Self> {
        let mut caught = sys::forwarded_signals()?;
        caught.push(SIGCHLD);

        let (read, write) = UnixStream::pair()?;
        let delivery = SignalDelivery::with_pipe(read, write, SignalOnly, caught)?;
        Ok(Self { delivery })
    }

    /// Takes the signals that have arrived, and returns the numbers of those that are meant for the
    /// job.
    pub(super) fn pending(&mut self) -> BTreeSet<i32> {
        self.delivery
            .pending()
            .filter(|signal| *signal != SIGCHLD)
            .collect()
    }

    /// Sleeps until a signal is pending, one of `sources` is readable, or `timeout` has passed. May
    /// return earlier.
    pub(super) fn wait(&self, sources: &[BorrowedFd<'_>], timeout: Option<Duration>) {
        let mut fds = vec![PollFd::new(self.delivery.get_read(), PollFlags::IN)];
        for source in sources {
            fds.push(PollFd::new(source, PollFlags::IN));
        }
        let timeout = Timespec::try_from(timeout.unwrap_or(MAX_SLEEP)).unwrap_or_default();
        // An error means that a signal has arrived. The caller looks at all its sources in any
        // case.
        let _ = poll(&mut fds, Some(&timeout));
    }
}
