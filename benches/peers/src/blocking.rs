//! Code for the candidates (see `main.rs`) that have a thread for each connection. It reads from
//! sockets, writes to them, and starts the threads that send requests. If a socket is not ready, a
//! thread can try again for a while before it sleeps.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    os::fd::AsFd,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    job::{Job, TIMEOUT},
    measure::{Control, Meter, Outcome, Tally, Window, tell},
};

/// Tries an operation on a socket until it succeeds. It repeats the attempt for the time `spin`,
/// then sleeps until the socket is ready or `timeout` is over. Without `spin` the socket blocks,
/// so one attempt is enough.
pub(crate) fn retry<T>(
    socket: &impl AsFd,
    spin: Option<Duration>,
    timeout: Duration,
    flags: PollFlags,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let Some(spin) = spin else {
        return attempt();
    };
    let mut until = Instant::now() + spin;
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            done => return done,
        }
        if Instant::now() < until {
            std::hint::spin_loop();
            continue;
        }
        let mut fds = [PollFd::new(socket.as_fd(), flags)];
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        if poll(&mut fds, timeout)? == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        until = Instant::now();
    }
}

/// A TCP connection. If `spin` is set, a read or write is tried for this long before the thread
/// sleeps.
#[derive(Debug)]
pub(crate) struct Tcp {
    stream: TcpStream,
    spin: Option<Duration>,
}

impl Tcp {
    pub(crate) fn new(stream: TcpStream, spin: Option<Duration>) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(spin.is_some())?;
        Ok(Self { stream, spin })
    }

    /// Limits how long a read may take. Only clients need this, because a server waits as long as
    /// its client lives.
    pub(crate) fn with_timeout(self) -> io::Result<Self> {
        self.stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(self)
    }
}

impl Read for Tcp {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        retry(&self.stream, self.spin, TIMEOUT, PollFlags::POLLIN, || {
            (&self.stream).read(buffer)
        })
    }
}

impl Write for Tcp {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        retry(&self.stream, self.spin, TIMEOUT, PollFlags::POLLOUT, || {
            (&self.stream).write(bytes)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The threads of a run. Each sends requests and counts the replies until the run is over.
pub(crate) struct Lanes {
    meter: Meter,
    threads: Vec<JoinHandle<io::Result<Tally>>>,
    count: usize,
}

impl Lanes {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            meter: Meter::default(),
            threads: Vec::new(),
            count,
        }
    }

    pub(crate) fn add(
        &mut self,
        lane: impl FnOnce(&Meter, &mut Tally) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let (meter, count) = (self.meter.clone(), self.count);
        let thread = std::thread::Builder::new()
            .stack_size(256 << 10)
            .spawn(move || {
                let mut tally = Tally::new(count);
                lane(&meter, &mut tally)?;
                Ok(tally)
            })?;
        self.threads.push(thread);
        Ok(())
    }

    /// Warms up, measures, and waits for all threads. Fails if one of them failed.
    pub(crate) fn run(self, job: &Job, control: Control) -> io::Result<Outcome> {
        let watch = self.meter.start(job, control);
        let mut total = Tally::new(self.count);
        for thread in self.threads {
            total.add(&joined(thread)?);
        }
        let (_control, window) = joined(watch)?;
        Outcome::of_tally(job, &window, &total)
    }
}

/// Measures how many messages a second arrive. `send` sends as many messages as it is told. The time ends when the
/// server has received them all.
pub(crate) fn measure_messages(
    job: &Job,
    mut control: Control,
    mut send: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<Outcome> {
    /// The number of messages between two readings of the clock.
    const BATCH: u64 = 1_000;

    let mut sent = 0;
    let mut send_for = |duration, control: &mut Control| {
        let started_at = Instant::now();
        while started_at.elapsed() < duration {
            send(BATCH)?;
            sent += BATCH;
        }

        let deadline = Instant::now() + TIMEOUT;
        while control.ask("received")?.parse() != Ok(sent) {
            if Instant::now() > deadline {
                return Err(io::Error::other("the server did not receive what was sent"));
            }
        }
        Ok(sent)
    };

    let before = send_for(job.warm_up(), &mut control)?;
    tell("measuring");
    let begin = control.snapshot()?;
    let after = send_for(job.measured(), &mut control)?;
    let end = control.snapshot()?;
    let window = Window {
        begin,
        end,
        seconds: (end.at - begin.at).as_secs_f64(),
    };
    Ok(Outcome::of_messages(&window, after - before))
}

pub(crate) fn joined<T>(thread: JoinHandle<io::Result<T>>) -> io::Result<T> {
    thread
        .join()
        .map_err(|_| io::Error::other("a thread panicked"))?
}

pub(crate) fn dial_all<T: Send + 'static>(
    count: usize,
    dial: impl Fn(usize) -> io::Result<T> + Clone + Send + 'static,
) -> io::Result<Vec<T>> {
    const AT_ONCE: usize = 16;
    let threads: Vec<_> = (0..AT_ONCE.min(count))
        .map(|part| {
            let dial = dial.clone();
            std::thread::spawn(move || (part..count).step_by(AT_ONCE).map(dial).collect())
        })
        .collect();
    let mut all = Vec::new();
    for thread in threads {
        all.extend(joined::<Vec<T>>(thread)?);
    }
    Ok(all)
}
