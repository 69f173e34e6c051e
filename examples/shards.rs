//! Spreads twelve shards of work over the nodes, with one lease for each. Each node campaigns only
//! for the shards that `Node::owners` assigns to it.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`. Then run
//! each of these commands in its own terminal, and end one of them:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example shards -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example shards -- n2 127.0.0.1:7956 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example shards -- n3 127.0.0.1:7966 127.0.0.1:7946
//! ```
//!
//! When a node joins and becomes the owner of a shard, the old owner first finishes its step, and
//! then drops the `Lease`. So keep the steps short. A node also hands over its shards when you tag
//! it `no-shards`, for example for maintenance. After a crash, the new owner waits until the
//! crashed node is declared dead and its lease has expired.
//!
//! - The nodes get equal numbers of shards only on average, because `owners` hashes the names. Of
//!   `shard-0` to `shard-11`, the nodes `n1`, `n2` and `n3` get 2, 5 and 5.
//! - Give the tag `no-shards` to each member that does not run `run_shards`, such as a mere voter.
//!   Otherwise, nobody works on its shards.

#![allow(clippy::print_stdout, reason = "it talks to a person")]

use std::{
    env,
    error::Error,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use nodosum::{
    Identity, Lease, LeaseError, MemberInfo, Node, Secret,
    crossbeam_channel::RecvTimeoutError::Disconnected,
};
use signal_hook::consts::{SIGINT, SIGTERM};

const TIMEOUT: Duration = Duration::from_secs(20);

fn main() -> Result<(), Box<dyn Error>> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }

    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: shards NAME IP:PORT [SEED]...".into());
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

    let shards: Vec<_> = (0..12).map(|number| format!("shard-{number}")).collect();
    run_shards(&node, &shards, &stop, |lease| {
        println!("working on {}", lease.name());
        thread::sleep(Duration::from_secs(1));
    })?;
    Ok(())
}

/// Runs one thread for each shard until `stop` is set, and then shuts the node down. Each thread
/// first finishes its current *step*, one call of `work_a_little`, and drops its lease. So the
/// other nodes take over at once.
///
/// **A step that panics must leave its data sound,** and poison no mutex that other shards need.
/// Its shard stays on the node, which retries every second. So if a step finds its host broken, let
/// it set `stop` to hand all shards over. Errors such as `NoVoters` or `Stopped` end the function.
pub(crate) fn run_shards(
    node: &Node,
    shards: &[String],
    stop: &AtomicBool,
    work_a_little: impl Fn(&Lease) + Sync,
) -> Result<(), LeaseError> {
    let outcome = thread::scope(|scope| {
        let mut threads = Vec::new();
        for shard in shards {
            threads.push(scope.spawn(|| {
                supervise(shard, || run_shard(node, shard, stop, &work_a_little))
                    .inspect_err(|_| stop.store(true, Relaxed))
            }));
        }
        threads
            .into_iter()
            .try_for_each(|it| it.join().expect("panics are caught"))
    });
    node.shutdown(TIMEOUT);
    outcome
}

/// Works on one shard whenever this node owns it, until `stop` is set.
fn run_shard(
    node: &Node,
    shard: &str,
    stop: &AtomicBool,
    work_a_little: impl Fn(&Lease),
) -> Result<(), LeaseError> {
    const POLL_INTERVAL: Duration = Duration::from_millis(200);
    let is_worker = |member: &MemberInfo| !member.tags.contains_key("no-shards");
    let is_mine = || !stop.load(Relaxed) && node.owners(shard, 1, is_worker).contains(node.id());
    let members = node.watch_members();
    while !stop.load(Relaxed) {
        if is_mine() {
            let campaign = node.campaign(shard)?;
            while is_mine() {
                let lease = match campaign.wait(POLL_INTERVAL) {
                    Ok(lease) => lease,
                    Err(LeaseError::Taken(_) | LeaseError::NoMajority(_)) => continue,
                    Err(error) => return Err(error),
                };
                while lease.is_held() && is_mine() {
                    work_a_little(&lease);
                }
            }
        }
        if members.recv_timeout(POLL_INTERVAL) == Err(Disconnected) {
            return Err(LeaseError::Stopped);
        }
    }
    Ok(())
}

/// Retries after failures that would move on with the shard, and stop each node in turn.
fn supervise(shard: &str, run: impl Fn() -> Result<(), LeaseError>) -> Result<(), LeaseError> {
    loop {
        match panic::catch_unwind(AssertUnwindSafe(&run)) {
            Ok(Err(error @ LeaseError::InvalidName)) => log::error!("{shard}: {error}"),
            Ok(outcome) => return outcome,
            Err(_) => log::error!("{shard}: a step has panicked"),
        }
        thread::sleep(Duration::from_secs(1));
    }
}
