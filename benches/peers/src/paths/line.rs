//! Emulates a network path in user space, so that the benchmark also runs on kernels without netem.
//!
//! Each end is a network namespace whose only device is a TUN device. One thread carries the IP
//! packets between the two devices. In each direction, a packet passes random loss, a drop-tail
//! queue, the bottleneck and the delay.

use std::{
    collections::VecDeque,
    fs::File,
    hash::{BuildHasher as _, RandomState},
    io::{self, Read as _, Write as _},
    net::Ipv4Addr,
    os::fd::{AsFd as _, AsRawFd as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tappers::Tun;

use super::{host::run, plan::Line};
use crate::Result;

const MTU: usize = 1_500;

/// How many packets a device holds until the line reads them. Only the emulated queue may drop
/// packets, so this is more than any path has in flight.
const DEVICE_QUEUE_PACKETS: usize = 10_000;

/// How many packets the line reads from one device before it delivers the packets that are due.
const READS_AT_ONCE: usize = 64;

/// An idle line checks at this interval whether it must stop.
const IDLE_CHECK: Duration = Duration::from_millis(20);

/// Makes the only device of the calling thread's namespace.
pub(super) fn create_device(ip: Ipv4Addr) -> Result<File> {
    let mut tun = Tun::new()
        .map_err(|error| format!("cannot create a TUN device (/dev/net/tun): {error}"))?;
    tun.set_nonblocking(true)?;
    let name = tun.name()?.name().to_string_lossy().into_owned();
    let device = File::from(tun.as_fd().try_clone_to_owned()?);

    // In optimised builds, dropping a `Tun` leaks its file descriptor, which would keep the
    // namespace alive.
    let descriptor = tun.as_raw_fd();
    std::mem::forget(tun);
    nix::unistd::close(descriptor)?;

    run(&format!("ip address add {ip}/24 dev {name}"))?;
    run(&format!(
        "ip link set {name} mtu {MTU} txqueuelen {DEVICE_QUEUE_PACKETS} up"
    ))?;
    Ok(device)
}

struct Packet {
    arrives_at: Instant,
    bytes: Vec<u8>,
}

/// One direction of a path.
struct Direction<'a> {
    path: &'a Line,
    /// When the bottleneck will have sent everything in its queue.
    drained_at: Instant,
    /// The packets in the queue and on the wire. The queue, the rate and the delay limit their
    /// number.
    in_flight: VecDeque<Packet>,
    /// The hash of a counter serves as the random number for each packet.
    random: RandomState,
    offered: u64,
}

impl<'a> Direction<'a> {
    fn new(path: &'a Line, now: Instant) -> Self {
        Self {
            path,
            drained_at: now,
            in_flight: VecDeque::new(),
            random: RandomState::new(),
            offered: 0,
        }
    }

    fn time_to_send(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * 8_000 / u64::from(self.path.bottleneck.mbit))
    }

    /// Puts a packet on the path, unless it is lost or the queue is full.
    fn offer(&mut self, bytes: &[u8], now: Instant) {
        self.offered += 1;
        let draw = self.random.hash_one(self.offered) as f64 / u64::MAX as f64;
        if draw < self.path.loss {
            return;
        }

        let backlog = self.drained_at.saturating_duration_since(now);
        if backlog > self.time_to_send(self.path.bottleneck.queue_bytes.into()) {
            return;
        }

        self.drained_at = now + backlog + self.time_to_send(bytes.len() as u64);
        self.in_flight.push_back(Packet {
            arrives_at: self.drained_at + self.path.round_trip / 2,
            bytes: bytes.to_vec(),
        });
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.in_flight.front().map(|packet| packet.arrives_at)
    }

    fn take_arrived(&mut self, now: Instant) -> Option<Packet> {
        if self.next_arrival()? > now {
            return None;
        }
        self.in_flight.pop_front()
    }

    fn forward(&mut self, mut from: &File, mut to: &File) -> io::Result<()> {
        let mut buffer = [0; MTU];
        for _ in 0..READS_AT_ONCE {
            match from.read(&mut buffer) {
                Ok(length) => self.offer(&buffer[..length], Instant::now()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }

        let now = Instant::now();
        while let Some(packet) = self.take_arrived(now) {
            to.write_all(&packet.bytes)?;
        }
        Ok(())
    }
}

/// Carries packets between two devices until `stop` is set.
pub(super) fn carry(path: &Line, a: &File, b: &File, stop: &AtomicBool) -> io::Result<()> {
    let mut forth = Direction::new(path, Instant::now());
    let mut back = Direction::new(path, Instant::now());
    while !stop.load(Relaxed) {
        forth.forward(a, b)?;
        back.forward(b, a)?;

        let next_arrival = [forth.next_arrival(), back.next_arrival()]
            .into_iter()
            .flatten()
            .min();
        let wait = match next_arrival {
            Some(at) => at.saturating_duration_since(Instant::now()),
            None => IDLE_CHECK,
        };
        let wait = Timespec::try_from(wait).map_err(io::Error::other)?;
        let mut devices = [PollFd::new(a, PollFlags::IN), PollFd::new(b, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut devices, Some(&wait)))?;
    }
    Ok(())
}
