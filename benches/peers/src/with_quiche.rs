//! The candidate `quiche`: runs the workloads without nodosum, directly on the QUIC library that nodosum uses.
//!
//! Each connection has a socket and a thread at both ends. Only this thread uses the connection, and there is no queue.
//!
//! Comparisons with other candidates show two costs:
//!
//! - The difference between `nodosum` and `quiche` is the cost of nodosum itself.
//! - The difference between `quiche` and `limit` is the cost of QUIC. The candidate `limit` sends encrypted datagrams
//!   without QUIC.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use boring::ssl::{SslContextBuilder, SslFiletype, SslMethod, SslOptions, SslVerifyMode};
use bytes::Bytes;
use nix::poll::PollFlags;
use quiche::{ConnectionId, Header, RecvInfo};

use crate::{
    blocking::{Lanes, dial_all, retry},
    certificates::{ALPN, NAME},
    frames::{Received, Requests, payload},
    job::{
        CHUNK_BYTES, CONNECTION_WINDOW_BYTES, Job, OUTSTANDING, STREAM_WINDOW_BYTES, TIMEOUT, Work,
    },
    measure::{self, Control, Meter, Outcome, Tally, Window, tell},
    udp::{Batches, is_late, socket},
};

/// The id of the only stream of a connection. The client opens it.
const STREAM: u64 = 0;

/// How long a thread waits for a datagram before it runs QUIC's timers. The timers send lost data again. This value
/// applies to workloads with one request at a time.
const QUIET: Duration = Duration::from_millis(50);

/// How often an idle connection sends a packet to stay open.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// How long connections rest before their memory is measured.
const SETTLE: Duration = Duration::from_secs(2);

/// Lets quiche keep references to the bytes that it sends, instead of copies. nodosum does the same.
#[derive(Debug, Clone, Copy, Default)]
struct Counted;

impl quiche::BufFactory for Counted {
    type Buf = Bytes;
    type DgramBuf = Vec<u8>;

    fn buf_from_slice(buf: &[u8]) -> Bytes {
        Bytes::copy_from_slice(buf)
    }

    fn dgram_buf_from_slice(buf: &[u8]) -> Vec<u8> {
        buf.to_vec()
    }
}

fn settings(job: &Job) -> io::Result<quiche::Config> {
    let tls = tls(&job.dir).map_err(io::Error::other)?;
    let mut config = quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls)
        .map_err(io::Error::other)?;
    config
        .set_application_protos(&[ALPN])
        .map_err(io::Error::other)?;
    config.set_max_idle_timeout(TIMEOUT.as_millis() as u64);
    config.set_max_recv_udp_payload_size(65_507);
    config.set_max_send_udp_payload_size(job.work().datagram_bytes());
    config.set_initial_max_data(CONNECTION_WINDOW_BYTES.into());
    config.set_max_connection_window(CONNECTION_WINDOW_BYTES.into());
    config.set_initial_max_stream_data_bidi_local(STREAM_WINDOW_BYTES.into());
    config.set_initial_max_stream_data_bidi_remote(STREAM_WINDOW_BYTES.into());
    config.set_max_stream_window(STREAM_WINDOW_BYTES.into());
    config.set_initial_max_streams_bidi(1);
    config.set_disable_active_migration(true);
    config.set_initial_congestion_window_packets(32);
    config.enable_pacing(false);
    config.grease(false);
    Ok(config)
}

fn tls(dir: &Path) -> Result<SslContextBuilder, boring::error::ErrorStack> {
    let mut tls = SslContextBuilder::new(SslMethod::tls())?;
    tls.set_options(SslOptions::NO_TICKET);
    tls.set_curves_list("X25519")?;
    tls.set_verify(SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT);
    tls.set_ca_file(dir.join("ca.pem"))?;
    tls.set_certificate_chain_file(dir.join("end.pem"))?;
    tls.set_private_key_file(dir.join("end.key"), SslFiletype::PEM)?;
    Ok(tls)
}

/// How datagrams travel. Workloads with many datagrams at once use batches. The others send and receive single
/// datagrams. Their socket normally blocks, so they need no extra system call to wait for a datagram.
enum Wire {
    Batches(Batches),
    Single {
        socket: UdpSocket,
        is_connected: bool,
        spin: Option<Duration>,
        timeout: Duration,
        buffer: Vec<u8>,
    },
}

