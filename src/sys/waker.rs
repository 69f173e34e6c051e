//! Lets a thread sleep until a socket is ready or until another thread wakes it.
//!
//! The reactor calls [`sleep`] with a short list of descriptors. A thread that waits for many
//! sockets uses a [`PollSet`]. A [`Poller`] adds one socket and one waker to a `PollSet`.
//!
//! While a worker sleeps, another thread may read the worker's socket. That thread first takes the
//! socket out of the set with [`Poller::watch`], so that the worker stays asleep when data arrives.

use std::{
    io,
    time::{Duration, Instant},
};

use rustix::fd::BorrowedFd;

pub(crate) use super::backend::poll::{Interest, PollSet, Poller, Waker};
use super::{backend::poll::await_any, backoff::back_off};

/// The reason why a sleep ended.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Woken {
    /// True if the socket is ready or has an error.
    pub(crate) by_socket: bool,
    /// True if another thread called [`Waker::wake`].
    pub(crate) by_waker: bool,
}

impl Woken {
    pub(super) const BY_SOCKET: Self = Self {
        by_socket: true,
        by_waker: false,
    };

    pub(super) const BY_WAKER: Self = Self {
        by_socket: false,
        by_waker: true,
    };

    /// The value for a thread that has not slept yet. Both flags are true, so that the thread
    /// checks both the socket and the waker.
    pub(crate) const BY_ALL: Self = Self {
        by_socket: true,
        by_waker: true,
    };
}

impl PollSet {
    /// Sleeps until `waker` or the socket is ready. This set must contain only the waker and the
    /// socket of one connection.
    pub(crate) fn sleep_for(&self, waker: &Waker) -> io::Result<Woken> {
        let mut woken = Woken::default();
        self.sleep(|_, by| {
            if by.by_socket {
                woken.by_socket = true;
            }
            if by.by_waker {
                woken.by_waker = true;
            }
        })?;
        if woken.by_waker {
            waker.clear();
        }
        Ok(woken)
    }
}

/// The longest timeout of one `poll`. Some systems take it as milliseconds in 31 bits.
const LONGEST_SLEEP: Duration = Duration::from_secs(86_400);

/// Sleeps until one of the descriptors is ready, or until `deadline`. The deadline has nanosecond
/// precision on Linux. Other systems round it up to milliseconds, or to their timer tick. The sleep
/// can end early, for example by a signal.
pub(crate) fn sleep(
    fds: &[(BorrowedFd<'_>, Interest)],
    now: Instant,
    deadline: Option<Instant>,
) -> io::Result<()> {
    back_off();
    let timeout =
        deadline.map(|deadline| deadline.saturating_duration_since(now).min(LONGEST_SLEEP));
    await_any(fds, timeout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::{AsFd as _, clock::now};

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
        let _other = Poller::new(set.clone(), 8, &waker).unwrap();
        waker.wake();
        let mut keys = Vec::new();
        set.sleep(|key, _| keys.push(key)).unwrap();
        assert_eq!(keys, [8]);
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
        // On some systems, even loopback takes a moment.
        members[2].1.peek_from(&mut [0]).unwrap();
        sleep(&[(members[0].0.as_fd(), Interest::IN)], now(), None).unwrap();

        let mut woken = Vec::new();
        set.sleep(|key, by| woken.push((key, by.by_waker))).unwrap();
        woken.sort();
        assert_eq!(woken, [(1, true), (3, false)]);
    }
}
