//! Reads the limits of this process's control group (cgroup). Containers and systemd services get
//! their limits in this way. The limits of all parent groups apply too, such as those of a systemd
//! slice or a Kubernetes pod.

use std::{
    fs,
    path::{Path, PathBuf},
};

const ROOT: &str = "/sys/fs/cgroup";

/// Returns the content of a file of this process's control group. `controller` matters only with
/// cgroup v1, where each controller has a folder of its own.
pub fn read(controller: &str, file: &str) -> Option<String> {
    read_with_parents(controller, file).into_iter().next()
}

/// Returns the content of a file in this process's control group and in each of its parents, the
/// innermost first.
pub fn read_with_parents(controller: &str, file: &str) -> Vec<String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    read_under(Path::new(ROOT), &groups, controller, file)
}

/// Returns the lowest number that a file has in this process's control group and its parents.
/// Returns `None` if no group has a limit.
pub fn limit(controller: &str, file: &str) -> Option<u64> {
    lowest(&read_with_parents(controller, file))
}

/// Returns how many bytes of memory this process may use, or `None` if there is no limit.
pub fn memory() -> Option<usize> {
    let bytes =
        limit("memory", "memory.max").or_else(|| limit("memory", "memory.limit_in_bytes"))?;
    // cgroup v1 shows "no limit" as a number close to 2^63.
    if bytes >= 1 << 62 {
        return None;
    }
    usize::try_from(bytes).ok()
}

fn lowest(contents: &[String]) -> Option<u64> {
    contents
        .iter()
        .filter_map(|text| text.trim().parse().ok())
        .min()
}

/// `groups` is the content of `/proc/self/cgroup`.
fn read_under(root: &Path, groups: &str, controller: &str, file: &str) -> Vec<String> {
    let mut folders: Vec<PathBuf> = Vec::new();
    for line in groups.lines() {
        let Some((controllers, path)) = line
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let mount = if controllers.is_empty() {
            root.to_owned()
        } else if controllers.split(',').any(|it| it == controller) {
            root.join(controller)
        } else {
            continue;
        };

        // The last ancestor is the mount point. A container can have its own group there, whatever
        // `path` says.
        let group = Path::new(path.trim_start_matches('/'));
        folders.extend(group.ancestors().map(|folder| mount.join(folder)));
    }

    folders
        .iter()
        .filter_map(|folder| fs::read_to_string(folder.join(file)).ok())
        .collect()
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

    #[test]
    fn the_lowest_limit_of_the_group_and_its_parents_counts() {
        let root = std::env::temp_dir().join(format!("nd-cgroup-{}", std::process::id()));
        for (folder, limit) in [
            ("pod/unit/node", "max"),
            ("pod/unit", "4096"),
            ("pod", "1024"),
            ("memory/slice/node", "9223372036854771712"),
            ("memory/slice", "2048"),
        ] {
            fs::create_dir_all(root.join(folder)).unwrap();
            fs::write(root.join(folder).join("limit"), format!("{limit}\n")).unwrap();
        }
        let limit_in = |groups| lowest(&read_under(&root, groups, "memory", "limit"));

        assert_eq!(limit_in("0::/pod/unit/node\n"), Some(1_024));
        assert_eq!(
            limit_in("5:pids:/pod\n4:memory:/slice/node\n0::/\n"),
            Some(2_048)
        );
        assert_eq!(limit_in("0::/elsewhere\n"), None);
        fs::remove_dir_all(root).unwrap();
    }
}
