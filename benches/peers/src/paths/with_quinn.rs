//! quinn with its default settings, on the multi-threaded runtime.

use std::{
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
    thread,
};

use quinn::{
    ClientConfig, Endpoint, RecvStream, SendStream, ServerConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use tokio::runtime::{Handle, Runtime};

use super::{
    byte_streams::{self, Open},
    plan::{CLIENT_IP, SERVER_IP},
};
use crate::certificates::{NAME, Rustls};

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

fn tls(dir: &Path) -> io::Result<Rustls> {
    Rustls::read(dir, rustls::crypto::ring::default_provider())
}

pub(super) fn serve(dir: &Path) -> io::Result<()> {
    let tls = tls(dir)?.server().map_err(io::Error::other)?;
    let crypto = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let config = ServerConfig::with_crypto(Arc::new(crypto));
    let runtime = Runtime::new()?;
    let endpoint =
        runtime.block_on(async { Endpoint::server(config, (SERVER_IP, PORT).into()) })?;

    // Nobody reads the results of these threads, because the client reports errors.
    thread::spawn(move || -> Option<()> {
        let connection = runtime.block_on(async { endpoint.accept().await?.await.ok() })?;
        loop {
            let halves = runtime.block_on(connection.accept_bi()).ok()?;
            let stream = BlockingStream::new(&runtime, halves);
            thread::spawn(move || byte_streams::answer(stream));
        }
    });
    Ok(())
}

pub(super) fn connect(dir: &Path) -> io::Result<Open> {
    let tls = tls(dir)?.client().map_err(io::Error::other)?;
    let crypto = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
    let config = ClientConfig::new(Arc::new(crypto));
    let runtime = Runtime::new()?;
    let connection = runtime.block_on(async {
        let connecting = Endpoint::client((CLIENT_IP, 0).into())?
            .connect_with(config, (SERVER_IP, PORT).into(), NAME)
            .map_err(io::Error::other)?;
        io::Result::Ok(connecting.await?)
    })?;

    Ok(Box::new(move || {
        let halves = runtime.block_on(connection.open_bi())?;
        Ok(Box::new(BlockingStream::new(&runtime, halves)))
    }))
}
