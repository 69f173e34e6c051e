//! Copies bytes between a stream's connection to the node and the pipes or files of a process.

use std::{
    io::{self, ErrorKind, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::retry_on_intr,
};

use super::child::Flag;
use crate::admin::chunks::{CHUNK_BYTES, StreamCommand, write_chunk};

/// Writes whole chunks to the node, from any thread.
pub(crate) struct Uplink<'a> {
    socket: Mutex<&'a UnixStream>,
}

/// Why [`Uplink::send_all`] has not reached the end of its source.
pub(crate) enum UplinkError {
    Source(io::Error),
    /// The node takes no more. Its last reply says why.
    Refused,
}

impl<'a> Uplink<'a> {
    pub(crate) fn new(socket: &'a UnixStream) -> Self {
        Self {
            socket: Mutex::new(socket),
        }
    }

    pub(crate) fn send(&self, command: StreamCommand, payload: &[u8]) -> Result<(), UplinkError> {
        write_chunk(*self.socket.lock(), &command, payload).map_err(|_| UplinkError::Refused)
    }

    /// Sends the bytes of `source` as they come, up to its end. Does not finish the stream.
    pub(crate) fn send_all(
        &self,
        source: &mut (impl Read + AsFd),
        cancel: Option<&Flag>,
    ) -> Result<(), UplinkError> {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            await_ready(&*source, PollFlags::IN, cancel).map_err(UplinkError::Source)?;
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
}

/// Writes all bytes, also to a file that is nonblocking. Only for such a file can `cancel` end the
/// wait.
pub(crate) fn write_all(
    sink: &mut (impl Write + AsFd),
    mut bytes: &[u8],
    cancel: Option<&Flag>,
) -> io::Result<()> {
    while !bytes.is_empty() {
        match sink.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if is_transient(&error) => await_ready(&*sink, PollFlags::OUT, cancel)?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Fails if `cancel` is raised.
fn await_ready(file: impl AsFd, event: PollFlags, cancel: Option<&Flag>) -> io::Result<()> {
    let mut fds = vec![PollFd::new(&file, event)];
    fds.extend(cancel.map(Flag::poll_fd));
    retry_on_intr(|| poll(&mut fds, None))?;

    if fds.get(1).is_some_and(|flag| !flag.revents().is_empty()) {
        return Err(io::Error::other("the run is over"));
    }
    Ok(())
}

pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
