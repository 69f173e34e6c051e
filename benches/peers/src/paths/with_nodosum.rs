//! nodosum with its default settings. Requests, streams and messages share one connection.

use std::{
    io::{Read as _, Write as _},
    net::Ipv4Addr,
    thread,
    time::Duration,
};

use nodosum::{App, Builder, Node, NodeId, Ready};

use super::{
    byte_streams::{read_stream, write_stream},
    plan::{
        CLIENT_IP, Job, MESSAGE_BYTES, SERVER_IP, SMALL_REQUEST_BYTES, SmallThing, TIMEOUT,
        Workload,
    },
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

/// The application that returns each message, and each byte of a stream.
const ECHO_APP: &str = "echo";

/// A voter waits this long after its start, which is over when the leases have their turn.
const LEASE_TIME: Duration = Duration::from_secs(3);

fn builder(job: &Job, name: &str, ip: Ipv4Addr) -> Result<Builder> {
    let identity = read_nodosum_ca(&job.dir)?.identity(&name.parse()?, VALID_FOR)?;
    let builder = Node::builder(identity).bind((ip, PORT).into());
    if job.workload == Workload::Mixed {
        return Ok(builder.voters([SERVER]).lease_time(LEASE_TIME));
    }
    Ok(builder)
}

pub(super) fn serve(job: &Job) -> Result<()> {
    let node = builder(job, SERVER, SERVER_IP)?.start()?;
    let echo = serve_echo(&node)?;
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
        drop((node, echo));
    });
    Ok(())
}

fn serve_echo(node: &Node) -> Result<App> {
    let app = node.register(ECHO_APP)?;
    let sender = app.clone();
    app.on_message(1, move |message| {
        let _ = sender.send(&message.from, [1], TIMEOUT);
    })?;
    app.on_stream(1, |stream| {
        let mut byte = [0];
        loop {
            stream.read_exact(&mut byte)?;
            stream.write_all(&byte)?;
        }
    })?;
    Ok(app)
}

struct Connected {
    node: Node,
    app: App,
    echo: App,
    server: NodeId,
}

pub(super) fn connect(job: &Job) -> Result<Box<dyn Client>> {
    let node = builder(job, "client", CLIENT_IP)?
        .seed(format!("{SERVER_IP}:{PORT}"))
        .start()?;
    let app = node.register(APP)?;
    node.wait_ready(Ready::Peers(1), TIMEOUT)?;
    Ok(Box::new(Connected {
        echo: node.register(ECHO_APP)?,
        node,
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

    fn small_thing(&mut self, thing: SmallThing) -> Result<Call> {
        let node = self.node.clone();
        let echo = self.echo.clone();
        let server = self.server.clone();
        match thing {
            SmallThing::Request => self.caller(),
            SmallThing::Message => Ok(Box::new(move || {
                echo.send(&server, [1; SMALL_REQUEST_BYTES], TIMEOUT)?;
                echo.messages().recv_timeout(TIMEOUT)?;
                Ok(())
            })),
            SmallThing::Keystroke => {
                let mut stream = echo.open_stream(&server, TIMEOUT)?;
                stream.set_read_timeout(Some(TIMEOUT));
                Ok(Box::new(move || {
                    stream.write_all(&[1])?;
                    Ok(stream.read_exact(&mut [0])?)
                }))
            }
            SmallThing::Ping => Ok(Box::new(move || {
                node.ping(&server, TIMEOUT)?;
                Ok(())
            })),
            SmallThing::Lease => Ok(Box::new(move || {
                drop(node.lease("job", TIMEOUT)?);
                Ok(())
            })),
        }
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
