//! The network between the simulated hosts. Each host has a virtual network card (a TUN device),
//! and one thread carries the packets between them.
//!
//! The thread also causes the faults, such as lost or late packets. The system's packet filter
//! could do this too, but it has two disadvantages. It sees whole batches of datagrams (GSO), so a
//! loss of 5 % would not mean 5 % of the datagrams. It also needs kernel modules for delays, wrong
//! order, duplicates and damage.
//!
//! Each pair of hosts has a [`Condition`] for each direction.

mod fabric;
mod link;
mod tally;

use std::{
    collections::BTreeMap,
    io,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{getpriority_process, setpriority_process},
};
use tappers::Tun;

pub(super) use self::link::Condition;
use self::{
    fabric::{Delivery, Fabric},
    link::Link,
    tally::Tally,
};
use super::Outcome;

/// The number of packets from one host before the switch reads those of the next.
const BATCH: usize = 64;

/// How soon the thread notices that it must stop.
const MAX_SLEEP: Duration = Duration::from_millis(50);

/// The switch has a higher priority than the hosts, by this number of `nice` levels. Each level
/// gives a quarter more CPU time, so 17 levels give more than forty times as much.
const NICE_LEVELS_AHEAD: i32 = 17;

pub(super) struct Switch {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    cards: Vec<Tun>,
    fabric: Mutex<Fabric>,
    is_stopped: AtomicBool,
}

impl Switch {
    /// Starts the network between the hosts. Their network cards must be in non-blocking mode.
    /// `seed` decides all random choices.
    pub(super) fn start(cards: Vec<Tun>, seed: u64) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            fabric: Mutex::new(Fabric::new(cards.len(), seed)),
            cards,
            is_stopped: AtomicBool::new(false),
        });

        let running = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("switch".to_owned())
            .spawn(move || running.run())?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Assigns an address to a host.
    pub(super) fn route(&self, address: Ipv4Addr, host: usize) {
        self.shared.fabric.lock().routes.insert(address, host);
    }

    /// Changes the links for whose sender and receiver `is_affected` returns true.
    fn change(&self, is_affected: impl Fn(usize, usize) -> bool, change: impl Fn(&mut Condition)) {
        let mut fabric = self.shared.fabric.lock();
        for (from, links) in fabric.links.iter_mut().enumerate() {
            for (to, link) in links.iter_mut().enumerate() {
                if from != to && is_affected(from, to) {
                    change(&mut link.condition);
                }
            }
        }
    }

    /// Changes the links between all hosts in the same way.
    pub(super) fn change_all(&self, change: impl Fn(&mut Condition)) {
        self.change(|_, _| true, change);
    }

    /// Cuts the links for whose sender and receiver `is_cut` returns true.
    pub(super) fn cut(&self, is_cut: impl Fn(usize, usize) -> bool) {
        self.change(is_cut, |link| link.is_cut = true);
    }

    pub(super) fn isolate(&self, host: usize) {
        self.cut(|from, to| from == host || to == host);
    }

    /// Blocks a port on all links from and to a host.
    pub(super) fn block_port(&self, host: usize, port: u16) {
        self.change(
            |from, to| from == host || to == host,
            |link| link.blocked_port = Some(port),
        );
    }

    /// Ends all disturbances.
    pub(super) fn heal(&self) {
        for link in self.shared.fabric.lock().links.iter_mut().flatten() {
            *link = Link::default();
        }
    }

    /// Delivers a packet that was made by the test and not sent by a host. Returns false if the
    /// receiver's network card is full.
    pub(super) fn inject(&self, to: usize, packet: &[u8]) -> bool {
        self.shared.cards[to].send(packet).is_ok()
    }

    /// Returns how many payload bytes were sent to each address that belongs to no host.
    pub(super) fn unroutable(&self) -> BTreeMap<Ipv4Addr, usize> {
        self.shared.fabric.lock().unroutable.clone()
    }

    pub(super) fn tally(&self) -> Tally {
        self.shared.fabric.lock().tally
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn run(&self) {
        // `check_priority` tells the user if this fails.
        let _ = raise_priority();

        let mut buffer = vec![0; 65_536];
        while !self.is_stopped.load(Relaxed) {
            let timeout = match self.deliver_due(Instant::now()) {
                Some(next) => next
                    .saturating_duration_since(Instant::now())
                    .min(MAX_SLEEP),
                None => MAX_SLEEP,
            };
            let timeout = Timespec::try_from(timeout).expect("it is short");

            let mut cards: Vec<PollFd<'_>> = self
                .cards
                .iter()
                .map(|card| PollFd::new(card, PollFlags::IN))
                .collect();
            let _ = poll(&mut cards, Some(&timeout));
            for (from, card) in cards.iter().enumerate() {
                if card.revents().contains(PollFlags::IN) {
                    self.forward_batch(from, &mut buffer);
                }
            }
        }
    }

    fn forward_batch(&self, from: usize, buffer: &mut [u8]) {
        for _ in 0..BATCH {
            let Ok(length) = self.cards[from].recv(buffer) else {
                return;
            };
            let mut fabric = self.fabric.lock();
            if let Some(delivery) = fabric.admit(from, &buffer[..length], Instant::now()) {
                self.deliver(&delivery);
            }
        }
    }

    /// Delivers all packets whose time has come. Returns the time of the next one.
    fn deliver_due(&self, now: Instant) -> Option<Instant> {
        let mut fabric = self.fabric.lock();
        while let Some(delivery) = fabric.pop_due(now) {
            self.deliver(&delivery);
        }
        fabric.next_due()
    }

    fn deliver(&self, delivery: &Delivery) {
        // If the host's card is turned off, the packet is lost.
        let _ = self.cards[delivery.to].send(&delivery.packet);
    }
}

/// Gives this thread a higher priority than the hosts' threads. Otherwise, packets can arrive
/// seconds late while many processes are busy.
fn raise_priority() -> rustix::io::Result<()> {
    let own = getpriority_process(None)?;
    setpriority_process(None, (own - NICE_LEVELS_AHEAD).max(-20))
}

/// Checks whether the switch can have a higher priority than the hosts. The rows also run without
/// it.
pub fn check_priority() -> Outcome<()> {
    // On Linux, each thread has its own priority.
    let raised = thread::spawn(raise_priority)
        .join()
        .expect("it does not panic");
    raised.map_err(|error| {
        format!("the switch has to wait for its hosts (CAP_SYS_NICE is missing): {error}")
    })
}
