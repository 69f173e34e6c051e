//! Runs the workloads through a NATS server, with mutual TLS on each connection.
//!
//! There are three processes: the client, the broker `nats-server`, and the benchmark's server, which subscribes.
//! Both ends speak the text protocol of core NATS directly. They read and write on one thread for each connection, and
//! write everything that is ready together, so no client library adds a hop between threads.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rustls::{ClientConnection, StreamOwned};

use crate::{
    Process,
    blocking::{Lanes, measure_messages},
    certificates::{Rustls, server_name},
    frames::payload,
    job::{CHUNK_BYTES, Job, TIMEOUT, Work},
    measure::{self, Control, Meter, Outcome, Tally},
    within,
};

pub(crate) const NAME: &str = "nats";

const PROGRAM: &str = "nats-server";

/// The file that tells both ends the address of the broker.
const ADDRESS_FILE: &str = "nats.address";

/// The subject to which the server subscribes.
const SUBJECT: &str = "bench";

/// Returns the broker's name and version, or `None` if it is not installed.
fn version() -> Option<String> {
    let output = Command::new(PROGRAM).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub(crate) fn cannot(work: Work) -> Option<&'static str> {
    if !matches!(work, Work::Callers { .. } | Work::Messages) {
        return Some("it takes part only in callers_* and messages_64");
    }
    if version().is_none() {
        return Some("nats-server is not installed");
    }
    None
}

/// Starts the broker on a free port of 127.0.0.1. It runs until the result is dropped.
pub(crate) fn start_broker(dir: &Path, deadline: Instant) -> Result<Process, String> {
    let child = Command::new(PROGRAM)
        .args(["--addr", "127.0.0.1", "--port", "-1", "--tlsverify"])
        .args(["--tlscert", "end.pem", "--tlskey", "end.key"])
        .args(["--tlscacert", "ca.pem"])
        .current_dir(dir)
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("{PROGRAM}: {error}"))?;
    let mut broker = Process(child);

    let log = broker.0.stderr.take().ok_or("no standard error")?;
    let address = within(deadline, move || {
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
        Err(io::Error::other(format!("{PROGRAM} exited: {last}")))
    })?;
    fs::write(dir.join(ADDRESS_FILE), address).map_err(|error| error.to_string())?;
    Ok(broker)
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
    fn open(dir: &Path, subject: &str, read_timeout: Option<Duration>) -> io::Result<Self> {
        let tcp = TcpStream::connect(fs::read_to_string(dir.join(ADDRESS_FILE))?)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(read_timeout)?;
        // The broker sends one line of plain text, and then waits for the TLS handshake.
        BufReader::new(&tcp).read_line(&mut String::new())?;

        let config = Rustls::read(dir, rustls::crypto::aws_lc_rs::default_provider())?
            .client()
            .map_err(io::Error::other)?;
        let tls =
            ClientConnection::new(Arc::new(config), server_name()).map_err(io::Error::other)?;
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

pub(crate) fn serve(job: &Job) -> io::Result<()> {
    let connection = Connection::open(&job.dir, SUBJECT, None)?;
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    // Nobody reads the thread's result, because the client reports missing replies and messages.
    thread::spawn(move || answer(connection, &counter));
    measure::serve(&[], |_| received.load(Relaxed).to_string())
}

/// Echoes requests, and counts the other messages.
fn answer(mut connection: Connection, received: &AtomicU64) -> io::Result<()> {
    loop {
        let Some(reply_to) = connection.receive()? else {
            received.fetch_add(1, Relaxed);
            continue;
        };
        let payload = std::mem::take(&mut connection.payload);
        connection.publish(&reply_to, &payload)?;
    }
}

pub(crate) fn client(job: &Job, control: Control) -> io::Result<Outcome> {
    let text = payload(job.work().payload_bytes());
    let outcome = if let Work::Callers { threads } = job.work() {
        let mut lanes = Lanes::new(threads);
        for number in 0..threads {
            let inbox = format!("inbox.{number}");
            let connection = Connection::open(&job.dir, &inbox, Some(TIMEOUT))?;
            let text = text.clone();
            lanes.add(move |meter, tally| call(connection, &inbox, &text, meter, tally))?;
        }
        lanes
            .run(job, control)?
            .note("a connection for each caller")
    } else {
        let mut connection = Connection::open(&job.dir, "inbox", Some(TIMEOUT))?;
        measure_messages(job, control, |count| {
            for _ in 0..count {
                connection.publish(SUBJECT, &text)?;
            }
            connection.flush()
        })?
    };

    let version = version().unwrap_or_default();
    Ok(outcome.note(format!(
        "{version}; its CPU time, memory and threads are not counted"
    )))
}

fn call(
    mut connection: Connection,
    inbox: &str,
    text: &[u8],
    meter: &Meter,
    tally: &mut Tally,
) -> io::Result<()> {
    let route = format!("{SUBJECT} {inbox}");
    while !meter.is_over() {
        let sent_at = Instant::now();
        connection.publish(&route, text)?;
        connection.receive()?;
        if connection.payload != text {
            return Err(io::Error::other("the reply is not what was asked"));
        }
        tally.note(meter, sent_at.elapsed());
    }
    Ok(())
}
