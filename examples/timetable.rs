//! A timetable of jobs. Every node knows it, but only one node is responsible for each job. If this
//! node dies, another one takes over.
//!
//! Create certificates as in `chat.rs`, also for `n3`. Then run each of these commands in its own
//! terminal, and end one of them:
//!
//! ```sh
//! cargo run --example timetable -- target/chat/n1 127.0.0.1:7946
//! cargo run --example timetable -- target/chat/n2 127.0.0.1:7956 127.0.0.1:7946
//! cargo run --example timetable -- target/chat/n3 127.0.0.1:7966 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own threads"
)]

use std::{error::Error, thread, time::Duration};

use nodosum::{
    Identity, Node,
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
    let mut args = std::env::args().skip(1);
    let (Some(tls_dir), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: timetable TLS-DIR IP:PORT [SEED]...".into());
    };

    let node = Node::builder(Identity::from_dir(tls_dir)?)
        .bind(bind.parse()?)
        .seeds(args)
        .start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let (sender, stop) = bounded(1);
    thread::spawn(move || sender.send(signals.forever().next()));

    let seconds = tick(Duration::from_secs(1));
    loop {
        select! {
            recv(stop) -> _ => break,
            recv(seconds) -> _ => {
                for job in JOBS.iter().filter(|job| is_mine(&node, job)) {
                    println!("{job}");
                }
            }
        }
    }

    node.shutdown(Duration::from_secs(5));
    Ok(())
}

/// Returns true if this node has to do the job now. After a network partition, only the side with more
/// than half of the members does jobs.
///
/// For some seconds after a crash or a partition, a job can run on two nodes, or on none. So a job must do no harm if
/// it runs twice.
fn is_mine(node: &Node, job: &str) -> bool {
    let owners = node.owners(job, 1, |_| true);
    owners.first() == Some(node.id()) && node.majority()
}
