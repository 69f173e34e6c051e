//! Runs the workloads through a NATS server, with mutual TLS on each connection.
//!
//! There are three processes: the client, the broker `nats-server`, and the benchmark's server,
//! which subscribes. Both ends speak the text protocol of core NATS directly. They read and write
//! on one thread for each connection, and write everything that is ready together, so no client
//! library adds a hop between threads.

use std::{io, net::SocketAddr, thread};

use super::{
    Job,
    candidates::UNSUPPORTED,
    frames::{payload, wrong_reply},
    measure::{Control, Lanes, count_received, measure_messages},
    workloads::{TIMEOUT, Work},
};
use crate::{
    Result,
    nats::{Connection, SUBJECT, version},
    outcome::Outcome,
};

/// Returns no address, because the client talks only to the broker.
pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let connection = Connection::open(&job.dir, SUBJECT, None)?;
    // Nobody reads the thread's result, because the client reports missing replies and messages.
    thread::spawn(move || serve(connection));
    Ok(Vec::new())
}

/// Echoes requests, and counts the other messages.
fn serve(mut connection: Connection) -> io::Result<()> {
    loop {
        let Some(reply_to) = connection.receive()? else {
            count_received(1);
            continue;
        };
        let payload = std::mem::take(&mut connection.payload);
        connection.publish(&reply_to, &payload)?;
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let outcome = match job.work() {
        Work::Callers { threads } => requests(job, control, threads),
        Work::Messages => messages(job, control),
        _ => Err(UNSUPPORTED.into()),
    }?;

    let version = version().unwrap_or_default();
    Ok(outcome.note(format!(
        "{version}; its CPU time, memory and threads are not counted"
    )))
}

fn requests(job: &Job, control: &Control, threads: usize) -> Result<Outcome> {
    let mut lanes = Lanes::new(threads);
    for number in 0..threads {
        let inbox = format!("inbox.{number}");
        let route = format!("{SUBJECT} {inbox}");
        let request = payload(job.work().payload_bytes());
        let mut connection = Connection::open(&job.dir, &inbox, Some(TIMEOUT))?;
        lanes.spawn(move |meter, tally| {
            meter.repeat(tally, || call(&mut connection, &route, &request))
        })?;
    }

    let outcome = lanes.measure(job, control)?;
    Ok(outcome.note("a connection for each caller"))
}

fn call(connection: &mut Connection, route: &str, request: &[u8]) -> Result<()> {
    connection.publish(route, request)?;
    connection.receive()?;
    if connection.payload != request {
        return Err(wrong_reply().into());
    }
    Ok(())
}

fn messages(job: &Job, control: &mut Control) -> Result<Outcome> {
    let message = payload(job.work().payload_bytes());
    let mut connection = Connection::open(&job.dir, "inbox", Some(TIMEOUT))?;
    measure_messages(job, control, |count| {
        for _ in 0..count {
            connection.publish(SUBJECT, &message)?;
        }
        Ok(connection.flush()?)
    })
}
