//! Checks that the result of each call is true, while many threads share each application.
//!
//! Several threads on each node make every kind of call, also to their own node, and parallel
//! clients use the admin socket of one more node. Each message and request has a number, and
//! receipts pass between the threads. Meanwhile, the receivers close and register their
//! applications, stop, crash and restart. One node is a guest behind a NAT. Connections are cut,
//! replaced and evicted. At the end of a round, the [books](books) must balance.
//!
//! `NODOSUM_SEED` chooses the faults and the calls of the first round, though not the timing of the
//! threads. Each further round takes the next seed, until `NODOSUM_SOAK_SECONDS` have passed.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]

mod admin;
mod books;
mod callers;
mod process;
mod receivers;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use admin::Clients;
use books::Books;
use kit::{
    processes::Site,
    wait::{TIMEOUT, for_a_while},
};
use nodosum::unversioned::Rng;
use process::{Host, Process};

use crate::soak::setting;

/// With the node of the admin socket, the members are too many for [`MAX_CONNECTIONS`].
const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", GUEST];
const GUEST: &str = "guest";
const MAX_CONNECTIONS: usize = 3;

/// The longest time between two faults.
const MAX_CALM: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Stop,
    Crash,
    /// Nothing passes the path to the node, for a time that may break its connections.
    Cut,
    /// The connections on the path to the node break at once.
    Rebind,
    /// A NAT changes the ports on the paths to all nodes, and drops what comes for the old ones.
    /// The connections of the guest follow, and the others break.
    NewPorts,
    LossAndDelay,
}

const FAULTS: [Fault; 9] = [
    Fault::Stop,
    Fault::Stop,
    Fault::Crash,
    Fault::Crash,
    Fault::Cut,
    Fault::Rebind,
    Fault::Rebind,
    Fault::NewPorts,
    Fault::LossAndDelay,
];

struct Round<'a> {
    hosts: &'a [Host],
    /// The process of each host.
    processes: Vec<Process>,
    books: Arc<Books>,
    rng: Rng,
}

impl Round<'_> {
    fn start(&mut self, index: usize) {
        let process = Process::start(&self.hosts[index], self.hosts, &self.books, &mut self.rng);
        self.processes.insert(index, process);
    }

    fn inflict(&mut self, fault: Fault) {
        let index = self.rng.index(self.hosts.len());
        let path = &self.hosts[index].path;
        eprintln!("{:.3?}: {fault:?} of {}", books::uptime(), NODES[index]);
        match fault {
            Fault::Stop => {
                self.processes.remove(index).stop(&mut self.rng);
                self.start(index);
            }
            Fault::Crash => {
                self.processes.remove(index).crash();
                self.start(index);
            }
            Fault::Cut => {
                path.set_cut(true);
                for_a_while(self.rng.between(Duration::ZERO, 2 * process::IDLE_TIMEOUT));
                path.set_cut(false);
            }
            Fault::Rebind => path.rebind(),
            Fault::NewPorts => {
                for host in self.hosts {
                    host.path.rebind_silently();
                }
            }
            Fault::LossAndDelay => {
                path.set_loss(self.rng.below(4));
                path.set_delay(self.rng.between(Duration::ZERO, Duration::from_millis(5)));
            }
        }
    }

    /// Inflicts each fault at least once, and goes on until the books have something of every kind
    /// to check.
    fn play(&mut self) {
        let deadline = Instant::now() + 3 * TIMEOUT;
        loop {
            let mut faults = FAULTS;
            self.rng.shuffle(&mut faults);
            for fault in faults {
                for_a_while(self.rng.between(Duration::ZERO, MAX_CALM));
                self.inflict(fault);
            }

            let Some(lacking) = self.books.lacking() else {
                return;
            };
            assert!(Instant::now() < deadline, "never happened: {lacking}");
        }
    }
}

fn play_round(seed: u64) {
    eprintln!("NODOSUM_SEED={seed}");
    let mut rng = Rng::new(seed);
    let site = Site::new(crate::PROGRAM, "ledger");
    let hosts = NODES.map(|name| Host::new(&site, name, rng.u64()));
    let books = Arc::new(Books::default());

    let clients = Clients::start(&site, &hosts, &books, &mut rng);
    let mut round = Round {
        hosts: &hosts,
        processes: Vec::new(),
        books: Arc::clone(&books),
        rng,
    };
    for index in 0..hosts.len() {
        round.start(index);
    }
    round.play();

    clients.finish();
    for process in round.processes {
        process.stop(&mut round.rng);
    }
    eprintln!("{}", books.summary());
    books.assert_balanced();
}

#[test]
fn every_result_is_true_while_threads_share_applications_and_receivers_come_and_go() {
    let duration = Duration::from_secs(setting("NODOSUM_SOAK_SECONDS", 0));
    kit::alone_within(duration + 10 * TIMEOUT, || {
        let end = Instant::now() + duration;
        for seed in setting("NODOSUM_SEED", 1).. {
            play_round(seed);
            if Instant::now() >= end {
                break;
            }
        }
    });
}
