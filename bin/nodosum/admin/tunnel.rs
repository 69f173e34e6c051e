//! Carries a stream between a socket and a peer: the node's side of `nodosum stream --listen` and
//! `nodosum accept --connect`.
//!
//! ```text
//! socket ── nd-admin-stream ──▶ stream ──▶ peer
//! socket ◀── nd-admin-client ── stream ◀── peer
//! ```
//!
//! The client makes the socket, because it has the right to. It then hands the file descriptor to
//! the node, so that the bytes pass through no further process. Its own connection only keeps the
//! tunnel alive, and gets a [`Report`] at the end. An idle tunnel wakes no thread.
//!
//! The end of each direction passes by itself. Whatever else ends the tunnel resets both the stream
//! and the socket. The socket has a linger time of zero until the peer's direction is complete, so
//! the system resets it even if its process is killed.

use std::{
    io::{self, ErrorKind, IoSlice, IoSliceMut, Write as _},
    mem::MaybeUninit,
    net::Shutdown,
    os::{fd::AsFd as _, unix::net::UnixStream},
    thread,
    time::Duration,
};

use nodosum::{Stream, errors::StreamError, unversioned::ChunkBuffer};
use parking_lot::Mutex;
use rustix::{
    cmsg_space,
    event::{PollFd, PollFlags, Timespec, poll},
    io::{Errno, retry_on_intr},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recv, recvmsg, send, sendmsg,
    },
};
use serde::{Deserialize, Serialize};
use socket2::Socket;

use super::{
    chunks::write_chunk,
    relay::{CLIENT_FAILED, CUT_CHECK_INTERVAL, broken, client_gone, read_within},
    replies::Reply,
    streams::write_reply,
};
use crate::{
    print::{Failure, cannot},
    sys,
};

/// How much is read from the socket and dropped after the peer has stopped reading. A program may
/// read the peer's answer only when it has written all. Beyond this, it gets a reset.
const MAX_DISCARDED_BYTES: usize = 16 << 20;

/// The node's last line.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(tag = "reply", rename = "closed")]
pub(crate) struct Report {
    /// The bytes from the peer, and those to the peer.
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// `None` if both directions have ended cleanly.
    pub(crate) cut: Option<Cut>,
}

/// What has ended a tunnel before its time.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cut {
    /// The program at the socket has reset it, or has closed it before the peer's last byte.
    Socket,
    /// The peer has not read all.
    Unread,
    Failed(Failure),
}

/// Prepares a new socket for a tunnel. From now on, closing it resets it.
pub(crate) fn prepare(socket: &Socket) -> io::Result<()> {
    if socket.local_addr()?.is_unix() {
        return Ok(());
    }
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_nodelay(true)?;
    // A host that vanishes must not keep its place for ever.
    socket.set_keepalive(true)
}

/// Gives the socket to the node, which has answered the request with `done`.
pub(super) fn hand_over(node: &UnixStream, socket: Socket) -> io::Result<()> {
    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let has_room = control.push(SendAncillaryMessage::ScmRights(&sockets));
    assert!(has_room, "the space is for one socket");

    let carrier = [IoSlice::new(b"\n")];
    retry_on_intr(|| sendmsg(node, &carrier, &mut control, SendFlags::empty()))?;
    Ok(())
}

fn take_over(client: &UnixStream) -> io::Result<Socket> {
    client.set_read_timeout(None)?;
    write_reply(client, &Reply::Done)?;

    let mut byte = [0];
    let mut carrier = [IoSliceMut::new(&mut byte)];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    retry_on_intr(|| recvmsg(client, &mut carrier, &mut control, RecvFlags::empty()))?;

    if let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = control.drain().next()
        && let Some(socket) = sockets.next()
    {
        return Ok(socket.into());
    }
    let why = "none has arrived, or the node has no file descriptor left";
    Err(io::Error::other(why))
}

