//! Tests streams of bytes and single datagrams between applications.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Bytes, DatagramError, Node, NodeId, RequestError, SendErrorKind, Stream, StreamError,
    unversioned::transport::Config,
};

use kit::{
    nodes::{Lab, full_mesh},
    path::Path,
    ports::free_addr,
    wait::{TIMEOUT, eventually, retry},
};

const SECOND: Duration = Duration::from_secs(1);

struct Pair {
    nodes: Vec<Node>,
    here: App,
    there: App,
}

impl Pair {
    fn new(cluster: &str) -> Self {
        let nodes = Lab::new(cluster).start(2);
        Self::of(nodes)
    }

    fn of(nodes: Vec<Node>) -> Self {
        let here = nodes[0].register("bytes").unwrap();
        let there = nodes[1].register("bytes").unwrap();
        Self { nodes, here, there }
    }

    fn to(&self) -> &NodeId {
        self.nodes[1].id()
    }

    /// Opens a stream from `n1`, sends `hello`, and returns both ends.
    fn open(&self) -> (Stream, Stream) {
        let mut opened = self.here.open_stream(self.to(), 10 * SECOND).unwrap();
        opened.set_read_timeout(Some(TIMEOUT));
        opened.set_write_timeout(Some(TIMEOUT));
        opened.write_all(b"hello").unwrap();
        let mut accepted = self.there.streams().recv_timeout(TIMEOUT).unwrap();
        accepted.set_read_timeout(Some(TIMEOUT));
        accepted.set_write_timeout(Some(TIMEOUT));
        assert_eq!(accepted.peer(), self.nodes[0].id());
        let mut hello = [0; 5];
        accepted.read_exact(&mut hello).unwrap();
        assert_eq!(&hello, b"hello");
        (opened, accepted)
    }

    /// Opens a stream, and drops those in the peer's inbox, which keep their places there. A test
    /// can open streams faster than they arrive, so it must not wait for a place without doing
    /// that.
    fn open_behind_dropped(&self) -> Stream {
        let opened = retry(TIMEOUT, || {
            while self.there.streams().try_recv().is_ok() {}
            self.here.open_stream(self.to(), Duration::ZERO)
        });
        opened.unwrap()
    }

    /// Opens a stream after a test has opened and dropped many other streams, of which some may
    /// still wait to be accepted.
    fn open_after_others(&self) -> (Stream, Stream) {
        let mut opened = self.open_behind_dropped();
        opened.set_read_timeout(Some(TIMEOUT));
        opened.write_all(b"hello").unwrap();
        loop {
            let mut accepted = self.there.streams().recv_timeout(TIMEOUT).unwrap();
            accepted.set_read_timeout(Some(TIMEOUT));
            let mut hello = [0; 5];
            if accepted.read_exact(&mut hello).is_ok() && &hello == b"hello" {
                return (opened, accepted);
            }
        }
    }

    fn shut_down(self) {
        for node in &self.nodes {
            let report = node.shutdown(10 * SECOND);
            assert!(report.threads_stuck.is_empty(), "{report:?}");
        }
    }
}

/// Fills the buffer with test data. Each byte depends on its position in the stream.
fn pattern(from: u64, buffer: &mut [u8]) {
    for (offset, byte) in buffer.iter_mut().enumerate() {
        let at = from + offset as u64;
        *byte = (at ^ (at >> 8) ^ (at >> 16)) as u8;
    }
}

fn write_pattern(mut stream: &Stream, bytes: u64) {
    let mut buffer = vec![0; 100_000];
    let mut at = 0;
    while at < bytes {
        let count = buffer.len().min(usize::try_from(bytes - at).unwrap());
        pattern(at, &mut buffer[..count]);
        stream.write_all(&buffer[..count]).unwrap();
        at += count as u64;
    }
    stream.finish();
}

