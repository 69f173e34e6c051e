//! The client's side of each workload. Each connection has a task, and its requests travel on one
//! long-lived stream.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt};
use tokio::{io::AsyncReadExt as _, task::JoinSet, time::timeout};

use crate::{
    Result,
    certificates::NAME,
    loopback::{
        CHUNK_BYTES, Job,
        candidates::UNSUPPORTED,
        frames::{Pipeline, payload},
        measure::{Control, Meter, Tally, Transfer, measure_idle},
        workloads::{TIMEOUT, Work},
    },
    outcome::Outcome,
    threads::{DIALS_AT_ONCE, join},
};

#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) endpoint: Endpoint,
    pub(super) server: SocketAddr,
}

impl Dialer {
    async fn dial(&self) -> io::Result<Connection> {
        let connecting = self
            .endpoint
            .connect(self.server, NAME)
            .map_err(io::Error::other)?;
        Ok(connecting.await?)
    }
}

/// Blocks its thread at times, so it must be called by `block_on` of a multi-threaded runtime.
pub(super) async fn run(job: &Job, control: &mut Control, dialer: Dialer) -> Result<Outcome> {
    match job.work() {
        Work::Bulk => bulk(job, control, dialer.dial().await?).await,
        Work::PingPong { .. } | Work::Pipelined { .. } | Work::FanOut { .. } => {
            requests(job, control, &dialer).await
        }
        Work::Idle { connections } => idle(job, control, &dialer, connections).await,
        Work::Handshakes { at_once } => handshakes(job, control, &dialer, at_once).await,
        Work::Callers { .. } | Work::Messages => Err(UNSUPPORTED.into()),
    }
}

/// Opens `count` connections, several at the same time.
async fn dial_all(dialer: &Dialer, count: usize) -> Result<Vec<Connection>> {
    let mut tasks = JoinSet::<Result<_>>::new();
    for first in 0..DIALS_AT_ONCE.min(count) {
        let dialer = dialer.clone();
        tasks.spawn(async move {
            let mut links = Vec::new();
            for _ in (first..count).step_by(DIALS_AT_ONCE) {
                links.push(timeout(TIMEOUT, dialer.dial()).await??);
            }
            Ok(links)
        });
    }

    let mut links = Vec::new();
    while let Some(result) = tasks.join_next().await {
        links.extend(result??);
    }
    Ok(links)
}

async fn bulk(job: &Job, control: &mut Control, link: Connection) -> Result<Outcome> {
    let (mut output, mut input) = link.open_bi().await?;
    let chunk = Bytes::from(payload(CHUNK_BYTES));

    let warm_up_chunks = send_for(job.warm_up(), &mut output, &chunk).await?;
    let begin = control.begin_window()?;
    let counted_chunks = send_for(job.duration, &mut output, &chunk).await?;
    output.finish()?;
    let transfer = Transfer {
        begin,
        warm_up_chunks,
        counted_chunks,
    };

    let confirmed = timeout(TIMEOUT, input.read_u64()).await??;
    let outcome = transfer.finish(control, confirmed)?;
    close(link);
    Ok(outcome)
}

/// Returns the number of chunks.
async fn send_for(duration: Duration, output: &mut SendStream, chunk: &Bytes) -> Result<u64> {
    let started_at = Instant::now();
    let mut chunks = 0;
    while started_at.elapsed() < duration {
        timeout(TIMEOUT, output.write_chunk(chunk.clone())).await??;
        chunks += 1;
    }
    Ok(chunks)
}

async fn requests(job: &Job, control: &Control, dialer: &Dialer) -> Result<Outcome> {
    let work = job.work();
    let links = dial_all(dialer, work.connections()).await?;
    let mut streams = Vec::new();
    for link in &links {
        streams.push(link.open_bi().await?);
    }

    let meter = Meter::new();
    let timer = meter.start(job, control)?;
    let mut lanes = JoinSet::new();
    for (output, input) in streams {
        let tally = Tally::new(links.len());
        lanes.spawn(request_lane(output, input, work, meter.clone(), tally));
    }

    let total = merge_tallies(lanes).await?;
    let window = join(timer)?;
    links.into_iter().for_each(close);
    total.outcome(job, &window)
}

async fn request_lane(
    mut output: SendStream,
    mut input: RecvStream,
    work: Work,
    meter: Meter,
    mut tally: Tally,
) -> Result<Tally> {
    let mut pipeline = Pipeline::new(work);
    while !pipeline.is_done() {
        output.write_all(&pipeline.unsent).await?;
        pipeline.unsent.clear();

        let bytes = input.read(pipeline.room()).await?.unwrap_or(0);
        pipeline.refill(bytes, &meter, &mut tally)?;
    }
    Ok(tally)
}

/// Waits for all lanes. Fails if one of them has failed.
async fn merge_tallies(mut lanes: JoinSet<Result<Tally>>) -> Result<Tally> {
    let mut total = Tally::new(lanes.len());
    while let Some(result) = lanes.join_next().await {
        total.merge(&result??);
    }
    Ok(total)
}

async fn idle(
    job: &Job,
    control: &mut Control,
    dialer: &Dialer,
    connections: usize,
) -> Result<Outcome> {
    // The first connection allocates memory that all connections share, which must not count.
    let first = dialer.dial().await?;
    let before = control.snapshot()?;

    let links = dial_all(dialer, connections).await?;
    let outcome = measure_idle(job, control, &before, connections)?;

    close(first);
    links.into_iter().for_each(close);
    Ok(outcome)
}

async fn handshakes(
    job: &Job,
    control: &Control,
    dialer: &Dialer,
    at_once: usize,
) -> Result<Outcome> {
    let work = job.work();
    let meter = Meter::new();
    let timer = meter.start(job, control)?;

    let mut lanes = JoinSet::new();
    for _ in 0..at_once {
        let dialer = dialer.clone();
        let meter = meter.clone();
        lanes.spawn(async move {
            let mut tally = Tally::new(at_once);
            while !meter.is_over() {
                let started_at = Instant::now();
                timeout(TIMEOUT, visit(&dialer, work)).await??;
                tally.add_reply(&meter, started_at.elapsed());
            }
            Ok(tally)
        });
    }

    let total = merge_tallies(lanes).await?;
    total.outcome(job, &join(timer)?)
}

/// Connects, sends one request and closes.
async fn visit(dialer: &Dialer, work: Work) -> io::Result<()> {
    let link = dialer.dial().await?;
    let (mut output, mut input) = link.open_bi().await?;
    let mut pipeline = Pipeline::new(work);
    output.write_all(&pipeline.unsent).await?;

    while !pipeline.is_done() {
        let bytes = input.read(pipeline.room()).await?.unwrap_or(0);
        pipeline.drain(bytes)?;
    }
    close(link);
    Ok(())
}

fn close(link: Connection) {
    link.close(VarInt::from_u32(0), b"");
}
