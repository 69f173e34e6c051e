//! One run: builds a path between two new hosts, and starts a server and a client on them.

use std::{
    path::Path as FilePath,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Instant,
};

use super::{
    host::Host,
    line,
    plan::{CLIENT_IP, Job, Line, Link, Path, SERVER_IP},
    switch::Switch,
};
use crate::{
    Result,
    outcome::Outcome,
    process::{CLIENT, Process, RUN_TIMEOUT, SERVE},
};

/// Returns the result of one run, or why the candidate has failed. The outer error means that this
/// machine cannot emulate the path, so that further runs are useless.
pub(super) fn run(program: &FilePath, path: Path, job: &Job) -> Result<Result<Outcome>> {
    let deadline = Instant::now() + RUN_TIMEOUT + job.duration;
    match path.link {
        Link::Switch { port, mtu_bytes } => run_on_switch(
            program,
            &Switch::new(port)?.with_mtu(mtu_bytes),
            job,
            deadline,
        ),
        Link::Line(line) => run_on_line(program, &line, job, deadline),
    }
}

fn run_on_switch(
    program: &FilePath,
    switch: &Switch,
    job: &Job,
    deadline: Instant,
) -> Result<Result<Outcome>> {
    let mut server = Host::start(command(program, SERVE, job), || switch.plug_in(SERVER_IP))?;
    if let Err(error) = await_server(&mut server.process, deadline) {
        return Ok(Err(error));
    }

    let mut client = Host::start(command(program, CLIENT, job), || switch.plug_in(CLIENT_IP))?;
    Ok(client.process.outcome(deadline))
}

fn run_on_line(
    program: &FilePath,
    path: &Line,
    job: &Job,
    deadline: Instant,
) -> Result<Result<Outcome>> {
    let mut server = Host::start(command(program, SERVE, job), || {
        line::create_device(SERVER_IP)
    })?;
    if let Err(error) = await_server(&mut server.process, deadline) {
        return Ok(Err(error));
    }

    let mut client = Host::start(command(program, CLIENT, job), || {
        line::create_device(CLIENT_IP)
    })?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let carrier = scope.spawn(|| line::carry(path, &server.device, &client.device, &stop));
        let outcome = client.process.outcome(deadline);
        stop.store(true, Relaxed);
        carrier.join().map_err(|_| "the line panicked")??;
        Ok(outcome)
    })
}

fn command(program: &FilePath, role: &str, job: &Job) -> Command {
    let mut command = Command::new(program);
    command.args(["paths", role]).args(job.arguments());
    command
}

fn await_server(server: &mut Process, deadline: Instant) -> Result<()> {
    let why = match server.first_line(deadline) {
        Ok(line) if line == "ready" => return Ok(()),
        Ok(line) => line,
        Err(error) => error.to_string(),
    };
    Err(format!("the server did not start: {why}").into())
}
