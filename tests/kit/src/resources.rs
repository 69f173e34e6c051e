//! Reads from Linux's `/proc` what this process uses. A test that judges these numbers must run
//! [`alone`](crate::alone()).

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use crate::wait::{eventually, retry};

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// Returns the names of the threads that begin with `prefix`. A new thread sets its name only when
/// it first runs, and one that has exited is listed for a moment longer.
pub fn threads(prefix: &str) -> Vec<String> {
    read_for_each_thread("comm")
        .iter()
        .filter(|name| name.starts_with(prefix))
        .map(|name| name.trim().to_owned())
        .collect()
}

/// Returns the names of the threads that nodes have started.
pub fn node_threads() -> Vec<String> {
    threads("nd-")
}

/// Returns the content of this file for each thread. Skips threads that exit meanwhile.
fn read_for_each_thread(file: &str) -> Vec<String> {
    fs::read_dir("/proc/self/task")
        .unwrap()
        .flatten()
        .filter_map(|task| fs::read_to_string(task.path().join(file)).ok())
        .collect()
}

/// Returns what each open file descriptor refers to, including the one that reads this list.
pub fn descriptors() -> Vec<PathBuf> {
    fs::read_dir("/proc/self/fd")
        .unwrap()
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect()
}

pub fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = value.unwrap().trim_end_matches("kB").trim();
    kib.parse::<usize>().unwrap() << 10
}

/// Returns how many datagrams the UDP sockets with the port of `addr` have lost because their
/// buffers were full.
pub fn dropped_datagrams(addr: SocketAddr) -> u64 {
    let port = format!(":{:04X}", addr.port());
    let mut dropped = 0;
    for socket in fs::read_to_string("/proc/net/udp").unwrap().lines() {
        let columns: Vec<&str> = socket.split_whitespace().collect();
        if let [_, local, .., drops] = columns[..]
            && local.ends_with(&port)
        {
            dropped += drops.parse::<u64>().unwrap();
        }
    }
    dropped
}

/// The open file descriptors of this process and the threads of its nodes.
#[derive(Debug, PartialEq, Eq)]
pub struct Held {
    descriptors: usize,
    threads: Vec<String>,
}

impl Held {
    pub fn now() -> Self {
        Self {
            descriptors: descriptors().len(),
            threads: node_threads(),
        }
    }

    /// Counts until two counts in a row agree, because another thread may have a file open for a
    /// moment.
    pub fn settled() -> Self {
        let mut last = None;
        eventually("two counts agree", || {
            let previous = last.replace(Self::now());
            previous == last
        });
        last.unwrap()
    }

    /// Waits until the process holds exactly this again.
    #[track_caller]
    pub fn assert_restored(&self, timeout: Duration) {
        let restored = retry(timeout, || {
            let now = Self::now();
            if now == *self { Ok(()) } else { Err(now) }
        });
        if let Err(now) = restored {
            panic!("{self:?} before, {now:?} now: {:#?}", descriptors());
        }
    }
}

/// The CPU time that the process has used so far.
pub struct CpuTime {
    at: Instant,
    total: Duration,
    by_thread_name: BTreeMap<String, Duration>,
}

impl CpuTime {
    pub fn now() -> Self {
        let mut by_thread_name = BTreeMap::new();
        for stat in read_for_each_thread("stat") {
            let (name, time) = parse_stat(&stat);
            *by_thread_name.entry(name.to_owned()).or_default() += time;
        }

        let (_, total) = parse_stat(&fs::read_to_string("/proc/self/stat").unwrap());
        Self {
            at: Instant::now(),
            total,
            by_thread_name,
        }
    }

    /// Checks that the process has used less than `limit` since this reading. A failure names the
    /// busy threads.
    #[track_caller]
    pub fn assert_growth_below(&self, limit: Duration) {
        let now = Self::now();
        let mut busy = BTreeMap::new();
        for (name, time) in &now.by_thread_name {
            let before = self.by_thread_name.get(name).copied().unwrap_or_default();
            if *time > before + TICK {
                busy.insert(name, *time - before);
            }
        }

        let used = now.total - self.total;
        let elapsed = now.at - self.at;
        assert!(
            used < limit,
            "{used:?} of CPU time in {elapsed:?}: {busy:?}"
        );
    }
}

/// Returns the name and the CPU time from a file `stat`. See proc_pid_stat(5).
fn parse_stat(stat: &str) -> (&str, Duration) {
    let (head, tail) = stat.rsplit_once(") ").unwrap();
    let (_pid, name) = head.split_once('(').unwrap();

    let fields: Vec<&str> = tail.split(' ').collect();
    let user_ticks: u32 = fields[11].parse().unwrap();
    let system_ticks: u32 = fields[12].parse().unwrap();
    (name, TICK * (user_ticks + system_ticks))
}
