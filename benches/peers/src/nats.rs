//! Starts the broker `nats-server`, and speaks the text protocol of core NATS to it, with mutual
//! TLS.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{ChildStderr, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rustls::{ClientConnection, StreamOwned};

use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE},
    loopback::CHUNK_BYTES,
    process::{Process, within},
    tls::{Rustls, server_name},
};

const PROGRAM: &str = "nats-server";

/// The file that tells both ends the address of the broker.
const ADDRESS_FILE: &str = "nats.address";

/// The subject to which the server subscribes.
pub(crate) const SUBJECT: &str = "bench";

/// Returns the broker's name and version, or `None` if it is not installed.
pub(crate) fn version() -> Option<String> {
    let output = Command::new(PROGRAM).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Starts the broker on a free port of 127.0.0.1. It runs until the result is dropped.
pub(crate) fn start_broker(dir: &Path, deadline: Instant) -> Result<Process> {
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

pub(crate) struct Connection {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
    unsent: Vec<u8>,
    /// The control line and the payload of the last message.
    line: String,
    pub(crate) payload: Vec<u8>,
}

impl Connection {
    /// Connects to the broker, and subscribes to `subject`, which the name of a queue group may
    /// follow.
    pub(crate) fn open(dir: &Path, subject: &str, read_timeout: Option<Duration>) -> Result<Self> {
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

    /// Queues a message. `route` is its subject, followed by the subject for the reply if it is a
    /// request.
    pub(crate) fn publish(&mut self, route: &str, payload: &[u8]) -> io::Result<()> {
        write!(self.unsent, "PUB {route} {}\r\n", payload.len())?;
        self.unsent.extend_from_slice(payload);
        self.unsent.extend_from_slice(b"\r\n");
        if self.unsent.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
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

    /// Reads the next message into `payload`. If it is a request, returns the subject for the
    /// reply.
    pub(crate) fn receive(&mut self) -> io::Result<Option<String>> {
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
