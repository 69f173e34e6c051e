//! Bare quiche for `./run bench scale`: the server and the client of a fan-out in one process, as
//! `nodosum bench` has both ends of its connections in one.

use std::{path::Path, time::Duration};

use super::{
    Candidate, Job,
    measure::Usage,
    run::raise_file_limit,
    with_quiche,
    workloads::{Threads, Work, Workload},
};
use crate::{Result, outcome::Outcome};

/// Leaves the server's threads running, so a process can call it only once. `dir` has the
/// certificates.
pub(crate) fn measure_quiche(
    connections: usize,
    duration: Duration,
    dir: &Path,
) -> Result<Outcome> {
    let job = Job {
        candidate: Candidate::Quiche,
        workload: Workload {
            name: "scale",
            work: Work::FanOut {
                connections,
                threads: Threads::PerConnection,
            },
            about: "one request of 64 bytes outstanding on each connection",
        },
        duration,
        dir: dir.to_owned(),
    };
    raise_file_limit()?;

    let at_start = Usage::of_this_process()?;
    let addrs = with_quiche::start_server(&job)?;
    with_quiche::start_requests(&job, &addrs)?.measure_in_one_process(duration, at_start)
}
