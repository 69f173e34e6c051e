//! A handshake of nodosum is the whole life of a node: it starts, joins, sends one request and
//! shuts down. The shutdown happens on another thread, and the measured time does not include it.
//!
//! There are many servers, each in a cluster of its own, and new nodes join them in turn. With a
//! single server, a new node would also connect to earlier nodes, which are about to leave.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::Duration,
};

use nodosum::{Identity, Node};

use super::Launcher;
use crate::{
    Result,
    loopback::{
        Job, Side,
        frames::payload,
        measure::{Control, Lanes},
        workloads::SMALL_BYTES,
    },
    outcome::Outcome,
    threads::in_parallel,
};

/// There are so many servers that each node has left before its server gets the next node.
pub(super) const SERVERS: usize = 256;

/// The maximum number of nodes in the queue for shutdown. If the queue is full, the threads that
/// start new nodes wait.
const MAX_LEAVING: usize = SERVERS / 2;

/// The number of threads that shut nodes down. A shutdown takes a tenth of a second, but little CPU
/// time. With this number of threads, the shutdowns keep up with the new nodes.
const REAPERS: usize = SERVERS / 4;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// How many certificates are created in advance for each second of a run. No run makes so many
/// handshakes per second.
const NODES_PER_SECOND: f64 = 1_000.0;

pub(super) fn measure(
    job: &Job,
    control: &Control,
    launcher: Launcher,
    servers: Vec<SocketAddr>,
    at_once: usize,
) -> Result<Outcome> {
    let visits = Arc::new(Visits {
        launcher,
        servers,
        started: AtomicUsize::new(0),
        leaving: start_reapers(),
        request: payload(SMALL_BYTES),
    });

    let mut lanes = Lanes::new(at_once);
    for identities in issue_identities(job, &visits.launcher, at_once)? {
        let visits = Arc::clone(&visits);
        let mut identities = identities.into_iter();
        lanes.spawn(move |meter, tally| {
            meter.repeat(tally, || {
                visits.visit(
                    identities
                        .next()
                        .ok_or("more handshakes than certificates")?,
                )
            })
        })?;
    }

    let outcome = lanes.measure(job, control)?;
    Ok(outcome.note("a whole node for each: it starts, joins, asks once, leaves"))
}

/// What all lanes share.
struct Visits {
    launcher: Launcher,
    servers: Vec<SocketAddr>,
    started: AtomicUsize,
    leaving: SyncSender<Node>,
    request: Vec<u8>,
}

impl Visits {
    fn visit(&self, identity: Identity) -> Result<()> {
        let server = self.started.fetch_add(1, Relaxed) % self.servers.len();
        let client = self
            .launcher
            .start_as(identity, Some(self.servers[server]))?;
        let link = client.link_to_server(server)?;

        link.client.await_peer()?;
        link.request(&self.request)?;
        Ok(self.leaving.send(link.client.node)?)
    }
}

/// Creates the certificates for each lane before the measurement begins.
fn issue_identities(job: &Job, launcher: &Launcher, lanes: usize) -> Result<Vec<Vec<Identity>>> {
    let seconds = (job.warm_up() + job.duration).as_secs_f64();
    let per_lane = (seconds * NODES_PER_SECOND) as usize / lanes;
    in_parallel(lanes, |lane| {
        (0..per_lane)
            .map(|number| launcher.identity(Side::Client, lane * per_lane + number))
            .collect()
    })
}

/// Starts the threads that shut down the nodes from the returned channel. They exit when the
/// channel closes.
fn start_reapers() -> SyncSender<Node> {
    let (sender, receiver) = mpsc::sync_channel(MAX_LEAVING);
    let receiver = Arc::new(Mutex::new(receiver));
    for _ in 0..REAPERS {
        let receiver = Arc::clone(&receiver);
        thread::spawn(move || {
            while let Some(node) = next_leaving(&receiver) {
                node.shutdown(SHUTDOWN_TIMEOUT);
            }
        });
    }
    sender
}

/// Releases the lock before it returns, so that shutdowns overlap.
fn next_leaving(receiver: &Mutex<Receiver<Node>>) -> Option<Node> {
    receiver.lock().ok()?.recv().ok()
}
