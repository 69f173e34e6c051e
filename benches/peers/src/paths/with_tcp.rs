//! Plain TCP. The only setting is `TCP_NODELAY`, which requests need.

use std::{
    net::{TcpListener, TcpStream},
    thread,
};

use super::{
    byte_streams::{self, Duplex},
    plan::{SERVER_IP, TIMEOUT},
};
use crate::Result;

const PORT: u16 = 7_000;

pub(super) fn serve() -> Result<()> {
    listen(PORT, byte_streams::serve)
}

pub(super) fn open() -> Result<Box<dyn Duplex>> {
    Ok(Box::new(dial(PORT)?))
}

/// Accepts connections in the background, and calls `serve` for each on a thread of its own.
pub(super) fn listen(
    port: u16,
    serve: impl Fn(TcpStream) -> Result<()> + Clone + Send + 'static,
) -> Result<()> {
    let listener = TcpListener::bind((SERVER_IP, port))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            // Nobody reads the thread's result, because the client reports errors.
            thread::spawn(move || {
                stream.set_nodelay(true)?;
                serve(stream)
            });
        }
    });
    Ok(())
}

pub(super) fn dial(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect((SERVER_IP, port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Returns the name of the kernel's congestion control, on which TCP's results depend most.
pub(super) fn congestion_control() -> String {
    match std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control") {
        Ok(name) => name.trim().to_owned(),
        Err(_) => "unknown".to_owned(),
    }
}
