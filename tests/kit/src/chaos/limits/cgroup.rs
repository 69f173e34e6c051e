//! Limits a process with a control group of version 1 or 2.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{chaos::Outcome, namespaces::command};

const ROOT: &str = "/sys/fs/cgroup";

const CPU_PERIOD_MICROS: u32 = 100_000;

#[derive(Debug, Clone, Copy)]
pub(in crate::chaos) enum Quota {
    Threads(usize),
    MemoryBytes(u64),
    /// A share of one CPU. With 3 %, for example, the process can run for 3 ms in every 100 ms.
    CpuPercent(u32),
}

impl Quota {
    fn controller(self) -> &'static str {
        match self {
            Self::Threads(_) => "pids",
            Self::MemoryBytes(_) => "memory",
            Self::CpuPercent(_) => "cpu",
        }
    }

    /// Returns the files of a control group that set this quota, and their contents.
    fn files(self) -> Vec<(&'static str, String)> {
        match self {
            Self::Threads(count) => vec![("pids.max", count.to_string())],
            Self::MemoryBytes(bytes) if is_unified() => vec![("memory.max", bytes.to_string())],
            Self::MemoryBytes(bytes) => vec![("memory.limit_in_bytes", bytes.to_string())],
            Self::CpuPercent(percent) => {
                let micros = CPU_PERIOD_MICROS / 100 * percent;
                if is_unified() {
                    return vec![("cpu.max", format!("{micros} {CPU_PERIOD_MICROS}"))];
                }
                vec![
                    ("cpu.cfs_period_us", CPU_PERIOD_MICROS.to_string()),
                    ("cpu.cfs_quota_us", micros.to_string()),
                ]
            }
        }
    }

    /// Tries the quota on an idle process. Returns the error if this system cannot impose it.
    pub(in crate::chaos) fn check_supported(self) -> Outcome<()> {
        let Ok(mut idler) = command("sleep").arg("60").spawn() else {
            return Ok(());
        };
        let tried = Cgroup::limit(idler.id(), self).map(drop);
        let _ = idler.kill();
        let _ = idler.wait();

        tried.map_err(|why| format!("no control group for {}: {why}", self.controller()))
    }
}

/// A control group with one process.
pub(in crate::chaos) struct Cgroup {
    dir: PathBuf,
    parent: PathBuf,
    pid: u32,
}

impl Cgroup {
    pub(in crate::chaos) fn limit(pid: u32, quota: Quota) -> Outcome<Self> {
        let mut parent = PathBuf::from(ROOT);
        if is_unified() {
            // If the controller stays turned off, writing the quota fails and reports an error.
            let _ = fs::write(
                parent.join("cgroup.subtree_control"),
                format!("+{}", quota.controller()),
            );
        } else {
            parent.push(quota.controller());
        }

        let dir = parent.join(format!("nodosum-{}-{pid}", std::process::id()));
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let group = Self { dir, parent, pid };

        for (file, value) in quota.files() {
            group.write(file, &value)?;
        }
        group.write("cgroup.procs", &pid.to_string())?;
        Ok(group)
    }

    fn write(&self, file: &str, value: &str) -> Outcome<()> {
        let path = self.dir.join(file);
        fs::write(&path, value).map_err(|error| format!("{}: {error}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::write(self.parent.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Returns whether the system has control groups of version 2, which are all in one directory tree.
fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}
