//! System calls that fail.

use std::time::{Duration, Instant};

use crate::chaos::{
    Outcome,
    checks::{HEAL, called_dead, serves},
    cluster::{Cluster, PROGRAM_HOST, Plan},
    limits::{FailingCalls, Share},
    network::name_of_host,
    time::{let_pass, span},
    trial::{Row, Trial},
};

/// The maximum share of a CPU that a process may use while its calls fail. `strace` slows the
/// process down, so a thread that never sleeps can use as little as 32 %. The limit must be lower
/// than that.
const MAX_LOAD_PERCENT: u128 = 25;

/// How long the calls fail. A node that can send nothing for much longer is rightly declared dead.
const FAILING_FOR: Duration = Duration::from_secs(2);

/// The host that restarts while the calls of another fail.
const RESTARTED_HOST: usize = 2;

/// The system calls that do one job.
#[derive(Clone, Copy)]
struct Calls {
    job: &'static str,
    names: &'static str,
    /// True if existing connections need these calls.
    carry_traffic: bool,
}

const SEND: Calls = Calls {
    job: "sending",
    names: "sendto,sendmsg,sendmmsg",
    carry_traffic: true,
};
const RECEIVE: Calls = Calls {
    job: "receiving",
    names: "recvfrom,recvmsg,recvmmsg",
    carry_traffic: true,
};
const OPEN: Calls = Calls {
    job: "opening",
    names: "socket,eventfd2,epoll_create1,pipe2,accept4,openat",
    carry_traffic: false,
};
const CLONE: Calls = Calls {
    job: "threads",
    names: "clone,clone3",
    carry_traffic: false,
};

struct Failure {
    calls: Calls,
    error: &'static str,
    /// True if this error can last for a long time on a real system. The test then checks that the
    /// host does not use too much CPU time. If the error is always short, the host may repeat the
    /// call without a pause.
    can_last: bool,
}

const fn lasting(calls: Calls, error: &'static str) -> Failure {
    Failure {
        calls,
        error,
        can_last: true,
    }
}

const fn transient(calls: Calls, error: &'static str) -> Failure {
    Failure {
        calls,
        error,
        can_last: false,
    }
}

const FAILURES: &[Failure] = &[
    lasting(SEND, "ENOBUFS"),
    lasting(SEND, "EMSGSIZE"),
    lasting(SEND, "EPERM"),
    transient(SEND, "EAGAIN"),
    lasting(RECEIVE, "ENOBUFS"),
    transient(RECEIVE, "EAGAIN"),
    transient(RECEIVE, "ECONNREFUSED"),
    lasting(OPEN, "EMFILE"),
    lasting(CLONE, "EAGAIN"),
];

/// What one failure has done to one host.
struct Effect {
    failed_calls: usize,
    /// The host's share of a CPU.
    load_percent: u128,
    /// How long the cluster took to converge afterwards.
    healed: Duration,
}

pub(super) const SYSTEM_CALLS: Row = Row {
    name: "system-calls",
    fault: "system calls of a process fail: for each kind and error every third one, then all",
    required: "old peers are served while every third fails, nobody calls it dead, errors that last take less \
               than a quarter of a processor; whole within 5 s of the end",
    plan: Plan::of(5),
    act: system_calls,
};

fn system_calls(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let mut failed_calls = 0;
    let mut highest_load = 0;
    let mut seen = Vec::new();

    for failure in FAILURES {
        let job = failure.calls.job;
        let error = failure.error;
        let mut longest = Duration::ZERO;

        for victim in [PROGRAM_HOST, cluster.last_host()] {
            for share in [Share::EveryThird, Share::All] {
                let effect = inject(cluster, victim, failure, share).map_err(|why| {
                    format!(
                        "{} has {error} for {share} of {job}: {why}",
                        name_of_host(victim)
                    )
                })?;

                failed_calls += effect.failed_calls;
                longest = longest.max(effect.healed);
                if failure.can_last {
                    highest_load = highest_load.max(effect.load_percent);
                }
                trial.injected = format!("{failed_calls} calls of {} kinds failed", seen.len() + 1);
            }
        }
        seen.push(format!("{job} {error} {}", span(longest)));
    }

    Ok(format!(
        "old peers served, {highest_load} % of a processor, whole after: {}",
        seen.join(", ")
    ))
}

/// Makes system calls of one host fail for some time while another host restarts.
fn inject(
    cluster: &mut Cluster,
    victim: usize,
    failure: &Failure,
    share: Share,
) -> Outcome<Effect> {
    let began = Instant::now();
    let cpu_time_before = cluster.cpu_time(victim);
    let output = cluster.path("strace");
    let failing = FailingCalls::inject(
        cluster.pid(victim),
        failure.calls.names,
        failure.error,
        share,
        output,
    )?;

    cluster.kill_and_spawn(RESTARTED_HOST)?;
    let since = Instant::now();
    let_pass(FAILING_FOR)?;
    if share == Share::EveryThird || !failure.calls.carry_traffic {
        let mut old_peers = cluster.running_except(victim);
        old_peers.retain(|host| *host != RESTARTED_HOST);
        serves(cluster, victim, &old_peers, since)?;
    }

    let cpu_time = cluster.cpu_time(victim) - cpu_time_before;
    let load_percent = cpu_time.as_millis() * 100 / began.elapsed().as_millis();
    let failed_calls = failing.end();
    let healed = cluster.converge(HEAL / 2)?;

    let mut deaths = cluster.deaths(began);
    deaths.retain(|death| !death.is_of(RESTARTED_HOST));
    if !deaths.is_empty() {
        return Err(called_dead(&deaths));
    }
    if failed_calls == 0 {
        return Err("no call failed".to_owned());
    }
    if failure.can_last && load_percent >= MAX_LOAD_PERCENT {
        return Err(format!("it took {load_percent} % of a processor"));
    }

    Ok(Effect {
        failed_calls,
        load_percent,
        healed,
    })
}
