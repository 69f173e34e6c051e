//! The keeper: the process that starts the command, delivers signals to the job, and waits until
//! all of it has exited.
//!
//! A signal for `nodosum lock` must reach the job once. But a terminal or `kill %1` signals the
//! whole process group, and then the job already has it. The receiver of a signal cannot tell the
//! two cases apart. The keeper can, because it is in the same group and nobody signals it alone: if
//! it got the signal too, so did the rest of the group.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io,
    os::fd::{AsFd as _, OwnedFd},
    process::Command,
    time::Duration,
};

use rustix::{
    io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{Pid, Signal, set_parent_process_death_signal},
};

use super::{
    cannot_supervise,
    children::{ADOPTION_INTERVAL, Children},
    helper::{Job, Order, Parent},
    signals::Signals,
};
use crate::print::{Deadline, Exit, Failure, clean};

/// How long the keeper remembers a signal that it got itself. The order to deliver the same signal
/// follows within milliseconds. If none does, the signal was for the keeper alone, and must not
/// cancel a later one.
const SIGNAL_MEMORY: Duration = Duration::from_secs(2);

/// The job inherits the connection to the node under this file descriptor, or the next free one.
/// Scripts use the low numbers for their own files, and would close the connection or write into
/// it.
const CONNECTION_FD: i32 = 150;

/// Which processes of the job still need a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recipients {
    All,
    /// The signal was sent to the whole process group, so only processes that have left the group
    /// lack it.
    OutsideTheGroup,
}

/// A SIGTERM for the whole job. It also reaches the orphans that the keeper adopts later.
/// Otherwise, a shell would die of it and leave its command running.
struct Termination {
    recipients: Recipients,
    signalled: BTreeSet<i32>,
}

struct Keeper {
    guard: Parent,
    children: Children,
    signals: Signals,
    /// The signals that the keeper got itself, by number, with the time at which it forgets them.
    witnessed: BTreeMap<i32, Deadline>,
    termination: Option<Termination>,
    /// The signals for the job that came after the command had exited. The command's exit code
    /// cannot report them.
    late_signals: BTreeSet<i32>,
}

pub(super) fn run() -> Result<Exit, Failure> {
    // If Ctrl-Z has stopped the keeper, it must still notice that the guard was killed.
    set_parent_process_death_signal(Some(Signal::CONT)).map_err(cannot_supervise)?;
    let mut children = Children::adopt_orphans().map_err(cannot_supervise)?;
    let mut signals = Signals::catch().map_err(cannot_supervise)?;
    let Some((guard, job)) = Parent::take_job().map_err(cannot_supervise)? else {
        return Ok(Exit::CANNOT_RUN);
    };

    let _connection = inheritable(&job).map_err(cannot_supervise)?;
    // The command did not exist when these signals were sent, so they do not count as delivered.
    signals.pending();
    children.set_main(start(&job)?);
    drop(job);

    let mut keeper = Keeper {
        guard,
        children,
        signals,
        witnessed: BTreeMap::new(),
        termination: None,
        late_signals: BTreeSet::new(),
    };
    keeper.supervise();
    Ok(keeper.exit_of_job())
}

/// Returns a copy of the connection that the command inherits. With it, the job keeps its lease
/// even if all processes of `nodosum lock` are killed at once.
fn inheritable(job: &Job) -> io::Result<OwnedFd> {
    let copy = match fcntl_dupfd_cloexec(&job.connection, CONNECTION_FD) {
        // The limit of open files is lower. POSIX shells reserve only the numbers up to 9 for
        // scripts.
        Err(Errno::INVAL) => fcntl_dupfd_cloexec(&job.connection, 10)?,
        copy => copy?,
    };
    fcntl_setfd(&copy, FdFlags::empty())?;
    Ok(copy)
}

