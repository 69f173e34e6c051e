//! Measures what one operation costs.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

/// Even the slowest operation is repeated this often.
const MIN_REPETITIONS: u32 = 3;

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// An operation is repeated until it reaches one of these.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) period: Duration,
    pub(crate) repetitions: u32,
}

/// The means of all repetitions.
pub(crate) struct Cost {
    pub(crate) time: Duration,
    pub(crate) cpu: Duration,
}

/// The processes whose CPU time counts, beside the children that exit meanwhile.
#[derive(Clone, Copy)]
pub(crate) enum Payers<'a> {
    ThisAnd(&'a [u32]),
    Only(&'a [u32]),
}

/// Repeats `operation`.
pub(crate) fn measure(limits: Limits, payers: Payers<'_>, mut operation: impl FnMut()) -> Cost {
    // The first call may open connections and start threads.
    operation();

    let cpu_before = cpu_time(payers);
    let started_at = Instant::now();
    let mut repetitions = 0;
    while repetitions < limits.repetitions {
        operation();
        repetitions += 1;
        if repetitions >= MIN_REPETITIONS && started_at.elapsed() >= limits.period {
            break;
        }
    }

    Cost {
        time: started_at.elapsed() / repetitions,
        cpu: (cpu_time(payers) - cpu_before) / repetitions,
    }
}

fn cpu_time(payers: Payers<'_>) -> Duration {
    let own = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let (own, others) = match payers {
        Payers::ThisAnd(others) => (own, others),
        Payers::Only(others) => (Duration::ZERO, others),
    };
    let [_, _, children_user, children_system] = ticks_of("self");
    let of_others: u32 = others
        .iter()
        .flat_map(|pid| ticks_of(&pid.to_string()))
        .sum();
    own + TICK * (children_user + children_system + of_others)
}

/// Returns `utime`, `stime`, `cutime` and `cstime`; see proc_pid_stat(5).
fn ticks_of(process: &str) -> [u32; 4] {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    let (_, after_name) = stat.rsplit_once(") ").unwrap();
    let fields: Vec<&str> = after_name.split(' ').collect();
    [11, 12, 13, 14].map(|index| fields[index].parse().unwrap())
}
