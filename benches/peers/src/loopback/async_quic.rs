//! Runs the workloads on any async QUIC library. Each connection has a task, and its requests travel on one long-lived
//! stream.

use std::{
    future::Future,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    task::JoinSet,
    time::timeout,
};

use super::{
    CHUNK_BYTES, Job,
    candidates::UNSUPPORTED,
    frames::{FrameBuffer, Pipeline, payload},
    measure::{Control, Meter, Tally, Transfer, measure_idle},
    workloads::{TIMEOUT, Work},
};
use crate::{
    Result,
    outcome::Outcome,
    threads::{DIALS_AT_ONCE, join},
};

/// The sending half of a stream.
pub(super) trait Outgoing: AsyncWrite + Unpin + Send + 'static {
    /// Sends bytes without copying them.
    fn send_chunk(&mut self, chunk: Bytes) -> impl Future<Output = io::Result<()>> + Send;
    fn end(&mut self) -> io::Result<()>;
}

/// The receiving half of a stream.
pub(super) trait Incoming: AsyncRead + Unpin + Send + 'static {
    /// Receives the next bytes without copying them, and returns their number. Returns `None` at the end.
    fn skip_chunk(&mut self) -> impl Future<Output = io::Result<Option<usize>>> + Send;
}

/// A connection, seen from the client.
pub(super) trait Link: Send + Sync + 'static {
    type Out: Outgoing;
    type In: Incoming;

    fn open(&mut self) -> impl Future<Output = io::Result<(Self::Out, Self::In)>> + Send;
    fn close(self);
}

pub(super) trait Dialer: Send + Sync + 'static {
    type Link: Link;

    fn dial(&self) -> impl Future<Output = io::Result<Self::Link>> + Send;
}

/// Serves one stream of a client.
pub(super) async fn serve_stream(
    work: Work,
    output: impl Outgoing,
    input: impl Incoming,
) -> io::Result<()> {
    match work {
        Work::Bulk => count_bytes(output, input).await,
        _ => echo(output, input).await,
    }
}

/// Reads until the end, then sends back the number of bytes.
async fn count_bytes(mut output: impl Outgoing, mut input: impl Incoming) -> io::Result<()> {
    let mut total = 0_u64;
    while let Some(bytes) = input.skip_chunk().await? {
        total += bytes as u64;
    }
    output.write_all(&total.to_be_bytes()).await?;
    output.end()
}

async fn echo(mut output: impl Outgoing, mut input: impl Incoming) -> io::Result<()> {
    let mut requests = FrameBuffer::new();
    while let bytes @ 1.. = input.read(requests.room()).await? {
        output.write_all(requests.take_frames(bytes)).await?;
        output.flush().await?;
    }
    output.end()
}

/// Blocks its thread at times, so it must be called by `block_on` of a multi-threaded runtime.
pub(super) async fn run_client(
    job: &Job,
    control: &mut Control,
    dialer: impl Dialer,
) -> Result<Outcome> {
    let dialer = Arc::new(dialer);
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
async fn dial_all<D: Dialer>(dialer: &Arc<D>, count: usize) -> Result<Vec<D::Link>> {
    let mut tasks = JoinSet::<Result<_>>::new();
    for first in 0..DIALS_AT_ONCE.min(count) {
        let dialer = Arc::clone(dialer);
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

async fn bulk(job: &Job, control: &mut Control, mut link: impl Link) -> Result<Outcome> {
    let (mut output, mut input) = link.open().await?;
    let chunk = Bytes::from(payload(CHUNK_BYTES));

    let warm_up_chunks = send_for(job.warm_up(), &mut output, &chunk).await?;
    let begin = control.begin_window()?;
    let counted_chunks = send_for(job.duration, &mut output, &chunk).await?;
    output.end()?;
    let transfer = Transfer {
        begin,
        warm_up_chunks,
        counted_chunks,
    };

    let confirmed = timeout(TIMEOUT, input.read_u64()).await??;
    let outcome = transfer.finish(control, confirmed)?;
    link.close();
    Ok(outcome)
}

/// Returns the number of chunks.
async fn send_for(duration: Duration, output: &mut impl Outgoing, chunk: &Bytes) -> Result<u64> {
    let started_at = Instant::now();
    let mut chunks = 0;
    while started_at.elapsed() < duration {
        timeout(TIMEOUT, output.send_chunk(chunk.clone())).await??;
        chunks += 1;
    }
    Ok(chunks)
}

async fn requests(job: &Job, control: &Control, dialer: &Arc<impl Dialer>) -> Result<Outcome> {
    let work = job.work();
    let mut links = dial_all(dialer, work.connections()).await?;
    let mut streams = Vec::new();
    for link in &mut links {
        streams.push(link.open().await?);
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
    links.into_iter().for_each(Link::close);
    total.outcome(job, &window)
}

async fn request_lane(
    mut output: impl Outgoing,
    mut input: impl Incoming,
    work: Work,
    meter: Meter,
    mut tally: Tally,
) -> Result<Tally> {
    let mut pipeline = Pipeline::new(work);
    while !pipeline.is_done() {
        output.write_all(&pipeline.unsent).await?;
        output.flush().await?;
        pipeline.unsent.clear();

        let bytes = input.read(pipeline.room()).await?;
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
    dialer: &Arc<impl Dialer>,
    connections: usize,
) -> Result<Outcome> {
    // The first connection allocates memory that all connections share, which must not count.
    let first = dialer.dial().await?;
    let before = control.snapshot()?;

    let links = dial_all(dialer, connections).await?;
    let outcome = measure_idle(job, control, &before, connections)?;

    first.close();
    links.into_iter().for_each(Link::close);
    Ok(outcome)
}

async fn handshakes(
    job: &Job,
    control: &Control,
    dialer: &Arc<impl Dialer>,
    at_once: usize,
) -> Result<Outcome> {
    let work = job.work();
    let meter = Meter::new();
    let timer = meter.start(job, control)?;

    let mut lanes = JoinSet::new();
    for _ in 0..at_once {
        let dialer = Arc::clone(dialer);
        let meter = meter.clone();
        lanes.spawn(async move {
            let mut tally = Tally::new(at_once);
            while !meter.is_over() {
                let started_at = Instant::now();
                timeout(TIMEOUT, visit(&*dialer, work)).await??;
                tally.add_reply(&meter, started_at.elapsed());
            }
            Ok(tally)
        });
    }

    let total = merge_tallies(lanes).await?;
    total.outcome(job, &join(timer)?)
}

/// Connects, sends one request and closes.
async fn visit(dialer: &impl Dialer, work: Work) -> io::Result<()> {
    let mut link = dialer.dial().await?;
    let (mut output, mut input) = link.open().await?;
    let mut pipeline = Pipeline::new(work);
    output.write_all(&pipeline.unsent).await?;
    output.flush().await?;

    while !pipeline.is_done() {
        let bytes = input.read(pipeline.room()).await?;
        pipeline.drain(bytes)?;
    }
    link.close();
    Ok(())
}
