//! Runs the workloads on plain UDP datagrams, to show the speed that the system itself allows.
//!
//! Nothing is encrypted, sent again or put in order. A protocol with streams must do all that, so it can hardly be
//! faster. Like such a protocol, this candidate copies each payload once, into its datagram.
//!
//! Bulk data and pipelined requests travel in batches. A single request is one datagram. With many connections, each
//! has its own socket and thread at both ends.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    time::Instant,
};

use nix::poll::PollFlags;

use super::{
    Job,
    candidates::UNSUPPORTED,
    frames::{Requests, payload},
    measure::{Control, Lanes, Meter, Tally, count_received, repeat_for},
    workloads::{DATAGRAM_BYTES, PIPELINE_DEPTH, Work},
};
use crate::{
    Result,
    outcome::Outcome,
    sockets::{BatchSocket, LOSS_TIMEOUT, MAX_BATCH_BYTES, Wait, is_timeout, udp_socket},
    threads::{spawn_small, warn_if_stopped},
};

/// Returns `None` if the wait for a datagram has timed out.
fn unless_timed_out<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_timeout(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Prepares a socket for single datagrams, and returns how to wait for them.
fn prepare(socket: &UdpSocket, work: Work) -> io::Result<Wait> {
    socket.set_nonblocking(work.spin().is_some())?;
    Ok(Wait {
        spin: work.spin(),
        timeout: LOSS_TIMEOUT,
    })
}

pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let work = job.work();
    let mut addrs = Vec::new();
    for _ in 0..work.connections() {
        let socket = udp_socket()?;
        addrs.push(socket.local_addr()?);
        spawn_small(move || warn_if_stopped(serve(socket, work)))?;
    }
    Ok(addrs)
}

fn serve(socket: UdpSocket, work: Work) -> Result<()> {
    match work {
        Work::Bulk => count_bytes(BatchSocket::new(socket)?),
        Work::Pipelined { .. } => echo_batches(BatchSocket::new(socket)?),
        _ => echo(&socket, work),
    }
}

fn count_bytes(mut socket: BatchSocket) -> Result<()> {
    loop {
        let mut bytes = 0;
        unless_timed_out(socket.receive(|datagram, _| {
            bytes += datagram.len() as u64;
            Ok(())
        }))?;
        count_received(bytes);
    }
}

fn echo_batches(mut socket: BatchSocket) -> Result<()> {
    let mut replies = Vec::new();
    loop {
        replies.clear();
        let mut client = None;
        let mut datagram_bytes = 0;
        unless_timed_out(socket.receive(|datagram, from| {
            client = Some(from);
            datagram_bytes = datagram.len();
            replies.extend_from_slice(datagram);
            Ok(())
        }))?;

        if let Some(client) = client {
            socket.send_all(client, &replies, datagram_bytes)?;
        }
    }
}

