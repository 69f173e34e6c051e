//! Leader election. All nodes run the same program and want serial numbers, but only the leader
//! counts. The others forward their requests to it. If it stops, another node goes on.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own
//! terminal, and end or stop (Ctrl-Z) the one that leads:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example leader -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example leader -- n2 127.0.0.1:7956 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example leader -- n3 127.0.0.1:7966 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own threads"
)]

use std::{
    env,
    error::Error,
    fs::File,
    io::{self, Read as _, Seek as _, Write as _},
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use nodosum::{
    CampaignEvent, Identity, Lease, Node, Secret,
    crossbeam_channel::{bounded, select, tick},
};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: leader NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    // This file stands for a database that all nodes can reach.
    let store = env::temp_dir().join("nodosum-example-count");
    let node = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args)
        .voters(["n1", "n2", "n3"])
        .lease_time(Duration::from_secs(2))
        .start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let (sender, stop) = bounded(1);
    thread::spawn(move || sender.send(signals.forever().next()));

    // The leader works: it answers requests as long as it holds the lease.
    let leading: Arc<Mutex<Option<Lease>>> = Arc::default();
    let app = node.register("counter")?;
    app.on_request(1, {
        let leading = Arc::clone(&leading);
        move |request| {
            let leading = leading.lock();
            let Some(lease) = leading.as_ref().filter(|lease| lease.is_held()) else {
                // The caller learns that nothing was counted, so it asks the next leader.
                return request.refuse();
            };
            let number = count(&store, lease.fencing_token()).map_err(|error| error.to_string())?;
            Ok(number.to_string().into_bytes())
        }
    })?;

    // Each node sends its requests to whoever leads, which can be the node itself.
    let leader = node.watch_lease("leader")?;
    let client = node.client("counter")?;
    thread::spawn(move || {
        for _ in tick(Duration::from_millis(300)) {
            match client.request_holder(&leader, "", Duration::from_secs(5)) {
                Ok((_, number)) => println!("{}", String::from_utf8_lossy(&number)),
                Err(error) => eprintln!("no number: {error}"),
            }
        }
    });

    let campaign = node.campaign("leader")?;
    loop {
        select! {
            recv(campaign.receiver()) -> event => match event? {
                CampaignEvent::Gained(lease) => {
                    *leading.lock() = Some(lease);
                    println!("{} leads", node.id());
                }
                // Dropping the lost lease puts this node back into the queue.
                CampaignEvent::Lost(_) => *leading.lock() = None,
                _ => {}
            },
            recv(stop) -> _ => break,
        }
    }

    // Resigns first, so that the next node leads at once.
    drop(campaign);
    *leading.lock() = None;
    node.shutdown(Duration::from_secs(5));
    Ok(())
}

/// Adds one to the number in the store, and returns it.
///
/// A leader can be stopped after `is_held` and before this function. Another one then leads. So the
/// store also keeps the highest fencing token, and refuses leaders with a lower one.
///
/// Unlike a database, it does not sync its file, so numbers can come twice after a power cut. A
/// leader that cannot write the file goes on leading, and each request fails.
fn count(store: &Path, token: u64) -> io::Result<u64> {
    let mut file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(store)?;
    flock(&file, FlockOperation::LockExclusive)?;

    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let mut numbers = text.split_whitespace().map_while(|it| it.parse().ok());
    let highest: u64 = numbers.next().unwrap_or(0);
    let count: u64 = numbers.next().unwrap_or(0) + 1;

    if token < highest {
        return Err(io::Error::other("another node leads now"));
    }
    file.rewind()?;
    writeln!(file, "{token} {count}")?;
    Ok(count)
}
