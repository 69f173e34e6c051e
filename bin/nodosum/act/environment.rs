//! The environment of the programs that nodosum starts.

use std::{
    env,
    ffi::OsStr,
    os::unix::net::SocketAddr,
    path::{self, Path},
    process::Command,
};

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
