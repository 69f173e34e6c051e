//! The *hub* is the node that answers all peers of a star. It has a process of its own, so that its
//! threads, memory, context switches and CPU time are measured alone.

use std::{
    io::{self, Write},
    mem,
    net::SocketAddr,
    time::Duration,
};

use nodosum::{App, Node, NodeId, Ready, ca::CertificateAuthority, unversioned::json};
use serde::{Deserialize, Serialize};

use super::{
    child::{Child, bench_command},
    host::{APP, VALID_FOR, text},
    load::Load,
    usage::{Threads, Usage, count_handled_request},
};

/// A node without seeds is ready at once, unless the host is very busy.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The parent's handle of the hub. Dropping it kills the process.
pub(super) struct Hub {
    process: Child,
    pub(super) addr: SocketAddr,
}

impl Hub {
    pub(super) fn start(load: Load, ca: &CertificateAuthority) -> Result<Self, String> {
        let mut process = Child::spawn(bench_command()?.arg("--hub"))?;
        let addr = process.ask(&Order::Start(Settings {
            certificate: ca.certificate_pem(),
            key: ca.key_pem(),
            peers: load.peers,
            workers: load.workers,
            handler_threads: load.handler_threads,
        }))?;
        Ok(Self { process, addr })
    }

    pub(super) fn usage(&mut self) -> Result<Usage, String> {
        self.process.ask(&Order::Usage)
    }

    pub(super) fn threads(&mut self) -> Result<Threads, String> {
        self.process.ask(&Order::Threads)
    }
}

pub(super) fn id() -> NodeId {
    NodeId::new("hub").expect("letters are a valid name")
}

#[derive(Serialize, Deserialize)]
enum Order {
    /// Answered with the node's address.
    Start(Settings),
    Usage,
    Threads,
}

#[derive(Serialize, Deserialize)]
struct Settings {
    /// The CA, in PEM.
    certificate: String,
    key: String,
    peers: usize,
    workers: usize,
    handler_threads: usize,
}

/// Executes the orders on standard input. That closes when the parent exits, so the hub does not
/// outlive it.
pub(super) fn run(out: &mut dyn Write) -> Result<(), String> {
    for line in io::stdin().lines() {
        let answer = match serde_json::from_str(&line.map_err(text)?).map_err(text)? {
            Order::Start(settings) => json::line(&start_node(&settings)?),
            Order::Usage => json::line(&Usage::now()?),
            Order::Threads => json::line(&Threads::now()?),
        };
        super::print(out, &answer)?;
    }
    Ok(())
}

/// Starts a node that runs until the process exits.
fn start_node(settings: &Settings) -> Result<SocketAddr, String> {
    let ca = CertificateAuthority::from_pem(&settings.certificate, &settings.key).map_err(text)?;
    let builder = Node::builder(ca.identity(&id(), VALID_FOR).map_err(text)?);
    let app = builder.register(APP).map_err(text)?;
    echo(&app, settings.handler_threads)?;

    // The limit is above the number of members, so that the node evicts no connection.
    let node = builder
        .workers(settings.workers)
        .max_connections(settings.peers + 2)
        .start()
        .map_err(text)?;
    node.wait_ready(Ready::Joined, START_TIMEOUT)
        .map_err(text)?;

    let addr = node.quic_addr();
    mem::forget((node, app));
    Ok(addr)
}

/// Answers each request with its payload, on so many threads, or inline with 0.
pub(super) fn echo(app: &App, threads: usize) -> Result<(), String> {
    match threads {
        0 => app.on_inline_request(|request| Ok(reply_to(&request.payload))),
        _ => app.on_request(threads, |request| Ok(reply_to(&request.payload))),
    }
    .map_err(text)
}

fn reply_to(payload: &[u8]) -> Vec<u8> {
    count_handled_request();
    payload.to_vec()
}
