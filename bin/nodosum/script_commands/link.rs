//! Keeps one request open at the node. Whenever the connection ends, the thread `nd-link` connects
//! again and repeats the request. It gives up only if the node calls the request itself wrong,
//! because that would not change.

use std::{
    convert::Infallible, io, io::Write as _, iter, mem, net::Shutdown, os::unix::net::UnixStream,
    sync::Arc, thread, time::Duration,
};

use crossbeam_channel::{Receiver, Sender, bounded};
use nodosum::unversioned::{json, spawn_for_app};
use parking_lot::Mutex;
use serde::Serialize;

use super::printer::Printer;
use crate::{
    admin::{Client, Command, Reply, protocol::MAX_PAYLOAD},
    args::Admin,
    node_commands::{leases::MAX_SILENCE, state::Replica},
    print::{Exit, Failure, cannot, note},
};

/// The pause before the next attempt doubles between these two. An attempt costs the node nothing
/// while it is down.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// How many replies the thread reads ahead of the main thread. Each can have 16 MiB. Further ones
/// wait in the node.
const READ_AHEAD: usize = 4;

pub(super) enum Update {
    /// The node has accepted the request. Its first reply follows.
    Connected(Connection),
    /// A reply, with the payload that belongs to it.
    Reply(Box<Reply>, Vec<u8>),
    /// There is no connection, for now. This comes once for each outage, because nobody may be
    /// reading.
    Disconnected,
    /// Nothing more comes after [`Handle::close`].
    Ended,
    /// The thread has given up, or cannot print.
    Failed(Failure),
}

/// Writes to the node, on one connection.
#[derive(Clone)]
pub(super) struct Connection(Arc<UnixStream>);

impl Connection {
    pub(super) fn send(&self, command: &impl Serialize, payload: &[u8]) {
        let mut stream = &*self.0;
        // If the connection has ended, `nd-link` reports that.
        let _ = stream
            .write_all(json::line(command).as_bytes())
            .and_then(|()| stream.write_all(payload));
    }

    /// Takes no further replies. The link still delivers those that have arrived, and then ends.
    pub(super) fn stop_receiving(&self) {
        // This fails only if the connection has ended.
        let _ = self.0.shutdown(Shutdown::Read);
    }

    /// Ends the request, and waits up to `timeout` until the node has handled that.
    pub(super) fn finish(&self, timeout: Duration) {
        let mut stream = &*self.0;
        // After an error, there is nothing to wait for.
        let _ = stream
            .shutdown(Shutdown::Write)
            .and_then(|()| stream.set_read_timeout(Some(timeout)))
            .and_then(|()| io::copy(&mut stream, &mut io::sink()));
    }
}

/// The present state of the link. The updates lag behind it while the main thread does not read
/// them.
#[derive(Clone, Default)]
pub(super) struct Handle(Arc<Mutex<LinkState>>);

#[derive(Default)]
enum LinkState {
    #[default]
    Connecting,
    Connected(Connection),
    Closed,
}

impl Handle {
    /// Keeps the link from connecting again. Returns the connection that it has now, whose replies
    /// still arrive.
    pub(super) fn close(&self) -> Option<Connection> {
        match mem::replace(&mut *self.0.lock(), LinkState::Closed) {
            LinkState::Connected(connection) => Some(connection),
            LinkState::Connecting | LinkState::Closed => None,
        }
    }

    fn is_closed(&self) -> bool {
        matches!(*self.0.lock(), LinkState::Closed)
    }

    /// Returns false, and changes nothing, if the link is closed.
    fn change_to(&self, next: LinkState) -> bool {
        let mut state = self.0.lock();
        if matches!(*state, LinkState::Closed) {
            return false;
        }
        *state = next;
        true
    }
}

pub(super) fn open(
    admin: &Admin,
    request: Command,
    handle: Handle,
    printer: Option<Arc<Printer>>,
) -> io::Result<Receiver<Update>> {
    let (sender, updates) = bounded(READ_AHEAD);
    let keeps_entries = matches!(&request, Command::State(selection) if selection.keep_missing);
    let mut link = Link {
        entries: keeps_entries.then(Replica::default),
        admin: admin.clone(),
        request,
        handle,
        printer,
        updates: sender,
        backoff: MIN_BACKOFF,
        reported: None,
    };
    spawn_for_app("nd-link", move || link.run())?;
    Ok(updates)
}

struct Link {
    /// The entries of a watch that keeps them across a restart of the node.
    entries: Option<Replica>,
    admin: Admin,
    request: Command,
    handle: Handle,
    printer: Option<Arc<Printer>>,
    updates: Sender<Update>,
    backoff: Duration,
    /// The failure that the user knows about. `None` while there is a connection.
    reported: Option<Failure>,
}

impl Link {
    fn run(&mut self) {
        while !self.handle.is_closed() {
            let Err(failure) = self.follow();
            if !self.handle.change_to(LinkState::Connecting) {
                break;
            }
            if matches!(failure.exit, Exit::Usage | Exit::Configuration) {
                return self.send(Update::Failed(failure));
            }

            if self.reported.is_none() {
                self.send(Update::Disconnected);
            }
            if self.reported.as_ref() != Some(&failure) {
                note(&format!("warning: {}; trying again", failure.message));
                self.reported = Some(failure);
            }
            thread::sleep(self.backoff);
            self.backoff = MAX_BACKOFF.min(2 * self.backoff);
        }
        self.send(Update::Ended);
    }

    /// Passes the replies of one connection on.
    fn follow(&mut self) -> Result<Infallible, Failure> {
        let entries = self.last_entries();
        let mut client = Client::ask(&self.admin, self.request.clone(), &entries, None)?;
        let mut reply = client.reply()?;

        let stream = client.share()?;
        let failed = cannot("set a timeout");
        // A write that timed out would leave half a line behind.
        stream.set_write_timeout(None).map_err(&failed)?;
        if matches!(self.request, Command::Holder { .. }) {
            stream
                .set_read_timeout(Some(MAX_SILENCE))
                .map_err(&failed)?;
        }

        let connection = Connection(Arc::new(stream));
        if !self
            .handle
            .change_to(LinkState::Connected(connection.clone()))
        {
            return Err(Failure::failed("the command is stopping"));
        }

        self.backoff = MIN_BACKOFF;
        if self.reported.take().is_some() {
            note("connected to the node");
        }
        self.send(Update::Connected(connection));

        loop {
            let payload = client.payload(reply.payload_bytes())?;
            if let Some(entries) = &mut self.entries {
                entries.apply_quietly(&reply);
            }
            match (reply, &self.printer) {
                (Reply::Message { from, .. }, Some(printer)) => {
                    let arrived = iter::from_fn(|| client.buffered_message());
                    if let Err(failure) = printer.print(iter::once((from, payload)).chain(arrived))
                    {
                        self.send(Update::Failed(failure));
                    }
                }
                (reply, _) => self.send(Update::Reply(Box::new(reply), payload)),
            }
            reply = client.reply()?;
        }
    }

    /// Returns the payload that hands the last view to the node. If that is too large, the watch
    /// begins like a new one.
    fn last_entries(&mut self) -> Vec<u8> {
        let Some(replica) = &mut self.entries else {
            return Vec::new();
        };
        replica.start_over();
        replica
            .listing()
            .map(|listing| json::line(&listing.entries).into_bytes())
            .filter(|payload| payload.len() as u64 <= MAX_PAYLOAD)
            .unwrap_or_default()
    }

    fn send(&self, update: Update) {
        // This fails only while the process is stopping.
        let _ = self.updates.send(update);
    }
}
