//! Runs the workloads through a NATS server, with mutual TLS on each connection.
//!
//! There are three processes: the client, the broker `nats-server`, and the benchmark's server, which subscribes.
//! Both ends speak the text protocol of core NATS directly. They read and write on one thread for each connection, and
//! write everything that is ready together, so no client library adds a hop between threads.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{ChildStderr, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rustls::{ClientConnection, StreamOwned};

use super::{
    CHUNK_BYTES, Job,
    candidates::UNSUPPORTED,
    frames::{payload, wrong_reply},
    measure::{Control, Lanes, count_received, measure_messages},
    workloads::{TIMEOUT, Work},
};
use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE},
    outcome::Outcome,
    process::{Process, within},
    tls::{Rustls, server_name},
};

const PROGRAM: &str = "nats-server";

/// The file that tells both ends the address of the broker.
const ADDRESS_FILE: &str = "nats.address";

/// The subject to which the server subscribes.
const SUBJECT: &str = "bench";

/// Returns the broker's name and version, or `None` if it is not installed.
pub(super) fn version() -> Option<String> {
    let output = Command::new(PROGRAM).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Starts the broker on a free port of 127.0.0.1. It runs until the result is dropped.
pub(super) fn start_broker(dir: &Path, deadline: Instant) -> Result<Process> {
    let mut command = Command::new(PROGRAM);
    command
        .args(["--addr", "127.0.0.1", "--port", "-1", "--tlsverify"])
        .args(["--tlscert", CERTIFICATE_FILE, "--tlskey", KEY_FILE])
        .args(["--tlscacert", CA_FILE])
        .current_dir(dir)
        .stdin(Stdio::null())
        .stderr(Stdio::piped());
    let mut broker = Process::start(&mut command).map_err(|error| format!("{PROGRAM}: {error}"))?;

    let log = broker.take_stderr()?;
    let address = within(deadline, move || find_address(log))?;
    fs::write(dir.join(ADDRESS_FILE), address)?;
    Ok(broker)
}

fn find_address(log: ChildStderr) -> Result<String> {
    let mut lines = BufReader::new(log).lines();
    let mut last = String::new();
    while let Some(line) = lines.next() {
        last = line?;
        if let Some((_, address)) = last.split_once("Listening for client connections on ") {
            // The broker exits if nobody reads its log.
            thread::spawn(move || lines.map_while(Result::ok).for_each(drop));
            return Ok(address.to_owned());
        }
    }
    Err(format!("{PROGRAM} exited: {last}").into())
}

struct Connection {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
    unsent: Vec<u8>,
    /// The control line and the payload of the last message.
    line: String,
    payload: Vec<u8>,
}

impl Connection {
    /// Connects to the broker, and subscribes to `subject`.
    fn open(dir: &Path, subject: &str, read_timeout: Option<Duration>) -> Result<Self> {
        let tcp = TcpStream::connect(fs::read_to_string(dir.join(ADDRESS_FILE))?)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(read_timeout)?;
        // The broker sends one line of plain text, and then waits for the TLS handshake.
        BufReader::new(&tcp).read_line(&mut String::new())?;

        let config = Rustls::with_aws_lc(dir)?.client()?;
        let tls = ClientConnection::new(Arc::new(config), server_name())?;
        let mut connection = Self {
            stream: BufReader::with_capacity(CHUNK_BYTES, StreamOwned::new(tls, tcp)),
            unsent: Vec::new(),
            line: String::new(),
            payload: Vec::new(),
        };

        // The answer to PING shows that the broker knows the subscription.
        write!(
            connection.unsent,
            "CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\nPING\r\n"
        )?;
        while connection.read_line()? != "PONG" {}
        Ok(connection)
    }

    /// Queues a message. `route` is its subject, followed by the subject for the reply if it is a request.
    fn publish(&mut self, route: &str, payload: &[u8]) -> io::Result<()> {
        write!(self.unsent, "PUB {route} {}\r\n", payload.len())?;
        self.unsent.extend_from_slice(payload);
        self.unsent.extend_from_slice(b"\r\n");
        if self.unsent.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        self.stream.get_mut().write_all(&self.unsent)?;
        self.unsent.clear();
        self.stream.get_mut().flush()
    }

    /// Reads one control line. If that may block, sends the queued bytes first.
    fn read_line(&mut self) -> io::Result<&str> {
        if self.stream.buffer().is_empty() {
            self.flush()?;
        }
        self.line.clear();
        if self.stream.read_line(&mut self.line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if self.line.starts_with("-ERR") {
            return Err(io::Error::other(self.line.trim_end()));
        }
        if self.line.starts_with("PING") {
            self.unsent.extend_from_slice(b"PONG\r\n");
        }
        Ok(self.line.trim_end())
    }

    /// Reads the next message into `payload`. If it is a request, returns the subject for the reply.
    fn receive(&mut self) -> io::Result<Option<String>> {
        while !self.read_line()?.starts_with("MSG ") {}

        // The line is `MSG subject subscription [reply-subject] length`.
        let mut words = self.line.split_ascii_whitespace();
        let length: usize = words
            .next_back()
            .and_then(|length| length.parse().ok())
            .ok_or_else(|| io::Error::other(format!("no length in {:?}", self.line)))?;
        let reply_to = words.nth(3).map(str::to_owned);

        self.payload.resize(length + 2, 0);
        self.stream.read_exact(&mut self.payload)?;
        self.payload.truncate(length);
        Ok(reply_to)
    }
}

/// Returns no address, because the client talks only to the broker.
pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let connection = Connection::open(&job.dir, SUBJECT, None)?;
    // Nobody reads the thread's result, because the client reports missing replies and messages.
    thread::spawn(move || serve(connection));
    Ok(Vec::new())
}

/// Echoes requests, and counts the other messages.
fn serve(mut connection: Connection) -> io::Result<()> {
    loop {
        let Some(reply_to) = connection.receive()? else {
            count_received(1);
            continue;
        };
        let payload = std::mem::take(&mut connection.payload);
        connection.publish(&reply_to, &payload)?;
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let outcome = match job.work() {
        Work::Callers { threads } => requests(job, control, threads),
        Work::Messages => messages(job, control),
        _ => Err(UNSUPPORTED.into()),
    }?;

    let version = version().unwrap_or_default();
    Ok(outcome.note(format!(
        "{version}; its CPU time, memory and threads are not counted"
    )))
}

fn requests(job: &Job, control: &Control, threads: usize) -> Result<Outcome> {
    let mut lanes = Lanes::new(threads);
    for number in 0..threads {
        let inbox = format!("inbox.{number}");
        let route = format!("{SUBJECT} {inbox}");
        let request = payload(job.work().payload_bytes());
        let mut connection = Connection::open(&job.dir, &inbox, Some(TIMEOUT))?;
        lanes.spawn(move |meter, tally| {
            meter.repeat(tally, || call(&mut connection, &route, &request))
        })?;
    }

    let outcome = lanes.measure(job, control)?;
    Ok(outcome.note("a connection for each caller"))
}

fn call(connection: &mut Connection, route: &str, request: &[u8]) -> Result<()> {
    connection.publish(route, request)?;
    connection.receive()?;
    if connection.payload != request {
        return Err(wrong_reply().into());
    }
    Ok(())
}

fn messages(job: &Job, control: &mut Control) -> Result<Outcome> {
    let message = payload(job.work().payload_bytes());
    let mut connection = Connection::open(&job.dir, "inbox", Some(TIMEOUT))?;
    measure_messages(job, control, |count| {
        for _ in 0..count {
            connection.publish(SUBJECT, &message)?;
        }
        Ok(connection.flush()?)
    })
}