fn echo(socket: &UdpSocket, work: Work) -> Result<()> {
    let wait = prepare(socket, work)?;
    let mut buffer = vec![0; 2_048];
    let mut reply = Vec::new();
    loop {
        let received = wait.retry(socket, PollFlags::POLLIN, || socket.recv_from(&mut buffer));
        if let Some((bytes, from)) = unless_timed_out(received)? {
            reply.clear();
            reply.extend_from_slice(&buffer[..bytes]);
            socket.send_to(&reply, from)?;
        }
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let addrs = control.addrs()?;
    let work = job.work();
    let mut lanes = Lanes::new(addrs.len());

    for server in addrs {
        match work {
            Work::Bulk => return bulk(job, control, server),
            Work::Pipelined { .. } => {
                lanes.spawn(move |meter, tally| pipelined_lane(server, work, meter, tally))?
            }
            Work::PingPong { .. } | Work::FanOut { .. } => {
                let socket = udp_socket()?;
                socket.connect(server)?;
                lanes.spawn(move |meter, tally| single_lane(&socket, work, meter, tally))?;
            }
            _ => return Err(UNSUPPORTED.into()),
        }
    }
    lanes.measure(job, control)
}

/// Sends the same batch of datagrams again and again.
struct Flood {
    socket: BatchSocket,
    server: SocketAddr,
    payload: Vec<u8>,
    batch_size: usize,
    batch: Vec<u8>,
}

impl Flood {
    fn new(server: SocketAddr) -> io::Result<Self> {
        let socket = BatchSocket::new(udp_socket()?)?;
        Ok(Self {
            batch_size: socket.batch_size(DATAGRAM_BYTES),
            socket,
            server,
            payload: payload(DATAGRAM_BYTES),
            batch: Vec::with_capacity(MAX_BATCH_BYTES),
        })
    }

    fn send_batch(&mut self) -> io::Result<()> {
        self.batch.clear();
        for _ in 0..self.batch_size {
            self.batch.extend_from_slice(&self.payload);
        }
        self.socket.send(self.server, &self.batch, DATAGRAM_BYTES)
    }
}

/// Sends as fast as possible and counts the bytes that arrive. If the receiver is too slow, datagrams are lost. The
/// result contains their share.
fn bulk(job: &Job, control: &mut Control, server: SocketAddr) -> Result<Outcome> {
    let mut flood = Flood::new(server)?;
    repeat_for(job.warm_up(), || flood.send_batch())?;

    let begin = control.begin_window()?;
    let received_before = control.received()?;
    let batches = repeat_for(job.duration, || flood.send_batch())?;
    let received = control.received()? - received_before;
    let window = control.end_window(begin)?;

    if received == 0 {
        return Err("nothing arrived".into());
    }
    let sent = batches * flood.batch.len() as u64;
    let lost_fraction = (1.0 - received as f64 / sent as f64).max(0.0);
    Ok(window.stream_outcome(received, lost_fraction))
}

/// Keeps [`PIPELINE_DEPTH`] requests in flight on one socket, and sends them in batches.
fn pipelined_lane(server: SocketAddr, work: Work, meter: &Meter, tally: &mut Tally) -> Result<()> {
    let mut socket = BatchSocket::new(udp_socket()?)?;
    let mut requests = Requests::new(work);
    let mut frame = Vec::new();
    let mut datagrams = Vec::new();
    let mut in_flight = 0;

    while !meter.is_over() || in_flight > 0 {
        if !meter.is_over() {
            let now = Instant::now();
            for _ in in_flight..PIPELINE_DEPTH {
                frame.clear();
                requests.put(&mut frame, now);
                datagrams.extend_from_slice(&frame);
            }
            in_flight = PIPELINE_DEPTH;
        }
        socket.send_all(server, &datagrams, frame.len())?;
        datagrams.clear();

        let received = socket.receive(|reply, _| {
            tally.add_reply(meter, requests.check(reply, Instant::now())?);
            in_flight -= 1;
            Ok(())
        });
        if unless_timed_out(received)?.is_none() {
            tally.lost += requests.give_up();
            in_flight = 0;
        }
    }
    Ok(())
}

/// Sends one request at a time.
fn single_lane(socket: &UdpSocket, work: Work, meter: &Meter, tally: &mut Tally) -> Result<()> {
    let wait = prepare(socket, work)?;
    socket.set_read_timeout(Some(LOSS_TIMEOUT))?;
    let mut requests = Requests::new(work);
    let mut buffer = vec![0; 2_048];
    let mut frame = Vec::new();
    let mut datagram = Vec::new();

    while !meter.is_over() {
        frame.clear();
        datagram.clear();
        requests.put(&mut frame, Instant::now());
        datagram.extend_from_slice(&frame);
        socket.send(&datagram)?;

        let received = wait.retry(socket, PollFlags::POLLIN, || socket.recv(&mut buffer));
        match unless_timed_out(received)? {
            Some(bytes) => {
                tally.add_reply(meter, requests.check(&buffer[..bytes], Instant::now())?)
            }
            None => tally.lost += requests.give_up(),
        }
    }
    Ok(())
}
