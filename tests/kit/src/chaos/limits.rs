//! Limits what the system gives a process: memory, CPU time, disk space, or successful system calls.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{
    cluster::wait,
    namespaces::{command, system},
};

const ROOT: &str = "/sys/fs/cgroup";

/// Returns whether the system has control groups of version 2, which are all in one directory tree.
fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn parent(controller: &str) -> PathBuf {
    if is_unified() {
        PathBuf::from(ROOT)
    } else {
        Path::new(ROOT).join(controller)
    }
}

/// A control group that limits one process. Dropping it ends the limit.
pub struct Group {
    dir: PathBuf,
    parent: PathBuf,
    pid: u32,
}

impl Group {
    fn new(controller: &str, pid: u32, limits: &[(&str, String)]) -> Result<Self, String> {
        let parent = parent(controller);
        let dir = parent.join(format!("nodosum-{}-{pid}", std::process::id()));
        let failed = |what: &Path, error| format!("{}: {error}", what.display());
        if is_unified() {
            // Ignores errors. If this controller stays turned off, writing the limits below fails and reports an error.
            let _ = fs::write(
                parent.join("cgroup.subtree_control"),
                format!("+{controller}"),
            );
        }
        fs::create_dir(&dir).map_err(|error| failed(&dir, error))?;
        let group = Self { dir, parent, pid };
        for (file, value) in limits {
            let file = group.dir.join(file);
            fs::write(&file, value).map_err(|error| failed(&file, error))?;
        }
        let members = group.dir.join("cgroup.procs");
        fs::write(&members, pid.to_string()).map_err(|error| failed(&members, error))?;
        Ok(group)
    }

    /// Limits the number of threads.
    pub fn threads(pid: u32, count: usize) -> Result<Self, String> {
        Self::new("pids", pid, &[("pids.max", count.to_string())])
    }

    pub fn memory(pid: u32, bytes: u64) -> Result<Self, String> {
        let file = match is_unified() {
            true => "memory.max",
            false => "memory.limit_in_bytes",
        };
        Self::new("memory", pid, &[(file, bytes.to_string())])
    }

    /// Limits the process to a share of one CPU. With 3 %, for example, it can run for 3 ms in every 100 ms.
    pub fn processor(pid: u32, percent: u32) -> Result<Self, String> {
        let (period, quota) = (100_000, 1_000 * percent);
        let limits = match is_unified() {
            true => vec![("cpu.max", format!("{quota} {period}"))],
            false => vec![
                ("cpu.cfs_period_us", period.to_string()),
                ("cpu.cfs_quota_us", quota.to_string()),
            ],
        };
        Self::new("cpu", pid, &limits)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::write(self.parent.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Tests whether a control group with this `controller` can limit a process. Returns the error if it cannot.
pub fn groups_missing(controller: &str) -> Option<String> {
    let mut idler = command("sleep").arg("60").spawn().ok()?;
    let group = match controller {
        "pids" => Group::threads(idler.id(), 10),
        "memory" => Group::memory(idler.id(), 64 << 20),
        _ => Group::processor(idler.id(), 50),
    };
    let why = group.err();
    let _ = idler.kill();
    let _ = idler.wait();
    why.map(|why| format!("no control group for {controller}: {why}"))
}

/// A disk of 64 KiB that exists only in memory.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    pub fn at(path: PathBuf) -> Result<Self, String> {
        fs::create_dir(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let place = path.to_string_lossy().into_owned();
        let options = ["-t", "tmpfs", "-o", "size=64k,mode=700", "nodosum", &place];
        let mounted = system("mount", &options);
        match mounted.status.success() {
            true => Ok(Self(path)),
            false => Err(String::from_utf8_lossy(&mounted.stderr).into_owned()),
        }
    }

    /// Fills the disk.
    pub fn fill(&self) -> Result<(), String> {
        let filler = self.0.join("filler");
        match fs::write(filler, vec![0; 128 << 10]) {
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
            other => Err(format!("the disk is not full: {other:?}")),
        }
    }

    pub fn clear(&self) {
        let _ = fs::remove_file(self.0.join("filler"));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A process may still have open files on this disk. With `--lazy`, the system removes the disk when these files
        // are closed.
        system("umount", &["--lazy", &self.0.to_string_lossy()]);
    }
}

/// Makes system calls of a process fail, with the program `strace`.
pub struct FailingCalls {
    strace: Child,
    output: PathBuf,
}

impl FailingCalls {
    /// Starts `strace`, which then makes system calls fail. `calls`, `error` and `when` have the syntax of `strace`.
    /// For example, `when` is `1+` for all calls, and `3+3` for every third call of each thread.
    pub fn of(
        pid: u32,
        calls: &str,
        error: &str,
        when: &str,
        output: PathBuf,
    ) -> Result<Self, String> {
        let pid = pid.to_string();
        let traced = format!("trace={calls}");
        let injected = format!("inject={calls}:error={error}:when={when}");
        let path = output.to_string_lossy();
        let strace = command("strace")
            .args([
                "-f", "-p", &pid, "-o", &path, "-e", &traced, "-e", &injected,
            ])
            .stderr(Stdio::null())
            .spawn();
        let mut failing = Self {
            strace: strace.map_err(|error| format!("strace: {error}"))?,
            output,
        };
        // `strace` is ready when the system names it as the tracer of the process.
        let status = format!("/proc/{pid}/status");
        wait(Duration::from_secs(5), || {
            let status = fs::read_to_string(&status).unwrap_or_default();
            let is_traced = status.contains(&format!("TracerPid:\t{}\n", failing.strace.id()));
            match (is_traced, failing.strace.try_wait()) {
                (true, Ok(None)) => Ok(()),
                (_, ended) => Err(format!("strace does not trace: {ended:?}")),
            }
        })?;
        Ok(failing)
    }

    /// Ends the failures and returns how many calls failed.
    pub fn end(mut self) -> usize {
        self.stop();
        let output = fs::read_to_string(&self.output).unwrap_or_default();
        output.matches("(INJECTED)").count()
    }

    fn stop(&mut self) {
        if let Ok(None) = self.strace.try_wait() {
            // This signal makes `strace` release the traced process, which then continues normally.
            let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
            let _ = self.strace.wait();
        }
    }
}

impl Drop for FailingCalls {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the path of the library libfaketime, which changes the time of day that a process sees.
pub fn faketime() -> Option<PathBuf> {
    const NAME: &str = "faketime/libfaketimeMT.so.1";
    let machine = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    [machine.as_str(), "/usr/lib64", "/usr/lib", "/usr/local/lib"]
        .into_iter()
        .map(|dir| Path::new(dir).join(NAME))
        .find(|path| path.exists())
}
