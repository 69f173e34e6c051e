//! Manages the sockets of the HTTP server. One thread, `nd-http`, serves all of them and creates
//! the answers.
//!
//! The thread never waits for a client. So a slow client costs a descriptor and a few kilobytes,
//! but no thread. In one iteration of the loop, each client gets at most one answer.
//!
//! There are at most [`MAX_CONNECTIONS`] connections. At this limit, the server drops the oldest
//! connection for each new connection. A client must send the head of a request (request line and
//! headers) within [`CLIENT_TIMEOUT`], and must read the answer within the same time.
//!
//! After the last answer on a connection, the client can still send data. The server reads and
//! drops this data for a short time before it closes the connection. This is a lingering close.
//! Closing a socket with unread data sends a TCP reset, which can make the client's system discard
//! the answer.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::{Buf as _, Bytes};
use jiff::{Timestamp, fmt::rfc2822::DateTimePrinter};

use super::{
    head::{MAX_HEAD_BYTES, parse},
    watch::Watch,
};
use crate::sys::{
    AsFd as _,
    backoff::back_off_after,
    clock, threads,
    waker::{self, Interest, Waker},
};

/// The maximum number of connections. A browser uses a few connections, and a metrics scraper uses
/// one. Each connection needs a file descriptor, and the node also needs descriptors for its peers.
const MAX_CONNECTIONS: usize = 128;

/// The time in which a client must send the complete head of a request. The client has the same
/// time to read the complete answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// After the last answer on a connection, the server reads and drops all data that the client still
/// sends. Otherwise, closing the socket would send a TCP reset, and the client could lose the
/// answer. These constants limit the number of dropped bytes and the time for this lingering close.
const MAX_DRAINED_BYTES: u64 = 512 * 1_024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// When the server stops, clients have this much time to read the rest of their answers.
const STOP_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct Response {
    /// The status code and the reason phrase, such as `404 Not Found`.
    pub(crate) status: &'static str,
    pub(crate) content_type: &'static str,
    /// Additional header lines. Each line ends with `\r\n`.
    pub(crate) headers: String,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn new(status: &'static str, kind: &'static str, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: kind,
            headers: String::new(),
            body: body.into(),
        }
    }

    pub(crate) fn text(status: &'static str, body: impl Into<String>) -> Self {
        Self::new(status, "text/plain; charset=utf-8", body)
    }

    fn encode(&self, is_head: bool, keep_alive: bool) -> String {
        let date = DateTimePrinter::new()
            .timestamp_to_rfc9110_string(&Timestamp::now())
            .unwrap_or_default();
        let connection = if keep_alive { "keep-alive" } else { "close" };
        let length = self.body.len();
        let body = if is_head { "" } else { &self.body };
        format!(
            "HTTP/1.1 {}\r\nDate: {date}\r\nContent-Type: {}\r\nContent-Length: {length}\r\n\
             Connection: {connection}\r\nAllow: GET, HEAD\r\nCache-Control: no-store\r\n\
             X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n\
             Cross-Origin-Resource-Policy: same-origin\r\n{}\r\n{body}",
            self.status, self.content_type, self.headers
        )
    }
}

pub(crate) struct Server {
    waker: Arc<Waker>,
    is_stopping: Arc<AtomicBool>,
    thread: threads::Handle,
}

impl Server {
    /// Serves clients on `listener` until the caller calls [`stop`](Self::stop). In the `Host`
    /// header of a request, the server accepts `localhost`, any IP address, and the host names in
    /// `names`.
    ///
    /// # Errors
    ///
    /// The system's error if the system refuses a thread or a file descriptor.
    pub(crate) fn start(
        listener: TcpListener,
        names: Vec<String>,
        watch: Watch,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let addr = listener.local_addr()?;
        let waker = Arc::new(Waker::new()?);
        let is_stopping = Arc::new(AtomicBool::new(false));

        let sockets = Sockets {
            listener,
            hosts: names,
            watch,
            waker: Arc::clone(&waker),
            is_stopping: Arc::clone(&is_stopping),
            clients: Vec::new(),
        };
        let thread = threads::spawn("nd-http", move || sockets.serve())?;
        log::info!(target: "nodosum::http", addr:%; "page and metrics served");
        Ok(Self {
            waker,
            is_stopping,
            thread,
        })
    }

