//! A timetable of jobs. Every node knows it, but only the holder of a job's lease runs that job. If
//! this node dies, another one gets the lease. Jobs run as long as two of the three nodes do.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own
//! terminal, and end one of them:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example timetable -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example timetable -- n2 127.0.0.1:7956 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example timetable -- n3 127.0.0.1:7966 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own threads"
)]

use std::{env, error::Error, thread, time::Duration};

use nodosum::{
    Campaign, CampaignEvent, Identity, Lease, Node, Secret,
    crossbeam_channel::{bounded, select, tick},
};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

/// These jobs run every second.
const JOBS: [&str; 4] = ["bills", "mail", "report", "backup"];

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: timetable NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let node = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args)
        .voters(["n1", "n2", "n3"])
        .lease_time(Duration::from_secs(2))
        .start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let (sender, stop) = bounded(1);
    thread::spawn(move || sender.send(signals.forever().next()));

    let mut jobs = Vec::new();
    for name in JOBS {
        let campaign = node.campaign(name)?;
        jobs.push(Job {
            campaign,
            lease: None,
        });
    }

    let seconds = tick(Duration::from_secs(1));
    loop {
        select! {
            recv(stop) -> _ => break,
            recv(seconds) -> _ => {
                for job in &mut jobs {
                    job.run_if_mine();
                }
            }
        }
    }

    // Gives the leases back first, so that another node gets them at once.
    drop(jobs);
    node.shutdown(Duration::from_secs(5));
    Ok(())
}

struct Job {
    campaign: Campaign,
    lease: Option<Lease>,
}

impl Job {
    /// A lease keeps two nodes from running the job at the same time. It does not record that the
    /// job has run, so a new holder can repeat the last run. A job that must not be repeated notes
    /// each run in its data store, with the fencing token; `leader.rs` shows such a store.
    ///
    /// This job cannot fail. One that always panics would end each node in turn, so catch its
    /// panics, as `run_shards` in `docs/LEASES.md` does.
    fn run_if_mine(&mut self) {
        for event in self.campaign.receiver().try_iter() {
            match event {
                CampaignEvent::Gained(lease) => self.lease = Some(lease),
                // Dropping the lost lease puts this node back into the queue.
                CampaignEvent::Lost(_) => self.lease = None,
                _ => {}
            }
        }

        if let Some(lease) = &self.lease
            && lease.is_held()
        {
            println!("{}", lease.name());
        }
    }
}
