//! The *control connection*: a TCP connection beside those under test, on which the client asks the
//! server about its addresses, its resource usage and what it has received. When the client closes
//! it, the server exits.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Instant,
};

use super::usage::{Snapshot, Usage, Window};
use crate::{Result, loopback::workloads::TIMEOUT, progress::show_phase};

const ADDRS: &str = "addrs";
const USAGE: &str = "usage";
const RECEIVED: &str = "received";

pub(super) const INCOMPLETE: &str = "the server did not receive what was sent";

/// The bytes or messages that this server has received. A process serves one run only.
static RECEIVED_COUNT: AtomicU64 = AtomicU64::new(0);

pub(crate) fn count_received(amount: u64) {
    RECEIVED_COUNT.fetch_add(amount, Relaxed);
}

/// Runs the server's end until the client closes the connection.
pub(crate) fn serve_control(addrs: &[SocketAddr]) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("ready {}", listener.local_addr()?);
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;

    let addrs: Vec<String> = addrs.iter().map(ToString::to_string).collect();
    for line in BufReader::new(&stream).lines() {
        let reply = match line?.as_str() {
            ADDRS => addrs.join(" "),
            USAGE => Usage::of_this_process()?.to_string(),
            RECEIVED => RECEIVED_COUNT.load(Relaxed).to_string(),
            other => return Err(format!("unknown request {other:?}").into()),
        };
        (&stream).write_all(format!("{reply}\n").as_bytes())?;
    }
    Ok(())
}

/// The client's end.
pub(crate) struct Control {
    stream: BufReader<TcpStream>,
}

impl Control {
    pub(crate) fn connect(addr: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: BufReader::new(stream),
        })
    }

    /// Returns a handle for another thread. Only one handle may be used at a time.
    pub(super) fn try_clone(&self) -> Result<Self> {
        Ok(Self {
            stream: BufReader::new(self.stream.get_ref().try_clone()?),
        })
    }

    /// Returns the addresses on which the server listens. Some candidates have one for each
    /// connection.
    pub(crate) fn addrs(&mut self) -> Result<Vec<SocketAddr>> {
        self.request(ADDRS)?
            .split_whitespace()
            .map(|addr| Ok(addr.parse()?))
            .collect()
    }

    fn received(&mut self) -> Result<u64> {
        Ok(self.request(RECEIVED)?.parse()?)
    }

    pub(crate) fn await_received(&mut self, sent: u64) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while self.received()? != sent {
            if Instant::now() > deadline {
                return Err(INCOMPLETE.into());
            }
        }
        Ok(())
    }

    pub(crate) fn snapshot(&mut self) -> Result<Snapshot> {
        let server = Usage::parse(&self.request(USAGE)?)?;
        Ok(Snapshot {
            client: Usage::of_this_process()?,
            server,
            at: Instant::now(),
        })
    }

    pub(crate) fn begin_window(&mut self) -> Result<Snapshot> {
        show_phase("measuring");
        self.snapshot()
    }

    /// Stops the clock before the snapshot, which takes time itself.
    pub(crate) fn end_window(&mut self, begin: Snapshot) -> Result<Window> {
        let duration = begin.at.elapsed();
        Ok(Window {
            begin,
            end: self.snapshot()?,
            duration,
        })
    }

    fn request(&mut self, request: &str) -> Result<String> {
        self.stream
            .get_mut()
            .write_all(format!("{request}\n").as_bytes())?;

        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err("the server has exited".into());
        }
        Ok(line.trim_end().to_owned())
    }
}
