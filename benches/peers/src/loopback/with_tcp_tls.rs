//! Runs the workloads on TCP with rustls. Each connection has a blocking thread at both ends. TCP_NODELAY is set, and
//! several waiting requests are written together. TCP chooses the size of its packets itself.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use nix::poll::PollFlags;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use super::{
    CHUNK_BYTES, Job,
    candidates::UNSUPPORTED,
    frames::{FrameBuffer, Pipeline, payload},
    measure::{Control, Lanes, Transfer, measure_idle},
    workloads::{TIMEOUT, Work},
};
use crate::{
    Result,
    outcome::Outcome,
    sockets::Wait,
    threads::{in_parallel, spawn_small},
    tls::{Rustls, server_name},
};

type ClientStream = StreamOwned<ClientConnection, Tcp>;
type ServerStream = StreamOwned<ServerConnection, Tcp>;

/// A TCP connection that spins before it sleeps, if the work asks for that.
#[derive(Debug)]
struct Tcp {
    stream: TcpStream,
    wait: Wait,
}

impl Tcp {
    fn new(stream: TcpStream, work: Work) -> io::Result<Self> {
        let wait = Wait {
            spin: work.spin(),
            timeout: TIMEOUT,
        };
        stream.set_nodelay(true)?;
        stream.set_nonblocking(wait.spin.is_some())?;
        Ok(Self { stream, wait })
    }
}

impl Read for Tcp {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut stream = &self.stream;
        self.wait
            .retry(&self.stream, PollFlags::POLLIN, || stream.read(buffer))
    }
}

impl Write for Tcp {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stream = &self.stream;
        self.wait
            .retry(&self.stream, PollFlags::POLLOUT, || stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let config = Arc::new(Rustls::with_aws_lc(&job.dir)?.server()?);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;

    let work = job.work();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let config = Arc::clone(&config);
            // Nobody reads the thread's result, because the client reports errors.
            if let Err(error) = spawn_small(move || serve(stream, config, work)) {
                eprintln!("no thread for a connection: {error}");
            }
        }
    });
    Ok(vec![addr])
}

fn serve(stream: TcpStream, config: Arc<ServerConfig>, work: Work) -> Result<()> {
    let tcp = Tcp::new(stream, work)?;
    let mut stream = StreamOwned::new(ServerConnection::new(config)?, tcp);
    match work {
        Work::Bulk => count_bytes(&mut stream),
        _ => echo(&mut stream),
    }
}

/// Reads until the end, then sends back the number of bytes.
fn count_bytes(stream: &mut ServerStream) -> Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut total = 0_u64;
    while let bytes @ 1.. = stream.read(&mut buffer)? {
        total += bytes as u64;
    }

    stream.write_all(&total.to_be_bytes())?;
    stream.conn.send_close_notify();
    Ok(stream.flush()?)
}

fn echo(stream: &mut ServerStream) -> Result<()> {
    let mut requests = FrameBuffer::new();
    while let bytes @ 1.. = stream.read(requests.room())? {
        stream.write_all(requests.take_frames(bytes))?;
        stream.flush()?;
    }
    Ok(())
}

#[derive(Clone)]
struct Dialer {
    addr: SocketAddr,
    config: Arc<ClientConfig>,
    work: Work,
}

impl Dialer {
    fn dial(&self) -> Result<ClientStream> {
        let tcp = Tcp::new(TcpStream::connect(self.addr)?, self.work)?;
        // Only a client needs a timeout, because a server waits as long as its client lives.
        tcp.stream.set_read_timeout(Some(TIMEOUT))?;

        let connection = ClientConnection::new(Arc::clone(&self.config), server_name())?;
        let mut stream = StreamOwned::new(connection, tcp);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(stream)
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let dialer = Dialer {
        addr: control.addrs()?[0],
        config: Arc::new(Rustls::with_aws_lc(&job.dir)?.client()?),
        work: job.work(),
    };
    let outcome = match job.work() {
        Work::Bulk => bulk(job, control, &dialer),
        Work::PingPong { .. } | Work::Pipelined { .. } | Work::FanOut { .. } => {
            requests(job, control, &dialer)
        }
        Work::Idle { connections } => idle(job, control, &dialer, connections),
        Work::Handshakes { at_once } => handshakes(job, control, &dialer, at_once),
        Work::Callers { .. } | Work::Messages => Err(UNSUPPORTED.into()),
    }?;
    Ok(outcome.note("TLS_AES_128_GCM_SHA256 by aws-lc, X25519"))
}

fn bulk(job: &Job, control: &mut Control, dialer: &Dialer) -> Result<Outcome> {
    let mut stream = dialer.dial()?;
    let chunk = payload(CHUNK_BYTES);
    let transfer = Transfer::send(job, control, || stream.write_all(&chunk))?;
    stream.conn.send_close_notify();
    stream.flush()?;

    let mut confirmed = [0; 8];
    stream.read_exact(&mut confirmed)?;
    transfer.finish(control, u64::from_be_bytes(confirmed))
}

fn requests(job: &Job, control: &Control, dialer: &Dialer) -> Result<Outcome> {
    let work = job.work();
    let mut lanes = Lanes::new(work.connections());
    for mut stream in in_parallel(work.connections(), |_| dialer.dial())? {
        lanes.spawn(move |meter, tally| {
            let mut pipeline = Pipeline::new(work);
            while !pipeline.is_done() {
                stream.write_all(&pipeline.unsent)?;
                stream.flush()?;
                pipeline.unsent.clear();

                let bytes = stream.read(pipeline.room())?;
                pipeline.refill(bytes, meter, tally)?;
            }
            Ok(())
        })?;
    }
    lanes.measure(job, control)
}

fn idle(job: &Job, control: &mut Control, dialer: &Dialer, connections: usize) -> Result<Outcome> {
    // The first connection allocates memory that all connections share, which must not count.
    let _first = dialer.dial()?;
    let before = control.snapshot()?;

    // nodosum and quiche have a thread for each idle connection at both ends. To be fair, this client has too.
    let _threads = in_parallel(connections, |_| {
        let mut stream = dialer.dial()?;
        Ok(spawn_small(move || stream.read(&mut [0]))?)
    })?;
    measure_idle(job, control, &before, connections)
}

fn handshakes(job: &Job, control: &Control, dialer: &Dialer, at_once: usize) -> Result<Outcome> {
    let mut lanes = Lanes::new(at_once);
    for _ in 0..at_once {
        let dialer = dialer.clone();
        lanes.spawn(move |meter, tally| meter.repeat(tally, || visit(&dialer)))?;
    }
    lanes.measure(job, control)
}

/// Connects, sends one request and closes.
fn visit(dialer: &Dialer) -> Result<()> {
    let mut stream = dialer.dial()?;
    let mut pipeline = Pipeline::new(dialer.work);
    stream.write_all(&pipeline.unsent)?;
    stream.flush()?;

    while !pipeline.is_done() {
        let bytes = stream.read(pipeline.room())?;
        pipeline.drain(bytes)?;
    }
    stream.conn.send_close_notify();
    Ok(stream.flush()?)
}
