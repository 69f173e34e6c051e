//! Copies bytes between a stream's connection to the node and the pipes or files of a process.

use std::{
    io::{self, ErrorKind, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::{Errno, retry_on_intr},
    net::send,
};

use super::child::Flag;
use crate::{
    admin::chunks::{CHUNK_BYTES, StreamCommand, write_chunk},
    sys,
};

/// How often an idle uplink looks whether the node still takes bytes. `poll` reports that only once
/// the node has closed the other direction too.
const PROBE_INTERVAL: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// Writes whole chunks to the node, from any thread.
pub(crate) struct Uplink<'a> {
    socket: &'a UnixStream,
    writing: Mutex<()>,
    sent_bytes: AtomicU64,
}

/// Why [`Uplink::send_all`] has not reached the end of its source. The node's last reply says why
/// it takes no more.
pub(crate) enum UplinkError {
    Source(io::Error),
    /// The node takes no more, and the source has nothing to send at the moment.
    Closed,
    /// The node has not taken these bytes.
    Refused,
}

impl<'a> Uplink<'a> {
    pub(crate) fn new(socket: &'a UnixStream) -> Self {
        Self {
            socket,
            writing: Mutex::new(()),
            sent_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }

    pub(crate) fn send(&self, command: StreamCommand, payload: &[u8]) -> Result<(), UplinkError> {
        let _turn = self.writing.lock();
        write_chunk(self.socket, &command, payload).map_err(|_| UplinkError::Refused)?;
        self.sent_bytes.fetch_add(payload.len() as u64, Relaxed);
        Ok(())
    }

    /// Sends the bytes of `source` as they come, up to its end. Does not finish the stream.
    pub(crate) fn send_all(
        &self,
        source: &mut (impl Read + AsFd),
        cancel: Option<&Flag>,
    ) -> Result<(), UplinkError> {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            self.await_source(&*source, cancel)?;
            let count = match source.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => count,
                Err(error) if is_transient(&error) => continue,
                Err(error) => return Err(UplinkError::Source(error)),
            };

            let payload_bytes = count as u64;
            self.send(StreamCommand::Data { payload_bytes }, &buffer[..count])?;
        }
    }

    fn await_source(&self, source: impl AsFd, cancel: Option<&Flag>) -> Result<(), UplinkError> {
        loop {
            let timeout = Some(&PROBE_INTERVAL);
            let woken = await_ready(&source, PollFlags::IN, Some(self.socket), cancel, timeout);
            match woken.map_err(UplinkError::Source)? {
                Woken::Ready => return Ok(()),
                Woken::Timeout if send(self.socket, &[], sys::SEND_NOW) != Err(Errno::PIPE) => {}
                Woken::Timeout | Woken::NodeClosed => return Err(UplinkError::Closed),
            }
        }
    }
}

/// Writes all bytes, also to a file that is nonblocking. Only for such a file can `cancel` end the
/// wait.
pub(crate) fn write_all(
    sink: &mut (impl Write + AsFd),
    bytes: &[u8],
    cancel: Option<&Flag>,
) -> io::Result<()> {
    write_while_open(sink, bytes, None, cancel).map(drop)
}

/// Does the same as [`write_all`], but does not wait once the connection `node` has closed. Returns
/// the bytes that are left then.
pub(super) fn write_while_open<'a>(
    sink: &mut (impl Write + AsFd),
    mut bytes: &'a [u8],
    node: Option<&UnixStream>,
    cancel: Option<&Flag>,
) -> io::Result<&'a [u8]> {
    while !bytes.is_empty() {
        match sink.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if is_transient(&error) => {
                if await_ready(&*sink, PollFlags::OUT, node, cancel, None)? == Woken::NodeClosed {
                    break;
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Woken {
    Ready,
    NodeClosed,
    Timeout,
}

/// Waits until `file` is ready, or else the connection `node` has closed. Fails if `cancel` is
/// raised.
fn await_ready(
    file: impl AsFd,
    event: PollFlags,
    node: Option<&UnixStream>,
    cancel: Option<&Flag>,
    timeout: Option<&Timespec>,
) -> io::Result<Woken> {
    let mut fds = vec![PollFd::new(&file, event)];
    fds.extend(cancel.map(Flag::poll_fd));
    fds.extend(node.map(|node| PollFd::new(node, PollFlags::HUP)));
    if retry_on_intr(|| poll(&mut fds, timeout))? == 0 {
        return Ok(Woken::Timeout);
    }

    if cancel.is_some() && !fds[1].revents().is_empty() {
        return Err(io::Error::other("the run is over"));
    }
    if fds[0].revents().is_empty() {
        return Ok(Woken::NodeClosed);
    }
    Ok(Woken::Ready)
}

pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