    /// Closes the listener and all connections. Returns the name of the thread if it is still
    /// running at `deadline`.
    pub(crate) fn stop(self, deadline: Instant) -> Option<String> {
        self.is_stopping.store(true, Relaxed);
        self.waker.wake();
        threads::join_by(self.thread, deadline)
    }
}

struct Client {
    stream: TcpStream,
    input: Vec<u8>,
    /// The part of the answer that the server has not yet written to the socket.
    output: Bytes,
    /// False if the current answer is the last one.
    keep_alive: bool,
    /// After the last answer, the server reads and drops at most this many more bytes before it
    /// closes the connection.
    drain_budget: u64,
    /// The time at which the server closes the connection if the client is too slow.
    deadline: Instant,
}

/// Turns the error `WouldBlock` of a non-blocking socket into `Ok(None)`.
fn if_ready<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

struct Sockets {
    listener: TcpListener,
    /// The host names that the server accepts in addition to `localhost` and IP addresses.
    hosts: Vec<String>,
    watch: Watch,
    waker: Arc<Waker>,
    is_stopping: Arc<AtomicBool>,
    /// The clients. The first client is the oldest.
    clients: Vec<Client>,
}

impl Sockets {
    fn serve(mut self) {
        while !self.is_stopping.load(Relaxed) {
            if let Err(error) = self.sleep() {
                log::error!(target: "nodosum::http", error:%; "poll failed; the HTTP server gives up");
                return;
            }
            self.watch.tick();
            let mut clients = std::mem::take(&mut self.clients);
            clients.retain_mut(|client| self.serve_client(client).is_ok());
            self.clients = clients;
            self.accept();
        }
        self.finish();
    }

    /// Sends the rest of the answers that clients have not read yet, but waits at most
    /// [`STOP_TIMEOUT`].
    fn finish(&mut self) {
        let until = clock::now() + STOP_TIMEOUT;

        while !self.clients.is_empty() && clock::now() < until {
            self.clients.retain_mut(|client| {
                client.write(&self.waker).is_ok() && !client.output.is_empty()
            });
            thread::sleep(STOP_TIMEOUT / 50);
        }
    }

    /// Sleeps until there is work to do. Before that, drops the clients that were too slow.
    fn sleep(&mut self) -> io::Result<()> {
        let now = clock::now();
        self.clients.retain(|client| now < client.deadline);
        let deadline = self
            .clients
            .iter()
            .map(|client| client.deadline)
            .chain([self.watch.next_sample])
            .min();

        let mut fds = vec![
            (self.waker.as_fd(), Interest::IN),
            (self.listener.as_fd(), Interest::IN),
        ];
        fds.extend(self.clients.iter().map(|client| {
            let interest = if client.output.is_empty() {
                Interest::IN
            } else {
                Interest::OUT
            };
            (client.stream.as_fd(), interest)
        }));

        waker::sleep(&fds, now, deadline)?;
        self.waker.clear();
        Ok(())
    }

    /// Accepts at most one client. If more are waiting, the listener stays readable, so the loop
    /// calls this function again without sleeping.
    fn accept(&mut self) {
        match if_ready(self.listener.accept()) {
            Ok(Some((stream, _))) => self.admit(stream),
            Ok(None) => {}
            Err(error) => {
                // The usual cause is that no file descriptor is free. The client then stays in the
                // listen backlog, so the listener stays readable. If the error repeats,
                // `back_off_after` makes the thread pause, so that it does not spin.
                threads::log_safely(|| {
                    log::debug!(target: "nodosum::http", error:%; "cannot accept a client");
                });
                back_off_after(&error);
            }
        }
    }

