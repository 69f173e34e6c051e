//! nodosum with its default settings. Requests, streams and messages share one connection.

use std::{net::Ipv4Addr, path::Path, thread};

use nodosum::{App, Builder, Node, NodeId, Ready};

use super::{
    byte_streams::{read_stream, write_stream},
    plan::{CLIENT_IP, MESSAGE_BYTES, SERVER_IP, SMALL_REQUEST_BYTES, TIMEOUT},
    workloads::{Call, Client, Flow},
};
use crate::{
    Result,
    certificates::{VALID_FOR, read_nodosum_ca},
    loopback::{APP, HANDLER_THREADS},
};

const PORT: u16 = 7_946;
const SERVER: &str = "server";

/// The request that makes the server send messages.
const START_MESSAGES: &[u8] = b"messages";

fn builder(dir: &Path, name: &str, ip: Ipv4Addr) -> Result<Builder> {
    let identity = read_nodosum_ca(dir)?.identity(&name.parse()?, VALID_FOR)?;
    Ok(Node::builder(identity).bind((ip, PORT).into()))
}

pub(super) fn serve(dir: &Path) -> Result<()> {
    let node = builder(dir, SERVER, SERVER_IP)?.start()?;
    let app = node.register(APP)?;
    app.on_inline_message(drop)?;

    // Nobody reads the results of the threads below, because the client reports errors.
    let sender = app.clone();
    app.on_request(HANDLER_THREADS, move |request| {
        if request.payload == START_MESSAGES {
            let sender = sender.clone();
            let to = request.from.clone();
            thread::spawn(move || while sender.send(&to, [1; MESSAGE_BYTES], TIMEOUT).is_ok() {});
        }
        Ok(vec![1])
    })?;

    thread::spawn(move || {
        for stream in app.streams() {
            thread::spawn(move || write_stream(stream));
        }
        drop(node);
    });
    Ok(())
}

struct Connected {
    /// The node stops when its last handle is dropped.
    _node: Node,
    app: App,
    server: NodeId,
}

pub(super) fn connect(dir: &Path) -> Result<Box<dyn Client>> {
    let node = builder(dir, "client", CLIENT_IP)?
        .seed(format!("{SERVER_IP}:{PORT}"))
        .start()?;
    let app = node.register(APP)?;
    node.wait_ready(Ready::Peers(1), TIMEOUT)?;
    Ok(Box::new(Connected {
        _node: node,
        app,
        server: SERVER.parse()?,
    }))
}

impl Client for Connected {
    fn request(&mut self, payload: &[u8]) -> Result<()> {
        self.app.request(&self.server, payload, TIMEOUT)?;
        Ok(())
    }

    fn caller(&mut self) -> Result<Call> {
        let app = self.app.clone();
        let server = self.server.clone();
        Ok(Box::new(move || {
            app.request(&server, [1; SMALL_REQUEST_BYTES], TIMEOUT)?;
            Ok(())
        }))
    }

    fn flusher(&mut self) -> Result<Call> {
        let app = self.app.clone();
        let server = self.server.clone();
        Ok(Box::new(move || {
            Ok(app.send_confirmed(&server, [1; SMALL_REQUEST_BYTES], TIMEOUT)?)
        }))
    }

    fn start_stream(&mut self) -> Result<Flow> {
        let stream = self.app.open_stream(&self.server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT));
        Ok(read_stream(stream))
    }

    fn start_messages(&mut self) -> Result<Flow> {
        self.request(START_MESSAGES)?;
        let messages = self.app.messages().clone();
        Ok(Box::new(move || {
            let message = messages.recv_timeout(TIMEOUT)?;
            Ok(message.payload.len())
        }))
    }
}
