//! Lets the kernel judge streams. The same random calls go to both ends of a `TcpStream`, of a
//! stream to a peer, and of a stream to the own node. An outcome may differ only as the porting
//! table in the documentation of `Stream` says.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    collections::BTreeSet,
    env,
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread,
};

use nodosum::{App, Profile, Stream, StreamError, testing::Cluster, unversioned::Rng};

use kit::{
    nodes::id,
    wait::{TIMEOUT, eventually},
};

const SEEDS: u64 = 300;
const CALLS: usize = 12;

const PEER_STOPPED: &str = "`shutdown(Read)` is invisible to the peer";
const READ_AFTER_STOP: &str = "bytes can still be read after `shutdown(Read)`";
const WRITE_AFTER_CLOSE: &str =
    "the first write after the peer has closed succeeds, and resets the connection";
const REPLY_ARRIVES: &str = "closing with unread bytes always resets";
const RESET_STAYS: &str = "one call reports a reset, and later reads return 0";
const LATE_SHUTDOWN: &str = "`shutdown` fails once the connection has ended";

#[derive(Debug, Clone, Copy)]
enum Call {
    Write(usize),
    Read(usize),
    Peek,
    Flush,
    Shutdown(Shutdown),
    Drop,
}

impl Call {
    fn random(rng: &mut Rng) -> Self {
        match rng.below(16) {
            0..4 => Self::Write(1 + rng.index(2_000)),
            4..9 => Self::Read(1 + rng.index(3_000)),
            9 => Self::Peek,
            10 => Self::Flush,
            11 => Self::Shutdown(Shutdown::Read),
            12 => Self::Shutdown(Shutdown::Write),
            13 => Self::Shutdown(Shutdown::Both),
            _ => Self::Drop,
        }
    }
}

type Outcome = Result<Vec<u8>, ErrorKind>;

trait Socket: Read + Write {
    fn peek(&self, buffer: &mut [u8]) -> io::Result<usize>;
    fn shutdown(&self, how: Shutdown) -> io::Result<()>;
    fn set_waiting(&self, waits: bool);
}

impl Socket for TcpStream {
    fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.peek(buffer)
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.shutdown(how)
    }

    fn set_waiting(&self, waits: bool) {
        self.set_read_timeout(Some(TIMEOUT)).unwrap();
        self.set_nonblocking(!waits).unwrap();
    }
}

impl Socket for Stream {
    fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.peek(buffer)
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.shutdown(how)
    }

    fn set_waiting(&self, waits: bool) {
        self.set_read_timeout(Some(TIMEOUT));
        self.set_nonblocking(!waits);
    }
}

/// What one end has done so far.
#[derive(Debug, Default, Clone, Copy)]
struct History {
    written: usize,
    read: usize,
    has_finished: bool,
    has_stopped: bool,
    is_dropped: bool,
}

/// The histories of the end that calls and of the other one.
#[derive(Clone, Copy)]
struct Situation {
    own: History,
    peer: History,
}

impl Situation {
    /// Makes the call. A read waits only if something must come, so that no outcome depends on
    /// timing.
    fn play(self, call: Call, end: &mut Option<impl Socket>) -> Outcome {
        let Self { own, peer } = self;
        let socket = end.as_mut().unwrap();
        let unread = peer.written - own.read;
        socket.set_waiting(unread > 0 || peer.has_finished || peer.is_dropped);

        let mut bytes = Vec::new();
        let done = match call {
            Call::Write(count) => {
                let pattern: Vec<u8> = (0..count).map(|at| (own.written + at) as u8).collect();
                socket.write_all(&pattern)
            }
            Call::Read(count) => {
                let count = count.min(unread).max(1) as u64;
                socket.take(count).read_to_end(&mut bytes).map(drop)
            }
            Call::Peek => {
                bytes.push(0);
                socket.peek(&mut bytes).map(|count| bytes.truncate(count))
            }
            Call::Flush => socket.flush(),
            Call::Shutdown(how) => socket.shutdown(how),
            Call::Drop => {
                *end = None;
                Ok(())
            }
        };
        done.map(|()| bytes).map_err(|error| error.kind())
    }

    /// Returns the row of the porting table that applies, and what it makes of the kernel's
    /// outcome.
    fn difference(self, call: Call, kernel: &Outcome) -> Option<(&'static str, Outcome)> {
        use ErrorKind::{BrokenPipe, ConnectionReset, NotConnected};

        let Self { own, peer } = self;
        let has_answered = peer.written > 0 || peer.has_finished;
        let is_reset = peer.is_dropped && !has_answered && own.written > peer.read;
        let is_read = matches!(call, Call::Read(_) | Call::Peek);
        let nothing = Ok(Vec::new());

        Some(match (call, kernel) {
            (Call::Shutdown(_), Err(NotConnected)) => (LATE_SHUTDOWN, nothing),
            (Call::Write(_), Ok(_)) if peer.is_dropped => (WRITE_AFTER_CLOSE, Err(BrokenPipe)),
            (Call::Write(_), Ok(_)) if peer.has_stopped => (PEER_STOPPED, Err(BrokenPipe)),
            (Call::Write(_), Err(ConnectionReset)) => (RESET_STAYS, Err(BrokenPipe)),
            _ if is_read && own.has_stopped => (READ_AFTER_STOP, nothing),
            (_, Ok(_)) if is_read && is_reset => (RESET_STAYS, Err(ConnectionReset)),
            (_, Err(ConnectionReset)) if is_read && has_answered => (REPLY_ARRIVES, nothing),
            _ => return None,
        })
    }
}

struct Bench {
    apps: [App; 2],
    cluster: Cluster,
}

