//! What the two processes of a run do. The client measures. Streams and messages flow from the server to the client.

use std::{
    io,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{
    byte_streams,
    plan::{
        Candidate, EARLIER_REQUESTS, Job, LARGE_REQUEST_BYTES, LARGE_REQUEST_TIME,
        LONE_REQUEST_TIME, MESSAGE_RATE, Metric, SHARE, SMALL_REQUEST_BYTES, SMALL_REQUEST_TIME,
        STREAM_RATE, WARM_UP, Workload,
    },
    with_nodosum, with_quinn, with_tcp,
};
use crate::{blocking::joined, measure::Outcome, report::median};

/// The pause between small requests. With it, they add no load of their own.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);

/// Waits for the next piece of an endless flow of data, and returns the size of its payload.
pub(super) type Flow = Box<dyn FnMut() -> io::Result<usize> + Send>;

/// A candidate that is connected to its server.
pub(super) trait Client {
    /// Sends a request, and waits for its reply of one byte.
    fn request(&mut self, payload: &[u8]) -> io::Result<()>;
    fn start_stream(&mut self) -> io::Result<Flow>;
    fn start_messages(&mut self) -> io::Result<Flow>;
}

/// Serves until the parent process closes standard input.
pub(super) fn serve(job: &Job) -> io::Result<()> {
    // The workload `shared` needs TCP beside every candidate.
    with_tcp::serve()?;
    match job.candidate {
        Candidate::Nodosum => with_nodosum::serve(&job.dir)?,
        Candidate::Quinn => with_quinn::serve(&job.dir)?,
        Candidate::Tcp => {}
    }

    println!("ready");
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

fn connect(candidate: Candidate, job: &Job) -> io::Result<Box<dyn Client>> {
    let mut client = match candidate {
        Candidate::Nodosum => with_nodosum::connect(&job.dir)?,
        Candidate::Tcp => byte_streams::client(Box::new(with_tcp::open))?,
        Candidate::Quinn => byte_streams::client(with_quinn::connect(&job.dir)?)?,
    };
    // After one round trip, both ends have completed the handshake.
    client.request(&[0; SMALL_REQUEST_BYTES])?;
    Ok(client)
}

/// Runs the workload, and prints its results.
pub(super) fn measure(job: &Job) -> io::Result<()> {
    let mut client = connect(job.candidate, job)?;
    for _ in 0..EARLIER_REQUESTS {
        client.request(&[0; SMALL_REQUEST_BYTES])?;
    }

    let mut outcome = Outcome::default();
    let mut report = |metric: Metric, value| outcome.set(metric.key, value);

    match job.workload {
        Workload::Small => {
            let started_at = Instant::now();
            let mut times = Vec::new();
            while started_at.elapsed() < job.duration {
                times.push(time_request(&mut *client, SMALL_REQUEST_BYTES)?);
            }
            let time = median(times).ok_or_else(|| io::Error::other("no request was sent"))?;
            report(LONE_REQUEST_TIME, time * 1e3);
        }
        Workload::Stream => {
            let rate = measure_rate(client.start_stream()?, job.duration);
            thread::sleep(WARM_UP);
            let mut times = Vec::new();
            while !rate.is_finished() {
                times.push(time_request(&mut *client, SMALL_REQUEST_BYTES)?);
                thread::sleep(REQUEST_PAUSE);
            }
            report(STREAM_RATE, joined(rate)?);
            let time = median(times).ok_or_else(|| io::Error::other("no request was sent"))?;
            report(SMALL_REQUEST_TIME, time);
        }
        Workload::Request => {
            let time = time_request(&mut *client, LARGE_REQUEST_BYTES)?;
            report(LARGE_REQUEST_TIME, time);
        }
        Workload::Messages => {
            let rate = measure_rate(client.start_messages()?, job.duration);
            report(MESSAGE_RATE, joined(rate)?);
        }
        Workload::Shared => {
            // TCP needs a handshake for its stream. It goes first, so that both streams start together.
            let tcp_stream = connect(Candidate::Tcp, job)?.start_stream()?;
            let own = measure_rate(client.start_stream()?, job.duration);
            let tcp = measure_rate(tcp_stream, job.duration);
            let own = joined(own)?;
            report(SHARE, 100.0 * own / (own + joined(tcp)?));
        }
    }

    outcome.print();
    // The parent ends both processes. A graceful shutdown would only make it wait.
    std::mem::forget(client);
    Ok(())
}

/// Returns the milliseconds that one request takes.
fn time_request(client: &mut dyn Client, bytes: usize) -> io::Result<f64> {
    let payload = vec![1; bytes];
    let started_at = Instant::now();
    client.request(&payload)?;
    Ok(started_at.elapsed().as_secs_f64() * 1e3)
}

/// Starts a thread that reads `flow`, and returns its Mbit/s after the warm-up.
fn measure_rate(mut flow: Flow, duration: Duration) -> JoinHandle<io::Result<f64>> {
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
        Ok(bytes as f64 * 8.0 / 1e6 / counted_from.elapsed().as_secs_f64())
    })
}
