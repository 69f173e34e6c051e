//! Starts a process in a network namespace of its own.

use std::{
    io,
    process::{Command, Stdio},
    thread,
};

use nix::sched::{CloneFlags, unshare};

use crate::Process;

/// The namespace has no name, so it disappears with this value.
pub(super) struct Host<D> {
    pub(super) process: Process,
    pub(super) device: D,
}

impl<D: Send> Host<D> {
    /// `connect` runs in the new namespace, and gives it a device.
    pub(super) fn start(
        mut command: Command,
        connect: impl FnOnce() -> io::Result<D> + Send,
    ) -> io::Result<Self> {
        in_new_namespace(|| {
            run("ip link set lo up")?;
            let device = connect()?;
            let child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            Ok(Self {
                process: Process(child),
                device,
            })
        })
    }
}

pub(super) fn in_new_namespace<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    on_own_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|error| {
            io::Error::other(format!("a network namespace needs root: {error}"))
        })?;
        work()
    })
}

/// A change of the namespace moves only the calling thread, and the processes that it starts.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| scope.spawn(work).join())
        .map_err(|_| io::Error::other("a thread panicked"))?
}

/// Runs a command of iproute2, whose words are separated by spaces.
pub(super) fn run(command: &str) -> io::Result<()> {
    let (program, arguments) = command.split_once(' ').expect("a command has arguments");
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .map_err(|error| io::Error::other(format!("cannot run `{program}` (iproute2): {error}")))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{command}: {}", why.trim())));
    }
    Ok(())
}
