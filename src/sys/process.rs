//! Information from `/proc` about this process and its threads. Only Linux has it.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

/// The maximum number of threads of this process that [`threads`] looks at. If a process has more
/// threads, most of them usually do the same work. So it is enough to show some of them.
const MAX_THREADS: usize = 512;

/// The first part of the name of every nodosum thread.
const PREFIX: &str = "nd-";

// The numbers of fields in `/proc/PROCESS/stat`, from proc(5).
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

pub(crate) fn open_fds() -> Option<u64> {
    let entries = fs::read_dir("/proc/self/fd").ok()?.count();
    // Subtracts the descriptor that this function has opened to read the directory.
    u64::try_from(entries).ok()?.checked_sub(1)
}

pub(crate) fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1_024)
}

/// Returns the CPU time of a process: the time in user mode plus the time in system mode. `process`
/// is a process id, or `self`.
pub fn cpu_time(process: &str) -> Option<Duration> {
    Some(ticks(process, USER_TIME)? + ticks(process, SYSTEM_TIME)?)
}

/// Returns the start time of this process, in seconds since the Unix epoch.
pub(crate) fn started_at() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let boot = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    Some(boot.trim().parse::<f64>().ok()? + ticks("self", START_TIME)?.as_secs_f64())
}

/// Reads a field of `/proc/PROCESS/stat` that counts clock ticks, and converts it to a duration.
/// `field` is the field's number in the manual page proc(5).
fn ticks(process: &str, field: usize) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The second field is the program's name in parentheses. The name itself can contain `)`, so
    // the third field begins after the last `)`.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(field - 3)?.parse().ok()?;

    let nanos = u128::from(ticks) * 1_000_000_000 / u128::from(ticks_per_second().max(1));
    Some(Duration::from_nanos(u64::try_from(nanos).ok()?))
}

#[cfg(unix)]
use rustix::param::clock_ticks_per_second as ticks_per_second;

/// Under Wine, `/proc` is that of the Linux host, whose ticks are hundredths of a second.
#[cfg(windows)]
fn ticks_per_second() -> u64 {
    100
}

/// A nodosum thread in this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Thread {
    pub(crate) name: String,
    /// A short description of the thread's work. Users see this text.
    pub(crate) role: &'static str,
    pub(crate) cpu: Duration,
}

/// Returns the nodosum threads in this process. The keys are the thread ids.
pub(crate) fn threads() -> BTreeMap<u32, Thread> {
    let Ok(entries) = fs::read_dir("/proc/self/task") else {
        return BTreeMap::new();
    };
    entries
        .take(MAX_THREADS)
        .filter_map(|entry| read_thread(&entry.ok()?.path()))
        .collect()
}

/// Reads a directory of `/proc/self/task`, and returns the thread with its id. Returns `None` for a
/// thread that is not nodosum's, or that has exited.
fn read_thread(dir: &Path) -> Option<(u32, Thread)> {
    let id = dir.file_name()?.to_str()?.parse().ok()?;
    let comm = fs::read_to_string(dir.join("comm")).ok()?;
    let name = comm.trim_end().to_owned();
    let role = role(name.strip_prefix(PREFIX)?);

    // The first number in this file is the CPU time of the thread in nanoseconds.
    let schedule = fs::read_to_string(dir.join("schedstat")).ok()?;
    let nanos = schedule.split_whitespace().next()?.parse().ok()?;
    let cpu = Duration::from_nanos(nanos);
    Some((id, Thread { name, role, cpu }))
}

fn role(name: &str) -> &'static str {
    let roles = [
        ("reactor", "membership, mesh, listener"),
        // The search uses the first match, and "peers" also begins with "peer". So "peers" must
        // come first.
        ("peers", "many connections"),
        ("peer", "one connection"),
        ("idle", "idle connections"),
        ("work", "handlers of applications"),
        ("time", "deadlines of connections"),
        ("resolve", "names of seeds"),
        ("roster", "state directory"),
        ("http", "this page and metrics"),
        ("admin", "admin socket"),
        ("log", "lines of the log"),
    ];
    roles
        .iter()
        .find(|(start, _)| name.starts_with(start))
        .map_or("other", |(_, role)| role)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_descriptors_and_time() {
        assert!(open_fds().unwrap() > 2);
        assert!(resident_bytes().unwrap() > 100_000);
        assert!(cpu_time("self").is_some());
        assert!(started_at().unwrap() > 1e9);
        let (stop, stopped) = crossbeam_channel::bounded::<()>(0);
        let handle = crate::sys::threads::spawn("nd-peer-77", move || {
            let _ = stopped.recv();
        });
        // A new thread sets its own name shortly after its start. So the test looks for the name
        // several times.
        let found = (0..1_000).any(|_| {
            std::thread::yield_now();
            let threads = threads();
            threads
                .values()
                .any(|t| t.name == "nd-peer-77" && t.role == "one connection")
        });
        assert!(found);
        drop(stop);
        handle.unwrap().join().unwrap();
    }
}
