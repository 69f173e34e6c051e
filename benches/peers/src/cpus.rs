//! Binds threads to CPUs, and keeps CPUs busy as a program that computes would.

use std::{
    sync::{Arc, Weak},
    thread,
};

use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use crate::{Result, options::Choice, threads::join};

const THIS_THREAD: Pid = Pid::from_raw(0);

/// What the CPUs do besides a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cpus {
    Idle,
    Busy,
}

impl Choice for Cpus {
    const KIND: &'static str = "CPU state";
    const ALL: &'static [Self] = &[Self::Idle, Self::Busy];

    fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Busy => "busy",
        }
    }

    fn about(self) -> String {
        match self {
            Self::Idle => "the candidate has the CPUs to itself",
            Self::Busy => "on each CPU, a thread of another process computes",
        }
        .to_owned()
    }
}

impl Cpus {
    /// Keeps the CPUs in this state during `work`.
    pub(crate) fn during<T>(self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        if self == Self::Idle {
            return work();
        }

        let running = Arc::new(());
        let mut threads = Vec::new();
        for cpu in allowed()? {
            let running = Arc::downgrade(&running);
            threads.push(thread::spawn(move || compute(cpu, &running)));
        }

        let result = work();
        drop(running);
        threads.into_iter().try_for_each(join)?;
        result
    }
}

fn compute(cpu: usize, running: &Weak<()>) -> Result<()> {
    pin_to(cpu)?;
    // There is no `spin_loop` here, because a hypervisor takes that hint as an offer of the CPU.
    while running.strong_count() > 0 {}
    Ok(())
}

/// Returns the CPUs on which this thread may run.
pub(crate) fn allowed() -> Result<Vec<usize>> {
    let set = sched_getaffinity(THIS_THREAD)?;
    Ok((0..CpuSet::count())
        .filter(|cpu| set.is_set(*cpu) == Ok(true))
        .collect())
}

/// Binds this thread, and all threads that it starts later, to one CPU.
pub(crate) fn pin_to(cpu: usize) -> Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu)?;
    Ok(sched_setaffinity(THIS_THREAD, &set)?)
}
