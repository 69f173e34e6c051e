//! The admin socket of a node that waits for a certificate. It answers every command with what the
//! node waits for.
//!
//! The error has the exit code for an unreachable node, so `nodosum wait` and `watch` go on trying.

use std::{
    io::{self, BufReader},
    os::unix::net::UnixStream,
    path::Path,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{NodeId, unversioned::spawn_for_app};
use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::retry_on_intr,
};

use super::{
    protocol::{MAX_REQUEST_LINE, read_line},
    replies::Reply,
    socket::{Bound, bind, link_for_systemd, place},
    streams::write_reply,
};
use crate::print::{Failure, cannot};

/// The time limit for each read and write. One thread serves all clients.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause after a failed `accept`, which would probably fail again at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Dropping it removes the socket, so that the running node can take its place.
pub(crate) struct Waiting {
    reason: Arc<Mutex<String>>,
    /// Closing this socket stops the thread, which polls the other end.
    running: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

impl Waiting {
    /// Opens the socket at `path`, or at the default place. `node` is `None` if an issuer has yet
    /// to name the node.
    pub(crate) fn start(path: Option<&Path>, node: Option<&NodeId>) -> Result<Self, Failure> {
        let unnamed = NodeId::new(&format!("waiting-{}", std::process::id()));
        let unnamed = unnamed.expect("a word and a number form a name");
        let bound = bind(&place(path, node.unwrap_or(&unnamed))?)?;
        link_for_systemd(&bound.path);

        let failed = cannot("start the admin server");
        let (running, stopped) = UnixStream::pair().map_err(&failed)?;
        let reason = Arc::new(Mutex::new("it asks its seeds".to_owned()));
        let shared = Arc::clone(&reason);
        let thread = spawn_for_app("nd-admin", move || serve(&bound, &stopped, &shared));
        Ok(Self {
            reason,
            running: Some(running),
            thread: Some(thread.map_err(failed)?),
        })
    }

    pub(crate) fn set_reason(&self, reason: String) {
        *self.reason.lock() = reason;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn serve(bound: &Bound, stopped: &UnixStream, reason: &Mutex<String>) {
    loop {
        let mut waiting = [
            PollFd::new(&bound.listener, PollFlags::IN),
            PollFd::new(stopped, PollFlags::IN),
        ];
        if retry_on_intr(|| poll(&mut waiting, None)).is_err() || !waiting[1].revents().is_empty() {
            return;
        }

        let Ok((client, _)) = bound.listener.accept() else {
            thread::sleep(ACCEPT_PAUSE);
            continue;
        };
        let message = format!("the node waits for a certificate: {}", reason.lock());
        if let Err(error) = answer(&client, message) {
            log::debug!(target: "admin", error:%; "client disconnected");
        }
    }
}

fn answer(client: &UnixStream, message: String) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    read_line(&mut BufReader::new(client), MAX_REQUEST_LINE)?;

    let failure = Failure::unreachable(message)
        .hint("start an issuer, or correct the seeds, the token or the certificate; the node notices that by itself");
    write_reply(client, &Reply::Error(failure))
}
