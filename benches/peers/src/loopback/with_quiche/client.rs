//! The client opens one connection to each socket of the server.

use std::{
    mem,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use quiche::ConnectionId;

use super::{
    Settings,
    link::{Link, Wakeup},
    wire::Wire,
};
use crate::{
    Result,
    certificates::NAME,
    loopback::{
        CHUNK_BYTES, Job,
        candidates::UNSUPPORTED,
        frames::{Pipeline, payload},
        measure::{Control, Lanes, Transfer, measure_idle},
        workloads::{TIMEOUT, Work},
    },
    outcome::Outcome,
    sockets::udp_socket,
    threads::{in_parallel, spawn_small},
};

pub(crate) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let addrs = control.addrs()?;
    let outcome = match job.work() {
        Work::Bulk => bulk(job, control, addrs[0]),
        Work::PingPong { .. } | Work::FanOut { .. } | Work::Pipelined { .. } => {
            start_requests(job, &addrs)?.measure(job, control)
        }
        Work::Idle { .. } => idle(job, control, &addrs),
        Work::Handshakes { .. } => handshakes(job, control, addrs),
        Work::Callers { .. } | Work::Messages => Err(UNSUPPORTED.into()),
    }?;
    Ok(outcome.note("cipher as BoringSSL chooses, X25519"))
}

fn dial(peer: SocketAddr, settings: &Settings) -> Result<Link> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);

    let socket = udp_socket()?;
    socket.connect(peer)?;
    let local = socket.local_addr()?;
    let id = ConnectionId::from_vec(NEXT_ID.fetch_add(1, Relaxed).to_be_bytes().repeat(2));
    let quic =
        quiche::connect_with_buffer_factory(Some(NAME), &id, local, peer, &mut settings.config())?;
    let mut link = Link::new(quic, Wire::new(socket, true, settings.work)?, local, peer);

    let deadline = Instant::now() + TIMEOUT;
    while !link.quic.is_established() {
        link.flush()?;
        link.receive()?;
        if Instant::now() > deadline {
            return Err("no connection".into());
        }
    }

    // Sends the last packet of the handshake.
    link.flush()?;
    Ok(link)
}

fn dial_all(job: &Job, addrs: &[SocketAddr]) -> Result<Vec<Link>> {
    let settings = Settings::new(job)?;
    in_parallel(addrs.len(), |number| dial(addrs[number], &settings))
}

fn bulk(job: &Job, control: &mut Control, addr: SocketAddr) -> Result<Outcome> {
    let mut link = dial(addr, &Settings::new(job)?)?;
    let chunk = Bytes::from(payload(CHUNK_BYTES));
    let mut transfer = Transfer::send(job, control, || link.queue(chunk.clone()))?;
    link.finish(chunk)?;
    transfer.counted_chunks += 1;

    let mut confirmed = [0; 8];
    if link.read(&mut confirmed)? != confirmed.len() {
        return Err("the server did not confirm the stream".into());
    }
    let outcome = transfer.finish(control, u64::from_be_bytes(confirmed))?;
    link.close()?;
    Ok(outcome)
}

/// Connects to each address, and starts a thread that sends requests on that connection.
pub(crate) fn start_requests(job: &Job, addrs: &[SocketAddr]) -> Result<Lanes> {
    let work = job.work();
    let mut lanes = Lanes::new(addrs.len());
    for mut link in dial_all(job, addrs)? {
        lanes.spawn(move |meter, tally| {
            let mut pipeline = Pipeline::new(work);
            while !pipeline.is_done() {
                link.write(Bytes::from(mem::take(&mut pipeline.unsent)))?;
                let bytes = link.read(pipeline.room())?;
                pipeline.refill(bytes, meter, tally)?;
            }
            Ok(link.close()?)
        })?;
    }
    Ok(lanes)
}

fn idle(job: &Job, control: &mut Control, addrs: &[SocketAddr]) -> Result<Outcome> {
    // The first connection allocates memory that all connections share, which must not count.
    let (first, rest) = addrs.split_at(1);
    let _first = dial_all(job, first)?;
    let before = control.snapshot()?;

    for mut link in dial_all(job, rest)? {
        spawn_small(move || keep_alive(&mut link))?;
    }
    measure_idle(job, control, &before, rest.len())
}

fn keep_alive(link: &mut Link) -> Result<()> {
    loop {
        if link.receive()? == Wakeup::Timeout {
            link.quic.send_ack_eliciting()?;
        }
        link.flush()?;
    }
}

fn handshakes(job: &Job, control: &Control, addrs: Vec<SocketAddr>) -> Result<Outcome> {
    let settings = Arc::new(Settings::new(job)?);
    let mut lanes = Lanes::new(addrs.len());
    for addr in addrs {
        let settings = Arc::clone(&settings);
        lanes.spawn(move |meter, tally| meter.repeat(tally, || visit(addr, &settings)))?;
    }
    lanes.measure(job, control)
}

/// Connects, sends one request and closes.
fn visit(addr: SocketAddr, settings: &Settings) -> Result<()> {
    let mut link = dial(addr, settings)?;
    let mut pipeline = Pipeline::new(settings.work);
    link.write(Bytes::from(mem::take(&mut pipeline.unsent)))?;
    while !pipeline.is_done() {
        let bytes = link.read(pipeline.room())?;
        pipeline.drain(bytes)?;
    }
    Ok(link.close()?)
}
