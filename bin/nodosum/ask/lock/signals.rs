//! Catches the signals that `nodosum lock` passes on, and lets a process sleep until something happens.

use std::{
    collections::BTreeSet,
    fs, io,
    os::{fd::BorrowedFd, unix::net::UnixStream},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::{
    consts::signal::{
        SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
    },
    iterator::{backend::SignalDelivery, exfiltrator::SignalOnly},
};

/// The signals that people and service managers send to a job.
const FORWARDED: [i32; 8] = [
    SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH,
];

/// The longest sleep. It matters only if the caller has blocked SIGCHLD, so that the exit of a child wakes nobody.
const MAX_SLEEP: Duration = Duration::from_secs(1);

pub(super) struct Signals {
    delivery: SignalDelivery<UnixStream, SignalOnly>,
}

impl Signals {
    /// Catches SIGCHLD and the forwarded signals, except for those that this process ignores. A child inherits an
    /// ignored signal but not a handler, so a handler for SIGHUP would undo `nohup`.
    pub(super) fn catch() -> io::Result<Self> {
        let ignored = ignored_mask()?;
        let mut caught = vec![SIGCHLD];
        for signal in FORWARDED {
            if ignored & (1 << (signal - 1)) == 0 {
                caught.push(signal);
            }
        }

        let (read, write) = UnixStream::pair()?;
        let delivery = SignalDelivery::with_pipe(read, write, SignalOnly, caught)?;
        Ok(Self { delivery })
    }

    /// Takes the signals that have arrived, and returns the numbers of those that are meant for the job.
    pub(super) fn pending(&mut self) -> BTreeSet<i32> {
        self.delivery
            .pending()
            .filter(|signal| *signal != SIGCHLD)
            .collect()
    }

    /// Sleeps until a signal is pending, one of `sources` is readable, or `timeout` has passed. May return earlier.
    pub(super) fn wait(&self, sources: &[BorrowedFd<'_>], timeout: Option<Duration>) {
        let mut fds = vec![PollFd::new(self.delivery.get_read(), PollFlags::IN)];
        for source in sources {
            fds.push(PollFd::new(source, PollFlags::IN));
        }
        let timeout = Timespec::try_from(timeout.unwrap_or(MAX_SLEEP)).unwrap_or_default();
        // An error means that a signal has arrived. The caller looks at all its sources in any case.
        let _ = poll(&mut fds, Some(&timeout));
    }
}

/// Returns the signals that this process ignores. The lowest bit stands for signal 1; see `proc_pid_status(5)`.
fn ignored_mask() -> io::Result<u128> {
    let status = fs::read("/proc/self/status")?;
    let status = String::from_utf8_lossy(&status);
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else {
        // Some sandboxes do not report it.
        return Ok(0);
    };
    u128::from_str_radix(mask.trim(), 16).map_err(io::Error::other)
}
