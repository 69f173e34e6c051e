//! `nodosum lock` runs a command while the node holds a lease.
//!
//! ```text
//! nodosum lock ── nd-guard ── nd-keeper ── the command ── its descendants
//!                 in a session of its own; all others stay in the caller's process group
//! ```
//!
//! - This process [waits for the lease](acquire), passes signals on, and reports the exit code. It
//!   may have children that it inherited from a shell, such as the `gzip` of `> >(gzip)`. So it
//!   adopts and kills nobody.
//! - The [`guard`] watches the lease, and has the job ended before the lease [expires](expiry). No
//!   signal for the caller's process group reaches it, so it still works after Ctrl-Z or a SIGKILL
//!   for the whole group.
//! - The [`keeper`] starts the command, and delivers signals. It stays in the process group, so it
//!   knows which signals the job has already got from there.
//!
//! The *job* is the command with all its descendants. Guard and keeper are subreapers, so no
//! process of the job escapes them. If one of the three processes is killed, the guard or the
//! keeper kills the job.
//!
//! The node holds the lease until its connection closes. Guard, keeper and job all have that
//! connection, so the lease lasts until the last of them has exited. Normally, the guard closes it
//! for all when the job is over, and waits for the release.

mod acquire;
mod alarm;
mod children;
mod expiry;
mod guard;
mod helper;
mod keeper;
mod renewals;
mod signals;

use std::{
    collections::BTreeSet, env, fs::File, io, os::fd::AsFd as _, process, sync::Arc, thread,
    time::Duration,
};

use rustix::process::{Signal, WaitOptions, WaitStatus, waitpid};
use signal_hook::low_level::emulate_default_handler;

pub(super) use self::children::lineage;
pub(crate) use self::helper::HelperKind;
use self::{
    acquire::Outcome,
    helper::{Helper, Job, Order},
    signals::Signals,
};
use crate::{
    args::Lock,
    duplicate_signal::DuplicateSignal,
    print::{Exit, Failure},
    sys,
};

/// How long this process holds a signal back. A sender such as systemd signals all processes of a
/// service one after the other. After this delay the keeper has got the signal too, and so knows
/// that the job needs no second one.
const SIGNAL_DELAY: Duration = Duration::from_millis(20);

pub(crate) fn run(args: &Lock) -> Result<Exit, Failure> {
    outlive_reloads().map_err(cannot_supervise)?;
    let grant = match acquire::acquire(args)? {
        Outcome::Granted(grant) => grant,
        Outcome::Skipped => return Ok(Exit::Done),
    };

    let mut signals = Signals::catch().map_err(cannot_supervise)?;
    let stdin = io::stdin().as_fd().try_clone_to_owned();
    let job = Job {
        command: args.command.clone(),
        fence: grant.fence,
        stdin: stdin.map_err(cannot_supervise)?,
        connection: grant.connection,
    };
    let guard =
        Helper::spawn(HelperKind::Guard, args.admin.path.as_deref()).map_err(cannot_supervise)?;
    guard.hand_over(job).map_err(cannot_supervise)?;

    let mut received = BTreeSet::new();
    let status = relay_signals(&guard, &mut signals, &mut received).map_err(cannot_supervise)?;
    let exit = Exit::of_process(status);
    if received.contains(&Signal::INT.as_raw()) {
        die_if_interrupted(exit);
    }
    Ok(exit)
}

/// For the main process of a service, SIGHUP means a reload of the job. A standby has no job yet,
/// and keeps its place.
fn outlive_reloads() -> io::Result<()> {
    let is_service = env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == process::id().to_string());
    if is_service && !sys::is_hangup_ignored() {
        signal_hook::flag::register(Signal::HUP.as_raw(), Arc::default())?;
    }
    Ok(())
}

/// Runs this process as one of the two helpers of `nodosum lock`.
pub(crate) fn run_helper(kind: HelperKind) -> Result<Exit, Failure> {
    kind.name_this_process();
    match kind {
        HelperKind::Guard => guard::run(),
        HelperKind::Keeper => keeper::run(),
    }
}

/// Passes signals on until the guard exits, and notes their numbers in `received`.
fn relay_signals(
    guard: &Helper,
    signals: &mut Signals,
    received: &mut BTreeSet<i32>,
) -> io::Result<WaitStatus> {
    let mut duplicate = DuplicateSignal::default();
    loop {
        let mut pending = signals.pending();
        if !pending.is_empty() {
            thread::sleep(SIGNAL_DELAY);
            pending.append(&mut signals.pending());
        }
        pending.retain(|signal| !duplicate.check(*signal));
        for signal in pending.iter().copied().filter_map(Signal::from_named_raw) {
            guard.send(Order::Deliver(signal));
        }
        received.append(&mut pending);

        match waitpid(
            Some(guard.pid()),
            WaitOptions::NOHANG | WaitOptions::UNTRACED,
        )? {
            // A stopped guard could not end the job in time.
            Some((_, status)) if status.stopped() => guard.resume(),
            Some((_, status)) => return Ok(status),
            None => signals.wait(&[], None),
        }
    }
}

/// Dies of SIGINT if Ctrl-C has killed the command. A shell abandons its script or loop only if its
/// child dies in this way. After a mere exit code of 130, it would go on with the next command.
fn die_if_interrupted(exit: Exit) {
    let has_terminal = File::open("/dev/tty").is_ok();
    if has_terminal && exit == Exit::by_signal(Signal::INT.as_raw()) {
        // If this fails, the exit code still reports the signal.
        let _ = emulate_default_handler(Signal::INT.as_raw());
    }
}

/// Returns the failure for a system call that the supervision of the job needs.
fn cannot_supervise(error: impl Into<io::Error>) -> Failure {
    let message = format!("cannot supervise the command: {}", error.into());
    Failure::new(Exit::CANNOT_RUN, message)
}
