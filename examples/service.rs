//! A service as it would run in production. It remembers the cluster across restarts, serves health
//! checks and metrics, reloads its certificate at SIGHUP, and leaves gracefully at SIGTERM. Its own
//! work is small: each instance answers greetings, and greets another instance once a second.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) HTTP_ADDR=127.0.0.1:7948 cargo run --example service -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example service -- n2 127.0.0.1:7956 127.0.0.1:7946
//! ```
//!
//! | environment variable | meaning |
//! |---|---|
//! | `NODOSUM_SECRET` | the secret that all nodes share |
//! | `TLS_DIR` | instead of the secret, a directory with `ca.pem`, `node.pem` and `node.key` |
//! | `STATE_DIRECTORY` | where the node remembers the other members; systemd sets it for `StateDirectory=` |
//! | `HTTP_ADDR` | where it serves `/readyz`, `/metrics` and the status page |
//! | `RUST_LOG` | the log filter, by default `info` |

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it prints its results, and starts its own thread"
)]

use std::{env, error::Error, net::SocketAddr, path::PathBuf, thread, time::Duration};

use nodosum::{
    App, EventKind, Identity, Node, NodeId, Ready, Secret,
    crossbeam_channel::{Receiver, bounded, select, tick},
};
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM},
    iterator::Signals,
};

const MAX_QUEUE_TIME: Duration = Duration::from_millis(250);
const HANDLER_THREADS: usize = 4;
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_TRIES: usize = 3;

/// Shorter than the time after which systemd (90 s) or Kubernetes (30 s) sends SIGKILL.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

struct Config {
    name: NodeId,
    tls_dir: Option<PathBuf>,
    bind: SocketAddr,
    seeds: Vec<String>,
    state_dir: Option<PathBuf>,
    http: Option<SocketAddr>,
}

impl Config {
    fn read() -> Result<Self, Box<dyn Error>> {
        let mut args = env::args().skip(1);
        let (Some(name), Some(bind)) = (args.next(), args.next()) else {
            return Err("usage: service NAME IP:PORT [SEED]...".into());
        };
        let http = match env::var("HTTP_ADDR") {
            Ok(addr) => Some(addr.parse()?),
            Err(_) => None,
        };

        Ok(Self {
            name: name.parse()?,
            tls_dir: env::var_os("TLS_DIR").map(PathBuf::from),
            bind: bind.parse()?,
            seeds: args.collect(),
            state_dir: env::var_os("STATE_DIRECTORY").map(PathBuf::from),
            http,
        })
    }

    fn identity(&self) -> Result<Identity, Box<dyn Error>> {
        if let Some(dir) = &self.tls_dir {
            return Ok(Identity::from_dir(dir)?);
        }
        let secret: Secret = env::var("NODOSUM_SECRET")
            .map_err(|_| "set NODOSUM_SECRET or TLS_DIR")?
            .parse()?;
        Ok(Identity::from_secret(&secret, &self.name)?)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let signals = signals()?;
    let config = Config::read()?;
    let (node, greeter) = start(&config)?;
    println!("{} at {}", node.id(), node.quic_addr());

    let events = node.events();
    let seconds = tick(Duration::from_secs(1));
    let outcome = loop {
        select! {
            recv(seconds) -> _ => greet(&node, &greeter),
            recv(events.receiver()) -> event => match event {
                Ok(event) => report(&event.kind),
                Err(_) => break Err("the node has failed".into()),
            },
            recv(signals) -> signal => match signal {
                Ok(SIGHUP) => match reload_certificate(&node, &config) {
                    Ok(()) => println!("certificate reloaded"),
                    Err(error) => println!("certificate not reloaded: {error}"),
                },
                _ => break Ok(()),
            },
        }
    };

    // Tells the other members, and answers the requests that have already arrived.
    let shutdown = node.shutdown(SHUTDOWN_TIMEOUT);
    if !shutdown.threads_stuck.is_empty() {
        log::warn!("threads still running: {:?}", shutdown.threads_stuck);
    }
    if !shutdown.unfinished.is_empty() {
        return Err(format!("the stop has given up: {:?}", shutdown.unfinished).into());
    }
    outcome
}

fn start(config: &Config) -> Result<(Node, App), Box<dyn Error>> {
    let mut builder = Node::builder(config.identity()?)
        .expect_node(config.name.as_str())
        .bind(config.bind)
        .seeds(&config.seeds);
    if let Some(dir) = &config.state_dir {
        builder = builder.state_dir(dir);
    }
    if let Some(addr) = config.http {
        builder = builder.http(addr);
    }

    // The handler is set before the start, so that no request arrives too early.
    let greeter = builder.register("greeter")?;
    greeter.on_request(HANDLER_THREADS, |request| {
        Ok(format!("hello {}", request.from).into_bytes())
    })?;
    // A quick refusal leaves the caller time to ask another instance.
    greeter.limit_queue_time(MAX_QUEUE_TIME)?;

    let node = builder.start()?;
    if let Err(error) = node.wait_ready(Ready::InContact, JOIN_TIMEOUT) {
        // No reason to exit: the node keeps dialling its seeds.
        log::warn!("{error}");
    }
    Ok((node, greeter))
}

/// Greets the least loaded other instance. A greeting may run twice, so any error leads to the next
/// instance.
fn greet(node: &Node, greeter: &App) {
    let mut others = greeter.members();
    others.retain(|other| other != node.id());
    if others.is_empty() {
        return;
    }

    // The candidates share the timeout, so many would leave each too little time.
    let mut best = greeter.by_load(&others);
    best.truncate(MAX_TRIES);
    match greeter.request_any_idempotent(&best, "", REQUEST_TIMEOUT) {
        Ok((other, reply)) => println!("{other}: {}", String::from_utf8_lossy(&reply)),
        Err(error) => log::warn!("no greeting: {error}"),
    }
}

fn report(event: &EventKind) {
    match event {
        EventKind::MemberUp { node } => println!("{node} is up"),
        EventKind::MemberLeft { node, .. } => println!("{node} has left"),
        EventKind::MemberDead { node, .. } => println!("{node} is dead"),
        _ => {}
    }
}

/// Peers stay connected. If the new files are invalid, the node keeps its old certificate.
fn reload_certificate(node: &Node, config: &Config) -> Result<(), Box<dyn Error>> {
    node.renew_identity(config.identity()?)?;
    Ok(())
}

/// Returns a channel with the signals that the process receives.
fn signals() -> Result<Receiver<i32>, Box<dyn Error>> {
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
    let (sender, receiver) = bounded(1);
    thread::spawn(move || {
        for signal in signals.forever() {
            if sender.send(signal).is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}