impl Wire {
    fn new(socket: UdpSocket, is_connected: bool, work: Work) -> io::Result<Self> {
        if let Work::Bulk { .. } | Work::Pipelined { .. } = work {
            return Ok(Self::Batches(Batches::new(socket)?));
        }
        let timeout = match work {
            Work::Idle { .. } => KEEP_ALIVE,
            _ => QUIET,
        };
        let spin = work.spin();
        socket.set_nonblocking(spin.is_some())?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self::Single {
            socket,
            is_connected,
            spin,
            timeout,
            buffer: vec![0; 2_048],
        })
    }

    fn most_at_once(&self, datagram_bytes: usize) -> usize {
        match self {
            Self::Batches(batches) => batches.most_at_once(datagram_bytes),
            Self::Single { .. } => 1,
        }
    }

    fn send(&self, to: SocketAddr, contents: &[u8], datagram_bytes: usize) -> io::Result<()> {
        match self {
            Self::Batches(batches) => batches.send(to, contents, datagram_bytes),
            Self::Single {
                socket,
                is_connected: true,
                ..
            } => socket.send(contents).map(drop),
            Self::Single { socket, .. } => socket.send_to(contents, to).map(drop),
        }
    }

    /// Waits for datagrams and calls `each` with every one of them.
    fn receive(&mut self, mut each: impl FnMut(&mut [u8], SocketAddr)) -> io::Result<()> {
        match self {
            Self::Batches(batches) => batches.receive(|datagram, from| {
                each(datagram, from);
                Ok(())
            }),
            Self::Single {
                socket,
                spin,
                timeout,
                buffer,
                ..
            } => {
                let received = retry(socket, *spin, *timeout, PollFlags::POLLIN, || {
                    socket.recv_from(buffer)
                });
                let (bytes, from) = received?;
                each(&mut buffer[..bytes], from);
                Ok(())
            }
        }
    }
}

struct Link {
    wire: Wire,
    quic: quiche::Connection<Counted>,
    here: SocketAddr,
    peer: SocketAddr,
    datagram_bytes: usize,
    /// The datagrams of the next batch.
    batch: Vec<u8>,
    /// Whether `flush` has run since the last call to `receive`. If not, QUIC may still have acknowledgements to send.
    is_answered: bool,
    /// Whether the peer has ended its stream.
    is_ended: bool,
}

impl Link {
    fn new(
        wire: Wire,
        quic: quiche::Connection<Counted>,
        [here, peer]: [SocketAddr; 2],
        work: Work,
    ) -> Self {
        let datagram_bytes = work.datagram_bytes();
        let batch = vec![0; wire.most_at_once(datagram_bytes) * datagram_bytes];
        Self {
            wire,
            quic,
            here,
            peer,
            datagram_bytes,
            batch,
            is_answered: false,
            is_ended: false,
        }
    }

    /// Sends all packets that QUIC has ready.
    fn flush(&mut self) -> io::Result<()> {
        self.is_answered = true;
        let mut is_over = false;
        while !is_over {
            // QUIC may allow only smaller datagrams.
            let size = self.quic.max_send_udp_payload_size();
            let size = size.min(self.datagram_bytes);
            let mut filled = 0;
            while filled + size <= self.batch.len() {
                match self.quic.send(&mut self.batch[filled..filled + size]) {
                    Ok((bytes, _)) => {
                        filled += bytes;
                        if bytes < size {
                            break;
                        }
                    }
                    Err(quiche::Error::Done) => {
                        is_over = true;
                        break;
                    }
                    Err(error) => return Err(io::Error::other(error)),
                }
            }
            if filled > 0 {
                self.wire.send(self.peer, &self.batch[..filled], size)?;
            }
        }
        Ok(())
    }

    /// Waits for datagrams and gives them to QUIC. If no datagram arrives in time, runs QUIC's timers and returns
    /// `false`.
    fn receive(&mut self) -> io::Result<bool> {
        let Self {
            wire, quic, here, ..
        } = self;
        if let Wire::Batches(batches) = wire {
            let timeout = quic.timeout().unwrap_or(TIMEOUT);
            batches.timeout = timeout.max(Duration::from_millis(1));
        }
        let received = wire.receive(|datagram, from| {
            // Ignores errors, because a datagram may belong to another connection.
            let _ = quic.recv(datagram, RecvInfo { from, to: *here });
        });
        let has_come = match received {
            Err(error) if is_late(&error) => {
                self.quic.on_timeout();
                false
            }
            other => {
                other?;
                true
            }
        };
        self.is_answered = false;
        if self.quic.is_closed() || self.quic.is_draining() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(has_come)
    }

