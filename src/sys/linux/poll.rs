//! Waiting for many sockets on Linux: a [`PollSet`] is an epoll set, and a [`Waker`] is an eventfd.
//!
//! The two calls that block go through the C library, which rustix bypasses. So the simulator can
//! take their place.

use std::{
    io,
    os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
    ptr,
    sync::Arc,
    time::Duration,
};

use rustix::event::{EventfdFlags, epoll, eventfd};

use crate::sys::{backoff::back_off, waker::Woken};

/// The events of a descriptor that can end a sleep: `IN` (readable), `OUT` (writable), or both.
pub(crate) use epoll::EventFlags as Interest;

/// Waits until one of the descriptors is ready, or for `timeout`, whose seconds must fit into 31
/// bits.
#[expect(unsafe_code, reason = "the C library has no safe wrapper")]
pub(crate) fn await_any(
    fds: &[(BorrowedFd<'_>, Interest)],
    timeout: Option<Duration>,
) -> io::Result<()> {
    let mut polled: Vec<libc::pollfd> = fds
        .iter()
        .map(|(fd, interest)| libc::pollfd {
            fd: fd.as_raw_fd(),
            // Flags such as "readable" have the same bit values for `poll` and for `epoll`.
            events: interest.bits() as _,
            revents: 0,
        })
        .collect();
    let timeout = timeout.map(|timeout| {
        // SAFETY: All zeros are a valid `timespec`. Some systems give it private padding.
        let mut time: libc::timespec = unsafe { std::mem::zeroed() };
        time.tv_sec = timeout.as_secs() as _;
        time.tv_nsec = timeout.subsec_nanos() as _;
        time
    });
    let timeout = timeout.as_ref().map_or(ptr::null(), ptr::from_ref);

    // SAFETY: The list has the given length, and the timeout is null or points to a local variable.
    let result =
        unsafe { libc::ppoll(polled.as_mut_ptr(), polled.len() as _, timeout, ptr::null()) };
    ready_count(result).map(drop)
}

/// Converts the result of a wait. After a signal, nothing is ready.
fn ready_count(result: libc::c_int) -> io::Result<usize> {
    if let Ok(count) = usize::try_from(result) {
        return Ok(count);
    }

    let error = io::Error::last_os_error();
    if error.kind() == io::ErrorKind::Interrupted {
        return Ok(0);
    }
    Err(error)
}

/// Wakes one thread through an eventfd. If the thread is not sleeping, its next sleep ends
/// immediately.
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

/// An epoll set with all descriptors that can wake one thread. Each descriptor has a key, which
/// identifies its connection.
#[derive(Debug, Clone)]
pub(crate) struct PollSet(Arc<OwnedFd>);

/// The maximum number of events that one sleep returns. The next sleep returns the other events.
const MAX_READY: usize = 16;

impl PollSet {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?)))
    }

    /// Sleeps until a descriptor is ready. For each ready descriptor, calls `ready` with the
    /// descriptor's key: the number under which it was added to this set. A socket and a waker can
    /// share a key, so `ready` can get the same key twice. A waker stays ready until the caller
    /// resets it with `Waker::clear`.
    #[expect(unsafe_code, reason = "the C library has no safe wrapper")]
    pub(crate) fn sleep(&self, mut ready: impl FnMut(u64, Woken)) -> io::Result<()> {
        back_off();
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; MAX_READY];
        // SAFETY: The set is open, and `events` has room for `MAX_READY` entries.
        let result = unsafe {
            libc::epoll_wait(self.0.as_raw_fd(), events.as_mut_ptr(), MAX_READY as _, -1)
        };
        let count = ready_count(result)?;

        for event in &events[..count] {
            let data = event.u64;
            let woken = if data & 1 == 1 {
                Woken::BY_SOCKET
            } else {
                Woken::BY_WAKER
            };
            ready(data >> 1, woken);
        }
        Ok(())
    }
}

/// Returns the data that epoll stores for a waker: the key, followed by the bit 0.
fn waker_data(key: u64) -> epoll::EventData {
    epoll::EventData::new_u64(key << 1)
}

/// Returns the data that epoll stores for a socket: the key, followed by the bit 1.
fn socket_data(key: u64) -> epoll::EventData {
    epoll::EventData::new_u64((key << 1) | 1)
}

/// The registration of one connection's waker and socket in a [`PollSet`]. With
/// [`watch`](Self::watch), any thread can choose whether the socket wakes the set's thread.
#[derive(Debug)]
pub(crate) struct Poller {
    /// `None` after [`leave`](Self::leave).
    set: Option<PollSet>,
    key: u64,
    /// The socket events that wake the thread that waits on `set`. If there are none, the socket is
    /// not in the set.
    interest: Interest,
}

impl Poller {
    /// Adds `waker` to `set` with the key `key`. The first call of [`watch`](Self::watch) adds the
    /// socket.
    pub(crate) fn new(set: PollSet, key: u64, waker: &Waker) -> io::Result<Self> {
        epoll::add(&set.0, waker, waker_data(key), Interest::IN)?;
        Ok(Self {
            set: Some(set),
            key,
            interest: Interest::empty(),
        })
    }

    /// Sets which events of the socket end a sleep. Returns `false` if the kernel refuses, for
    /// example because it is out of memory. The caller must then try again.
    ///
    /// If `interest` is empty, the socket leaves the set. If it stayed there without events, the
    /// kernel would still visit the set for each datagram that is sent or received.
    pub(crate) fn watch(&mut self, socket: BorrowedFd<'_>, interest: Interest) -> bool {
        let Some(set) = &self.set else {
            return true;
        };
        if self.interest == interest {
            return true;
        }

        let changed = if interest.is_empty() {
            epoll::delete(&set.0, socket)
        } else if self.interest.is_empty() {
            epoll::add(&set.0, socket, socket_data(self.key), interest)
        } else {
            epoll::modify(&set.0, socket, socket_data(self.key), interest)
        };
        if changed.is_err() {
            return false;
        }
        self.interest = interest;
        true
    }

    /// Removes the waker and the socket from the set for good. Closing them is not enough, because
    /// the kernel keeps a closed descriptor in the set while a duplicate of it is open.
    pub(crate) fn leave(&mut self, waker: &Waker, socket: Option<BorrowedFd<'_>>) {
        if let Some(set) = self.set.take() {
            for fd in [Some(waker.as_fd()), socket].into_iter().flatten() {
                // Ignores the error, which only means that the set does not contain the descriptor.
                let _ = epoll::delete(&set.0, fd);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