/// Serves the tunnel until both directions have ended, or it is cut.
pub(super) fn serve(client: &UnixStream, stream: Stream) -> io::Result<()> {
    let socket = match take_over(client) {
        Ok(socket) => socket,
        Err(error) => {
            stream.reset(CLIENT_FAILED);
            return write_reply(client, &Reply::Error(cannot("take the socket")(error)));
        }
    };

    stream.set_write_timeout(Some(CUT_CHECK_INTERVAL));
    let tunnel = Tunnel {
        client,
        socket,
        stream,
        state: Mutex::default(),
    };
    thread::scope(|scope| {
        let outcome = thread::Builder::new()
            .name("nd-admin-stream".to_owned())
            .spawn_scoped(scope, || tunnel.end(Some(tunnel.send())))
            .map_err(|error| Cut::Failed(cannot("start a thread")(error)))
            .and_then(|_| tunnel.receive())
            .and_then(|()| tunnel.await_confirmation());
        tunnel.end(outcome.err());
    });

    drop(tunnel.socket);
    write_chunk(client, &tunnel.state.into_inner().report, &[])
}

struct Tunnel<'a> {
    /// It becomes readable when the tunnel is over, or the client is gone. That ends each wait.
    client: &'a UnixStream,
    socket: Socket,
    stream: Stream,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    report: Report,
    /// True once the socket's direction has ended cleanly.
    is_finished: bool,
    /// True once this end reads no more of the stream. A read then returns 0, although the peer may
    /// not have finished.
    is_stopped: bool,
    /// The system reports a reset only once. If a write has got it, a read looks like a clean end.
    is_reset: bool,
    is_over: bool,
}

