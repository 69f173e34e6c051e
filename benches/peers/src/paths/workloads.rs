//! What the two processes of a run do. The client measures. Streams and messages flow from the
//! server to the client.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kit::report::median;

use super::{
    byte_streams,
    plan::{
        ANSWER_RATE, Candidate, EARLIER_REQUESTS, FLUSH_RATE, Job, LARGE_REQUEST_BYTES,
        LARGE_REQUEST_TIME, LONE_REQUEST_TIME, MESSAGE_RATE, MIXED_STREAM_RATE, SHARE,
        SMALL_REQUEST_BYTES, STREAM_RATE, SmallThing, WARM_UP, Workload,
    },
    with_nodosum, with_quinn, with_shared_tls, with_tcp, with_tls, with_tonic,
};
use crate::{Result, outcome::Outcome, threads::join};

/// The pause between small requests. With it, they add no load of their own.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);

/// Waits for the next piece of an endless flow of data, and returns the size of its payload.
pub(super) type Flow = Box<dyn FnMut() -> Result<usize> + Send>;

/// Sends a few bytes, and waits until the server has answered or confirmed them.
pub(super) type Call = Box<dyn FnMut() -> Result<()> + Send>;

/// A candidate that is connected to its server.
pub(super) trait Client {
    /// Sends a request, and waits for its reply of one byte.
    fn request(&mut self, payload: &[u8]) -> Result<()>;
    /// Returns a request that another thread can repeat.
    fn caller(&mut self) -> Result<Call>;
    /// Lets this many callers repeat that request at once, and returns the times of all.
    fn time_callers(&mut self, count: u8, duration: Duration) -> Result<Vec<Duration>> {
        let calls = (0..count).map(|_| self.caller()).collect::<Result<_>>()?;
        time_on_threads(calls, duration)
    }
    /// Returns a message and its confirmation, which another thread can repeat.
    fn flusher(&mut self) -> Result<Call>;
    /// Returns the same for a small thing. Without kinds of its own, a candidate would use a
    /// request for each.
    fn small_thing(&mut self, _: SmallThing) -> Result<Call> {
        self.caller()
    }
    fn start_stream(&mut self) -> Result<Flow>;
    fn start_messages(&mut self) -> Result<Flow>;
}

