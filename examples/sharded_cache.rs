//! A cache that is spread over all nodes. Two nodes keep each value, so one of them may die.
//!
//! An owner that is away during a write keeps its old value, and serves it when it is back. So
//! values expire, after a minute or after `MAX_AGE_SECONDS`, and a read can be out of date for that
//! long. Nothing limits the number of keys.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal. Type
//! `colour=red` in one of them and `colour` in the other:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example sharded_cache -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example sharded_cache -- n2 127.0.0.1:7956 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own threads"
)]

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    io,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use nodosum::{App, Identity, Node, NotReady, Ready, Secret};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

/// The number of nodes that keep each value.
const REPLICAS: usize = 2;

const TIMEOUT: Duration = Duration::from_secs(5);

struct Cached {
    value: String,
    stored_at: Instant,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: sharded_cache NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;
    let max_age = match env::var("MAX_AGE_SECONDS") {
        Ok(seconds) => Duration::from_secs(seconds.parse()?),
        Err(_) => Duration::from_secs(60),
    };

    let builder = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args);

    let cache = builder.register("cache")?;
    let values = Mutex::new(BTreeMap::new());
    // A request is `KEY=VALUE`, which stores a value, or `KEY`, which returns it.
    cache.on_request(4, move |request| {
        let text = String::from_utf8_lossy(&request.payload);
        let mut values = values.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((key, value)) = text.split_once('=') {
            let cached = Cached {
                value: value.to_owned(),
                stored_at: Instant::now(),
            };
            values.insert(key.to_owned(), cached);
            return Ok(Vec::new());
        }
        match values.get(&*text) {
            Some(cached) if cached.stored_at.elapsed() < max_age => {
                Ok(cached.value.clone().into_bytes())
            }
            _ => Err("not here".to_owned()),
        }
    })?;

    let node = builder.start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let client = node.clone();
    thread::spawn(move || {
        // A node that has not joined yet takes itself for the owner of every key.
        while let Err(error @ NotReady::Timeout { .. }) =
            client.wait_ready(Ready::InContact, TIMEOUT)
        {
            eprintln!("{error}");
        }
        for line in io::stdin().lines().map_while(Result::ok) {
            match line.split_once('=') {
                Some((key, _)) => put(&client, &cache, key, &line),
                None => get(&client, &cache, &line),
            }
        }
    });

    signals.forever().next();
    node.shutdown(TIMEOUT);
    Ok(())
}

/// Stores a value on all nodes that own its key. One of them can be this node itself.
fn put(node: &Node, cache: &App, key: &str, line: &str) {
    let mut copies = 0;
    for owner in node.owners(key, REPLICAS, |_| true) {
        match cache.request(&owner, line, TIMEOUT) {
            Ok(_) => copies += 1,
            Err(error) => eprintln!("{key}: {error}"),
        }
    }
    println!("{key}: {copies} copies");
}

/// Asks the owners of the key, one after the other. An owner that is new does not have the value
/// yet.
fn get(node: &Node, cache: &App, key: &str) {
    for owner in node.owners(key, REPLICAS, |_| true) {
        match cache.request(&owner, key, TIMEOUT) {
            Ok(value) => {
                println!("{key}={} from {owner}", String::from_utf8_lossy(&value));
                return;
            }
            Err(error) => eprintln!("{key}: {error}"),
        }
    }
    println!("{key}: not found");
}
