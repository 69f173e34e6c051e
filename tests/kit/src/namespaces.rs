//! Creates and removes network namespaces with the program `ip`. Each name contains the id of the process that created
//! the namespace. So if a process is killed, the next run can find and remove its namespaces.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Returns `PATH` with the directories of `ip` and similar programs. On Debian, a normal user's `PATH` lacks them.
fn path() -> String {
    std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin"
}

pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", path()).stdin(Stdio::null());
    command
}

pub fn system(program: &str, args: &[&str]) -> Output {
    command(program)
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"))
}

pub fn ip(args: &[&str]) {
    let output = system("ip", args);
    assert!(output.status.success(), "ip {args:?}: {output:?}");
}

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
        let pid = name
            .strip_prefix("nd")
            .and_then(|rest| rest.split_once('-'))
            .and_then(|(pid, _)| pid.parse::<u32>().ok());
        if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            system("ip", &["netns", "delete", &name]);
        }
    }
}
