//! Creates and removes network namespaces with the program `ip`.
//!
//! Each name contains the id of the process that created the namespace. So if a process is killed,
//! the next run can find and remove its namespaces.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Returns `PATH` with the directories of `ip` and similar programs. On Debian, a normal user's
/// `PATH` lacks them.
fn path() -> String {
    std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin"
}

/// Prepares to run a system program, without standard input.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", path()).stdin(Stdio::null());
    command
}

/// Runs a system program to its end. The caller judges its exit status.
pub fn system(program: &str, args: &[&str]) -> Output {
    command(program)
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"))
}

/// Runs `ip`, and panics if it fails.
pub fn ip(args: &[&str]) {
    let output = system("ip", args);
    assert!(output.status.success(), "ip {args:?}: {output:?}");
}

/// Returns whether a system program is installed.
pub fn has(program: &str) -> bool {
    path()
        .split(':')
        .any(|dir| Path::new(dir).join(program).exists())
}

/// Returns the name of a namespace of this process.
pub fn name_of(network: &str, host: &str) -> String {
    format!("nd{}-{network}-{host}", std::process::id())
}

/// Removes namespaces that killed processes have left behind.
pub fn remove_stale() {
    let Ok(entries) = fs::read_dir("/run/netns") else {
        return;
    };

    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(pid) = creator_of(&name)
            && !Path::new(&format!("/proc/{pid}")).exists()
        {
            system("ip", &["netns", "delete", &name]);
        }
    }
}

/// Returns the id of the process in a name from [`name_of`], or `None` for any other name.
fn creator_of(name: &str) -> Option<u32> {
    let (pid, _) = name.strip_prefix("nd")?.split_once('-')?;
    pid.parse().ok()
}
