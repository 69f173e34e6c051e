//! What the processes of a run do. The replicas run the event loop of the example, and the client
//! measures.

use std::{
    io,
    num::NonZero,
    process, thread,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use nodosum_raft::{Caller, Client, Network, Replica, ReplicaId, Settings};

use super::{
    plan::{COMMIT_RATE, CPU_TIME, Candidate, DROPPED, Job, LATENCY, PACKETS, REPLICAS},
    usage::Usage,
    with_nodosum, with_tls,
};
use crate::{Result, outcome::Outcome, threads::join};

const ENTRIES_PER_SNAPSHOT: NonZero<u64> = NonZero::new(10_000).expect("it is not zero");
const WARM_UP: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 64;

/// The word after the job is the number of the replica.
pub(super) fn replica_main(words: &[String]) -> Result<()> {
    let (job, rest) = Job::parse(words)?;
    let id = rest.first().ok_or("a replica needs a number")?.parse()?;
    match job.candidate {
        Candidate::Nodosum => {
            let (_node, network) = with_nodosum::listen(&job.dir, id)?;
            serve(id, network)
        }
        Candidate::Tls => serve(id, with_tls::listen(&job.dir, id)?),
    }
}

/// Serves until the parent process closes standard input.
fn serve(id: ReplicaId, network: impl Network) -> Result<()> {
    let settings = Settings {
        id,
        replicas: REPLICAS,
        dir: None,
        entries_per_snapshot: ENTRIES_PER_SNAPSHOT,
    };
    let replica = Replica::new(&settings, network)?;

    thread::spawn(|| {
        // An error also means that the parent is gone.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(0);
    });
    println!("ready {}", process::id());
    replica.run()
}

/// The words after the job are the process IDs of the replicas.
pub(super) fn client_main(words: &[String]) -> Result<()> {
    let (job, replica_pids) = Job::parse(words)?;
    let mut pids = replica_pids.to_vec();
    pids.push(process::id().to_string());

    let outcome = match job.candidate {
        Candidate::Nodosum => {
            let replicas = with_nodosum::connect(&job.dir)?;
            measure(&job, &pids, || Ok(replicas.clone()))
        }
        Candidate::Tls => measure(&job, &pids, || with_tls::Connection::new(&job.dir)),
    }?;
    outcome.print();
    Ok(())
}

fn measure<C: Caller + Send + 'static>(
    job: &Job,
    pids: &[String],
    new_caller: impl Fn() -> Result<C>,
) -> Result<Outcome> {
    // The first write waits for the election, and finds the leader.
    let mut clients = Vec::new();
    for _ in 0..job.clients {
        let mut client = Client::new(new_caller()?, REPLICAS);
        client.put("first", "")?;
        clients.push(client);
    }

    let mut observer = Client::new(new_caller()?, REPLICAS);
    let dropped_before = dropped_total(&mut observer)?;

    let begin_at = Instant::now() + WARM_UP;
    let end_at = begin_at + job.duration;
    let mut threads = Vec::new();
    for (number, client) in clients.into_iter().enumerate() {
        let key = format!("client{number}");
        threads.push(thread::spawn(move || write(client, &key, begin_at, end_at)));
    }

    thread::sleep(begin_at.saturating_duration_since(Instant::now()));
    let before = Usage::of(pids)?;
    thread::sleep(end_at.saturating_duration_since(Instant::now()));
    let after = Usage::of(pids)?;

    let mut nanoseconds = Histogram::<u64>::new(3)?;
    for thread in threads {
        nanoseconds.add(join(thread)?)?;
    }
    if nanoseconds.is_empty() {
        return Err("nothing was committed".into());
    }

    let commits = nanoseconds.len() as f64;
    let latency = Duration::from_nanos(nanoseconds.value_at_quantile(0.5));
    let packets = after.packets - before.packets;
    let cpu_time = after.cpu_time - before.cpu_time;
    let dropped = dropped_total(&mut observer)? - dropped_before;
    Ok(Outcome::default()
        .with(DROPPED.key, dropped as f64)
        .with(COMMIT_RATE.key, commits / job.duration.as_secs_f64())
        .with(LATENCY.key, latency.as_secs_f64() * 1e6)
        .with(PACKETS.key, packets as f64 / commits)
        .with(CPU_TIME.key, cpu_time.as_secs_f64() * 1e6 / commits))
}

fn dropped_total(client: &mut Client<impl Caller>) -> Result<u64> {
    (1..=REPLICAS)
        .map(|id| Ok(client.status(id)?.dropped_total))
        .sum()
}

/// Writes in a closed loop. Returns the nanoseconds of the writes that were committed between the
/// two instants.
fn write(
    mut client: Client<impl Caller>,
    key: &str,
    begin_at: Instant,
    end_at: Instant,
) -> Result<Histogram<u64>> {
    let value = "v".repeat(VALUE_BYTES);
    let mut nanoseconds = Histogram::new(3)?;
    loop {
        let sent_at = Instant::now();
        client.put(key, &value)?;

        let now = Instant::now();
        if now >= end_at {
            return Ok(nanoseconds);
        }
        if now >= begin_at {
            nanoseconds.record((now - sent_at).as_nanos().try_into()?)?;
        }
    }
}