impl Tunnel<'_> {
    /// Ends the tunnel and wakes its other thread. Only the first call counts.
    fn end(&self, cut: Option<Cut>) {
        let mut state = self.state.lock();
        if state.is_over {
            return;
        }
        state.is_over = true;
        if state.report.cut.is_none() || matches!(cut, Some(Cut::Failed(_))) {
            state.report.cut = cut;
        }
        let is_finished = state.is_finished;
        drop(state);

        if !is_finished {
            self.stream.reset(CLIENT_FAILED);
        }
        self.stop();
        let _ = self.client.shutdown(Shutdown::Read);
    }

    fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.stream.stop();
    }

    // ---- from the socket to the peer

    /// Passes the socket's direction on, and then watches the socket and the client until the
    /// tunnel is over.
    fn send(&self) -> Cut {
        let sent = self.send_until_end().and_then(|()| {
            self.wait(PollFlags::HUP, None)
                .map_err(|_| Cut::Failed(client_gone()))
        });
        if let Err(cut) = sent {
            return cut;
        }

        self.stop();
        let _ = retry_on_intr(|| poll(&mut [PollFd::new(self.client, PollFlags::IN)], None));
        Cut::Failed(client_gone())
    }

    fn send_until_end(&self) -> Result<(), Cut> {
        let mut buffer = ChunkBuffer::default();
        let mut discarded_bytes = 0;
        loop {
            let chunk = buffer
                .fill(|bytes, timeout| self.read_socket(bytes, timeout))
                .map_err(cut_of_socket)?;
            if chunk.is_empty() {
                return self.finish();
            }

            match self.write_stream(chunk) {
                Err(Cut::Unread) if discarded_bytes < MAX_DISCARDED_BYTES => {
                    discarded_bytes += chunk.len();
                    self.state.lock().report.cut.get_or_insert(Cut::Unread);
                }
                written => written?,
            }
        }
    }

    fn read_socket(
        &self,
        bytes: &mut [u8],
        timeout: Option<Duration>,
    ) -> io::Result<Option<usize>> {
        while !self.wait(PollFlags::IN, timeout)?.is_empty() {
            match recv(&self.socket, &mut *bytes, RecvFlags::DONTWAIT) {
                Ok((count, _)) => return Ok(Some(count)),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    fn finish(&self) -> Result<(), Cut> {
        let mut state = self.state.lock();
        if state.is_reset || state.is_over {
            return Err(Cut::Socket);
        }
        state.is_finished = true;
        drop(state);

        self.stream.finish();
        Ok(())
    }

    fn write_stream(&self, mut bytes: &[u8]) -> Result<(), Cut> {
        while !bytes.is_empty() {
            match (&self.stream).write(bytes) {
                Ok(count) => {
                    bytes = &bytes[count..];
                    self.state.lock().report.sent_bytes += count as u64;
                }
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    let events = self.wait(PollFlags::empty(), Some(Duration::ZERO));
                    if events.map_err(cut_of_socket)?.contains(PollFlags::ERR) {
                        return Err(Cut::Socket);
                    }
                }
                // The other thread passes on what has arrived, and then ends the tunnel.
                Err(error) if is_lost(&error) => return Err(Cut::Unread),
                Err(error) => return Err(self.cut_of_stream(&error)),
            }
        }
        Ok(())
    }

    // ---- from the peer to the socket

    /// Passes the peer's direction on, until it ends or the socket takes no more.
    fn receive(&self) -> Result<(), Cut> {
        let mut buffer = ChunkBuffer::default();
        loop {
            let chunk = buffer
                .fill(|bytes, timeout| read_within(&self.stream, bytes, timeout))
                .map_err(|error| self.cut_of_stream(&error))?;
            if self.state.lock().is_stopped {
                return Ok(());
            }

            if chunk.is_empty() {
                // These fail only if the socket is reset, which the other thread notices.
                let _ = self.socket.set_linger(None);
                let _ = self.socket.shutdown(Shutdown::Write);
                return Ok(());
            }
            self.write_socket(chunk)?;
        }
    }

    fn write_socket(&self, mut bytes: &[u8]) -> Result<(), Cut> {
        while !bytes.is_empty() {
            let mut state = self.state.lock();
            match send(&self.socket, bytes, sys::SEND_NOW) {
                Ok(count) => {
                    bytes = &bytes[count..];
                    state.report.received_bytes += count as u64;
                }
                Err(Errno::AGAIN | Errno::INTR) => {
                    drop(state);
                    self.await_room()?;
                }
                // The program has closed the socket. What it has written before still counts.
                Err(Errno::PIPE) => {
                    state.report.cut.get_or_insert(Cut::Socket);
                    drop(state);
                    self.stop();
                    break;
                }
                Err(error) => {
                    state.is_reset = true;
                    return Err(cut_of_socket(error.into()));
                }
            }
        }
        Ok(())
    }

    fn await_room(&self) -> Result<(), Cut> {
        let events = self.wait(PollFlags::OUT, Some(CUT_CHECK_INTERVAL));
        if !events.map_err(cut_of_socket)?.is_empty() {
            return Ok(());
        }
        let whole = self.stream.check_not_cut();
        whole.map_err(|error| self.cut_of_stream(&error))
    }

    /// Waits until the peer reads no more, which it does at the end of the socket's direction.
    fn await_confirmation(&self) -> Result<(), Cut> {
        while !self.state.lock().is_over {
            match self.stream.await_stop(CUT_CHECK_INTERVAL) {
                Err(error) if error.kind() == ErrorKind::TimedOut => {}
                outcome => return outcome.map_err(|error| self.cut_of_stream(&error)),
            }
        }
        Ok(())
    }

    // ---- both directions

    /// Returns the events of the socket, which are empty at the timeout. Fails if the tunnel is
    /// over.
    fn wait(&self, event: PollFlags, timeout: Option<Duration>) -> io::Result<PollFlags> {
        let mut fds = [
            PollFd::new(&self.socket, event),
            PollFd::new(self.client, PollFlags::IN),
        ];
        let timeout = timeout.and_then(|it| Timespec::try_from(it).ok());
        retry_on_intr(|| poll(&mut fds, timeout.as_ref()))?;

        if !fds[1].revents().is_empty() {
            return Err(io::Error::other(client_gone().message));
        }
        Ok(fds[0].revents())
    }

    fn cut_of_stream(&self, error: &io::Error) -> Cut {
        match StreamError::of(error) {
            Some(StreamError::NotRead) => Cut::Unread,
            Some(_) | None => Cut::Failed(broken(&self.stream, error)),
        }
    }
}

fn is_lost(error: &io::Error) -> bool {
    matches!(
        StreamError::of(error),
        Some(StreamError::Disconnected { .. })
    )
}

fn cut_of_socket(error: io::Error) -> Cut {
    match error.kind() {
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Cut::Socket,
        _ => Cut::Failed(Failure::failed(error)),
    }
}
