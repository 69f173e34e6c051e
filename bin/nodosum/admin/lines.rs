//! Exchanges lines of JSON without blocking, on the connection of a `nodosum lock` that holds its
//! lease.
//!
//! Neither end may wait for the other: the guard must end the job even if the node hangs, and the
//! node must keep the lease even if the guard is gone. The job inherits the connection and might
//! write into it, so lines that make no sense are skipped.

use std::{
    mem,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{RecvFlags, recv, send},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::sys;

/// A longer line is cut, and then makes no sense. Real lines have about 100 bytes, or 100 for each
/// voter.
const MAX_LINE_BYTES: usize = 16 * 1024;

/// The most that one call reads, so that a flood cannot keep the caller from its other work. A
/// socket holds less than this in short lines.
const MAX_READ_BYTES: usize = 256 * 1024;

pub(crate) struct Lines {
    stream: UnixStream,
    /// The beginning of a line whose end has not arrived.
    partial: Vec<u8>,
    is_closed: bool,
}

impl Lines {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            partial: Vec::new(),
            is_closed: false,
        }
    }

    /// Returns true once a read has found that the other end is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Sleeps until there is something to read, at most for `timeout`. A signal ends the sleep
    /// early.
    pub(crate) fn wait(&self, timeout: Duration) {
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        let _ = poll(&mut [PollFd::new(self, PollFlags::IN)], Some(&timeout));
    }

    /// Returns the messages that have arrived.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> Vec<T> {
        let mut messages = Vec::new();
        for byte in self.read() {
            if byte == b'\n' {
                let line = mem::take(&mut self.partial);
                messages.extend(serde_json::from_slice(&line).ok());
            } else if self.partial.len() < MAX_LINE_BYTES {
                self.partial.push(byte);
            }
        }
        messages
    }

    /// Drops what has arrived.
    pub(crate) fn discard(&mut self) {
        self.read();
        self.partial.clear();
    }

    /// Sends a message, unless the socket is full or closed. Then the other end is not reading, and
    /// a later message replaces this one.
    pub(crate) fn send(&self, message: &impl Serialize) {
        let mut line = serde_json::to_vec(message).expect("messages are plain data");
        line.push(b'\n');
        let _ = send(&self.stream, &line, sys::SEND_NOW);
    }

    /// Ends the sending direction, for all processes that share the connection.
    #[cfg(target_os = "linux")]
    pub(crate) fn finish(&self) {
        // This fails only if the other end is gone.
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }

    fn read(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut chunk = [0; 4096];
        while !self.is_closed && bytes.len() < MAX_READ_BYTES {
            match recv(&self.stream, &mut chunk, RecvFlags::DONTWAIT) {
                Ok((0, _)) | Err(Errno::CONNRESET) => self.is_closed = true,
                Ok((count, _)) => bytes.extend_from_slice(&chunk[..count]),
                Err(_) => break,
            }
        }
        bytes
    }
}

impl AsFd for Lines {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn split_lines_are_joined_and_nonsense_is_skipped() {
        let (mut writer, reader) = UnixStream::pair().unwrap();
        let mut lines = Lines::new(reader);

        writer.write_all(b"1\nstarting\n2").unwrap();
        assert_eq!(lines.receive::<u32>(), [1]);

        writer.write_all(b"3\n").unwrap();
        writer.write_all(&[b'x'; 2 * MAX_LINE_BYTES]).unwrap();
        assert_eq!(lines.receive::<u32>(), [23]);
        assert_eq!(lines.partial.len(), MAX_LINE_BYTES);
        assert!(!lines.is_closed());

        writer.write_all(b"\n4\n").unwrap();
        drop(writer);
        assert_eq!(lines.receive::<u32>(), [4]);
        assert!(lines.is_closed());
    }
}
