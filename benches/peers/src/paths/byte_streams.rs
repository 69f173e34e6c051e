//! Requests, streams and messages for the candidates that offer only byte streams.
//!
//! Each purpose has its own byte stream: a TCP connection or a QUIC stream. Its first byte names
//! the purpose. Each request and each message begins with four bytes for its length.

use std::io::{BufReader, Read, Write};

use super::{
    plan::{MESSAGE_BYTES, SMALL_REQUEST_BYTES},
    workloads::{Call, Client, Flow},
};
use crate::{Result, loopback::CHUNK_BYTES};

const REQUESTS: u8 = b'r';
const STREAM: u8 = b's';
const MESSAGES: u8 = b'm';

pub(super) trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// Opens a new byte stream to the server.
pub(super) type Open = Box<dyn Fn() -> Result<Box<dyn Duplex>>>;

fn frame(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes(), payload].concat()
}

/// Reads one frame, and returns the size of its payload.
fn read_frame(from: &mut impl Read) -> Result<usize> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut payload = vec![0; u32::from_be_bytes(length) as usize];
    from.read_exact(&mut payload)?;
    Ok(payload.len())
}

/// Writes to a stream until that fails.
pub(super) fn write_stream(mut stream: impl Write) -> Result<()> {
    let chunk = vec![1; CHUNK_BYTES];
    loop {
        stream.write_all(&chunk)?;
    }
}

pub(super) fn read_stream(mut stream: impl Read + Send + 'static) -> Flow {
    let mut buffer = vec![0; CHUNK_BYTES];
    Box::new(move || match stream.read(&mut buffer)? {
        0 => Err("the stream has ended".into()),
        bytes => Ok(bytes),
    })
}

/// Serves one byte stream until the client is gone.
pub(super) fn serve(mut stream: impl Duplex) -> Result<()> {
    let mut purpose = [0];
    stream.read_exact(&mut purpose)?;
    match purpose[0] {
        REQUESTS => loop {
            read_frame(&mut stream)?;
            stream.write_all(&[1])?;
        },
        STREAM => write_stream(stream),
        MESSAGES => {
            let message = frame(&[1; MESSAGE_BYTES]);
            loop {
                stream.write_all(&message)?;
            }
        }
        _ => Err("a stream has an unknown purpose".into()),
    }
}

struct Streams {
    open: Open,
    requests: Box<dyn Duplex>,
}

fn open_for(open: &Open, purpose: u8) -> Result<Box<dyn Duplex>> {
    let mut stream = open()?;
    stream.write_all(&[purpose])?;
    Ok(stream)
}

pub(super) fn client(open: Open) -> Result<Box<dyn Client>> {
    let requests = open_for(&open, REQUESTS)?;
    Ok(Box::new(Streams { open, requests }))
}

fn request(stream: &mut impl Duplex, payload: &[u8]) -> Result<()> {
    stream.write_all(&frame(payload))?;
    Ok(stream.read_exact(&mut [0])?)
}

impl Client for Streams {
    fn request(&mut self, payload: &[u8]) -> Result<()> {
        request(&mut self.requests, payload)
    }

    fn caller(&mut self) -> Result<Call> {
        let mut stream = open_for(&self.open, REQUESTS)?;
        Ok(Box::new(move || {
            request(&mut stream, &[1; SMALL_REQUEST_BYTES])
        }))
    }

    /// On a byte stream, only a reply can confirm a message.
    fn flusher(&mut self) -> Result<Call> {
        self.caller()
    }

    fn start_stream(&mut self) -> Result<Flow> {
        Ok(read_stream(open_for(&self.open, STREAM)?))
    }

    fn start_messages(&mut self) -> Result<Flow> {
        let mut stream = BufReader::with_capacity(CHUNK_BYTES, open_for(&self.open, MESSAGES)?);
        Ok(Box::new(move || read_frame(&mut stream)))
    }
}