/// Reads a stream to its end, checks each byte, and pauses now and then. Returns the number of
/// bytes.
fn read_pattern(mut stream: &Stream, pause_every: u64) -> u64 {
    let mut buffer = vec![0; 70_000];
    let mut expected = vec![0; 70_000];
    let (mut at, mut pause_at) = (0, pause_every);
    loop {
        let count = stream.read(&mut buffer).unwrap();
        if count == 0 {
            return at;
        }
        pattern(at, &mut expected[..count]);
        assert!(buffer[..count] == expected[..count], "at {at}");
        at += count as u64;
        if at >= pause_at {
            pause_at += pause_every;
            // Simulates a reader that is busy with something else.
            thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn bytes_arrive_in_order_in_both_directions_and_each_half_ends_for_itself() {
    let pair = Pair::new("both-ways");
    let (opened, accepted) = pair.open();
    let bytes = 20_000_000;
    thread::scope(|scope| {
        scope.spawn(|| write_pattern(&opened, bytes));
        scope.spawn(|| write_pattern(&accepted, bytes));
        let one = scope.spawn(|| read_pattern(&opened, 4_000_000));
        assert_eq!(read_pattern(&accepted, 4_000_000), bytes);
        assert_eq!(one.join().unwrap(), bytes);
    });
    let late = (&opened).write(b"x").unwrap_err();
    assert_eq!(late.kind(), ErrorKind::BrokenPipe, "{late}");
    assert_eq!((&accepted).read(&mut [0; 1]).unwrap(), 0, "the end stays");
    pair.shut_down();
}

#[test]
fn much_passes_through_small_windows_whole_although_the_reader_pauses() {
    let lab = Lab::new("windows");
    let config = || Config {
        stream_window: 64 << 10,
        connection_window: 32 << 20,
        ..Config::default()
    };
    let first = lab.builder("n1").transport(config()).start().unwrap();
    let second = lab
        .builder("n2")
        .seed(first.quic_addr().to_string())
        .transport(config())
        .start()
        .unwrap();
    let nodes = vec![first, second];
    full_mesh(&nodes, TIMEOUT);
    let pair = Pair::of(nodes);
    let opened = pair.here.open_stream(pair.to(), 10 * SECOND).unwrap();
    let bytes = 64 << 20;
    thread::scope(|scope| {
        scope.spawn(|| write_pattern(&opened, bytes));
        let accepted = pair.there.streams().recv_timeout(TIMEOUT).unwrap();
        assert_eq!(read_pattern(&accepted, 1 << 20), bytes);
    });
    pair.shut_down();
}

#[test]
fn windows_grow_on_a_long_path_and_64_streams_that_stall_after_that_block_nobody() {
    // The windows are a 32nd of the default.
    const WINDOW: u64 = 16 << 10;
    const READ_BYTES: u64 = 8 * WINDOW;
    let config = || Config {
        stream_window: WINDOW,
        connection_window: 800 * WINDOW,
        ..Config::default()
    };

    let lab = Lab::new("long");
    let bound = free_addr();
    let path = Path::to(bound);
    path.set_delay(Duration::from_millis(3));
    let far = lab.builder("n2").bind(bound).advertise(path.addr);
    let far = far.transport(config()).start().unwrap();
    let near = lab.builder("n1").seed(path.addr.to_string());
    let nodes = vec![near.transport(config()).start().unwrap(), far];
    full_mesh(&nodes, TIMEOUT);
    let pair = Pair::of(nodes);
    pair.there
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();

    let mut stalled = Vec::new();
    for _ in 0..64 {
        let (opened, mut accepted) = pair.open();
        let mut bytes = vec![0; 40 * WINDOW as usize];
        pattern(0, &mut bytes);
        (&opened).write_all(&bytes).unwrap();
        accepted
            .read_exact(&mut vec![0; READ_BYTES as usize])
            .unwrap();
        stalled.push((opened, accepted));
    }
    let answer = pair.here.request(pair.to(), "still there?", TIMEOUT);
    assert_eq!(answer.as_deref(), Ok("still there?".as_bytes()));

    // Windows of a fixed size would have let this much pass, with a tenth for the headers of
    // packets.
    let with_fixed_windows = 64 * (READ_BYTES + WINDOW) * 11 / 10;
    let received = || -> u64 {
        let connections = pair.nodes[1].connections();
        connections.iter().map(|it| it.received_bytes).sum()
    };
    eventually("some windows have grown", || {
        received() > with_fixed_windows
    });
    // quiche stops renewing the connection's window when half of it is unread.
    assert!(
        received() < with_fixed_windows + 400 * WINDOW,
        "{}",
        received()
    );

    // The first stream has stalled with a large window, and the last one with a small one.
    for (opened, mut accepted) in [stalled.remove(0), stalled.pop().unwrap()] {
        opened.finish();
        let mut rest = Vec::new();
        accepted.read_to_end(&mut rest).unwrap();
        let mut expected = vec![0; (40 * WINDOW - READ_BYTES) as usize];
        pattern(READ_BYTES, &mut expected);
        assert!(rest == expected);
    }

    for (opened, _) in stalled {
        opened.reset(0);
    }
    pair.shut_down();
}

#[test]
fn a_stream_that_nobody_reads_stops_its_writer_and_nobody_else() {
    let pair = Pair::new("stalled");
    pair.there
        .on_request(1, |request| Ok(request.payload.clone()))
        .unwrap();
    // Nobody reads the streams, so the peer accepts at most 512 KiB of each. The other bytes wait
    // in this node.
    let mut stalled = Vec::new();
    for _ in 0..64 {
        let mut stream = pair.here.open_stream(pair.to(), 10 * SECOND).unwrap();
        stream.write_all(&[7; 600_000]).unwrap();
        stalled.push(stream);
    }
    let accepted: Vec<Stream> = stalled
        .iter()
        .map(|_| pair.there.streams().recv_timeout(TIMEOUT).unwrap())
        .collect();
    let writer = &stalled[0];
    writer.set_write_timeout(Some(SECOND / 4));
    let error = loop {
        if let Err(error) = (&mut &*writer).write(&[7; 100_000]) {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    for _ in 0..50 {
        let answer = pair.here.request(pair.to(), "still there?", 10 * SECOND);
        assert_eq!(answer.as_deref(), Ok("still there?".as_bytes()));
    }
    // The other node may open streams too.
    let back = pair.there.open_stream(pair.nodes[0].id(), SECOND).unwrap();
    (&back).write_all(b"x").unwrap();
    let back_here = pair.here.streams().recv_timeout(TIMEOUT).unwrap();
    drop((back, back_here));
    // Reading from a stream must still work.
    let mut rest = accepted.into_iter();
    let mut first = rest.next().unwrap();
    first.read_exact(&mut vec![0; 600_000]).unwrap();
    drop((rest, stalled));
    pair.shut_down();
}

#[test]
fn a_reader_that_reads_little_at_a_time_keeps_its_writer_going() {
    let pair = Pair::new("sips");
    let (opened, mut accepted) = pair.open();
    let bytes = 3 << 20;
    let begun = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| write_pattern(&opened, bytes));
        let (mut at, mut sip, mut expected) = (0, [0; 1_000], [0; 1_000]);
        loop {
            let count = accepted.read(&mut sip).unwrap();
            if count == 0 {
                break;
            }
            pattern(at, &mut expected[..count]);
            assert!(sip[..count] == expected[..count], "at {at}");
            at += count as u64;
        }
        assert_eq!(at, bytes);
    });
    // The receiver must tell the sender at once that there is room again. If it waited for other
    // traffic, this would take half a minute.
    assert!(begun.elapsed() < TIMEOUT / 4, "{:?}", begun.elapsed());
    pair.shut_down();
}

/// A thread that reads a stream in a loop also reads the connection's socket, for all other
/// threads. When it does something else, another thread must read the socket.
#[test]
fn who_stops_in_the_middle_of_a_loop_holds_nobody_up() {
    let pair = Pair::new("loop");
    for app in [&pair.here, &pair.there] {
        app.on_inline_request(|request| Ok(request.payload.clone()))
            .unwrap();
    }
    let (opened, accepted) = pair.open();
    thread::scope(|scope| {
        let writer = scope.spawn(|| write_all_until_reset(&opened));
        let mut buffer = vec![0; 64 * 1_024];
        for round in 0..40_u8 {
            for _ in 0..20 {
                assert!((&accepted).read(&mut buffer).unwrap() > 0);
            }
            // This thread now sends requests and does not read the stream. So the buffers become
            // full, and the writer has to wait.
            let ask = |app: &App, to: &Node| app.request(to.id(), [round], TIMEOUT).unwrap();
            assert_eq!(ask(&pair.here, &pair.nodes[1]), [round]);
            assert_eq!(ask(&pair.there, &pair.nodes[0]), [round]);
            pair.here.send(pair.to(), [round], TIMEOUT).unwrap();
            let message = pair.there.messages().recv_timeout(TIMEOUT).unwrap();
            assert_eq!(message.payload, [round]);
        }
        // The waiting writer must get an error.
        opened.reset(7);
        writer.join().unwrap();
    });
    pair.shut_down();
}

fn write_all_until_reset(mut stream: &Stream) {
    let buffer = vec![0; 64 * 1_024];
    let end = loop {
        if let Err(error) = stream.write(&buffer) {
            break error;
        }
    };
    assert_eq!(end.kind(), ErrorKind::BrokenPipe, "{end}");
}

#[test]
fn streams_that_are_given_up_at_once_cost_nothing_for_good() {
    let pair = Pair::new("given-up");
    // An application can have 1,024 streams, so this loop works only if the earlier streams end.
    // Many of them are reset before the peer knows which application they are for.
    for round in 0..1_200_u64 {
        let mut stream = pair.open_behind_dropped();
        match round % 3 {
            0 => stream.reset(round),
            1 => {
                // The peer may have dropped the stream already.
                let _ = stream.write_all(b"never mind");
                stream.reset(round);
            }
            _ => {}
        }
    }
    let (opened, accepted) = pair.open_after_others();
    (&accepted).write_all(b"yes").unwrap();
    let mut yes = [0; 3];
    (&opened).read_exact(&mut yes).unwrap();
    drop((opened, accepted));
    eventually("no stream is left", || {
        while pair.there.streams().try_recv().is_ok() {}
        let connections = pair.nodes.iter().flat_map(Node::connections);
        connections.into_iter().all(|info| info.streams <= 4)
    });
    pair.shut_down();
}

#[test]
fn a_stop_by_another_thread_ends_a_read_and_both_of_two_readers_are_told() {
    let pair = Pair::new("two-readers");
    let (opened, accepted) = pair.open();
    thread::scope(|scope| {
        let readers = [0, 1].map(|_| scope.spawn(|| (&opened).read(&mut [0; 1]).unwrap()));
        // A reader may begin to read before or after this call. In both cases, its read must end.
        opened.stop();
        for reader in readers {
            assert_eq!(reader.join().unwrap(), 0);
        }
    });
    drop(accepted);
    pair.shut_down();
}

#[test]
fn an_application_that_is_dropped_refuses_the_streams_that_wait_for_it() {
    let pair = Pair::new("dropped");
    let gone = pair.nodes[1].register("gone").unwrap();
    let here = pair.nodes[0].register("gone").unwrap();
    let waiting: Vec<Stream> = (0..8)
        .map(|_| {
            let mut stream = here.open_stream(pair.to(), 10 * SECOND).unwrap();
            stream.set_read_timeout(Some(TIMEOUT));
            stream.write_all(b"hello").unwrap();
            stream
        })
        .collect();
    eventually("all wait", || gone.streams().len() == 8);
    drop(gone);
    for mut stream in waiting {
        let error = stream.read(&mut [0; 1]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
        let app = "gone".to_owned();
        assert_eq!(
            StreamError::of(&error),
            Some(&StreamError::NoApplication { app })
        );
    }
    let (opened, accepted) = pair.open();
    drop((opened, accepted));
    pair.shut_down();
}

#[test]
fn bytes_are_written_by_reference_in_their_place_and_what_was_not_taken_is_left() {
    let pair = Pair::new("shared");
    let (mut opened, accepted) = pair.open();
    let mut whole = vec![0; 3 << 20];
    pattern(0, &mut whole);
    let mut whole = Bytes::from(whole);
    // While nobody reads the stream, the peer accepts only 512 KiB. So all pieces after these
    // 600,000 bytes wait in this node. `write_all` copies its pieces, but `write_bytes` does not
    // copy large ones.
    opened.write_all(&whole.split_to(600_000)).unwrap();
    for length in [10, 20_000, 30] {
        opened.write_all(&whole.split_to(length)).unwrap();
        for length in [100, 50_000, 200] {
            let mut shared = whole.split_to(length);
            opened.write_bytes(&mut shared).unwrap();
            assert!(shared.is_empty());
        }
    }
    let before = (3 << 20) - whole.len();
    // Writes more bytes than all buffers can hold. Nobody reads yet, so the write must time out.
    opened.set_write_timeout(Some(SECOND / 4));
    let mut left = Bytes::from([whole.clone(), whole].concat());
    let given = left.len();
    let error = opened.write_bytes(&mut left).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    let taken = given - left.len();
    assert!(taken > 0 && !left.is_empty(), "{taken} of {given}");
    assert!(!left.is_unique(), "what waits is a copy");
    opened.finish();
    let mut read = Vec::new();
    (&accepted).read_to_end(&mut read).unwrap();
    assert_eq!(read.len(), before + taken);
    let mut expected = vec![0; read.len().min(3 << 20)];
    pattern(0, &mut expected);
    assert!(read.starts_with(&expected));
    let error = opened.write_bytes(&mut left).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::BrokenPipe, "{error}");
    pair.shut_down();
}

#[test]
fn a_read_that_takes_too_long_fails_and_has_done_nothing() {
    let pair = Pair::new("late");
    let (mut opened, mut accepted) = pair.open();
    opened.set_read_timeout(Some(Duration::from_millis(50)));
    let begun = Instant::now();
    let error = opened.read(&mut [0; 10]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    assert!(begun.elapsed() >= Duration::from_millis(50));
    accepted.write_all(b"now").unwrap();
    opened.set_read_timeout(Some(TIMEOUT));
    let mut now = [0; 3];
    opened.read_exact(&mut now).unwrap();
    assert_eq!(&now, b"now");
    pair.shut_down();
}

#[test]
fn a_reset_reaches_the_reader_and_a_stop_the_writer() {
    let pair = Pair::new("resets");
    let (opened, accepted) = pair.open();
    opened.reset(7);
    let error = (&accepted).read(&mut [0; 1]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    assert!(error.to_string().contains("code 7"), "{error}");
    assert_eq!(
        StreamError::of(&error),
        Some(&StreamError::Reset { code: Some(7) })
    );
    // The other direction must still work.
    (&accepted).write_all(b"yes").unwrap();
    let mut yes = [0; 3];
    (&opened).read_exact(&mut yes).unwrap();
    // After `stop`, the other end can no longer write.
    opened.stop();
    eventually("the writer is told", || {
        let written = (&accepted).write(b"more");
        written.is_err_and(|error| error.kind() == ErrorKind::BrokenPipe)
    });
    pair.shut_down();
}

/// Runs `test` on the two ends of a stream between two nodes, and of one within a node.
fn on_both_kinds_of_streams(cluster: &str, test: impl Fn(&dyn Fn() -> (Stream, Stream))) {
    let pair = Pair::new(cluster);
    test(&|| pair.open());
    test(&|| {
        let opened = pair.here.open_stream(pair.nodes[0].id(), TIMEOUT).unwrap();
        (opened, pair.here.streams().recv_timeout(TIMEOUT).unwrap())
    });
    pair.shut_down();
}

#[test]
fn a_stream_is_confirmed_only_if_the_peer_has_read_all_of_it() {
    on_both_kinds_of_streams("confirmed", |open| {
        let (mut opened, mut accepted) = open();
        opened.write_all(b"file").unwrap();
        let unread = opened.finish_confirmed(SECOND / 10).unwrap_err();
        assert_eq!(unread.kind(), ErrorKind::TimedOut, "{unread}");
        assert_eq!(accepted.read_to_end(&mut Vec::new()).unwrap(), 4);
        opened.finish_confirmed(TIMEOUT).unwrap();
        accepted.write_all(b"!").unwrap();
        opened.read_exact(&mut [0]).unwrap();

        for (read_bytes, expected) in [(4, None), (3, Some(StreamError::NotRead))] {
            let (mut opened, mut accepted) = open();
            opened.write_all(b"file").unwrap();
            accepted.read_exact(&mut vec![0; read_bytes]).unwrap();
            drop(accepted);
            let error = opened.finish_confirmed(TIMEOUT).err();
            assert_eq!(
                error.map(|it| StreamError::of(&it).unwrap().clone()),
                expected
            );
        }
    });
}

#[test]
fn code_for_sockets_can_peek_poll_and_shut_down() {
    on_both_kinds_of_streams("sockets", |open| {
        let (mut opened, mut accepted) = open();
        accepted.set_read_timeout(Some(TIMEOUT));
        assert_eq!(accepted.clone().read_timeout(), Some(TIMEOUT));

        let mut head = [0; 4];
        opened.write_all(b"GE").unwrap();
        assert_eq!(accepted.peek(&mut head).unwrap(), 2);
        opened.write_all(b"T /").unwrap();
        eventually("a peek sees what has come since", || {
            accepted.peek(&mut head).unwrap() == 4
        });
        assert_eq!(&head, b"GET ");
        let mut line = [0; 5];
        accepted.read_exact(&mut line).unwrap();
        assert_eq!(&line, b"GET /");

        accepted.set_nonblocking(true);
        assert_eq!(
            accepted.read(&mut line).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        let mut written = 0;
        let full = loop {
            match accepted.write(&[7; 10_000]) {
                Ok(count) => written += count,
                Err(error) => break error,
            }
        };
        assert_eq!(full.kind(), ErrorKind::WouldBlock, "{full}");
        accepted.flush().unwrap();
        accepted.set_nonblocking(false);

        accepted.shutdown(Shutdown::Write).unwrap();
        assert_eq!(opened.read_to_end(&mut Vec::new()).unwrap(), written);
        assert_eq!(opened.peek(&mut head).unwrap(), 0);
        thread::scope(|scope| {
            let reader = scope.spawn(|| (&accepted).read(&mut [0]).unwrap());
            accepted.shutdown(Shutdown::Both).unwrap();
            assert_eq!(reader.join().unwrap(), 0);
        });
    });
}

#[test]
fn a_stream_whose_writer_panics_does_not_look_complete() {
    let pair = Pair::new("panics");
    let (mut opened, mut accepted) = pair.open();
    let writer = thread::spawn(move || {
        opened.write_all(b"the first half").unwrap();
        panic!("the second half is missing");
    });
    assert!(writer.join().is_err());

    let error = accepted.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    pair.shut_down();
}

/// Writes until a write finds no room. Returns the number of bytes before it.
fn write_until_stalled(stream: &mut Stream) -> usize {
    let mut written = 0;
    loop {
        match stream.write(&[7; 65_536]) {
            Ok(bytes) => written += bytes,
            Err(error) => {
                let kind = error.kind();
                assert!(matches!(kind, ErrorKind::TimedOut | ErrorKind::WouldBlock));
                return written;
            }
        }
    }
}

#[test]
fn a_stream_whose_writer_gives_up_on_a_write_does_not_look_complete() {
    let pair = Pair::new("gives-up");
    for writer in [&pair.here, &pair.there] {
        for is_nonblocking in [false, true] {
            let mut opened = writer.open_stream(pair.to(), TIMEOUT).unwrap();
            let mut accepted = pair.there.streams().recv_timeout(TIMEOUT).unwrap();
            opened.set_write_timeout(Some(SECOND / 10));
            opened.set_nonblocking(is_nonblocking);
            write_until_stalled(&mut opened);
            drop(opened);

            let error = accepted.read_to_end(&mut Vec::new()).map(drop).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
        }
    }
    pair.shut_down();
}

#[test]
fn the_last_write_of_a_dropped_buffer_does_not_undo_a_timeout() {
    let pair = Pair::new("buffered");
    let (mut opened, mut accepted) = pair.open();
    opened.set_write_timeout(Some(SECOND / 10));
    write_until_stalled(&mut opened);

    // The reader catches up, so the buffer finds room when it is dropped.
    opened.set_write_timeout(Some(TIMEOUT));
    let reader = thread::spawn(move || accepted.read_to_end(&mut Vec::new()));
    let mut buffered = std::io::BufWriter::new(opened);
    buffered.write_all(b"a part of the rest").unwrap();
    drop(buffered);

    let error = reader.join().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    pair.shut_down();
}

#[test]
fn a_flush_does_not_make_up_for_the_write_that_has_timed_out() {
    let pair = Pair::new("flushed");
    let (mut opened, mut accepted) = pair.open();
    opened.set_write_timeout(Some(SECOND / 10));
    write_until_stalled(&mut opened);
    opened.flush().unwrap();
    drop(opened);

    let error = accepted.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    pair.shut_down();
}

#[test]
fn a_nonblocking_writer_that_goes_on_needs_no_flush() {
    let pair = Pair::new("polls");
    let (mut opened, mut accepted) = pair.open();
    opened.set_nonblocking(true);
    let written = write_until_stalled(&mut opened);

    let reader = thread::spawn(move || accepted.read_to_end(&mut Vec::new()));
    eventually("the stream has room", || opened.write(b"!").is_ok());
    drop(opened);

    assert_eq!(reader.join().unwrap().unwrap(), written + 1);
    pair.shut_down();
}

#[test]
fn a_stream_ends_cleanly_if_its_writer_goes_on_and_flushes_or_finishes_after_a_timeout() {
    let pair = Pair::new("goes-on");
    for goes_on in [true, false] {
        let (mut opened, mut accepted) = pair.open();
        opened.set_write_timeout(Some(SECOND / 10));
        let mut written = write_until_stalled(&mut opened);

        let reader = thread::spawn(move || accepted.read_to_end(&mut Vec::new()));
        if goes_on {
            opened.set_write_timeout(Some(TIMEOUT));
            written += opened.write(b"!").unwrap();
            opened.flush().unwrap();
        } else {
            opened.finish();
        }
        drop(opened);

        assert_eq!(reader.join().unwrap().unwrap(), written);
    }
    pair.shut_down();
}

#[test]
fn what_was_written_before_a_drop_arrives_and_clones_keep_a_stream_open() {
    let pair = Pair::new("drops");
    let (opened, mut accepted) = pair.open();
    let mut clone = opened.clone();
    drop(opened);
    clone.write_all(b"last words").unwrap();
    drop(clone);
    let mut words = String::new();
    accepted.read_to_string(&mut words).unwrap();
    assert_eq!(words, "last words");
    pair.shut_down();
}

#[test]
fn a_stream_to_an_application_that_is_not_there_is_reset() {
    let pair = Pair::new("nobody");
    let lonely = pair.nodes[0].register("lonely").unwrap();
    let mut stream = lonely.open_stream(pair.to(), 10 * SECOND).unwrap();
    stream.set_read_timeout(Some(TIMEOUT));
    // The peer refuses the stream as soon as it opens, so this write can already fail.
    if let Err(error) = stream.write_all(b"anybody?") {
        assert_eq!(error.kind(), ErrorKind::BrokenPipe, "{error}");
    }
    let error = stream.read(&mut [0; 1]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");

    let missing = StreamError::NoApplication {
        app: "lonely".to_owned(),
    };
    let later = [
        stream.write(b"x").unwrap_err(),
        stream.flush().unwrap_err(),
        stream.finish_confirmed(TIMEOUT).unwrap_err(),
    ];
    for error in later.iter().chain([&error]) {
        assert_eq!(StreamError::of(error), Some(&missing));
    }

    let stranger = "n9".parse().unwrap();
    let error = lonely.open_stream(&stranger, SECOND).unwrap_err();
    assert_eq!(error, SendErrorKind::NotConnected(stranger));
    pair.shut_down();
}

#[test]
fn many_streams_one_after_the_other_leave_nothing_behind() {
    let pair = Pair::new("many");
    let there = pair.there.clone();
    let echo = thread::spawn(move || {
        // This loop ends when the node shuts down.
        for mut stream in there.streams() {
            let mut text = Vec::new();
            stream.read_to_end(&mut text).unwrap();
            stream.write_all(&text).unwrap();
        }
    });
    // An application can have 1,024 streams, so this loop works only if the earlier streams end.
    for round in 0..1_500_u32 {
        let mut stream = pair.here.open_stream(pair.to(), 10 * SECOND).unwrap();
        stream.set_read_timeout(Some(TIMEOUT));
        stream.write_all(&round.to_be_bytes()).unwrap();
        stream.finish();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, round.to_be_bytes());
    }
    eventually("no stream is left", || {
        let connections = pair.nodes.iter().flat_map(Node::connections);
        // The nodes themselves also use streams on each connection: one for control, and a few that
        // are open only for a moment.
        connections.into_iter().all(|info| info.streams <= 4)
    });
    pair.shut_down();
    echo.join().unwrap();
}

#[test]
fn a_stream_ends_with_its_connection() {
    let pair = Pair::new("ends");
    let (opened, _accepted) = pair.open();
    thread::scope(|scope| {
        let reader = scope.spawn(|| (&opened).read(&mut [0; 1]).unwrap_err());
        pair.nodes[1].abort();
        let error = reader.join().unwrap();
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted, "{error}");
    });
    let error = (&opened).write(b"x").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionAborted, "{error}");
    pair.nodes[0].shutdown(10 * SECOND);
}

/// Reads a stream slowly to its end. Returns the number of bytes.
fn read_slowly(mut stream: &Stream) -> usize {
    let (mut piece, mut total) = ([0; 64 << 10], 0);
    loop {
        match stream.read(&mut piece).unwrap() {
            0 => return total,
            count => total += count,
        }
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_shutdown_cuts_no_finished_stream_and_what_has_arrived_can_be_read_later() {
    let pair = Pair::new("last-words");
    let (mut opened, accepted) = pair.open();
    // More than the reader lets under way at a time.
    opened.write_all(&vec![7; 1 << 20]).unwrap();
    drop(opened);
    thread::scope(|scope| {
        let reader = scope.spawn(|| read_slowly(&accepted));
        pair.nodes[0].shutdown(TIMEOUT);
        assert_eq!(reader.join().unwrap(), 1 << 20);
    });
    assert_eq!((&accepted).read(&mut [0; 1]).unwrap(), 0);
    pair.nodes[1].shutdown(10 * SECOND);

    let pair = Pair::new("cut-off");
    let (mut opened, mut accepted) = pair.open();
    let (mut ended, mut late) = pair.open();
    opened.write_all(&[7; 1_000]).unwrap();
    ended.write_all(&[7; 1_000]).unwrap();
    ended.finish();
    // The answer to a ping comes after everything that was sent before it.
    pair.nodes[0].ping(pair.to(), TIMEOUT).unwrap();
    for node in &pair.nodes {
        node.abort();
    }
    let mut text = Vec::new();
    let error = accepted.read_to_end(&mut text).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionAborted, "{error}");
    assert_eq!(
        (text.len(), late.read_to_end(&mut text).unwrap()),
        (1_000, 1_000)
    );
}

#[test]
fn what_an_application_still_holds_keeps_no_port() {
    let pair = Pair::new("ports");
    let streams = pair.open();
    let (keep, kept) = std::sync::mpsc::channel();
    let answer = move |request, responder| keep.send((request, responder)).unwrap();
    pair.there.on_request_later(1, answer).unwrap();
    let reply = pair.here.request_async(pair.to(), "x", TIMEOUT).unwrap();
    let asked = kept.recv_timeout(TIMEOUT).unwrap();
    let ports = pair.nodes.iter().map(Node::quic_addr).collect::<Vec<_>>();
    for node in &pair.nodes {
        node.abort();
    }
    for port in ports {
        eventually("the port is free", || UdpSocket::bind(port).is_ok());
    }
    assert!(reply.wait().is_err() && asked.0.is_given_up());
    drop((streams, asked));
}

#[test]
fn datagrams_arrive_or_are_counted_and_too_large_ones_are_refused() {
    let pair = Pair::new("datagrams");
    // Datagrams do not wait for an on-demand connection.
    eventually("there is a connection", || {
        pair.here.max_datagram_bytes(pair.to()).is_ok()
    });
    let max = pair.here.max_datagram_bytes(pair.to()).unwrap();
    assert!((1_000..1_200).contains(&max), "{max}");
    let whole = vec![3; max];
    pair.here.send_datagram(pair.to(), &whole).unwrap();
    let got = pair.there.datagrams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(&got.from, pair.nodes[0].id());
    assert_eq!(got.payload, whole);
    // The limit may have grown in the meantime, but not above the size of a packet.
    let error = pair.here.send_datagram(pair.to(), &[3; 1_452]);
    assert!(
        matches!(error, Err(DatagramError::TooLarge { bytes: 1_452, max: now }) if now >= max),
        "{error:?}"
    );
    let stranger: NodeId = "n9".parse().unwrap();
    assert_eq!(
        pair.here.send_datagram(&stranger, b"x"),
        Err(DatagramError::NotConnected(stranger))
    );
    // Nobody reads the datagrams, so their queue becomes full. The node then drops and counts
    // further datagrams. Requests must still work.
    pair.there
        .on_request(1, |request| Ok(request.payload.clone()))
        .unwrap();
    eventually("more came than wait", || {
        for number in 0..100_u32 {
            match pair.here.send_datagram(pair.to(), &number.to_be_bytes()) {
                Ok(()) | Err(DatagramError::Full(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
        pair.there.dropped_datagrams() > 0
    });
    assert_eq!(pair.there.datagrams().len(), 1_024);
    let answer = pair.here.request(pair.to(), "still there?", 10 * SECOND);
    assert_eq!(answer, Ok::<_, RequestError>(b"still there?".to_vec()));
    pair.shut_down();
}