    /// Waits for bytes of the stream and returns their number, or 0 at the end. Before it waits, it acknowledges what
    /// has arrived.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_ended {
            match self.quic.stream_recv(STREAM, buffer) {
                // Before its first bytes arrive, the stream does not exist.
                Ok((0, false))
                | Err(quiche::Error::Done | quiche::Error::InvalidStreamState(_)) => {}
                Ok((bytes, is_last)) => {
                    self.is_ended = is_last;
                    return Ok(bytes);
                }
                Err(error) => return Err(io::Error::other(error)),
            }
            if !self.is_answered {
                self.flush()?;
            }
            self.receive()?;
        }
        Ok(0)
    }

    /// Gives all bytes to QUIC. While QUIC's buffer is full, sends packets and waits until the peer acknowledges some
    /// of them.
    fn put(&mut self, mut bytes: Bytes, end: bool) -> io::Result<()> {
        // `bytes` can be empty: a server has nothing to send back until a whole request has arrived.
        while end || !bytes.is_empty() {
            match self.quic.stream_send_zc(STREAM, bytes.clone(), end) {
                Ok((_, None)) => break,
                Ok((_, Some(rest))) => bytes = rest,
                Err(quiche::Error::Done) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
            self.flush()?;
            self.receive()?;
        }
        Ok(())
    }

    /// Gives all bytes to QUIC and sends what QUIC allows.
    fn write(&mut self, bytes: Bytes, end: bool) -> io::Result<()> {
        self.put(bytes, end)?;
        self.flush()
    }

    fn close(&mut self) -> io::Result<()> {
        // Ignores the error: `Done` means that the connection is already closing.
        let _ = self.quic.close(true, 0, b"");
        self.flush()
    }
}

// ---- the server ------------------------------------------------------------------------------

pub(crate) fn serve(job: &Job) -> io::Result<()> {
    let count = match job.work() {
        Work::FanOut { connections, .. } => connections,
        // The client opens one extra connection before the measurement.
        Work::Idle { connections } => connections + 1,
        Work::Handshakes { at_once } => at_once,
        _ => 1,
    };
    let config = Arc::new(Mutex::new(settings(job)?));
    let mut addrs = Vec::new();
    let mut sockets = Vec::new();
    for _ in 0..count {
        let socket = socket()?;
        addrs.push(socket.local_addr()?);
        sockets.push(socket);
    }
    let waits = matches!(job.work(), Work::Idle { .. });
    let job = job.clone();
    let start = move || -> io::Result<()> {
        for socket in sockets {
            if waits {
                // Starts each thread only when its client connects. So the measured memory of a connection includes the
                // memory of the thread.
                socket.peek_from(&mut [0])?;
            }
            let (job, config) = (job.clone(), Arc::clone(&config));
            thread::Builder::new()
                .stack_size(256 << 10)
                .spawn(move || {
                    if let Err(error) = answer(&job, &config, &socket) {
                        eprintln!("the server stops: {error}");
                    }
                })?;
        }
        Ok(())
    };
    if waits {
        thread::spawn(move || {
            if let Err(error) = start() {
                eprintln!("the server stops: {error}");
            }
        });
    } else {
        start()?;
    }
    measure::serve(&addrs, |_| "unknown".to_owned())
}

