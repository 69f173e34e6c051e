//! The children of the guard or the keeper, including the orphans that it has adopted.
//!
//! Only direct children get signals. Their ids stay reserved until this process reaps them, so a
//! signal never hits a stranger that has got the same id. That is enough to kill a whole tree: when
//! a child dies, its children become ours.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, set_child_subreaper, wait,
    },
};

use super::signals::Signals;
use crate::{
    admin::protocol::Lineage,
    print::{Exit, clean, note},
};

/// How often to look for new orphans while a job is being ended. The kernel does not announce an
/// adoption.
pub(super) const ADOPTION_INTERVAL: Duration = Duration::from_millis(50);

const CHILDREN_FILE: &str = "/proc/thread-self/children";

/// The child whose exit code this process reports.
#[derive(Debug, Clone, Copy)]
enum Main {
    NotStarted,
    Running(Pid),
    Exited(WaitStatus),
}

pub(super) struct Children {
    main: Main,
    are_gone: bool,
    /// The children that refuse our signals, and that the user has been warned about.
    reported: BTreeSet<i32>,
    /// The signals that have killed children other than the main one.
    fatal_signals: BTreeSet<i32>,
}

impl Children {
    /// Makes this process a subreaper. It must have no children yet, because all of them count as
    /// part of the job.
    pub(super) fn adopt_orphans() -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        // Without this list the job could not be ended, so it must not start.
        if let Err(error) = fs::read(CHILDREN_FILE) {
            return Err(io::Error::other(format!("{CHILDREN_FILE}: {error}")));
        }
        Ok(Self {
            main: Main::NotStarted,
            are_gone: false,
            reported: BTreeSet::new(),
            fatal_signals: BTreeSet::new(),
        })
    }

    pub(super) fn set_main(&mut self, pid: Pid) {
        self.main = Main::Running(pid);
    }

    pub(super) fn running_main(&self) -> Option<Pid> {
        match self.main {
            Main::Running(pid) => Some(pid),
            Main::NotStarted | Main::Exited(_) => None,
        }
    }

    pub(super) fn exit_of_main(&self) -> Exit {
        match self.main {
            Main::Exited(status) => Exit::of_process(status),
            Main::NotStarted | Main::Running(_) => Exit::Failed,
        }
    }

    pub(super) fn fatal_signals(&self) -> &BTreeSet<i32> {
        &self.fatal_signals
    }

    /// Returns true if the last call of [`reap`](Self::reap) found no child left.
    pub(super) fn are_gone(&self) -> bool {
        self.are_gone
    }

    /// Collects the children that have exited.
    pub(super) fn reap(&mut self) {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    self.reported.remove(&pid.as_raw_pid());
                    if self.running_main() == Some(pid) {
                        self.main = Main::Exited(status);
                    } else {
                        self.fatal_signals.extend(status.terminating_signal());
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    self.are_gone = error == Errno::CHILD;
                    return;
                }
            }
        }
    }

    pub(super) fn list(&self) -> Vec<Child> {
        let listed = fs::read_to_string(CHILDREN_FILE).unwrap_or_default();
        // `/proc` can belong to an outer PID namespace, in which processes have other ids than they
        // have for us.
        let depth = ids_by_namespace(Path::new("/proc/self")).len();
        listed
            .split_whitespace()
            .filter_map(|id| Child::find(id, depth))
            .collect()
    }

    /// Sends a signal. Warns the user once about each child that refuses signals.
    pub(super) fn signal(&mut self, child: &Child, signal: Signal) {
        let Err(error) = kill_process(child.pid, signal) else {
            return;
        };
        if self.reported.insert(child.pid.as_raw_pid()) {
            warn(&format!(
                "cannot signal process {} ({}): {error}; it keeps running, even if another node gets the lease",
                child.pid,
                child.name()
            ));
        }
    }

    /// Kills all descendants of this process, and waits until they are gone.
    pub(super) fn kill_all(&mut self, signals: &mut Signals) {
        loop {
            signals.pending();
            self.reap();
            if self.are_gone {
                return;
            }
            for child in self.list() {
                self.signal(&child, Signal::KILL);
            }
            signals.wait(&[], Some(ADOPTION_INTERVAL));
        }
    }
}

