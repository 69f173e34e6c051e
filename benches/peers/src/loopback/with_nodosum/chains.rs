//! Many requests in flight without a thread for each. In a *chain*, each reply triggers the next
//! request, on the thread that has received the reply.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        mpsc::{self, SyncSender},
    },
    time::Instant,
};

use super::Link;
use crate::{
    Result,
    loopback::{
        Job,
        frames::{payload, wrong_reply},
        measure::{Control, Lanes, Meter, Tally},
        workloads::TIMEOUT,
    },
    outcome::Outcome,
};

/// Runs as many chains on each link as the work has requests in flight there.
pub(super) fn measure(job: &Job, control: &Control, links: Vec<Link>) -> Result<Outcome> {
    let work = job.work();
    let count = links.len() * work.depth();
    let mut lanes = Lanes::new(1);

    lanes.spawn(move |meter, tally| {
        let (sender, results) = mpsc::sync_channel(count);
        let chains = Arc::new(Chains {
            links,
            payload: payload(work.payload_bytes()),
            meter: meter.clone(),
            tally: Mutex::new(Tally::new(1)),
            results: sender,
        });

        for chain in 0..count {
            chains.send_request(chain % chains.links.len());
        }
        for _ in 0..count {
            results.recv()??;
        }
        tally.merge(&chains.tally());
        Ok(())
    })?;
    lanes.measure(job, control)
}

struct Chains {
    links: Vec<Link>,
    payload: Vec<u8>,
    meter: Meter,
    tally: Mutex<Tally>,
    /// Each chain sends one result, when it ends.
    results: SyncSender<Result<()>>,
}

impl Chains {
    fn send_request(self: &Arc<Self>, link: usize) {
        let sent_at = Instant::now();
        let chains = Arc::clone(self);
        let Link { client, peer } = &self.links[link];

        let sent =
            client
                .app
                .request_then(peer, &self.payload, TIMEOUT, move |reply| match reply {
                    Ok(reply) => chains.handle_reply(link, &reply, sent_at),
                    Err(error) => chains.end_chain(Err(error.into())),
                });
        if let Err(error) = sent {
            self.end_chain(Err(error.into()));
        }
    }

    fn handle_reply(self: &Arc<Self>, link: usize, reply: &[u8], sent_at: Instant) {
        if reply != self.payload {
            self.end_chain(Err(wrong_reply().into()));
            return;
        }

        self.tally().add_reply(&self.meter, sent_at.elapsed());
        if self.meter.is_over() {
            self.end_chain(Ok(()));
        } else {
            self.send_request(link);
        }
    }

    fn end_chain(&self, result: Result<()>) {
        // Ignores the error: the receiver is gone only if another chain has failed.
        let _ = self.results.send(result);
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().expect("counting does not panic")
    }
}