impl Bench {
    fn start() -> Self {
        let cluster = Cluster::start_with(2, |_, builder| builder.profile(Profile::Lan));
        let apps = ["n1", "n2"].map(|it| cluster.node(it).register("sockets").unwrap());
        Self { apps, cluster }
    }

    /// Returns both ends of a stream to `n2`, from the node with this index.
    fn open(&self, from: usize) -> [Stream; 2] {
        let opened = self.apps[from].open_stream(&id("n2"), TIMEOUT).unwrap();
        [
            opened,
            self.apps[1].streams().recv_timeout(TIMEOUT).unwrap(),
        ]
    }

    /// Waits until each node has the control frames of the other, which travel before the ping and
    /// its answer.
    fn settle(&self) {
        self.cluster.node("n1").ping(&id("n2"), TIMEOUT).unwrap();
    }

    /// Plays one sequence, and returns the rows that it has needed.
    fn compare(&self, seed: u64, listener: &TcpListener) -> BTreeSet<&'static str> {
        let mut sockets = connect(listener).map(Some);
        let mut streams = [0, 1].map(|from| self.open(from).map(Some));
        let mut histories = [History::default(); 2];
        let mut rng = Rng::new(seed);
        let mut script = Vec::new();
        let mut rows = BTreeSet::new();

        for _ in 0..CALLS {
            let side = rng.index(2);
            let call = Call::random(&mut rng);
            let situation = Situation {
                own: histories[side],
                peer: histories[1 - side],
            };
            if situation.own.is_dropped {
                continue;
            }
            script.push((side, call));

            // On a socket, all written bytes have arrived by now. The row for `shutdown(Read)`
            // covers those that come later.
            let unread = situation.peer.written - situation.own.read;
            if matches!(call, Call::Shutdown(Shutdown::Read)) && unread > 0 {
                let end = streams[0][side].as_ref().unwrap();
                end.set_waiting(true);
                end.peek(&mut [0]).unwrap();
            }

            let kernel = situation.play(call, &mut sockets[side]);
            let mut expected = kernel.clone();
            if let Some((row, outcome)) = situation.difference(call, &kernel) {
                rows.insert(row);
                expected = outcome;
            }
            for (kind, ends) in ["peer", "own node"].iter().zip(&mut streams) {
                let outcome = situation.play(call, &mut ends[side]);
                assert_eq!(outcome, expected, "seed {seed}, to the {kind}: {script:?}");
            }
            if matches!(call, Call::Shutdown(_) | Call::Drop) {
                self.settle();
            }

            let own = &mut histories[side];
            match (call, &kernel) {
                // Only the socket has moved these bytes, so the two are no longer in the same
                // state.
                (Call::Write(_), Ok(_)) if expected.is_err() => break,
                (Call::Read(_), Ok(bytes)) if own.has_stopped && !bytes.is_empty() => break,
                (Call::Write(count), Ok(_)) => own.written += count,
                (Call::Read(_), Ok(bytes)) => own.read += bytes.len(),
                (Call::Shutdown(Shutdown::Read), _) => own.has_stopped = true,
                (Call::Shutdown(Shutdown::Write), _) => own.has_finished = true,
                (Call::Shutdown(Shutdown::Both), _) => {
                    own.has_stopped = true;
                    own.has_finished = true;
                }
                (Call::Drop, _) => own.is_dropped = true,
                _ => {}
            }
        }
        rows
    }
}

fn connect(listener: &TcpListener) -> [TcpStream; 2] {
    let opened = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let ends = [opened, listener.accept().unwrap().0];
    for end in &ends {
        end.set_nodelay(true).unwrap();
    }
    ends
}

/// `NODOSUM_SOCKET_SEEDS` plays more sequences.
#[test]
fn streams_differ_from_sockets_only_as_their_documentation_says() {
    let bench = Bench::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = env::var("NODOSUM_SOCKET_SEEDS").map_or(SEEDS, |it| it.parse().unwrap());

    let rows: BTreeSet<&str> = (0..seeds)
        .flat_map(|seed| bench.compare(seed, &listener))
        .collect();

    assert_eq!(rows.len(), 6, "each difference occurs: {rows:?}");
    let documentation = include_str!("../../src/delivery/stream.rs");
    for row in rows {
        assert!(documentation.contains(&format!("| {row} |")), "{row}");
    }
}

#[test]
fn a_receiver_that_drops_its_end_is_noticed_even_if_the_bytes_were_still_on_their_way() {
    let bench = Bench::start();
    let [mut opened, accepted] = bench.open(0);

    bench.cluster.cut("n1", "n2");
    opened.write_all(b"file").unwrap();
    drop(accepted);
    bench.cluster.heal();
    bench.settle();

    let error = opened.read(&mut [0]).unwrap_err();
    assert_eq!(
        StreamError::of(&error),
        Some(&StreamError::Reset { code: Some(4) })
    );
}

#[test]
fn a_flush_does_not_wait_for_the_reader_and_a_shutdown_frees_the_writer() {
    let bench = Bench::start();
    for from in 0..2 {
        let [mut opened, _unread] = bench.open(from);
        opened.set_nonblocking(true);
        while opened.write(&[0; 1 << 16]).is_ok() {}
        opened.set_nonblocking(false);
        opened.set_write_timeout(Some(TIMEOUT));

        opened.flush().unwrap();

        let mut clone = opened.clone();
        let writer = thread::spawn(move || io::copy(&mut io::repeat(0), &mut clone));
        bench.settle();
        opened.shutdown(Shutdown::Both).unwrap();
        eventually("the writer returns", || writer.is_finished());
        assert_eq!(
            writer.join().unwrap().unwrap_err().kind(),
            ErrorKind::BrokenPipe
        );
    }
}