/// Prints a warning, unless that would block. A full pipe must not keep this process from ending
/// the rest of the job.
fn warn(text: &str) {
    let stderr = io::stderr();
    let mut fds = [PollFd::new(&stderr, PollFlags::OUT)];
    if poll(&mut fds, Some(&Timespec::default())) != Ok(0) {
        note(&format!("warning: {text}"));
    }
}

pub(super) struct Child {
    pub(super) pid: Pid,
    /// Its directory in `/proc`.
    dir: PathBuf,
}

impl Child {
    /// Returns the child that `/proc` lists as `id`. This process is `depth` PID namespaces deep,
    /// as seen from there.
    fn find(id: &str, depth: usize) -> Option<Self> {
        let dir = Path::new("/proc").join(id);
        let raw = match depth {
            0 | 1 => id.parse().ok()?,
            _ => *ids_by_namespace(&dir).get(depth - 1)?,
        };
        let pid = Pid::from_raw(raw)?;
        Some(Self { pid, dir })
    }

    /// Asks `/proc`, because `getpgid` has no answer for a group whose leader is outside of our PID
    /// namespace.
    pub(super) fn is_in_our_group(&self) -> bool {
        stat_field(&self.dir, PROCESS_GROUP) == stat_field(Path::new("/proc/self"), PROCESS_GROUP)
    }

    pub(super) fn is_stopped(&self) -> bool {
        stat_field(&self.dir, STATE).as_deref() == Some("T")
    }

    fn name(&self) -> String {
        let name = fs::read(self.dir.join("comm")).unwrap_or_default();
        clean(String::from_utf8_lossy(&name).trim_end())
    }
}

/// More ancestors than this mean that ids were reused while they were read.
const MAX_ANCESTORS: usize = 1_024;

pub(in crate::node_commands) fn lineage() -> Lineage {
    let mut lineage = Lineage::default();
    let own = fs::read_link("/proc/self").ok();
    let mut next = own.and_then(|it| it.to_str()?.parse::<i32>().ok());
    while let Some(id) = next
        && lineage.ids.len() < MAX_ANCESTORS
    {
        if id == 0 {
            lineage.is_complete = true;
            break;
        }
        lineage.ids.push(id);
        let parent = stat_field(&Path::new("/proc").join(id.to_string()), PARENT);
        next = parent.and_then(|it| it.parse().ok());
    }

    // Without /proc, the node would take a lone worker's id for that of another container.
    if lineage.ids.is_empty() {
        return lineage;
    }

    // A process between this one and its worker may be hidden, or have exited.
    let worker = std::env::var("NODOSUM_WORKER_PID").unwrap_or_default();
    lineage.ids.extend(worker.parse::<i32>());
    lineage
}

/// The positions of fields in `/proc/PID/stat`, counted from the end of the program's name; see
/// `proc_pid_stat(5)`.
const STATE: usize = 0;
const PARENT: usize = 1;
const PROCESS_GROUP: usize = 2;

fn stat_field(dir: &Path, position: usize) -> Option<String> {
    let stat = fs::read(dir.join("stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(position).map(str::to_owned)
}

/// Returns the ids of a process, from the PID namespace of `/proc` inwards.
fn ids_by_namespace(dir: &Path) -> Vec<i32> {
    let status = fs::read(dir.join("status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let Some(ids) = status.lines().find_map(|line| line.strip_prefix("NSpid:")) else {
        return Vec::new();
    };
    ids.split_whitespace()
        .filter_map(|id| id.parse().ok())
        .collect()
}