/// Serves until the parent process closes standard input.
pub(super) fn server_main(words: &[String]) -> Result<()> {
    let job = Job::parse(words)?;

    // The workload `shared` needs TCP beside every candidate.
    with_tcp::serve()?;
    match job.candidate {
        Candidate::Nodosum => with_nodosum::serve(&job)?,
        Candidate::Tls => {
            with_tls::serve(&job.dir)?;
            with_shared_tls::serve(&job.dir)?;
        }
        Candidate::Quinn => with_quinn::serve(&job.dir)?,
        Candidate::Tonic => with_tonic::serve(&job.dir)?,
        Candidate::Tcp => {}
    }

    println!("ready");
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

/// Runs the workload, and prints its results.
pub(super) fn client_main(words: &[String]) -> Result<()> {
    let job = Job::parse(words)?;
    // The parent kills both processes. A graceful shutdown would only make it wait.
    let client = Box::leak(connect(job.candidate, &job)?);
    for _ in 0..EARLIER_REQUESTS {
        client.request(&[0; SMALL_REQUEST_BYTES])?;
    }

    let outcome = match job.workload {
        Workload::Small => small_requests(client, &job),
        Workload::Callers(_) | Workload::CallersOnOne => callers(client, 4, &job),
        Workload::ManyCallers => callers(client, 16, &job),
        Workload::Flush => flushes(client, &job),
        Workload::Stream => stream(client, &job),
        Workload::Mixed => stream_and_small_things(client, &job),
        Workload::Request => large_request(client),
        Workload::Messages => messages(client, &job),
        Workload::Shared => stream_beside_tcp(client, &job),
    }?;
    outcome.print();
    Ok(())
}

fn connect(candidate: Candidate, job: &Job) -> Result<Box<dyn Client>> {
    let mut client = match candidate {
        Candidate::Nodosum => with_nodosum::connect(job)?,
        Candidate::Tls => byte_streams::client(with_tls::connect(&job.dir)?)?,
        Candidate::Tcp => byte_streams::client(Box::new(with_tcp::open))?,
        Candidate::Quinn => byte_streams::client(with_quinn::connect(&job.dir)?)?,
        Candidate::Tonic => with_tonic::connect(&job.dir)?,
    };
    // After one round trip, both ends have completed the handshake.
    client.request(&[0; SMALL_REQUEST_BYTES])?;
    Ok(client)
}

fn small_requests(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    let times = client.time_callers(1, job.duration)?;
    Ok(Outcome::default().with(LONE_REQUEST_TIME.key, median_seconds(&times)? * 1e6))
}

fn callers(client: &mut dyn Client, count: u8, job: &Job) -> Result<Outcome> {
    let times = match (job.candidate, job.workload) {
        (Candidate::Tls, Workload::CallersOnOne) => {
            time_on_threads(with_shared_tls::callers(&job.dir, count)?, job.duration)?
        }
        _ => client.time_callers(count, job.duration)?,
    };
    Ok(Outcome::default().with(ANSWER_RATE.key, calls_per_second(&times, job)))
}

fn flushes(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    let times = time_on_threads(vec![client.flusher()?], job.duration)?;
    Ok(Outcome::default().with(FLUSH_RATE.key, calls_per_second(&times, job)))
}

fn stream(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    let rate = measure_rate(client.start_stream()?, job.duration);
    Ok(Outcome::default().with(STREAM_RATE.key, join(rate)?))
}

/// Times one kind after the other, beside the same stream. Each has a warm-up, so that it does not
/// profit from what the kind before it has done to the connection.
fn stream_and_small_things(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    let mut flow = client.start_stream()?;
    let streamed_bytes = Arc::new(AtomicUsize::new(0));
    let reader = thread::spawn({
        let streamed_bytes = Arc::clone(&streamed_bytes);
        move || -> Result<()> {
            loop {
                streamed_bytes.fetch_add(flow()?, Relaxed);
            }
        }
    });

    let mut outcome = Outcome::default();
    for thing in SmallThing::ALL {
        let mut call = client.small_thing(thing)?;
        time_calls(&mut call, WARM_UP, REQUEST_PAUSE)?;

        let started_at = Instant::now();
        streamed_bytes.store(0, Relaxed);
        let times = time_calls(&mut call, job.duration, REQUEST_PAUSE)?;
        outcome = outcome.with(thing.metric().key, median_seconds(&times)? * 1e3);
        if thing == SmallThing::Request {
            let rate = mbit_since(started_at, streamed_bytes.load(Relaxed));
            outcome = outcome.with(MIXED_STREAM_RATE.key, rate);
        }
    }

    if reader.is_finished() {
        join(reader)?;
    }
    Ok(outcome)
}

fn large_request(client: &mut dyn Client) -> Result<Outcome> {
    let time = time_request(client, LARGE_REQUEST_BYTES)?;
    Ok(Outcome::default().with(LARGE_REQUEST_TIME.key, time.as_secs_f64() * 1e3))
}

fn messages(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    let rate = measure_rate(client.start_messages()?, job.duration);
    Ok(Outcome::default().with(MESSAGE_RATE.key, join(rate)?))
}

fn stream_beside_tcp(client: &mut dyn Client, job: &Job) -> Result<Outcome> {
    // TCP needs a handshake for its stream. It goes first, so that both streams start together.
    let tcp_stream = connect(Candidate::Tcp, job)?.start_stream()?;
    let own_reader = measure_rate(client.start_stream()?, job.duration);
    let tcp_reader = measure_rate(tcp_stream, job.duration);

    let own = join(own_reader)?;
    let tcp = join(tcp_reader)?;
    Ok(Outcome::default().with(SHARE.key, 100.0 * own / (own + tcp)))
}

fn time_request(client: &mut dyn Client, bytes: usize) -> Result<Duration> {
    let payload = vec![1; bytes];
    let started_at = Instant::now();
    client.request(&payload)?;
    Ok(started_at.elapsed())
}

fn median_seconds(times: &[Duration]) -> Result<f64> {
    let seconds = times.iter().map(Duration::as_secs_f64).collect();
    Ok(median(seconds).ok_or("no request was sent")?)
}

fn calls_per_second(times: &[Duration], job: &Job) -> f64 {
    times.len() as f64 / job.duration.as_secs_f64()
}

/// Repeats `call` with a pause after each, and returns their times.
fn time_calls(call: &mut Call, duration: Duration, pause: Duration) -> Result<Vec<Duration>> {
    let deadline = Instant::now() + duration;
    let mut times = Vec::new();
    loop {
        let started_at = Instant::now();
        if started_at >= deadline {
            return Ok(times);
        }

        call()?;
        times.push(started_at.elapsed());
        thread::sleep(pause);
    }
}

/// Repeats each call on a thread of its own, and returns the times of all.
fn time_on_threads(mut calls: Vec<Call>, duration: Duration) -> Result<Vec<Duration>> {
    // The first call may have to finish a handshake.
    for call in &mut calls {
        call()?;
    }

    let mut threads = Vec::new();
    for mut call in calls {
        threads.push(thread::spawn(move || {
            time_calls(&mut call, duration, Duration::ZERO)
        }));
    }

    let mut times = Vec::new();
    for thread in threads {
        times.extend(join(thread)?);
    }
    Ok(times)
}

/// Starts a thread that reads `flow`, and returns its Mbit/s after the warm-up.
fn measure_rate(mut flow: Flow, duration: Duration) -> JoinHandle<Result<f64>> {
    thread::spawn(move || {
        let started_at = Instant::now();
        while started_at.elapsed() < WARM_UP {
            flow()?;
        }

        let counted_from = Instant::now();
        let mut bytes = 0;
        while counted_from.elapsed() < duration {
            bytes += flow()?;
        }
        Ok(mbit_since(counted_from, bytes))
    })
}

fn mbit_since(started_at: Instant, bytes: usize) -> f64 {
    bytes as f64 * 8.0 / 1e6 / started_at.elapsed().as_secs_f64()
}
