//! The network of the example on mutual TLS over TCP, with blocking threads.
//!
//! Each pair of replicas has one connection, and so has each client thread. Every connection has a
//! thread that reads it. For each peer, a writer thread takes all that waits in its queue, and
//! sends that with one system call. The event loop writes replies itself: a client has one request
//! in flight, so its socket always has room.
//!
//! Nothing fails during a run, so replicas do not dial again.

use std::{
    collections::BTreeMap,
    iter,
    net::{TcpListener, TcpStream},
    path::Path,
    sync::Arc,
    thread,
    time::Instant,
};

use nodosum::crossbeam_channel::{Receiver, Sender, bounded, select};
use nodosum_raft::{Caller, Input, Network, ReplicaId};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use super::plan::{REPLICAS, TIMEOUT, replica_addr};
use crate::{
    Result,
    threads::warn_if_stopped,
    tls::{Rustls, server_name},
    tls_link::{Frames, Link},
};

/// The first frame of a connection has the number of the replica that has dialled, or this.
const FROM_CLIENT: ReplicaId = 0;

/// If the queue of a peer is full, messages are dropped. If that of the event loop is full, the
/// readers wait.
const QUEUE_CAPACITY: usize = 4_096;

pub(super) struct TlsNetwork {
    queues: BTreeMap<ReplicaId, Sender<Vec<u8>>>,
    inputs: Receiver<Input<Arc<Link>>>,
    /// The event loop reports to itself here, because it must not wait for room in `inputs`.
    reports: Receiver<Input<Arc<Link>>>,
    report: Sender<Input<Arc<Link>>>,
}

/// The other ends of the queues of a [`TlsNetwork`].
#[derive(Clone)]
struct Ends {
    queues: BTreeMap<ReplicaId, Receiver<Vec<u8>>>,
    to_loop: Sender<Input<Arc<Link>>>,
}

pub(super) fn listen(dir: &Path, id: ReplicaId) -> Result<TlsNetwork> {
    let (to_loop, inputs) = bounded(QUEUE_CAPACITY);
    let (report, reports) = bounded(QUEUE_CAPACITY);
    let mut network = TlsNetwork {
        queues: BTreeMap::new(),
        inputs,
        reports,
        report,
    };
    let mut ends = Ends {
        queues: BTreeMap::new(),
        to_loop,
    };
    for peer in (1..=REPLICAS).filter(|peer| *peer != id) {
        let (sender, receiver) = bounded(QUEUE_CAPACITY);
        network.queues.insert(peer, sender);
        ends.queues.insert(peer, receiver);
    }

    let client_config = Arc::new(Rustls::with_aws_lc(dir)?.client()?);
    for peer in 1..id {
        let (link, frames) = dial(&client_config, id, peer)?;
        let ends = ends.clone();
        thread::spawn(move || ends.serve_peer(peer, link, frames));
    }

    let server_config = Arc::new(Rustls::with_aws_lc(dir)?.server()?);
    let listener = TcpListener::bind(replica_addr(id))?;
    thread::spawn(move || warn_if_stopped(ends.accept(&listener, &server_config)));
    Ok(network)
}

fn dial(config: &Arc<ClientConfig>, from: ReplicaId, to: ReplicaId) -> Result<(Arc<Link>, Frames)> {
    let socket = TcpStream::connect_timeout(&replica_addr(to), TIMEOUT)?;
    if from == FROM_CLIENT {
        socket.set_read_timeout(Some(TIMEOUT))?;
    }

    let tls = ClientConnection::new(Arc::clone(config), server_name())?;
    let (link, frames) = Link::open(socket, tls.into())?;
    link.send([from.to_le_bytes()])?;
    Ok((link, frames))
}

// Nobody reads the results of the threads of a connection. They fail when it closes, as all do at
// the end of a run.
impl Ends {
    fn accept(&self, listener: &TcpListener, config: &Arc<ServerConfig>) -> Result<()> {
        loop {
            let (socket, _) = listener.accept()?;
            let tls = ServerConnection::new(Arc::clone(config))?;
            let ends = self.clone();
            thread::spawn(move || ends.serve(socket, tls));
        }
    }

    fn serve(&self, socket: TcpStream, tls: ServerConnection) -> Result<()> {
        let (link, mut frames) = Link::open(socket, tls.into())?;
        match ReplicaId::from_le_bytes(frames.read()?[..].try_into()?) {
            FROM_CLIENT => self.serve_client(&link, frames),
            peer => self.serve_peer(peer, link, frames),
        }
    }

    fn serve_client(&self, link: &Arc<Link>, mut frames: Frames) -> Result<()> {
        loop {
            let payload = frames.read()?;
            let responder = Arc::clone(link);
            self.to_loop.send(Input::Request { payload, responder })?;
        }
    }

    fn serve_peer(&self, from: ReplicaId, link: Arc<Link>, mut frames: Frames) -> Result<()> {
        let queue = self.queues.get(&from).ok_or("no such peer")?.clone();
        thread::spawn(move || write_queue(&queue, &link));

        loop {
            let payload = frames.read()?;
            self.to_loop.send(Input::Message { from, payload })?;
        }
    }
}

fn write_queue(queue: &Receiver<Vec<u8>>, link: &Link) -> Result<()> {
    for first in queue {
        link.send(iter::once(first).chain(queue.try_iter().take(QUEUE_CAPACITY)))?;
    }
    Ok(())
}

impl Network for TlsNetwork {
    type Responder = Arc<Link>;

    fn receive(&self, deadline: Instant) -> Result<Option<Input<Arc<Link>>>> {
        select! {
            recv(self.inputs) -> input => Ok(Some(input?)),
            recv(self.reports) -> input => Ok(Some(input?)),
            default(deadline.saturating_duration_since(Instant::now())) => Ok(None),
        }
    }

    fn try_receive(&self) -> Option<Input<Arc<Link>>> {
        self.inputs.try_recv().ok()
    }

    fn send(&self, to: ReplicaId, payload: Vec<u8>) -> bool {
        self.queues[&to].try_send(payload).is_ok()
    }

    fn send_snapshot(&self, to: ReplicaId, payload: Vec<u8>) {
        // The snapshots of a run are small, so they take the way of all messages.
        let has_arrived = self.send(to, payload);
        self.report
            .try_send(Input::SnapshotSent { to, has_arrived })
            .expect("each peer has one snapshot in flight at most");
    }

    fn reply(&self, responder: Arc<Link>, payload: Vec<u8>) {
        // An error only means that the client is gone.
        let _ = responder.send([payload]);
    }
}

/// The connection of a client thread to the replica that it has called last.
pub(super) struct Connection {
    config: Arc<ClientConfig>,
    open: Option<Open>,
}

struct Open {
    to: ReplicaId,
    link: Arc<Link>,
    frames: Frames,
}

impl Connection {
    pub(super) fn new(dir: &Path) -> Result<Self> {
        let config = Arc::new(Rustls::with_aws_lc(dir)?.client()?);
        Ok(Self { config, open: None })
    }
}

impl Caller for Connection {
    fn call(&mut self, to: ReplicaId, payload: &[u8]) -> Result<Vec<u8>> {
        let mut open = match self.open.take() {
            Some(open) if open.to == to => open,
            _ => {
                let (link, frames) = dial(&self.config, FROM_CLIENT, to)?;
                Open { to, link, frames }
            }
        };

        // An error closes the connection, because a late reply would be taken for that of the next
        // request.
        open.link.send([payload])?;
        let reply = open.frames.read()?;
        self.open = Some(open);
        Ok(reply)
    }
}
