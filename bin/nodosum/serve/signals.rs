//! Handles the signals of a process that runs nodes.
//!
//! The thread `nd-signals` receives all signals. When the first SIGTERM or SIGINT signal arrives,
//! `nd-signals` informs the main thread. The main thread then shuts down the nodes. When a second
//! SIGTERM or SIGINT signal arrives, `nd-signals` ends the process immediately. So the user can end
//! the process even if the main thread hangs.
//!
//! SIGHUP has two meanings. From a person, it means "reload the settings". From the system, it
//! means that the terminal has closed, and the node then stops like other programs. The node
//! assumes a closed terminal if it had a controlling terminal at its start and has none now. A node
//! that was started with `nohup` does not stop in that case.
//!
//! `nd-signals` forwards SIGHUP and SIGUSR1 to the main thread through a channel. If four signals
//! are already waiting there, it drops further ones. They would probably only request the same work
//! again.

use std::{fs::File, io, os::unix::net::UnixStream, thread, time::Duration};

use crossbeam_channel::{Receiver, bounded};
use nodosum::unversioned::spawn_for_app;
use rustix::event::{PollFd, PollFlags, poll};
use signal_hook::{
    consts::signal::{SIGHUP, SIGINT, SIGTERM, SIGUSR1},
    iterator::{backend::SignalDelivery, exfiltrator::SignalOnly},
    low_level,
};

use crate::{duplicate_signal::DuplicateSignal, sys};

/// The maximum number of SIGHUP and SIGUSR1 signals that wait for the main thread.
const WAITING: usize = 4;

/// The thread `nd-signals` pauses this long after each `poll`, so that it does not spin if every
/// `poll` fails.
const REST: Duration = Duration::from_millis(10);

/// The channels on which the main thread receives signals.
pub(crate) struct Signals {
    /// Receives the number of the first signal that ends the node: 15 for SIGTERM, 2 for SIGINT, or
    /// 1 for the SIGHUP of a closed terminal.
    pub(crate) stop: Receiver<u8>,
    /// Receives SIGHUP and SIGUSR1. On SIGHUP, the node reloads its settings. On SIGUSR1, it writes
    /// its status to the log.
    pub(crate) asks: Receiver<i32>,
}

impl Signals {
    /// Starts the thread that handles the signals of this process.
    pub(crate) fn take_over() -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        let signals = [SIGTERM, SIGINT, SIGHUP, SIGUSR1];
        // Checks for `nohup` first. `nohup` sets SIGHUP to "ignore", and the handler that the next
        // statement installs overwrites that setting.
        let is_hangup_ignored = sys::is_hangup_ignored();
        let mut incoming = SignalDelivery::with_pipe(read, write, SignalOnly, signals)?;

        let (stop_sender, stop) = bounded(1);
        let (ask_sender, asks) = bounded(WAITING);

        let ends_with_terminal = has_terminal() && !is_hangup_ignored;

        let body = move || {
            let mut stopping = false;
            let mut duplicate = DuplicateSignal::default();
            loop {
                // Uses `poll`, because the function `wait` of `signal_hook` panics if the system
                // refuses a read. The panic would end this thread, and then no signal could stop
                // the node.
                let _ = poll(&mut [PollFd::new(incoming.get_read(), PollFlags::IN)], None);
                for signal in incoming
                    .pending()
                    .filter(|signal| !duplicate.check(*signal))
                {
                    let is_hangup = signal == SIGHUP && ends_with_terminal && !has_terminal();
                    if !is_hangup && matches!(signal, SIGHUP | SIGUSR1) {
                        let _ = ask_sender.try_send(signal);
                    } else if stopping {
                        low_level::exit(128 + signal);
                    } else {
                        stopping = true;
                        let _ = stop_sender.try_send(u8::try_from(signal).unwrap_or(0));
                    }
                }
                thread::sleep(REST);
            }
        };
        spawn_for_app("nd-signals", body)?;
        Ok(Self { stop, asks })
    }
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}
