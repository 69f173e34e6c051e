//! Runs a replica of the store, or one command of a client. Start each replica in a terminal of its
//! own:
//!
//! ```sh
//! cargo run -- secret create --cluster demo > target/secret
//! export NODOSUM_SECRET=$(cat target/secret) REPLICAS=127.0.0.1:7946,127.0.0.1:7956,127.0.0.1:7966
//! cd examples/raft
//! cargo run -- serve 1 target/replica1    # and likewise 2 and 3
//! cargo run -- put colour green
//! cargo run -- get colour
//! ```

use std::{
    env,
    net::SocketAddr,
    num::NonZero,
    process::{self, ExitCode},
    time::Duration,
};

use nodosum::{Builder, Identity, Node, NodeId, Secret};
use nodosum_raft::{
    Client, Replica, ReplicaId, Result, Settings,
    on_nodosum::{APP, NodosumNetwork, Replicas, replica_names},
};

const USAGE: &str = "\
usage: nodosum-raft serve ID DIR | put KEY VALUE | get KEY

environment variables:
  NODOSUM_SECRET        the secret of the cluster
  REPLICAS              IP:PORT of replica 1, 2 and so on, separated by commas
  ENTRIES_PER_SNAPSHOT  how often a replica compacts its log (default: 10000)";

const DEFAULT_ENTRIES_PER_SNAPSHOT: NonZero<u64> = NonZero::new(10_000).expect("it is not zero");
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn,nodosum_raft=info"));
    let words: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    let result = match words[..] {
        ["serve", id, dir] => serve(id, dir),
        ["put", key, value] => as_client(|client| client.put(key, value)),
        ["get", key] => as_client(|client| {
            println!("{}", client.get(key)?.ok_or("there is no such key")?);
            Ok(())
        }),
        _ => Err(USAGE.into()),
    };
    if let Err(error) = result {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn serve(id: &str, dir: &str) -> Result<()> {
    let addrs = replica_addrs()?;
    let count = addrs.len() as u64;
    let id: ReplicaId = match id.parse() {
        Ok(id) if (1..=count).contains(&id) => id,
        _ => return Err(format!("ID must be a number from 1 to {count}").into()),
    };
    let settings = Settings {
        id,
        replicas: count,
        dir: Some(dir.into()),
        entries_per_snapshot: match env::var("ENTRIES_PER_SNAPSHOT") {
            Ok(number) => number.parse()?,
            Err(_) => DEFAULT_ENTRIES_PER_SNAPSHOT,
        },
    };

    let index = id as usize - 1;
    let builder = builder(&replica_names(count)?[index], &addrs)?.bind(addrs[index]);
    // The handler is set before the start, so that no request arrives too early.
    let network = NodosumNetwork::new(Replicas::new(builder.register(APP)?, count)?)?;
    // The start fails if the port is in use. So a replica that is started twice leaves the log
    // alone.
    let _node = builder.start()?;
    Replica::new(&settings, network)?.run()
}

fn as_client(work: impl FnOnce(&mut Client<Replicas>) -> Result<()>) -> Result<()> {
    let addrs = replica_addrs()?;
    let count = addrs.len() as u64;

    let mut builder = builder(&format!("client{}", process::id()).parse()?, &addrs)?;
    if !addrs[0].ip().is_loopback() {
        builder = builder.bind("0.0.0.0:0".parse()?);
    }
    let replicas = Replicas::new(builder.client(APP)?, count)?;
    let node = builder.start()?;

    let result = work(&mut Client::new(replicas, count));
    node.shutdown(SHUTDOWN_TIMEOUT);
    result
}

fn replica_addrs() -> Result<Vec<SocketAddr>> {
    let list = env::var("REPLICAS").map_err(|_| "set REPLICAS")?;
    list.split(',').map(|addr| Ok(addr.parse()?)).collect()
}

fn builder(name: &NodeId, seeds: &[SocketAddr]) -> Result<Builder> {
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;
    let identity = Identity::from_secret(&secret, name)?;
    Ok(Node::builder(identity).seeds(seeds.iter().map(SocketAddr::to_string)))
}
