//! nodosum with its default settings. The handler does not look at a request's deadline.

use std::{fs, net::Ipv4Addr, path::Path, sync::mpsc::Sender, time::Duration};

use nodosum::{App, Builder, Node, NodeId, Ready, RequestError};

use super::{
    generator::{Caller, Completion, Status, complete},
    plan::Job,
    service,
};
use crate::{
    Result,
    certificates::{VALID_FOR, read_nodosum_ca},
    loopback::{APP, HANDLER_THREADS},
};

const SERVER: &str = "server";

/// The file in which the client finds the address of the server.
const ADDRESS_FILE: &str = "nodosum.address";

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn start_server(job: &Job) -> Result<()> {
    let node = builder(&job.dir, SERVER)?.start()?;
    let app = node.register(APP)?;
    let handler = job.handler;
    app.on_request(HANDLER_THREADS, move |request| {
        service::handle(handler, &request.payload)
    })?;
    fs::write(job.dir.join(ADDRESS_FILE), node.quic_addr().to_string())?;

    // Both run until the process exits.
    std::mem::forget((node, app));
    Ok(())
}

pub(super) fn connect(dir: &Path, completions: Sender<Completion>) -> Result<Box<dyn Caller>> {
    let seed = fs::read_to_string(dir.join(ADDRESS_FILE))?;
    let node = builder(dir, "client")?.seed(seed).start()?;
    let app = node.register(APP)?;
    node.wait_ready(Ready::Peers(1), JOIN_TIMEOUT)?;
    Ok(Box::new(Client {
        _node: node,
        app,
        server: SERVER.parse()?,
        completions,
    }))
}

fn builder(dir: &Path, name: &str) -> Result<Builder> {
    let identity = read_nodosum_ca(dir)?.identity(&name.parse()?, VALID_FOR)?;
    Ok(Node::builder(identity).bind((Ipv4Addr::LOCALHOST, 0).into()))
}

struct Client {
    /// The node stops when its last handle is dropped.
    _node: Node,
    app: App,
    server: NodeId,
    completions: Sender<Completion>,
}

impl Caller for Client {
    fn send(&mut self, number: usize, payload: &[u8], timeout: Duration) -> Result<()> {
        let completions = self.completions.clone();
        let sent = self
            .app
            .try_request_then(&self.server, payload, timeout, move |result| {
                complete(&completions, number, status_of(number, result));
            });
        if let Err(error) = sent {
            complete(&self.completions, number, status_of(number, Err(error)));
        }
        Ok(())
    }
}

fn status_of(number: usize, result: Result<Vec<u8>, RequestError>) -> Status {
    match result {
        Ok(reply) if service::number_of(&reply).ok() == Some(number) => Status::Answered,
        Ok(_) => Status::Failed("the reply belongs to another request".to_owned()),
        Err(error) if !error.may_have_run() => Status::NotRun(error.to_string()),
        // The handler accepts every request, so `Remote` is the server's report that the deadline
        // has passed.
        Err(RequestError::Timeout { .. } | RequestError::Remote { .. }) => Status::TimedOut,
        Err(error) => Status::Failed(error.to_string()),
    }
}
