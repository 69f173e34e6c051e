//! quinn with its default settings, on the multi-threaded runtime.

use std::{
    io::{self, Read, Write},
    path::Path,
    thread,
};

use quinn::{Endpoint, RecvStream, SendStream};
use tokio::runtime::{Handle, Runtime};

use super::{
    byte_streams::{self, Open},
    plan::{CLIENT_IP, SERVER_IP},
};
use crate::{Result, certificates::NAME, tls::Rustls};

const PORT: u16 = 7_001;

/// A QUIC stream with blocking calls.
struct BlockingStream {
    runtime: Handle,
    send: SendStream,
    receive: RecvStream,
}

impl BlockingStream {
    fn new(runtime: &Runtime, (send, receive): (SendStream, RecvStream)) -> Self {
        Self {
            runtime: runtime.handle().clone(),
            send,
            receive,
        }
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.runtime.block_on(self.receive.read(buffer))?;
        Ok(bytes.unwrap_or(0))
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.runtime.block_on(self.send.write(bytes))?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn serve(dir: &Path) -> Result<()> {
    let config = Rustls::with_ring(dir)?.quinn_server()?;
    let runtime = Runtime::new()?;
    let endpoint =
        runtime.block_on(async { Endpoint::server(config, (SERVER_IP, PORT).into()) })?;

    // Nobody reads the results of the server's threads, because the client reports errors.
    thread::spawn(move || serve_one_connection(&runtime, &endpoint));
    Ok(())
}

fn serve_one_connection(runtime: &Runtime, endpoint: &Endpoint) -> Result<()> {
    let incoming = runtime
        .block_on(endpoint.accept())
        .ok_or("the endpoint is closed")?;
    let connection = runtime.block_on(async { incoming.await })?;
    loop {
        let halves = runtime.block_on(connection.accept_bi())?;
        let stream = BlockingStream::new(runtime, halves);
        thread::spawn(move || byte_streams::serve(stream));
    }
}

pub(super) fn connect(dir: &Path) -> Result<Open> {
    let config = Rustls::with_ring(dir)?.quinn_client()?;
    let runtime = Runtime::new()?;
    let connection = runtime.block_on(async {
        let endpoint = Endpoint::client((CLIENT_IP, 0).into())?;
        let connecting = endpoint.connect_with(config, (SERVER_IP, PORT).into(), NAME)?;
        Result::<_>::Ok(connecting.await?)
    })?;

    Ok(Box::new(move || {
        let halves = runtime.block_on(connection.open_bi())?;
        Ok(Box::new(BlockingStream::new(&runtime, halves)))
    }))
}
