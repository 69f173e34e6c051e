//! Makes every command a good process 1, as which it runs in a container.
//!
//! Process 1 differs from all others in two ways. The kernel drops each signal for which it has no
//! handler, so SIGTERM would not end a command that waits. And it inherits all orphans, which stay
//! zombies until it reaps them.
//!
//! So no command runs as process 1. That process starts the program again, and serves as its init
//! under the name `nd-init`: it passes signals on, reaps all children, and exits when the command
//! does.

use std::{
    env,
    fs::File,
    io,
    os::unix::{net::UnixStream, process::CommandExt as _},
    process::{self, Command},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, Signal, WaitOptions, kill_process, wait},
};
use signal_hook::{
    consts::signal::{SIGCHLD, SIGHUP},
    iterator::{backend::SignalDelivery, exfiltrator::WithRawSiginfo},
};

use crate::{
    children::environment::SECRET_PREFIXES,
    print::{Exit, Failure, cannot},
    sys,
};

/// The longest sleep. It matters only if the caller has blocked SIGCHLD, so that the exit of a
/// child wakes nobody.
const MAX_SLEEP: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

type Signals = SignalDelivery<UnixStream, WithRawSiginfo>;

/// Returns true if this process must be the init of its command.
pub(crate) fn is_needed() -> bool {
    // systemd takes the notifications of a service only from the process that it has started. And
    // without `/proc`, the program cannot find its own file.
    process::id() == 1 && env::var_os("NOTIFY_SOCKET").is_none() && env::current_exe().is_ok()
}

/// Runs the command line of this process in a child, and returns its exit code.
pub(crate) fn run() -> Result<Exit, Failure> {
    supervise().map_err(cannot("run the command as a child of process 1"))
}

fn supervise() -> io::Result<Exit> {
    let mut caught = sys::forwarded_signals()?;
    caught.push(SIGCHLD);
    let (read, write) = UnixStream::pair()?;
    let mut signals = Signals::with_pipe(read, write, WithRawSiginfo, caught)?;

    // The environment may have a secret, which no job may read in `/proc`. Like the node, this goes
    // on after an error.
    let _ = sys::forbid_core_dumps();
    let command = spawn()?;
    // `pkill nodosum` must not signal both processes.
    sys::name_this_process(c"nd-init");
    // Jobs write to the container's log through `/proc/1/fd/1`.
    if nodosum::unversioned::blank_variables(&SECRET_PREFIXES) {
        sys::allow_inspection();
    }

    loop {
        forward(&mut signals, command);
        while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
            if pid == command {
                return Ok(Exit::of_process(status));
            }
        }

        let mut fds = [PollFd::new(signals.get_read(), PollFlags::IN)];
        // An error means that a signal has arrived.
        let _ = poll(&mut fds, Some(&MAX_SLEEP));
    }
}

fn spawn() -> io::Result<Pid> {
    let mut command = Command::new(env::current_exe()?);
    let mut words = env::args_os();
    if let Some(name) = words.next() {
        command.arg0(name);
    }
    command.args(words);

    // In a process group of its own, the command gets a signal for our group only once, from us.
    // But a terminal lets only our group read.
    if File::open("/dev/tty").is_err() {
        command.process_group(0);
    }
    Ok(Pid::from_child(&command.spawn()?))
}

fn forward(signals: &mut Signals, command: Pid) {
    for info in signals.pending() {
        // A terminal sends Ctrl-C and its like to the whole group, but a hangup only to the leader
        // of the session.
        let has_reached_command = sys::is_sent_by_kernel(info.si_code) && info.si_signo != SIGHUP;
        if info.si_signo == SIGCHLD || has_reached_command {
            continue;
        }
        if let Some(signal) = Signal::from_named_raw(info.si_signo) {
            // The command is our child, so its id stays valid until we reap it.
            let _ = kill_process(command, signal);
        }
    }
}
