//! A TLS connection on which one thread reads while another writes. Each frame begins with its
//! length.
//!
//! Both directions share a connection, so TCP's acknowledgements travel with the data. The lock
//! around rustls is never held during a system call.

use std::{
    io::{self, BufReader, ErrorKind, Read, Write as _},
    net::TcpStream,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use rustls::Connection;

use crate::Result;

const READ_BUFFER_BYTES: usize = 64 << 10;

/// A longer frame is an error. The largest ones of a run, appends and snapshots, have less than
/// 100 KiB.
const MAX_FRAME_BYTES: usize = 1 << 20;

pub(crate) struct Link {
    socket: TcpStream,
    tls: Mutex<Connection>,
}

impl Link {
    /// Completes the handshake, and returns the writing and the reading half.
    pub(crate) fn open(mut socket: TcpStream, mut tls: Connection) -> Result<(Arc<Self>, Frames)> {
        socket.set_nodelay(true)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        tls.set_buffer_limit(None);

        let tls = Mutex::new(tls);
        let link = Arc::new(Self { socket, tls });
        let plaintext = Plaintext {
            link: Arc::clone(&link),
            ciphertext: vec![0; READ_BUFFER_BYTES],
            unread: 0..0,
        };
        Ok((link, Frames(BufReader::new(plaintext))))
    }

    /// Sends all frames with one system call. Only one thread may do so at a time.
    pub(crate) fn send(&self, frames: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<()> {
        let mut bytes = Vec::new();
        for frame in frames {
            let frame = frame.as_ref();
            bytes.extend(u32::try_from(frame.len())?.to_le_bytes());
            bytes.extend(frame);
        }

        let mut tls = self.lock();
        tls.writer().write_all(&bytes)?;
        bytes.clear();
        while tls.wants_write() {
            tls.write_tls(&mut bytes)?;
        }
        drop(tls);

        Ok((&self.socket).write_all(&bytes)?)
    }

    fn lock(&self) -> MutexGuard<'_, Connection> {
        self.tls.lock().expect("no thread panics with this lock")
    }
}

pub(crate) struct Frames(BufReader<Plaintext>);

impl Frames {
    pub(crate) fn read(&mut self) -> Result<Vec<u8>> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(format!("a frame has {length} bytes").into());
        }

        let mut frame = vec![0; length];
        self.0.read_exact(&mut frame)?;
        Ok(frame)
    }
}

struct Plaintext {
    link: Arc<Link>,
    ciphertext: Vec<u8>,
    /// The part of `ciphertext` that rustls has not taken yet.
    unread: Range<usize>,
}

impl Read for Plaintext {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.link.lock().reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }

            if self.unread.is_empty() {
                self.unread = 0..(&self.link.socket).read(&mut self.ciphertext)?;
            }
            // At the end of the connection, the slice is empty, and rustls then reports that end.
            let mut tls = self.link.lock();
            self.unread.start += tls.read_tls(&mut &self.ciphertext[self.unread.clone()])?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}
