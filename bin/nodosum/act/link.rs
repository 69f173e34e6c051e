//! Keeps one request open at the node. Whenever the connection ends, the thread `nd-link` connects again and repeats the
//! request. It gives up only if the node calls the request itself wrong, because that would not change.

use std::{
    convert::Infallible, io, io::Write as _, os::unix::net::UnixStream, sync::Arc, thread,
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender, bounded};
use nodosum::program::{json, spawn_for_app};
use serde::Serialize;

use crate::{
    admin::{Client, Command, Reply},
    args::Admin,
    ask::leases::MAX_SILENCE,
    print::{Exit, Failure, cannot, note},
};

/// The pause before the next attempt doubles between these two. An attempt costs the node nothing while it is down.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// How many replies the thread reads ahead of the main thread. Each can have 16 MiB. Further ones wait in the node.
const READ_AHEAD: usize = 4;

pub(super) enum Update {
    /// The node has accepted the request. Its first reply follows.
    Connected(Connection),
    /// A reply, with the payload that belongs to it.
    Reply(Box<Reply>, Vec<u8>),
    /// There is no connection, for now.
    Disconnected,
    /// The thread has given up.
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
}

pub(super) fn open(admin: &Admin, request: Command) -> io::Result<Receiver<Update>> {
    let (sender, updates) = bounded(READ_AHEAD);
    let mut link = Link {
        admin: admin.clone(),
        request,
        updates: sender,
        backoff: MIN_BACKOFF,
        reported: None,
    };
    spawn_for_app("nd-link", move || link.run())?;
    Ok(updates)
}

struct Link {
    admin: Admin,
    request: Command,
    updates: Sender<Update>,
    backoff: Duration,
    /// The failure that the user knows about. `None` while there is a connection.
    reported: Option<Failure>,
}

impl Link {
    fn run(&mut self) {
        loop {
            let Err(failure) = self.follow();
            if matches!(failure.exit, Exit::Usage | Exit::Configuration) {
                return self.send(Update::Failed(failure));
            }

            if self.updates.send(Update::Disconnected).is_err() {
                // The process is stopping, and must not register again.
                return;
            }
            if self.reported.as_ref() != Some(&failure) {
                note(&format!("warning: {}; trying again", failure.message));
                self.reported = Some(failure);
            }
            thread::sleep(self.backoff);
            self.backoff = MAX_BACKOFF.min(2 * self.backoff);
        }
    }

    /// Passes the replies of one connection on.
    fn follow(&mut self) -> Result<Infallible, Failure> {
        let mut client = Client::ask(&self.admin, self.request.clone(), &[], None)?;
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

        self.backoff = MIN_BACKOFF;
        if self.reported.take().is_some() {
            note("connected to the node");
        }
        self.send(Update::Connected(Connection(Arc::new(stream))));

        loop {
            let payload = client.payload(reply.payload_bytes())?;
            self.send(Update::Reply(Box::new(reply), payload));
            reply = client.reply()?;
        }
    }

    fn send(&self, update: Update) {
        // This fails only while the process is stopping.
        let _ = self.updates.send(update);
    }
}
