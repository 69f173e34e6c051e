//! Mutual TLS 1.3 over TCP, with rustls and its default provider, aws-lc. The sockets are those of
//! plain TCP.
//!
//! Reads are buffered. Writes are not, so that a request or a message leaves with the call that
//! sends it, as with the other candidates. rustls passes all records of one write to the kernel in
//! one system call.

use std::{
    io::{self, BufReader, IoSlice, Read, Write},
    net::TcpStream,
    path::Path,
    sync::Arc,
};

use rustls::{ClientConnection, ServerConnection, StreamOwned};

use super::{
    byte_streams::{self, Open},
    with_tcp,
};
use crate::{
    Result,
    tls::{Rustls, server_name},
};

const PORT: u16 = 7_002;

pub(super) fn serve(dir: &Path) -> Result<()> {
    let config = Arc::new(Rustls::with_aws_lc(dir)?.server()?);
    with_tcp::listen(PORT, move |socket| {
        let tls = ServerConnection::new(Arc::clone(&config))?;
        byte_streams::serve(StreamOwned::new(tls, BufferedSocket::new(socket)))
    })
}

/// Each byte stream is a connection of its own. Its first write completes the handshake.
pub(super) fn connect(dir: &Path) -> Result<Open> {
    let config = Arc::new(Rustls::with_aws_lc(dir)?.client()?);
    Ok(Box::new(move || {
        let tls = ClientConnection::new(Arc::clone(&config), server_name())?;
        let socket = BufferedSocket::new(with_tcp::dial(PORT)?);
        Ok(Box::new(StreamOwned::new(tls, socket)))
    }))
}

/// rustls reads only 4 KiB at a time. With a buffer of this size below it, one system call gets
/// several batches of the sender, and the bytes still fit into the CPU's cache.
const READ_BUFFER_BYTES: usize = 256 << 10;

struct BufferedSocket(BufReader<TcpStream>);

impl BufferedSocket {
    fn new(socket: TcpStream) -> Self {
        Self(BufReader::with_capacity(READ_BUFFER_BYTES, socket))
    }
}

impl Read for BufferedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for BufferedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    // The default method would make a system call for each record.
    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.get_mut().flush()
    }
}
