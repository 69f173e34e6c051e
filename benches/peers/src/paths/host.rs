//! Starts a process in a network namespace of its own.

use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};

use crate::{Result, process::Process, threads::on_own_thread};

/// The namespace has no name, so it disappears with this value.
pub(crate) struct Host<D> {
    pub(crate) process: Process,
    pub(super) device: D,
}

impl<D: Send> Host<D> {
    /// `connect` runs in the new namespace, and gives it a device.
    pub(crate) fn start(
        mut command: Command,
        connect: impl FnOnce() -> Result<D> + Send,
    ) -> Result<Self> {
        in_new_namespace(|| {
            run("ip link set lo up")?;
            let device = connect()?;
            let process = Process::start(command.stdin(Stdio::piped()))?;
            Ok(Self { process, device })
        })
    }
}

/// A change of the namespace moves only the calling thread, and the processes that it starts.
pub(super) fn in_new_namespace<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    on_own_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)
            .map_err(|error| format!("a network namespace needs root: {error}"))?;
        work()
    })
}

/// Runs a command of iproute2, whose words are separated by spaces.
pub(super) fn run(command: &str) -> Result<()> {
    let (program, arguments) = command.split_once(' ').expect("a command has arguments");
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .map_err(|error| format!("cannot run `{program}` (iproute2): {error}"))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command}: {}", why.trim()).into());
    }
    Ok(())
}