    fn admit(&mut self, stream: TcpStream) {
        if stream.set_nonblocking(true).is_err() || stream.set_nodelay(true).is_err() {
            return;
        }

        if self.clients.len() >= MAX_CONNECTIONS {
            // Closes the oldest connection to make room. It is the least likely to carry another
            // request.
            self.clients.remove(0);
            threads::log_safely(|| {
                log::debug!(target: "nodosum::http", "too many clients; the oldest made room");
            });
        }
        self.clients.push(Client {
            stream,
            input: Vec::new(),
            output: Bytes::new(),
            keep_alive: true,
            drain_budget: MAX_DRAINED_BYTES,
            deadline: clock::now() + CLIENT_TIMEOUT,
        });
    }

    /// Makes progress with one client: reads its request and writes the answer, as far as the
    /// socket allows. Returns an error if the connection has ended.
    fn serve_client(&mut self, client: &mut Client) -> io::Result<()> {
        if client.output.is_empty() {
            if !client.keep_alive {
                return client.drain();
            }
            let is_eof = client.read()?;
            let Some(answer) = self.answer(client) else {
                return if is_eof { Err(closed()) } else { Ok(()) };
            };
            client.output = answer.into();
            client.deadline = clock::now() + CLIENT_TIMEOUT;
        }
        client.write(&self.waker)
    }

    /// Answers the client's request. Returns `None` if the request is not complete.
    fn answer(&mut self, client: &mut Client) -> Option<String> {
        let (response, is_head) = match parse(&client.input, &self.hosts) {
            Ok(parsed) => {
                let (head, length) = parsed?;
                client.input.drain(..length);
                client.keep_alive = head.keep_alive;

                let answered = threads::catch(|| self.watch.answer(&head));
                let response = answered.unwrap_or_else(|why| {
                    threads::log_safely(|| {
                        log::error!(target: "nodosum::http", path = head.path.as_str(), panic = why.as_str();
                            "an answer panicked");
                    });
                    Response::text(
                        "500 Internal Server Error",
                        "this page failed; the log says why\n",
                    )
                });
                (response, head.is_head)
            }
            Err((status, why)) => {
                threads::log_safely(|| {
                    log::debug!(target: "nodosum::http", status; "request refused");
                });
                client.keep_alive = false;
                let is_head = client.input.starts_with(b"HEAD ");
                (Response::text(status, why), is_head)
            }
        };

        Some(response.encode(is_head, client.keep_alive))
    }
}

/// Returns the error that makes `serve` drop the connection.
fn closed() -> io::Error {
    io::ErrorKind::ConnectionAborted.into()
}

impl Client {
    /// Appends the received bytes to `input`, until `input` exceeds `MAX_HEAD_BYTES`. Returns true
    /// if the client has closed its sending half. Such a client may still read an answer.
    fn read(&mut self) -> io::Result<bool> {
        let room = MAX_HEAD_BYTES + 1 - self.input.len();
        let mut stream = (&self.stream).take(room as u64);
        let is_eof = if_ready(stream.read_to_end(&mut self.input))?.is_some();
        Ok(is_eof && stream.limit() > 0)
    }

    fn write(&mut self, waker: &Waker) -> io::Result<()> {
        while !self.output.is_empty() {
            match if_ready(self.stream.write(&self.output))? {
                Some(0) => return Err(closed()),
                Some(length) => self.output.advance(length),
                None => return Ok(()),
            }
        }
        if self.keep_alive {
            self.deadline = clock::now() + CLIENT_TIMEOUT;
            // A pipelined request may already be in `input`, and then the socket does not become
            // readable for it. So the thread wakes itself, to look at `input` again without
            // sleeping.
            waker.wake();
            return Ok(());
        }
        self.deadline = self.deadline.min(clock::now() + DRAIN_TIMEOUT);
        self.stream.shutdown(Shutdown::Write)
    }

    /// Reads and discards what the client still sends. Returns an error, which closes the
    /// connection, at the end of the stream or when `self.drain_budget` bytes are used up.
    fn drain(&mut self) -> io::Result<()> {
        let mut rest = (&self.stream).take(self.drain_budget);
        let is_eof = if_ready(io::copy(&mut rest, &mut io::sink()))?.is_some();
        self.drain_budget = rest.limit();
        if is_eof { Err(closed()) } else { Ok(()) }
    }
}
