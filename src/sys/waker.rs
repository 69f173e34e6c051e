//! Lets a thread sleep until a socket is ready or until another thread wakes it.
//!
//! The reactor calls [`sleep`] with a short list of descriptors. A thread that waits for many sockets uses a
//! [`PollSet`], which is an epoll set. A [`Poller`] adds one socket and one waker to a `PollSet`.
//!
//! While a worker sleeps, another thread may read the worker's socket. That thread first takes the socket out of the
//! set with [`Poller::watch`], so that the worker stays asleep when data arrives.

use std::{
    cell::Cell,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};

/// Wakes one thread through an eventfd. If the thread is not sleeping, its next sleep ends immediately.
#[derive(Debug)]
pub(crate) struct Waker(OwnedFd);

impl Waker {
    pub(crate) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(eventfd(0, flags)?))
    }

    pub(crate) fn wake(&self) {
        // The write fails only if the eventfd's counter is full. The thread then wakes anyway.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Cancels all earlier calls of [`wake`](Self::wake), so that they do not end the next sleep.
    pub(crate) fn clear(&self) {
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The reason why a sleep ended.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Woken {
    /// True if the socket is ready or has an error.
    pub(crate) by_socket: bool,
    /// True if another thread called [`Waker::wake`].
    pub(crate) by_waker: bool,
}

impl Woken {
    /// The value for a thread that has not slept yet. Both flags are true, so that the thread checks both the socket
    /// and the waker.
    pub(crate) const BY_ALL: Self = Self {
        by_socket: true,
        by_waker: true,
    };
}

/// How long a thread pauses after its second failed socket read in a row. Each further failure
/// lengthens the pause by this amount.
const REST: Duration = Duration::from_millis(1);

/// The maximum pause of a thread that repeatedly cannot read a socket. The pause must be short, because the thread also
/// has other work.
const LONGEST_REST: Duration = Duration::from_millis(10);

thread_local! {
    /// True if a read from a socket has failed on this thread since the thread last slept.
    static HAS_FAILED: Cell<bool> = const { Cell::new(false) };
    /// How long this thread pauses if it fails to read a socket again. It grows with each failure in a
    /// row.
    static NEXT_REST: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Notes that this thread could not read a socket. If the read fails again after the next wake-up, the thread backs off
/// with a short pause. Ignores the error `WouldBlock`, which only means that there is no data.
///
/// Some errors are permanent, for example because of a security policy. The socket then always seems to be ready.
/// Without a pause, the thread would try again and again and use a whole CPU. A single error, for example from an ICMP
/// message, causes no pause.
pub(crate) fn rest_after(error: &io::Error) {
    if error.kind() != io::ErrorKind::WouldBlock {
        HAS_FAILED.set(true);
    }
}

/// Pauses this thread if it has failed to read a socket several times in a row. A thread calls this function each time
/// before it waits for its sockets.
fn rest() {
    if HAS_FAILED.take() {
        let rest = NEXT_REST.get();
        NEXT_REST.set((rest + REST).min(LONGEST_REST));
        if !rest.is_zero() {
            std::thread::sleep(rest);
        }
    } else {
        NEXT_REST.set(Duration::ZERO);
    }
}

/// An epoll set with all descriptors that can wake one thread. Each descriptor has a key, which identifies its
/// connection.
#[derive(Debug, Clone)]
pub(crate) struct PollSet(Arc<OwnedFd>);

/// The maximum number of events that one sleep returns. The next sleep returns the other events.
const MAX_READY: usize = 16;

impl PollSet {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?)))
    }

    /// Sleeps until a descriptor is ready. For each ready descriptor, calls `ready` with the descriptor's key: the
    /// number under which it was added to this set. A socket and a waker can share a key, so `ready` can get the same
    /// key twice. A waker stays ready until the caller resets it with `Waker::clear`.
    pub(crate) fn sleep(&self, mut ready: impl FnMut(u64, Woken)) -> io::Result<()> {
        rest();
        let mut events = [epoll::Event {
            flags: epoll::EventFlags::empty(),
            data: epoll::EventData::new_u64(0),
        }; MAX_READY];
        let count = match epoll::wait(&self.0, &mut events[..], None) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        for event in &events[..count] {
            let data = event.data.u64();
            let by_socket = data & 1 == 1;
            let woken = Woken {
                by_socket,
                by_waker: !by_socket,
            };
            ready(data >> 1, woken);
        }
        Ok(())
    }

    /// Sleeps until `waker` or the socket is ready. This set must contain only the waker and the socket
    /// of one connection.
    pub(crate) fn sleep_for(&self, waker: &Waker) -> io::Result<Woken> {
        let mut woken = Woken::default();
        self.sleep(|_, by| {
            woken.by_socket |= by.by_socket;
            woken.by_waker |= by.by_waker;
        })?;
        if woken.by_waker {
            waker.clear();
        }
        Ok(woken)
    }
}