/// Serves the connections on this socket, one after the other.
fn answer(job: &Job, config: &Mutex<quiche::Config>, socket: &UdpSocket) -> io::Result<()> {
    let here = socket.local_addr()?;
    let mut buffer = vec![0; 65_536];
    loop {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(None)?;
        let (bytes, peer) = socket.recv_from(&mut buffer)?;
        let first = &mut buffer[..bytes];
        let header =
            Header::from_slice(first, quiche::MAX_CONN_ID_LEN).map_err(io::Error::other)?;
        if header.ty != quiche::Type::Initial {
            continue;
        }
        let id = ConnectionId::from_vec(header.dcid.to_vec());
        let mut config = config.lock().map_err(|_| io::Error::other("poisoned"))?;
        let quic = quiche::accept_with_buf_factory(&id, None, here, peer, &mut config)
            .map_err(io::Error::other)?;
        drop(config);
        // In the handshake workload, each connection comes from another client address. So the socket must receive
        // datagrams from all addresses.
        let is_connected = !matches!(job.work(), Work::Handshakes { .. });
        if is_connected {
            socket.connect(peer)?;
        }
        let wire = Wire::new(socket.try_clone()?, is_connected, job.work())?;
        let mut link = Link::new(wire, quic, [here, peer], job.work());
        let info = RecvInfo {
            from: peer,
            to: here,
        };
        link.quic.recv(first, info).map_err(io::Error::other)?;
        link.flush()?;
        let served = match job.work() {
            Work::Bulk { .. } => count(&mut link),
            _ => echo(&mut link),
        };
        // `UnexpectedEof` only means that the connection has ended. This is normal, because the client closes it.
        if let Err(error) = served
            && error.kind() != io::ErrorKind::UnexpectedEof
        {
            eprintln!("a connection failed: {error}");
        }
    }
}

fn count(link: &mut Link) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut total = 0_u64;
    loop {
        match link.read(&mut buffer)? {
            0 => break,
            bytes => total += bytes as u64,
        }
    }
    link.write(Bytes::copy_from_slice(&total.to_be_bytes()), true)?;
    // Continues until the client closes the connection.
    loop {
        link.receive()?;
        link.flush()?;
    }
}

fn echo(link: &mut Link) -> io::Result<()> {
    let mut received = Received::new();
    loop {
        let bytes = link.read(received.room())?;
        received.filled(bytes);
        let replies = Bytes::copy_from_slice(received.take_frames());
        link.write(replies, false)?;
    }
}

// ---- the client ------------------------------------------------------------------------------

fn dial(addr: SocketAddr, job: &Job, config: &Mutex<quiche::Config>) -> io::Result<Link> {
    static IDS: AtomicU64 = AtomicU64::new(0);
    let socket = socket()?;
    socket.connect(addr)?;
    let here = socket.local_addr()?;
    let id = ConnectionId::from_vec(IDS.fetch_add(1, Relaxed).to_be_bytes().repeat(2));
    let mut config = config.lock().map_err(|_| io::Error::other("poisoned"))?;
    let quic = quiche::connect_with_buffer_factory(Some(NAME), &id, here, addr, &mut config)
        .map_err(io::Error::other)?;
    drop(config);
    let wire = Wire::new(socket, true, job.work())?;
    let mut link = Link::new(wire, quic, [here, addr], job.work());
    let until = Instant::now() + TIMEOUT;
    while !link.quic.is_established() {
        link.flush()?;
        link.receive()?;
        if Instant::now() > until {
            return Err(io::Error::other("no connection"));
        }
    }
    // Sends the last packet of the handshake.
    link.flush()?;
    Ok(link)
}

pub(crate) fn client(job: &Job, mut control: Control) -> io::Result<Outcome> {
    let addrs = control.addrs()?;
    let outcome = match job.work() {
        Work::Bulk { .. } => bulk(
            dial(addrs[0], job, &Mutex::new(settings(job)?))?,
            job,
            control,
        )?,
        Work::PingPong { .. } | Work::FanOut { .. } => lanes(job, control, addrs, 1)?,
        Work::Pipelined { .. } => lanes(job, control, addrs, OUTSTANDING)?,
        Work::Callers { .. } | Work::Messages => return Err(io::ErrorKind::Unsupported.into()),
        Work::Idle { .. } => idle(job, control, addrs)?,
        Work::Handshakes { .. } => handshakes(job, control, addrs)?,
    };
    Ok(outcome.note("cipher as BoringSSL chooses, X25519"))
}

fn bulk(mut link: Link, job: &Job, mut control: Control) -> io::Result<Outcome> {
    let chunk = Bytes::from(payload(CHUNK_BYTES));
    let mut sent = 0_u64;
    let until = Instant::now() + job.warm_up();
    while Instant::now() < until {
        link.put(chunk.clone(), false)?;
        sent += CHUNK_BYTES as u64;
    }
    tell("measuring");
    let (begin, before) = (control.snapshot()?, sent);
    let from = Instant::now();
    while from.elapsed() < job.measured() {
        link.put(chunk.clone(), false)?;
        sent += CHUNK_BYTES as u64;
    }
    link.write(chunk, true)?;
    sent += CHUNK_BYTES as u64;
    let mut confirmed = [0; 8];
    let bytes = link.read(&mut confirmed)?;
    let seconds = from.elapsed().as_secs_f64();
    let end = control.snapshot()?;
    if bytes != confirmed.len() || u64::from_be_bytes(confirmed) != sent {
        return Err(io::Error::other("the server did not receive what was sent"));
    }
    link.close()?;
    let window = Window {
        begin,
        end,
        seconds,
    };
    Ok(Outcome::of_bytes(&window, sent - before, 0.0))
}

