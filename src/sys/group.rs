//! Reads the limits of this process's control group (cgroup). Containers and systemd services get their limits in this
//! way.

use std::fs;

/// Returns the content of a file of this process's control group. `controller` matters only with cgroup v1, where each
/// controller has a folder of its own.
pub fn read(controller: &str, file: &str) -> Option<String> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let mut folders = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        if controllers.is_empty() {
            // This is a cgroup v2 line. The empty string stands for `/sys/fs/cgroup` itself. A container can
            // have its own cgroup mounted there, even if `path` names another folder.
            folders.extend([path.to_owned(), String::new()]);
        } else if controllers.split(',').any(|it| it == controller) {
            folders.extend([format!("/{controller}{path}"), format!("/{controller}")]);
        }
    }
    let mut files = folders.iter();
    files.find_map(|folder| fs::read_to_string(format!("/sys/fs/cgroup{folder}/{file}")).ok())
}

/// Returns how many bytes of memory the control group of this process may use. Without a limit, the result is `None`,
/// or a huge number with cgroup v1.
pub(crate) fn memory() -> Option<usize> {
    let limit = read("memory", "memory.max").or_else(|| read("memory", "memory.limit_in_bytes"));
    limit?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_group_of_this_process_is_found() {
        // `cgroup.procs` lists the group's processes. It exists in both cgroup v1 and v2.
        let found = read("memory", "cgroup.procs").expect("this process is in a group");
        let own = std::process::id().to_string();
        assert!(found.lines().any(|id| id == own), "{found}");
    }
}
