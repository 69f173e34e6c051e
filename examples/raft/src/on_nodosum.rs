//! Puts replicas and clients on nodosum.
//!
//! The event loop sends each message and each reply by itself. It needs no queue and no thread for
//! a peer, because nodosum has the queues, keeps the connections, and packs what is sent in a
//! burst.
//!
//! - Appends, votes and heartbeats are messages with a timeout of zero. So a slow replica never
//!   stops the loop, and Raft repeats what is dropped.
//! - A snapshot is a stream, on a thread of its own, because it can be larger than a message, and
//!   heartbeats must not wait behind it.
//! - The commands of clients are requests to `on_request_later`, so that the loop can reply after
//!   the commit. A follower replies with the name of the leader.
//!
//! Only a reply can block the loop: if the send queues are full, `Responder::reply` waits for room,
//! for at most the request's timeout.

use std::{
    io::{Read as _, Write as _},
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Message, NodeId, Responder, Stream,
    crossbeam_channel::{Receiver, Sender, bounded, select},
};

use crate::{Caller, Input, Network, ReplicaId, Result};

/// The application that replicas register, and clients call.
pub const APP: &str = "raft";

/// Returns the node names of `count` replicas. The first is that of replica 1.
pub fn replica_names(count: u64) -> Result<Vec<NodeId>> {
    (1..=count)
        .map(|id| Ok(format!("replica{id}").parse()?))
        .collect()
}

/// The application, and the names of the replicas that it talks to.
#[derive(Clone)]
pub struct Replicas {
    app: App,
    names: Vec<NodeId>,
}

impl Replicas {
    pub fn new(app: App, count: u64) -> Result<Self> {
        let names = replica_names(count)?;
        Ok(Self { app, names })
    }

    fn name_of(&self, id: ReplicaId) -> &NodeId {
        &self.names[id as usize - 1]
    }

    /// Returns `None` for a client. A certificate proves the name, so a client cannot vote.
    fn id_of(&self, node: &NodeId) -> Option<ReplicaId> {
        let index = self.names.iter().position(|name| name == node)?;
        Some(index as u64 + 1)
    }
}

/// After this time, a client asks another replica.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

impl Caller for Replicas {
    fn call(&mut self, to: ReplicaId, payload: &[u8]) -> Result<Vec<u8>> {
        let name = self.name_of(to);
        Ok(self.app.request(name, payload, REQUEST_TIMEOUT)?)
    }
}

/// If this many inputs wait for the event loop, further requests wait in the node, which handles
/// overload.
const INPUT_CAPACITY: usize = 256;

pub struct NodosumNetwork {
    replicas: Replicas,
    /// Requests and snapshots. Messages come straight from the inbox of the application.
    inputs: Receiver<Input<Responder>>,
    to_loop: Sender<Input<Responder>>,
}

impl NodosumNetwork {
    pub fn new(replicas: Replicas) -> Result<Self> {
        let (to_loop, inputs) = bounded(INPUT_CAPACITY);

        let requests = to_loop.clone();
        replicas
            .app
            .on_request_later(1, move |request, responder| {
                let payload = request.payload;
                // If the loop has stopped, this drops the responder, and the client gets an error.
                let _ = requests.send(Input::Request { payload, responder });
            })?;

        thread::spawn({
            let replicas = replicas.clone();
            let to_loop = to_loop.clone();
            move || receive_snapshots(&replicas, &to_loop)
        });

        Ok(Self {
            replicas,
            inputs,
            to_loop,
        })
    }

    fn input_of(&self, message: Message) -> Option<Input<Responder>> {
        let Some(from) = self.replicas.id_of(&message.from) else {
            log::warn!("dropped a message of {}, which is no replica", message.from);
            return None;
        };
        let payload = message.payload;
        Some(Input::Message { from, payload })
    }
}

impl Network for NodosumNetwork {
    type Responder = Responder;

    fn receive(&self, deadline: Instant) -> Result<Option<Input<Responder>>> {
        select! {
            recv(self.replicas.app.messages()) -> message => Ok(self.input_of(message?)),
            recv(self.inputs) -> input => Ok(Some(input?)),
            default(deadline.saturating_duration_since(Instant::now())) => Ok(None),
        }
    }

    fn try_receive(&self) -> Option<Input<Responder>> {
        match self.replicas.app.messages().try_recv() {
            Ok(message) => self.input_of(message),
            Err(_) => self.inputs.try_recv().ok(),
        }
    }

    fn send(&self, to: ReplicaId, payload: Vec<u8>) -> bool {
        // Without a timeout, the call fails at once if the peer is away or far behind. Raft repeats
        // what is lost.
        let name = self.replicas.name_of(to);
        let sent = self.replicas.app.send(name, payload, Duration::ZERO);
        sent.inspect_err(|error| log::debug!("dropped a message to {name}: {error}"))
            .is_ok()
    }

    fn send_snapshot(&self, to: ReplicaId, payload: Vec<u8>) {
        let replicas = self.replicas.clone();
        let to_loop = self.to_loop.clone();
        // A leader sends a follower one snapshot at a time, which bounds these threads.
        thread::spawn(move || {
            let has_arrived = write_snapshot(&replicas, to, &payload)
                .inspect_err(|error| log::warn!("cannot send a snapshot to replica {to}: {error}"))
                .is_ok();
            // An error only means that the loop has stopped.
            let _ = to_loop.send(Input::SnapshotSent { to, has_arrived });
        });
    }

    fn reply(&self, responder: Responder, payload: Vec<u8>) {
        // This waits only if the send queues are full, and no longer than the client does.
        responder.reply(Ok(payload));
    }
}

/// A transfer that makes no progress for this long fails, and Raft starts another.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);

/// A snapshot has no size limit, and heartbeats must not wait behind it. So it gets a stream.
fn write_snapshot(replicas: &Replicas, to: ReplicaId, payload: &[u8]) -> Result<()> {
    let name = replicas.name_of(to);
    let mut stream = replicas.app.open_stream(name, STREAM_TIMEOUT)?;
    stream.set_write_timeout(Some(STREAM_TIMEOUT));
    stream.set_read_timeout(Some(STREAM_TIMEOUT));

    // Without the reset, the follower would take a part of the snapshot for all of it.
    stream.write_all(payload).inspect_err(|_| stream.reset(0))?;
    stream.finish();

    // The follower confirms with one byte.
    stream.read_exact(&mut [0])?;
    Ok(())
}

fn receive_snapshots(replicas: &Replicas, to_loop: &Sender<Input<Responder>>) {
    for mut stream in replicas.app.streams() {
        if let Err(error) = read_snapshot(replicas, &mut stream, to_loop) {
            log::warn!("cannot receive a snapshot of {}: {error}", stream.peer());
        }
    }
}

fn read_snapshot(
    replicas: &Replicas,
    stream: &mut Stream,
    to_loop: &Sender<Input<Responder>>,
) -> Result<()> {
    let from = replicas.id_of(stream.peer()).ok_or("it is no replica")?;
    stream.set_read_timeout(Some(STREAM_TIMEOUT));
    stream.set_write_timeout(Some(STREAM_TIMEOUT));

    let mut payload = Vec::new();
    stream.read_to_end(&mut payload)?;
    to_loop
        .send(Input::Message { from, payload })
        .map_err(|_| "the event loop has stopped")?;

    stream.write_all(&[1])?;
    Ok(())
}
