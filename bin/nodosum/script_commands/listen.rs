//! `nodosum stream --listen` opens a stream for each connection to a port. The node carries the
//! bytes; see [`tunnel`](crate::admin::tunnel).
//!
//! It handles no signal. If it dies, the node resets all its connections and streams.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    thread,
    time::Duration,
};

use nodosum::unversioned::{MAX_STREAMS, spawn_for_app};
use socket2::{SockRef, Socket};

use super::room_for_tunnels;
use crate::{
    admin::{
        Client, Command,
        tunnel::{self, Cut, Report},
    },
    args::script_commands::Stream,
    print::{Exit, Failure, cannot, clean, note},
};

/// The pause after an error such as a lack of file descriptors, which the next call would have too.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

pub(super) fn run(args: &Stream, addr: SocketAddr) -> Result<Exit, Failure> {
    // Further streams to one peer would only wait.
    let limit = room_for_tunnels(MAX_STREAMS);
    let failed = |error| Failure::configuration(format!("cannot listen on {addr}: {error}"));
    let listener = TcpListener::bind(addr).map_err(failed)?;
    // A pool opens all its connections at once.
    let backlog = MAX_STREAMS as i32;
    SockRef::from(&listener).listen(backlog).map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    note(&format!("ready for connections to {} on {bound}", args.app));

    // Each connection has a clone, so the count of references limits them.
    let args = Arc::new(args.clone());
    loop {
        let (socket, from) = match listener.accept() {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                note(&format!("warning: cannot accept a connection: {error}"));
                thread::sleep(PAUSE_AFTER_ERROR);
                continue;
            }
        };
        if let Err(failure) = admit(&args, limit, socket.into(), from) {
            warn(from, &failure);
        }
    }
}

fn admit(
    args: &Arc<Stream>,
    limit: usize,
    socket: Socket,
    from: SocketAddr,
) -> Result<(), Failure> {
    tunnel::prepare(&socket).map_err(cannot("set up its socket"))?;
    if Arc::strong_count(args) > limit {
        let why = format!("refused, because {limit} connections are open, which is the limit");
        return Err(Failure::failed(why));
    }

    let args = Arc::clone(args);
    let started = spawn_for_app("nd-tunnel", move || {
        if let Err(failure) = carry(&args, socket) {
            warn(from, &failure);
        }
    });
    started.map(drop).map_err(cannot("start a thread"))
}

fn carry(args: &Stream, socket: Socket) -> Result<(), Failure> {
    let command = Command::Tunnel {
        to: args.to.clone(),
        app: args.app.clone(),
    };
    let mut client = Client::ask(&args.admin, command, &[], Some(args.connect_timeout))?;
    client.begin_tunnel(|| Ok(socket))?;

    let report: Report = client.reply_as()?;
    match report.cut {
        Some(Cut::Failed(failure)) => Err(failure),
        // The programs at the two ends have decided that.
        Some(Cut::Socket | Cut::Unread) | None => Ok(()),
    }
}

fn warn(from: SocketAddr, failure: &Failure) {
    let mut line = format!("warning: connection from {from}: {}", failure.message);
    if let Some(hint) = &failure.hint {
        line += &format!("; {hint}");
    }
    note(&clean(&line));
}
