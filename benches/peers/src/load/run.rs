//! One run: how the parent starts a server and a client, and how these two begin.
//!
//! The server prints `ready`, and serves until its standard input closes. The client prints an
//! [`Outcome`].

use std::{
    env, io,
    process::{Command, Stdio},
    sync::mpsc,
    time::Instant,
};

use super::{
    generator,
    plan::{Candidate, Job, MAX_RUN_TIME, Offer},
    with_nats, with_nodosum,
};
use crate::{
    Result, nats,
    outcome::Outcome,
    process::{CLIENT, Process, RUN_TIMEOUT, SERVE},
};

pub(super) fn run(job: &Job, offer: Offer) -> Result<Outcome> {
    let deadline = Instant::now() + RUN_TIMEOUT + MAX_RUN_TIME;
    let _broker = match job.candidate {
        Candidate::Nodosum => None,
        Candidate::Nats => Some(nats::start_broker(&job.dir, deadline)?),
    };

    let mut server = start(&[SERVE], job)?;
    let line = server.first_line(deadline)?;
    if line != "ready" {
        return Err(format!("the server did not start: {line}").into());
    }
    let outcome = start(&[CLIENT, &offer.argument()], job)?.outcome(deadline)?;

    // To the client, a server that has crashed looks like an overloaded one.
    if server.has_exited()? {
        return Err("the server exited during the run".into());
    }
    Ok(outcome)
}

fn start(role: &[&str], job: &Job) -> Result<Process> {
    let mut command = Command::new(env::current_exe()?);
    command
        .arg("load")
        .args(role)
        .args(job.arguments())
        .stdin(Stdio::piped());
    Ok(Process::start(&mut command)?)
}

pub(super) fn server_main(words: &[String]) -> Result<()> {
    let job = Job::parse(words)?;
    match job.candidate {
        Candidate::Nodosum => with_nodosum::start_server(&job)?,
        Candidate::Nats => with_nats::start_server(&job)?,
    }

    println!("ready");
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

pub(super) fn client_main(words: &[String]) -> Result<()> {
    let [offer, words @ ..] = words else {
        return Err("a client wants an offer".into());
    };
    let job = Job::parse(words)?;

    // The channel holds at most one item for each request of the run.
    let (sender, completions) = mpsc::channel();
    let mut caller = match job.candidate {
        Candidate::Nodosum => with_nodosum::connect(&job.dir, sender)?,
        Candidate::Nats => with_nats::connect(&job.dir, sender)?,
    };

    let outcome = match Offer::parse(offer)? {
        Offer::ClosedLoop => generator::measure_capacity(&job, &mut *caller, &completions)?,
        Offer::OpenLoop { load, capacity } => {
            generator::offer_load(&job, load, capacity, &mut *caller, &completions)?
        }
    };
    outcome.print();

    // An orderly shutdown would only add to the time of the run.
    std::mem::forget(caller);
    Ok(())
}
