//! One run: plugs four new hosts into a switch, and starts three replicas and a client on them.

use std::{path::Path, process::Command, time::Instant};

use super::plan::{CLIENT_IP, Job, REPLICAS, replica_ip};
use crate::{
    Result,
    outcome::Outcome,
    paths::{host::Host, switch::Switch},
    process::{CLIENT, Process, RUN_TIMEOUT, SERVE},
};

/// Returns the result of one run, or why the candidate has failed. The outer error means that this
/// machine cannot build the network, so that further runs are useless.
pub(super) fn run(program: &Path, job: &Job) -> Result<Result<Outcome>> {
    let deadline = Instant::now() + RUN_TIMEOUT + job.duration;
    let switch = Switch::new(None)?;

    // Each replica dials those before it, which are already listening.
    let mut replicas = Vec::new();
    let mut pids = Vec::new();
    for id in 1..=REPLICAS {
        let command = command(program, SERVE, job, &[id.to_string()]);
        let mut replica = Host::start(command, || switch.plug_in(replica_ip(id)))?;
        match await_pid(&mut replica.process, deadline) {
            Ok(pid) => pids.push(pid),
            Err(error) => return Ok(Err(format!("replica {id} did not start: {error}").into())),
        }
        replicas.push(replica);
    }

    let mut client = Host::start(command(program, CLIENT, job, &pids), || {
        switch.plug_in(CLIENT_IP)
    })?;
    Ok(client.process.outcome(deadline))
}

fn command(program: &Path, role: &str, job: &Job, rest: &[String]) -> Command {
    let mut command = Command::new(program);
    command
        .args(["raft", role])
        .args(job.arguments())
        .args(rest);
    command
}

fn await_pid(replica: &mut Process, deadline: Instant) -> Result<String> {
    let line = replica.first_line(deadline)?;
    match line.strip_prefix("ready ") {
        Some(pid) => Ok(pid.to_owned()),
        None => Err(line.into()),
    }
}
