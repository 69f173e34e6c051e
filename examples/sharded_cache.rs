//! A cache that is spread over all nodes. Two nodes keep each value, so one of them may die. They
//! are in different zones if you set `ZONE`. A node that is stopped hands its values over first.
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
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use nodosum::{App, Identity, Node, NodeId, NotReady, Ready, Secret};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

/// The number of nodes that keep each value.
const REPLICAS: usize = 2;

/// Only the nodes with this tag own keys, so other programs can join the cluster.
const STORE_TAG: &str = "cache";

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Cached {
    value: String,
    expires_at: Instant,
}

#[derive(Clone, Default)]
struct Store(Arc<Mutex<BTreeMap<String, Cached>>>);

impl Store {
    fn values(&self) -> MutexGuard<'_, BTreeMap<String, Cached>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers `KEY`, which returns a value, or `KEY=MILLISECONDS=VALUE`, which stores one.
    fn answer(&self, request: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
        let request = str::from_utf8(request)?;
        let mut values = self.values();
        let Some((key, rest)) = request.split_once('=') else {
            let cached = values
                .get(request)
                .filter(|it| it.expires_at > Instant::now());
            return Ok(cached.ok_or("not here")?.value.clone().into_bytes());
        };

        let (millis, value) = rest.split_once('=').ok_or("no lifetime")?;
        let expires_at = Instant::now() + Duration::from_millis(millis.parse()?);
        // A value that is handed over must not replace a newer one.
        if values.get(key).is_none_or(|it| it.expires_at < expires_at) {
            let value = value.to_owned();
            values.insert(key.to_owned(), Cached { value, expires_at });
        }
        Ok(Vec::new())
    }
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
        .seeds(args)
        .tag("zone", env::var("ZONE").unwrap_or_default())
        .tag(STORE_TAG, "");

    let cache = builder.register("cache")?;
    let store = Store::default();
    let served = store.clone();
    cache.on_request(4, move |request| {
        served
            .answer(&request.payload)
            .map_err(|error| error.to_string())
    })?;

    let node = builder.start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let client = node.clone();
    let requests = cache.clone();
    thread::spawn(move || {
        // A node that has not joined yet takes itself for the owner of every key.
        while let Err(error @ NotReady::Timeout { .. }) =
            client.wait_ready(Ready::InContact, TIMEOUT)
        {
            eprintln!("{error}");
        }
        for line in io::stdin().lines().map_while(Result::ok) {
            match line.split_once('=') {
                Some((key, value)) => {
                    let copies = put(&client, &requests, key, value, max_age);
                    println!("{key}: {copies} copies");
                }
                None => get(&client, &requests, &line),
            }
        }
    });

    signals.forever().next();
    let outcome = hand_over(&node, &cache, &store);
    node.shutdown(TIMEOUT);
    outcome
}

fn owners(node: &Node, key: &str) -> Vec<NodeId> {
    node.owners_across("zone", key, REPLICAS, |it| it.tags.contains_key(STORE_TAG))
}

/// Gives up all keys, and sends their values to the new owners. This must come before the shutdown,
/// which does not wait for calls that begin later.
fn hand_over(node: &Node, cache: &App, store: &Store) -> Result<(), Box<dyn Error>> {
    node.set_tags(BTreeMap::new())?;

    let values = store.values().clone();
    for (key, cached) in values {
        if let Some(lifetime) = cached.expires_at.checked_duration_since(Instant::now()) {
            put(node, cache, &key, &cached.value, lifetime);
        }
    }
    Ok(())
}

/// Stores a value on all nodes that own its key. One of them can be this node itself. Returns the
/// number of copies.
fn put(node: &Node, cache: &App, key: &str, value: &str, lifetime: Duration) -> usize {
    let request = format!("{key}={}={value}", lifetime.as_millis());
    let replies = cache.request_many(&owners(node, key), request, TIMEOUT);
    replies
        .filter_map(|(_, reply)| reply.inspect_err(|error| eprintln!("{key}: {error}")).ok())
        .count()
}

/// Asks the owners of the key, one after the other. An owner that is new does not have the value
/// yet.
fn get(node: &Node, cache: &App, key: &str) {
    match cache.request_any_idempotent(&owners(node, key), key, TIMEOUT) {
        Ok((owner, value)) => println!("{key}={} from {owner}", String::from_utf8_lossy(&value)),
        Err(error) => println!("{key}: not found: {error}"),
    }
}