/// Returns the data that epoll stores for a descriptor. The lowest bit is 1 for a socket and 0 for a waker. The other
/// bits contain the key.
fn data(key: u64, is_socket: bool) -> epoll::EventData {
    epoll::EventData::new_u64(key << 1 | u64::from(is_socket))
}

/// The registration of one connection's waker and socket in a [`PollSet`]. With
/// [`watch`](Self::watch), any thread can choose whether the socket wakes the set's thread.
#[derive(Debug)]
pub(crate) struct Poller {
    /// `None` after [`leave`](Self::leave).
    set: Option<PollSet>,
    key: u64,
    /// The socket events that wake the thread that waits on `set`. If there are none, the socket is not in the set.
    interest: Interest,
}

impl Poller {
    /// Adds `waker` to `set` with the key `key`. The first call of [`watch`](Self::watch) adds the socket.
    pub(crate) fn new(set: PollSet, key: u64, waker: &Waker) -> io::Result<Self> {
        epoll::add(&set.0, waker, data(key, false), Interest::IN)?;
        let (set, interest) = (Some(set), Interest::empty());
        Ok(Self { set, key, interest })
    }

    /// Sets which events of the socket end a sleep. Returns `false` if the kernel refuses, for example because it is
    /// out of memory. The caller must then try again.
    ///
    /// If `interest` is empty, the socket leaves the set. If it stayed there without events, the kernel would still
    /// visit the set for each datagram that is sent or received.
    pub(crate) fn watch(&mut self, socket: BorrowedFd<'_>, interest: Interest) -> bool {
        let Some(set) = self.set.as_ref().filter(|_| self.interest != interest) else {
            return true;
        };
        let done = match (self.interest.is_empty(), interest.is_empty()) {
            (_, true) => epoll::delete(&set.0, socket),
            (true, _) => epoll::add(&set.0, socket, data(self.key, true), interest),
            _ => epoll::modify(&set.0, socket, data(self.key, true), interest),
        };
        done.map(|()| self.interest = interest).is_ok()
    }

    /// Removes the waker and the socket from the set for good. Closing them is not enough, because the kernel keeps a
    /// closed descriptor in the set while a duplicate of it is open.
    pub(crate) fn leave(&mut self, waker: &Waker, socket: Option<BorrowedFd<'_>>) {
        if let Some(set) = self.set.take() {
            for fd in [Some(waker.as_fd()), socket].into_iter().flatten() {
                // Ignores the error, which only means that the set does not contain the descriptor.
                let _ = epoll::delete(&set.0, fd);
            }
        }
    }
}

/// Returns the real current time, from which blocking calls compute their deadlines.
#[expect(
    clippy::disallowed_methods,
    reason = "callers wait against the real clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns `now + timeout`, but at most ten years after `now`. Callers use very long time-outs to wait forever.
/// Without the limit, the addition could overflow.
pub(crate) fn deadline_after(now: Instant, timeout: Duration) -> Instant {
    const YEARS: Duration = Duration::from_secs(10 * 365 * 86_400);
    now.checked_add(timeout.min(YEARS)).unwrap_or(now)
}

/// The events of a descriptor that can end a sleep: `IN` (readable), `OUT` (writable), or both.
pub(crate) use epoll::EventFlags as Interest;

