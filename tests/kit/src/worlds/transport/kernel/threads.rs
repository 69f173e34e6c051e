//! Lets real threads run one at a time, in an order that the seed decides.
//!
//! A thread runs until it waits, yields or wakes another. It then chooses the next one itself, and
//! sleeps until it is chosen again. If no thread is ready, the clock jumps to the next deadline or
//! packet.

use std::{
    cell::Cell,
    os::fd::BorrowedFd,
    ptr,
    sync::{
        MutexGuard,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use nodosum::unversioned::Rng;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
    thread::futex,
};

use super::{Kernel, advance_to, lock, network::Host, now};
use crate::worlds::random::Draw as _;

/// Computing takes no virtual time, but each switch does. So time also passes for a thread that
/// spins.
const SWITCH_TIME: Duration = Duration::from_micros(2);

/// While threads are ready, the scheduler looks for further ones only after this many switches,
/// because that is slow.
const SWITCHES_PER_LOOK: u64 = 16;

thread_local! {
    static CURRENT: Cell<Option<&'static Thread>> = const { Cell::new(None) };
    static HOST: Cell<Host> = const { Cell::new(0) };
}

#[derive(Default)]
pub struct Thread {
    /// A real futex, which is 1 when the thread may go on.
    is_chosen: AtomicU32,
    /// A simulated futex, which is 1 once the thread has ended.
    has_ended: AtomicU32,
    host: Host,
}

/// What a thread waits for, besides its deadline.
enum Wait {
    Time,
    Futex { address: usize },
    Readable(Vec<BorrowedFd<'static>>),
}

struct Waiter {
    thread: &'static Thread,
    wait: Wait,
    deadline: Option<Duration>,
}

pub(super) struct Scheduler {
    ready: Vec<&'static Thread>,
    /// In the order in which they began to wait.
    waiting: Vec<Waiter>,
    switches: u64,
    time_slice: Option<Duration>,
    rng: Rng,
}

/// Keeps the thread that has begun the simulation in it, until it returns or panics.
pub(super) struct First;

impl First {
    pub(super) fn enter() -> Self {
        CURRENT.set(Some(Box::leak(Box::default())));
        Self
    }
}

impl Drop for First {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

impl Thread {
    /// Adds a thread on the host of the current one. A new real thread must then call
    /// [`run`](Self::run).
    pub fn add() -> &'static Self {
        let thread = Box::leak(Box::new(Self {
            host: host(),
            ..Self::default()
        }));
        lock().scheduler.ready.push(thread);
        thread
    }

    /// Runs `body` as this thread. The real thread never exits, because its destructors would run
    /// beside the next thread.
    pub fn run(&'static self, body: impl FnOnce()) -> ! {
        self.await_choice();
        CURRENT.set(Some(self));
        HOST.set(self.host);
        body();

        self.has_ended.store(1, SeqCst);
        futex_wake(self.has_ended.as_ptr().addr(), 1);
        switch(lock());
        unreachable!("nobody chooses a thread that has ended");
    }

    pub fn join(&self) {
        futex_wait(&self.has_ended, 0, None);
    }

    fn await_choice(&self) {
        while self.is_chosen.swap(0, SeqCst) == 0 {
            let _ = futex::wait(&self.is_chosen, futex::Flags::PRIVATE, 0, None);
        }
    }
}

pub fn is_simulated() -> bool {
    CURRENT.get().is_some()
}

/// Moves the current thread to a host. The sockets and threads that it creates from now on belong
/// there.
pub(crate) fn move_to(host: Host) {
    HOST.set(host);
}

pub(super) fn host() -> Host {
    HOST.get()
}

/// Makes each yield last for `slice`, as if it gave the CPU to a computation.
pub fn occupy_cpus(slice: Duration) {
    lock().scheduler.time_slice = Some(slice);
}

pub(crate) fn switches() -> u64 {
    lock().scheduler.switches
}

pub fn sleep_until(deadline: Duration) {
    block(Wait::Time, Some(deadline));
}

/// Waits until one of these real descriptors is readable, or until `deadline`. They must stay open
/// meanwhile.
pub fn await_readable(fds: Vec<BorrowedFd<'static>>, deadline: Option<Duration>) {
    block(Wait::Readable(fds), deadline);
}

pub fn futex_wait(futex: &AtomicU32, expected: u32, deadline: Option<Duration>) {
    if futex.load(SeqCst) == expected {
        let address = futex.as_ptr().addr();
        block(Wait::Futex { address }, deadline);
    }
}

/// Wakes up to `max` threads, and returns their number.
///
/// The first of them runs at once. parking_lot decides by the address of a lock whether it hands
/// that to the woken thread, and addresses differ from run to run. This way, the woken thread gets
/// the lock in both cases.
pub fn futex_wake(futex: usize, max: usize) -> usize {
    let mut kernel = lock();
    let scheduler = &mut kernel.scheduler;
    let woken: Vec<_> = scheduler
        .waiting
        .extract_if(
            ..,
            |it| matches!(it.wait, Wait::Futex { address } if address == futex),
        )
        .take(max)
        .map(|it| it.thread)
        .collect();

    if let [first, others @ ..] = &woken[..] {
        scheduler.ready.extend(others);
        scheduler.ready.push(current());
        hand_over(kernel, first);
    }
    woken.len()
}

/// Lets another thread run, if one is ready.
pub fn yield_now() {
    let mut kernel = lock();
    if let Some(slice) = kernel.scheduler.time_slice {
        drop(kernel);
        return sleep_until(now() + slice);
    }
    if let Some(next) = kernel.scheduler.take_ready() {
        kernel.scheduler.ready.push(current());
        hand_over(kernel, next);
    }
}

/// Sometimes lets other threads run during a system call, as further CPUs would.
pub(super) fn preempt_sometimes() {
    let is_preempted = lock().scheduler.rng.one_in(16);
    if is_preempted {
        sleep_until(now() + 10 * SWITCH_TIME);
    }
}

fn current() -> &'static Thread {
    CURRENT.get().expect("this thread is simulated")
}

fn block(wait: Wait, deadline: Option<Duration>) {
    let mut kernel = lock();
    kernel.scheduler.waiting.push(Waiter {
        thread: current(),
        wait,
        deadline,
    });
    switch(kernel);
}

fn switch(mut kernel: MutexGuard<'_, Kernel>) {
    let scheduler = &kernel.scheduler;
    if scheduler.ready.is_empty() || scheduler.switches.is_multiple_of(SWITCHES_PER_LOOK) {
        kernel.deliver_packets();
        kernel.scheduler.wake_readers();
        kernel.scheduler.wake_sleepers();
    }

    loop {
        if let Some(next) = kernel.scheduler.take_ready() {
            return hand_over(kernel, next);
        }

        let deadlines = kernel.scheduler.waiting.iter().filter_map(|it| it.deadline);
        let next = deadlines.chain(kernel.network.next_arrival()).min();
        advance_to(next.expect("all threads wait for each other"));
        if kernel.deliver_packets() {
            kernel.scheduler.wake_readers();
        }
        kernel.scheduler.wake_sleepers();
    }
}

fn hand_over(mut kernel: MutexGuard<'_, Kernel>, next: &Thread) {
    kernel.scheduler.switches += 1;
    advance_to(now() + SWITCH_TIME);
    drop(kernel);

    if !ptr::eq(next, current()) {
        next.is_chosen.store(1, SeqCst);
        futex::wake(&next.is_chosen, futex::Flags::PRIVATE, 1).unwrap();
        current().await_choice();
    }
}

impl Scheduler {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            ready: Vec::new(),
            waiting: Vec::new(),
            switches: 0,
            time_slice: None,
            rng: Rng::new(seed),
        }
    }

    fn take_ready(&mut self) -> Option<&'static Thread> {
        if self.ready.is_empty() {
            return None;
        }
        let index = self.rng.index(self.ready.len());
        Some(self.ready.swap_remove(index))
    }

    fn wake_sleepers(&mut self) {
        let now = now();
        let due = self
            .waiting
            .extract_if(.., |it| it.deadline.is_some_and(|at| at <= now));
        self.ready.extend(due.map(|it| it.thread));
    }

    fn wake_readers(&mut self) {
        let mut polled = Vec::with_capacity(2 * self.waiting.len());
        for waiter in &self.waiting {
            for fd in waiter.fds() {
                polled.push(PollFd::from_borrowed_fd(*fd, PollFlags::IN));
            }
        }
        if retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))).unwrap() == 0 {
            return;
        }

        let mut rest = &polled[..];
        let readers = self.waiting.extract_if(.., |waiter| {
            let own = rest.split_off(..waiter.fds().len()).unwrap();
            own.iter().any(|fd| !fd.revents().is_empty())
        });
        self.ready.extend(readers.map(|it| it.thread));
    }
}

impl Waiter {
    fn fds(&self) -> &[BorrowedFd<'static>] {
        match &self.wait {
            Wait::Readable(fds) => fds,
            Wait::Time | Wait::Futex { .. } => &[],
        }
    }
}
