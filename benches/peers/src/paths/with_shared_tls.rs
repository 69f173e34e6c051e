//! Requests of several threads on one TLS connection, as a client that multiplexes makes them.
//!
//! Each caller writes its own request, and one thread reads the replies and wakes their callers.
//! One thread of the server answers all requests. The first byte of each frame is the caller's
//! number.

use std::{
    path::Path,
    sync::{
        Arc, Mutex,
        mpsc::{self, SyncSender},
    },
    thread,
};

use rustls::{ClientConnection, ServerConnection};

use super::{plan::SMALL_REQUEST_BYTES, with_tcp, workloads::Call};
use crate::{
    Result,
    tls::{Rustls, server_name},
    tls_link::{Frames, Link},
};

const PORT: u16 = 7_003;

pub(super) fn serve(dir: &Path) -> Result<()> {
    let config = Arc::new(Rustls::with_aws_lc(dir)?.server()?);
    with_tcp::listen(PORT, move |socket| {
        let tls = ServerConnection::new(Arc::clone(&config))?;
        let (link, mut requests) = Link::open(socket, tls.into())?;
        loop {
            let request = requests.read()?;
            link.send([request.get(..1).ok_or("a request names no caller")?])?;
        }
    })
}

/// Opens a connection, and returns a request for each of `count` threads.
pub(super) fn callers(dir: &Path, count: u8) -> Result<Vec<Call>> {
    let config = Arc::new(Rustls::with_aws_lc(dir)?.client()?);
    let tls = ClientConnection::new(config, server_name())?;
    let (link, replies) = Link::open(with_tcp::dial(PORT)?, tls.into())?;
    let link = Arc::new(Mutex::new(link));

    let mut calls: Vec<Call> = Vec::new();
    let mut wakers = Vec::new();
    for number in 0..count {
        let (waker, answered) = mpsc::sync_channel(1);
        wakers.push(waker);

        let link = Arc::clone(&link);
        calls.push(Box::new(move || {
            let writer = link.lock().expect("no thread panics with this lock");
            writer.send([[number; SMALL_REQUEST_BYTES]])?;
            drop(writer);
            Ok(answered.recv()?)
        }));
    }

    // If this thread fails, its channels end, and the callers report that.
    thread::spawn(move || wake_callers(replies, &wakers));
    Ok(calls)
}

fn wake_callers(mut replies: Frames, wakers: &[SyncSender<()>]) -> Result<()> {
    loop {
        let reply = replies.read()?;
        let waker = reply.first().and_then(|it| wakers.get(usize::from(*it)));
        waker.ok_or("a reply names no caller")?.send(())?;
    }
}