fn lanes(
    job: &Job,
    control: Control,
    addrs: Vec<SocketAddr>,
    outstanding: usize,
) -> io::Result<Outcome> {
    let mut lanes = Lanes::new(addrs.len());
    let payload_bytes = job.work().payload_bytes();
    for link in dialled(job, addrs)? {
        let requests = Requests::new(payload_bytes, outstanding);
        lanes.add(move |meter, tally| lane(link, requests, outstanding, meter, tally))?;
    }
    lanes.run(job, control)
}

fn dialled(job: &Job, addrs: Vec<SocketAddr>) -> io::Result<Vec<Link>> {
    let (job, config) = (job.clone(), Arc::new(Mutex::new(settings(job)?)));
    dial_all(addrs.len(), move |number| {
        dial(addrs[number], &job, &config)
    })
}

fn lane(
    mut link: Link,
    mut requests: Requests,
    mut outstanding: usize,
    meter: &Meter,
    tally: &mut Tally,
) -> io::Result<()> {
    let mut received = Received::new();
    let mut writing = Vec::new();
    for _ in 0..outstanding {
        requests.put(&mut writing, Instant::now());
    }
    while outstanding > 0 {
        link.write(Bytes::from(std::mem::take(&mut writing)), false)?;
        let bytes = link.read(received.room())?;
        received.filled(bytes);
        let now = Instant::now();
        while let Some(frame) = received.take_frame() {
            let took = requests.take(frame, now)?;
            tally.note(meter, took);
            if meter.is_over() {
                outstanding -= 1;
            } else {
                requests.put(&mut writing, now);
            }
        }
    }
    link.close()
}

fn idle(job: &Job, mut control: Control, mut addrs: Vec<SocketAddr>) -> io::Result<Outcome> {
    let rest = addrs.split_off(1);
    let connections = rest.len();
    let first = dialled(job, addrs)?;
    let before = control.snapshot()?;
    for mut link in dialled(job, rest)? {
        thread::Builder::new()
            .stack_size(256 << 10)
            .spawn(move || -> io::Result<()> {
                loop {
                    if !link.receive()? {
                        link.quic.send_ack_eliciting().map_err(io::Error::other)?;
                    }
                    link.flush()?;
                }
            })?;
    }
    thread::sleep(SETTLE);
    tell("measuring");
    let begin = control.snapshot()?;
    thread::sleep(job.measured());
    let end = control.snapshot()?;
    drop(first);
    let seconds = (end.at - begin.at).as_secs_f64();
    let window = Window {
        begin,
        end,
        seconds,
    };
    Ok(Outcome::of_idle(&before, &window, connections))
}

fn handshakes(job: &Job, control: Control, addrs: Vec<SocketAddr>) -> io::Result<Outcome> {
    let mut lanes = Lanes::new(addrs.len());
    let config = Arc::new(Mutex::new(settings(job)?));
    for addr in addrs {
        let (job, config) = (job.clone(), Arc::clone(&config));
        lanes.add(move |meter, tally| {
            while !meter.is_over() {
                let from = Instant::now();
                visit(dial(addr, &job, &config)?)?;
                tally.note(meter, from.elapsed());
            }
            Ok(())
        })?;
    }
    lanes.run(job, control)
}

/// Sends one request and closes the connection.
fn visit(mut link: Link) -> io::Result<()> {
    let mut requests = Requests::new(64, 1);
    let mut received = Received::new();
    let mut writing = Vec::new();
    requests.put(&mut writing, Instant::now());
    link.write(Bytes::from(writing), false)?;
    loop {
        let bytes = link.read(received.room())?;
        received.filled(bytes);
        if let Some(frame) = received.take_frame() {
            requests.take(frame, Instant::now())?;
            return link.close();
        }
    }
}
