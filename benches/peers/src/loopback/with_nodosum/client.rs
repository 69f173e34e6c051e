//! The nodes of the client process.

use std::{net::SocketAddr, thread, time::Duration};

use bytes::Bytes;
use nodosum::Ready;

use super::{Launcher, Link, Member, chains, handshakes};
use crate::{
    Result,
    loopback::{
        CHUNK_BYTES, Job, Side,
        frames::payload,
        measure::{Control, Lanes, SETTLE, Transfer, measure_idle, measure_messages},
        workloads::{TIMEOUT, Threads, Work},
    },
    outcome::Outcome,
    threads::in_parallel,
};

/// How long a cluster of 64 nodes may take until every node is connected to every other.
const MESH_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let addrs = control.addrs()?;
    let launcher = Launcher::new(&job.dir, job.work())?;

    let outcome = match job.work() {
        Work::Bulk => bulk(job, control, &connect(&launcher, addrs[0])?),
        Work::Messages => messages(job, control, &connect(&launcher, addrs[0])?),
        Work::PingPong { .. } => requests(job, control, vec![connect(&launcher, addrs[0])?]),
        Work::Callers { threads } => {
            requests(job, control, vec![connect(&launcher, addrs[0])?; threads])
        }
        Work::Pipelined { .. } => {
            chains::measure(job, control, vec![connect(&launcher, addrs[0])?])
        }
        Work::FanOut {
            connections,
            threads,
        } => {
            let links = connect_mesh(&launcher, &addrs, connections)?;
            match threads {
                Threads::PerConnection => requests(job, control, links),
                Threads::Shared => chains::measure(job, control, links),
            }
        }
        Work::Idle { .. } => idle(job, control, &launcher, &addrs),
        Work::Handshakes { at_once } => handshakes::measure(job, control, launcher, addrs, at_once),
    }?;

    Ok(outcome.note(
        "cipher as BoringSSL chooses between two ends with AES in hardware: \
         TLS_AES_128_GCM_SHA256; X25519",
    ))
}

fn connect(launcher: &Launcher, server: SocketAddr) -> Result<Link> {
    let client = launcher.start(Side::Client, 0, Some(server))?;
    client.await_peer()?;
    client.link_to_server(0)
}

/// Starts as many nodes as the server process has. The nodes of both processes form one cluster.
/// Returns the connections between the two processes.
fn connect_mesh(
    launcher: &Launcher,
    servers: &[SocketAddr],
    connections: usize,
) -> Result<Vec<Link>> {
    let clients = in_parallel(servers.len(), |number| {
        launcher.start(Side::Client, number, Some(servers[0]))
    })?;
    await_mesh(&clients)?;

    let mut links = Vec::new();
    for client in clients {
        for number in 0..servers.len() {
            links.push(client.clone().link_to_server(number)?);
        }
    }
    links.truncate(connections);
    Ok(links)
}

/// Waits until each client is connected to all other nodes of both processes. Returns the number of
/// those peers.
fn await_mesh(clients: &[Member]) -> Result<usize> {
    let peers = 2 * clients.len() - 1;
    for client in clients {
        client.node.wait_ready(Ready::Peers(peers), MESH_TIMEOUT)?;
    }
    Ok(peers)
}

fn bulk(job: &Job, control: &mut Control, link: &Link) -> Result<Outcome> {
    let stream = link.client.app.open_stream(&link.peer, TIMEOUT)?;
    stream.set_write_timeout(Some(TIMEOUT));

    // Sends without copying. The other candidates do the same if they can.
    let chunk = Bytes::from(payload(CHUNK_BYTES));
    let transfer = Transfer::send(job, control, || {
        stream.write_bytes(&mut chunk.clone())?;
        Ok(())
    })?;
    stream.finish();

    let sent = transfer.total_bytes();
    control.await_received(sent)?;
    transfer.finish(control, sent)
}

fn messages(job: &Job, control: &mut Control, link: &Link) -> Result<Outcome> {
    let message = payload(job.work().payload_bytes());
    measure_messages(job, control, |count| {
        for _ in 0..count {
            link.client
                .app
                .send(&link.peer, message.as_slice(), TIMEOUT)?;
        }
        Ok(())
    })
}

/// Starts a thread for each link. Each thread sends a request, waits for the reply, and begins
/// again.
fn requests(job: &Job, control: &Control, links: Vec<Link>) -> Result<Outcome> {
    let mut lanes = Lanes::new(links.len());
    for link in links {
        let request = payload(job.work().payload_bytes());
        lanes.spawn(move |meter, tally| meter.repeat(tally, || link.request(&request)))?;
    }
    lanes.measure(job, control)
}

/// At first, each node runs alone. Then all nodes join one cluster. The result is the difference in
/// memory.
fn idle(
    job: &Job,
    control: &mut Control,
    launcher: &Launcher,
    servers: &[SocketAddr],
) -> Result<Outcome> {
    let clients = (0..servers.len())
        .map(|number| launcher.start(Side::Client, number, None))
        .collect::<Result<Vec<_>>>()?;
    thread::sleep(SETTLE);
    let before = control.snapshot()?;

    in_parallel(clients.len(), |number| {
        // Each client joins the server with the same number. It also joins the first server, so
        // that all nodes get into one cluster.
        let seeds = [servers[number].to_string(), servers[0].to_string()];
        Ok(clients[number].node.join_cluster(&seeds, TIMEOUT)?)
    })?;
    let peers = await_mesh(&clients)?;
    let outcome = measure_idle(job, control, &before, clients.len() * peers)?;

    // Skips the shutdown of the nodes, because the process exits now.
    std::mem::forget(clients);
    Ok(outcome
        .note("what connecting adds to nodes that run already, membership of the peers included"))
}
