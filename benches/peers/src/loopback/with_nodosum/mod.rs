//! Runs the workloads on nodosum's public interface.
//!
//! Two nodosum nodes have only one connection between them. Therefore many connections need many
//! nodes. For example, 8 nodes in each process have 64 connections between the two processes. The
//! connections within a process stay idle. The nodes use the slow timers of [`Profile::Wan`]. So
//! they rarely probe each other, which saves CPU time.
//!
//! The server answers each request on the thread that read it, except for the candidate
//! `nodosum_threads`. On the client, a thread usually sends one request and waits for the reply.
//! With many requests on few threads, each reply triggers the next request instead (`chains`). Bulk
//! data travels on a stream.

mod beside_a_loop;
mod chains;
mod client;
mod handshakes;
mod server;

use std::{net::SocketAddr, path::Path};

use nodosum::{
    App, Identity, Node, NodeId, Profile, Ready,
    ca::CertificateAuthority,
    unversioned::transport::{Config, Offload},
};

pub(crate) use self::{
    beside_a_loop::wait_beside_a_loop, client::run_client, server::start_server,
};
use super::{
    Side,
    frames::wrong_reply,
    workloads::{DATAGRAM_BYTES, KEEP_ALIVE, STREAM_WINDOW_BYTES, TIMEOUT, Threads, Work},
};
use crate::{
    Result,
    certificates::{VALID_FOR, read_nodosum_ca},
};

pub(crate) const APP: &str = "bench";

/// The number of threads of a handler that does not run inline, as in the README.
pub(crate) const HANDLER_THREADS: usize = 4;

/// Starts nodes with the settings of a workload.
struct Launcher {
    ca: CertificateAuthority,
    config: Config,
}

impl Launcher {
    fn new(dir: &Path, work: Work) -> Result<Self> {
        let workers = match work {
            Work::FanOut {
                threads: Threads::Shared,
                ..
            } => 1,
            _ => 0,
        };

        let stream_window = u64::from(STREAM_WINDOW_BYTES);
        let defaults = Config::default();
        let config = Config {
            max_datagram_bytes: DATAGRAM_BYTES,
            stream_window,
            // Changes the connection window by the same factor as the stream window. nodosum
            // refuses a connection window that is too small for its streams.
            connection_window: defaults.connection_window / defaults.stream_window * stream_window,
            spin: work.spin().unwrap_or_default(),
            ping_interval: KEEP_ALIVE,
            idle_timeout: 4 * KEEP_ALIVE,
            workers,
            // The other candidates do not use a post-quantum key exchange either.
            post_quantum: false,
            ..defaults
        };

        let ca = read_nodosum_ca(dir)?;
        Ok(Self { ca, config })
    }

    fn identity(&self, side: Side, number: usize) -> Result<Identity> {
        Ok(self.ca.identity(&node_id(side, number)?, VALID_FOR)?)
    }

    fn start(&self, side: Side, number: usize, seed: Option<SocketAddr>) -> Result<Member> {
        self.start_as(self.identity(side, number)?, seed)
    }

    fn start_as(&self, identity: Identity, seed: Option<SocketAddr>) -> Result<Member> {
        let node = Node::builder(identity)
            .profile(Profile::Wan)
            .transport(self.config.clone())
            .seeds(seed.map(|addr| addr.to_string()))
            .start()?;
        let app = node.register(APP)?;
        Ok(Member { node, app })
    }
}

fn node_id(side: Side, number: usize) -> Result<NodeId> {
    let name = match side {
        Side::Server => format!("s{number}"),
        Side::Client => format!("c{number}"),
    };
    Ok(name.parse()?)
}

/// A node with its application. The node stops when its last handle is dropped.
#[derive(Clone)]
struct Member {
    node: Node,
    app: App,
}

impl Member {
    fn echo_inline(&self) -> Result<()> {
        self.app
            .on_inline_request(|request| Ok(request.payload.clone()))?;
        Ok(())
    }

    fn await_peer(&self) -> Result<()> {
        Ok(self.node.wait_ready(Ready::Peers(1), TIMEOUT)?)
    }

    fn link_to_server(self, number: usize) -> Result<Link> {
        let peer = node_id(Side::Server, number)?;
        Ok(Link { client: self, peer })
    }
}

/// A connection, seen from the client.
#[derive(Clone)]
struct Link {
    client: Member,
    peer: NodeId,
}

impl Link {
    fn request(&self, payload: &[u8]) -> Result<()> {
        let reply = self.client.app.request(&self.peer, payload, TIMEOUT)?;
        if reply != payload {
            return Err(wrong_reply().into());
        }
        Ok(())
    }
}

/// Describes which features of the system nodosum uses for UDP. The environment variable
/// `NODOSUM_WITHOUT` can turn some of them off.
pub(super) fn offloads() -> String {
    let Offload {
        gso,
        gro,
        connected_accept,
        ..
    } = Offload::default();
    format!(
        "nodosum asks for GSO {gso}, GRO {gro}, sockets of their own for accepted connections \
         {connected_accept}"
    )
}
