//! The environment of the programs that nodosum starts.

use std::{
    env,
    ffi::OsStr,
    io::{self, PipeReader, PipeWriter},
    os::unix::net::SocketAddr,
    path::{self, Path},
    process::{Child, Command},
    sync::Arc,
};

use parking_lot::Mutex;
use signal_hook::consts::signal::SIGCHLD;

/// Variables with these beginnings let a process join the cluster under a name of its choice.
pub(crate) const SECRET_PREFIXES: [&str; 2] = ["NODOSUM_SECRET", "NODOSUM_TOKEN"];

/// Prepares a child process that inherits the environment, except for the secrets of the cluster.
/// Every child of nodosum starts from here.
pub(crate) fn command_without_secrets(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let is_secret = SECRET_PREFIXES
            .iter()
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()));
        if is_secret {
            command.env_remove(name);
        }
    }
    command
}

/// Some systems cannot create a pipe that is closed on `exec` in one step. A program that starts at
/// that moment would inherit the input of another, which then would never end.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Starts a child while no other thread makes a pipe. Closes the pipes that `command` has for it.
pub(super) fn spawn_alone(mut command: Command) -> io::Result<Child> {
    let _turn = ONE_AT_A_TIME.lock();
    command.spawn()
}

/// Makes a pipe while no other thread starts a child.
pub(super) fn pipe_alone() -> io::Result<(PipeReader, PipeWriter)> {
    let _turn = ONE_AT_A_TIME.lock();
    io::pipe()
}

/// Makes the system keep the exit codes of this process's children. It discards them while SIGCHLD
/// is ignored, which a process can inherit from its supervisor.
pub(crate) fn keep_exit_codes() -> io::Result<()> {
    signal_hook::flag::register(SIGCHLD, Arc::default()).map(drop)
}

/// Lets the child's own calls of `nodosum` reach the node at `socket`, also after it has changed
/// its directory.
pub(crate) fn pass_socket_on(command: &mut Command, socket: &Path) {
    let path = match path::absolute(socket) {
        Ok(absolute) if SocketAddr::from_pathname(&absolute).is_ok() => absolute,
        // The address of a socket has room for about 100 bytes. In a deeper directory, only the
        // relative path works.
        Ok(_) | Err(_) => socket.to_owned(),
    };
    command.env("NODOSUM_ADMIN", path);
}