fn start(job: &Job) -> Result<Pid, Failure> {
    let mut started = spawn(job, &job.command);

    // Like `execvp`, this takes a file without `#!` for a shell script.
    if let Err(error) = &started
        && Errno::from_io_error(error) == Some(Errno::NOEXEC)
    {
        let mut words = Vec::from(["/bin/sh", "-c", "exec \"$@\"", "sh"].map(OsString::from));
        words.extend_from_slice(&job.command);
        started = spawn(job, &words);
    }

    started.map_err(|error| {
        let program = clean(&job.command[0].to_string_lossy());
        Failure::new(Exit::CANNOT_RUN, format!("cannot run {program}: {error}"))
    })
}

fn spawn(job: &Job, words: &[OsString]) -> io::Result<Pid> {
    let child = Command::new(&words[0])
        .args(&words[1..])
        .env("NODOSUM_FENCE", job.fence.to_string())
        .stdin(job.stdin.try_clone()?)
        .spawn()?;
    Ok(Pid::from_child(&child))
}

impl Keeper {
    /// Returns when no process of the job is left.
    fn supervise(&mut self) {
        loop {
            let Some(orders) = self.guard.orders() else {
                // The guard was killed, so nobody watches the lease any more.
                self.children.kill_all(&mut self.signals);
                return;
            };

            // This comes after reading the orders, because a signal for the group arrives before
            // its order does.
            for signal in self.signals.pending() {
                self.witnessed
                    .insert(signal, Deadline::after(SIGNAL_MEMORY));
                self.note_if_late(signal);
            }
            self.children.reap();
            if self.children.are_gone() {
                return;
            }

            for order in orders {
                self.execute(order);
            }
            self.continue_termination();

            let timeout = self.termination.as_ref().map(|_| ADOPTION_INTERVAL);
            self.signals.wait(&[self.guard.as_fd()], timeout);
        }
    }

    fn note_if_late(&mut self, signal: i32) {
        if self.children.running_main().is_none() {
            self.late_signals.insert(signal);
        }
    }

    /// Returns the exit code of the command. But if a signal has cut short what the command left
    /// running, such as a process that still wrote its output, the job has not succeeded.
    fn exit_of_job(&self) -> Exit {
        let exit = self.children.exit_of_main();
        let mut fatal = self
            .late_signals
            .intersection(self.children.fatal_signals());
        match fatal.next() {
            Some(signal) if matches!(exit, Exit::Done | Exit::Command(0)) => {
                Exit::by_signal(*signal)
            }
            Some(_) | None => exit,
        }
    }

    fn execute(&mut self, order: Order) {
        let (signal, recipients) = match order {
            Order::Terminate => (Signal::TERM, Recipients::All),
            Order::Deliver(signal) => (signal, self.recipients_of(signal)),
        };
        // The keeper has noted a signal for the group when it got that itself.
        if recipients == Recipients::All {
            self.note_if_late(signal.as_raw());
        }

        if signal == Signal::TERM {
            self.termination = Some(Termination {
                recipients,
                signalled: BTreeSet::new(),
            });
            return;
        }

        // Other signals are for the command. Once it has exited, they are for what it has left
        // behind.
        let main = self.children.running_main();
        for child in self.children.list() {
            let is_meant = main.is_none() || main == Some(child.pid);
            if is_meant && (recipients == Recipients::All || !child.is_in_our_group()) {
                self.children.signal(&child, signal);
            }
        }
    }

    fn recipients_of(&mut self, signal: Signal) -> Recipients {
        match self.witnessed.remove(&signal.as_raw()) {
            Some(memory) if !memory.is_over() => Recipients::OutsideTheGroup,
            Some(_) | None => Recipients::All,
        }
    }

    /// Sends SIGTERM to each child that still needs it.
    fn continue_termination(&mut self) {
        let Some(termination) = &mut self.termination else {
            return;
        };

        let mut signalled = BTreeSet::new();
        for child in self.children.list() {
            signalled.insert(child.pid.as_raw_pid());
            if termination.signalled.contains(&child.pid.as_raw_pid()) {
                continue;
            }
            if termination.recipients == Recipients::All || !child.is_in_our_group() {
                self.children.signal(&child, Signal::TERM);
                // A stopped process handles SIGTERM only when it continues.
                if child.is_stopped() {
                    self.children.signal(&child, Signal::CONT);
                }
            }
        }
        termination.signalled = signalled;
    }
}
