//! `nodosum lock` runs a command while the node holds a lease.
//!
//! The node regularly tells this process when the lease expires. Normally the node renews the lease in time. If less
//! than a third of the initial lease time is left, the command gets SIGTERM. If less than an eighth is left, it gets
//! SIGKILL. So the command ends before another node can get the lease.
//!
//! This process starts a second process, the *guard*, and the guard starts the command. If somebody kills one of the
//! two processes, the other one kills the command. Both are *subreapers* (`PR_SET_CHILD_SUBREAPER`), so they adopt
//! their orphaned descendants. Therefore no process that the command starts can escape them.

use std::{
    fs,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use rustix::{
    event::{Timespec, poll},
    process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_child_subreaper, wait},
};
use signal_hook::{
    consts::signal::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM},
    flag,
};

use crate::{
    admin::{client::Client, protocol},
    args::Lock,
    print::{Exit, Failure, clock::uptime},
};

/// The file that lists the ids of this process's children.
const CHILDREN: &str = "/proc/thread-self/children";

/// The time between two checks of the lease and of the child processes.
const TICK: Duration = Duration::from_millis(100);

pub(crate) fn run(args: &Lock) -> Result<Exit, Failure> {
    if let Some(parent) = args.guard {
        let mut command = Command::new(&args.command[0]);
        let mut still = 0;
        let danger = |_| {
            // This process is the guard, which runs the user's command. The parent process watches the lease, so the
            // guard kills the command if the parent is dead or suspended.
            //
            // The parent counts as suspended only after two checks in a row. Otherwise, when a shell resumes both
            // processes, the guard could wake up first and kill the command.
            still = if stands_still(parent) { still + 1 } else { 0 };
            let is_guarded = getppid() == Pid::from_raw(parent) && still < 2;
            (!is_guarded).then_some(Signal::KILL)
        };
        return supervise(command.args(&args.command[1..]), danger);
    }
    let lock = protocol::Command::Lock {
        name: args.name.clone(),
    };
    let timeout = args.timeout * u32::from(!args.no_wait);
    let mut client = Client::ask(&args.admin, lock, &[], Some(timeout))?;
    let lease = client.object()?;
    let mut until = lease["until_seconds"].as_f64().unwrap_or(0.0);
    let longest = until - uptime().as_secs_f64();
    // The guard process and the user's command inherit the connection to the node. The node releases the lease only
    // when all processes that hold the connection have ended.
    client.bequeath().map_err(refused)?;
    let mut guard = Command::new("/proc/self/exe");
    guard.args(["lock", &args.name, "--guard", &getpid().to_string(), "--"]);
    guard.args(&args.command);
    guard.env("NODOSUM_FENCE", lease.number("fence").to_string());
    let mut is_lost = false;
    let exit = supervise(&mut guard, |is_killed| {
        while let Some(lease) = client.newer() {
            until = lease["until_seconds"].as_f64().unwrap_or(until);
        }
        let left = until - uptime().as_secs_f64();
        is_lost |= left < longest / 3.0;
        let is_late = is_killed || left < longest / 8.0;
        (is_lost || is_killed).then_some([Signal::TERM, Signal::KILL][usize::from(is_late)])
    })?;
    let lost = Failure::new(Exit::Command(69), "the node could not keep the lease");
    if is_lost { Err(lost) } else { Ok(exit) }
}

/// Returns true if a signal such as STOP has suspended the process `pid`.
fn stands_still(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // In `/proc/PID/stat`, the state follows the program name, which is in parentheses. `T` means stopped.
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| rest.starts_with('T'))
}

/// Runs `command`, and waits until this process has no descendants left. Passes the signal TERM on to the children of
/// this process.
///
/// Calls `danger` regularly to ask whether the children must be stopped. If `danger` returns a signal, the children get
/// that signal. The argument of `danger` is true once the command's own process has exited, even if its descendants
/// still run.
fn supervise(
    command: &mut Command,
    mut danger: impl FnMut(bool) -> Option<Signal>,
) -> Result<Exit, Failure> {
    // Catches these signals, so that they do not end this process. A terminal sends INT, QUIT and HUP to the command
    // too, and the command decides how to react. CHLD only interrupts the pause in the loop below.
    for signal in [SIGINT, SIGQUIT, SIGHUP, SIGCHLD] {
        flag::register(signal, Arc::default()).map_err(refused)?;
    }
    let must_end = Arc::new(AtomicBool::new(false));
    flag::register(SIGTERM, Arc::clone(&must_end)).map_err(refused)?;
    set_child_subreaper(Some(getpid())).map_err(|error| refused(error.into()))?;
    fs::read(CHILDREN).map_err(refused)?;
    let child = Pid::from_child(&command.spawn().map_err(refused)?);
    let (mut code, mut told) = (None, Vec::new());
    // Loops until this process has no child left. `wait` then returns an error.
    while let Ok(process) = wait(WaitOptions::NOHANG) {
        if let Some((pid, status)) = process {
            if pid == child {
                let signal = || 128 + status.terminating_signal().unwrap_or(0);
                code = Some(status.exit_status().unwrap_or_else(signal));
            }
            continue;
        }
        let asked = must_end.load(Relaxed).then_some(Signal::TERM);
        let signal = danger(code.is_some()).or(asked);
        // It is enough to signal the direct children, because this process is a subreaper. When a child
        // exits, this process adopts the orphans, and a later iteration signals them.
        let children = fs::read_to_string(CHILDREN).unwrap_or_default();
        for child in children.split_whitespace() {
            let order = Pid::from_raw(child.parse().unwrap_or(0)).zip(signal);
            if let Some((child, signal)) = order.filter(|order| !told.contains(order)) {
                told.push((child, signal));
                let _ = kill_process(child, signal);
            }
        }
        // If a child ends, the signal CHLD interrupts this pause.
        let _ = poll(&mut [], Timespec::try_from(TICK).ok().as_ref());
    }
    let code = u8::try_from(code.unwrap_or(1));
    Ok(Exit::Command(code.unwrap_or(1)))
}

fn refused(error: std::io::Error) -> Failure {
    Failure::new(Exit::Command(127), format!("cannot run it: {error}"))
}
