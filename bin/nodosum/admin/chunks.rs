//! What a client and its node say to each other on a connection that carries a stream.
//!
//! ```text
//! client:  data…  [stop]  finish
//! node:    data…  finished         end
//! ```
//!
//! The bytes travel in chunks, and a line marks the end of each direction. The end of the
//! connection cannot do that, because it also comes when a process is killed.

use std::{
    io::{self, ErrorKind, IoSlice, Write as _},
    os::unix::net::UnixStream,
};

use nodosum::unversioned::json;
use serde::{Deserialize, Serialize};

/// The most bytes that this program reads or sends at once. The line before them then costs next to
/// nothing, and the whole chunk fits into the buffer of a socket on Linux.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;

/// What the client sends. If it disconnects before [`Finish`](Self::Finish), the node resets the
/// stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub(crate) enum StreamCommand {
    /// The bytes follow this line.
    Data { payload_bytes: u64 },
    /// The client wants no more of the peer's bytes.
    Stop,
    /// The client's direction is complete. This is its last line.
    Finish,
}

/// What the node sends, apart from an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub(crate) enum StreamReply {
    /// The bytes follow this line.
    Data { payload_bytes: u64 },
    /// The peer's direction is complete.
    Finished,
    /// The peer has read all of the client's direction. This is the node's last line.
    End,
}

/// Writes a line and its payload, usually with one system call, and without copying the payload.
pub(crate) fn write_chunk(
    socket: &UnixStream,
    line: &impl Serialize,
    payload: &[u8],
) -> io::Result<()> {
    write_chunk_while(socket, line, payload, || Ok(()))
}

/// Does the same as [`write_chunk`], and calls `check` at each timeout of the socket. If that
/// fails, a part of the chunk may be written, so nothing may follow.
pub(super) fn write_chunk_while(
    mut socket: &UnixStream,
    line: &impl Serialize,
    payload: &[u8],
    mut check: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let line = json::line(line);
    let mut parts = &mut [IoSlice::new(line.as_bytes()), IoSlice::new(payload)][..];
    while !parts.is_empty() {
        match socket.write_vectored(parts) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => IoSlice::advance_slices(&mut parts, count),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => check()?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