/// Sleeps until one of the descriptors is ready, or until `deadline`. The deadline has nanosecond precision.
pub(crate) fn sleep(
    fds: &[(BorrowedFd<'_>, Interest)],
    now: Instant,
    deadline: Option<Instant>,
) -> io::Result<()> {
    rest();
    let polled = fds.iter().map(|(fd, interest)| {
        // On Linux, flags such as "readable" have the same bit values for `poll` and for `epoll`.
        let flags = PollFlags::from_bits_truncate(interest.bits() as _);
        PollFd::from_borrowed_fd(*fd, flags)
    });
    let mut polled: Vec<PollFd<'_>> = polled.collect();
    let timeout = deadline.map(|deadline| deadline.saturating_duration_since(now));
    // If the time-out is too long for a `Timespec`, the thread sleeps without a time-out.
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    match poll(&mut polled, timeout.as_ref()) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wake_before_the_sleep_is_not_lost_and_is_taken_once() {
        let waker = Waker::new().unwrap();
        waker.wake();
        waker.wake();
        let started = now();
        let deadline = Some(started + Duration::from_secs(60));
        sleep(&[(waker.as_fd(), Interest::IN)], started, deadline).unwrap();
        assert!(started.elapsed() < Duration::from_secs(30));
        waker.clear();
        let again = now();
        let deadline = Some(again + Duration::from_millis(5));
        sleep(&[(waker.as_fd(), Interest::IN)], again, deadline).unwrap();
        assert!(again.elapsed() >= Duration::from_millis(5));
    }

    #[test]
    fn a_sleep_after_two_failures_lasts_although_something_is_ready() {
        let waker = Waker::new().unwrap();
        waker.wake();
        let fds = [(waker.as_fd(), Interest::IN)];
        let sleeps = |error: io::ErrorKind| {
            rest_after(&error.into());
            let began = now();
            sleep(&fds, began, None).unwrap();
            began.elapsed()
        };
        let refused = io::ErrorKind::PermissionDenied;
        sleeps(refused);
        assert!(sleeps(refused) >= REST);
        assert!(sleeps(refused) >= 2 * REST);
        for _ in 0..10 {
            sleeps(refused);
        }
        assert_eq!(NEXT_REST.get(), LONGEST_REST);
        sleeps(io::ErrorKind::WouldBlock);
        assert!(NEXT_REST.get().is_zero(), "nothing there is no failure");
    }

    #[test]
    fn a_socket_that_is_taken_out_wakes_nobody_and_one_that_is_put_back_does() {
        let waker = Waker::new().unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let set = PollSet::new().unwrap();
        let mut poller = Poller::new(set.clone(), 7, &waker).unwrap();
        assert!(poller.watch(socket.as_fd(), Interest::IN));
        let sleep = || set.sleep_for(&waker).unwrap();
        socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        assert!(sleep().by_socket);
        poller.watch(socket.as_fd(), Interest::empty());
        waker.wake();
        let woken = sleep();
        assert!(woken.by_waker && !woken.by_socket);
        poller.watch(socket.as_fd(), Interest::IN);
        let woken = sleep();
        assert!(woken.by_socket && !woken.by_waker, "the waker was cleared");
        poller.leave(&waker, Some(socket.as_fd()));
        // A call of `watch` after `leave` has no effect.
        poller.watch(socket.as_fd(), Interest::empty());
        poller.watch(socket.as_fd(), Interest::IN);
        Poller::new(set.clone(), 8, &waker).unwrap();
        waker.wake();
        let mut keys = Vec::new();
        set.sleep(|key, _| keys.push(key)).unwrap();
        assert_eq!(keys, [8]);
    }

    #[test]
    fn a_watch_that_the_kernel_refuses_is_told_and_can_be_tried_again() {
        let (waker, set) = (Waker::new().unwrap(), PollSet::new().unwrap());
        let mut poller = Poller::new(set.clone(), 7, &waker).unwrap();
        // The kernel refuses this descriptor, because the set already contains it.
        assert!(!poller.watch(waker.as_fd(), Interest::IN));
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        assert!(poller.watch(socket.as_fd(), Interest::IN));
        assert!(set.sleep_for(&waker).unwrap().by_socket);
    }

    #[test]
    fn a_set_of_many_tells_who_is_woken_by_what() {
        let set = PollSet::new().unwrap();
        let members: Vec<_> = (1..=3)
            .map(|key| {
                let waker = Waker::new().unwrap();
                let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
                let mut poller = Poller::new(set.clone(), key, &waker).unwrap();
                poller.watch(socket.as_fd(), Interest::IN);
                (waker, socket, poller)
            })
            .collect();
        members[0].0.wake();
        let to = members[2].1.local_addr().unwrap();
        members[0].1.send_to(b"x", to).unwrap();
        let mut woken = Vec::new();
        set.sleep(|key, by| woken.push((key, by.by_waker))).unwrap();
        woken.sort();
        assert_eq!(woken, [(1, true), (3, false)]);
    }
}
