//! Sends signals to the processes that a test has started.

use std::process::Child;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::wait::eventually;

/// Sends `signal` to `child`. After SIGSTOP, waits until all its threads have stopped.
///
/// The kernel hands SIGSTOP to one thread, which stops the others when it gets a CPU. On a busy
/// host, they can still answer requests after `kill` has returned.
#[track_caller]
pub fn send_signal(child: &Child, signal: Signal) {
    let pid = Pid::from_child(child);
    kill_process(pid, signal).unwrap();

    if signal == Signal::STOP {
        eventually("the process stops", || is_stopped(pid));
    }
}

fn is_stopped(child: Pid) -> bool {
    // Without `NOWAIT`, a stop is reported only once, and a second SIGSTOP would wait in vain.
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(child), options).unwrap().is_some()
}
