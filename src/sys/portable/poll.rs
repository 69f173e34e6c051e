//! Waiting for many sockets with `poll`.
//!
//! A [`PollSet`] is a table, which its thread copies before each sleep. Whoever changes the table
//! meanwhile wakes that thread, so that it takes a new copy. The copy shares ownership of the
//! sockets, so none is closed during a sleep.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fd::{BorrowedFd, OwnedFd},
    io::Errno,
};

use crate::sys::{backoff::back_off, waker::Woken};

/// The most datagrams that one [`Waker::clear`] reads. There is rarely more than one.
const MAX_WAKES: usize = 16;

/// The events of a descriptor that can end a sleep: `IN` (readable), `OUT` (writable), or both.
pub(crate) type Interest = PollFlags;

/// Waits until one of the descriptors is ready, or for `timeout`.
pub(crate) fn await_any(
    fds: &[(BorrowedFd<'_>, Interest)],
    timeout: Option<Duration>,
) -> io::Result<()> {
    let mut polled: Vec<PollFd<'_>> = fds
        .iter()
        .map(|(fd, interest)| PollFd::from_borrowed_fd(*fd, *interest))
        .collect();
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    match poll(&mut polled, timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Loopback can drop datagrams under load on macOS, but a pair of Unix sockets cannot.
#[cfg(unix)]
type WakeSocket = std::os::unix::net::UnixDatagram;

#[cfg(unix)]
fn socket_pair() -> io::Result<(WakeSocket, WakeSocket)> {
    WakeSocket::pair()
}

/// Windows can poll only sockets, and has no `socketpair`.
#[cfg(windows)]
type WakeSocket = std::net::UdpSocket;

#[cfg(windows)]
fn socket_pair() -> io::Result<(WakeSocket, WakeSocket)> {
    let first = WakeSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    let second = WakeSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    first.connect(second.local_addr()?)?;
    second.connect(first.local_addr()?)?;
    Ok((first, second))
}

/// Wakes one thread through a pair of sockets. If the thread is not sleeping, its next sleep ends
/// immediately.
#[derive(Debug)]
pub(crate) struct Waker {
    sender: WakeSocket,
    receiver: Arc<WakeSocket>,
    /// True from a `wake` until the next `clear`. It saves further datagrams meanwhile.
    is_set: AtomicBool,
}

impl Waker {
    pub(crate) fn new() -> io::Result<Self> {
        let (sender, receiver) = socket_pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Self {
            sender,
            receiver: Arc::new(receiver),
            is_set: AtomicBool::new(false),
        })
    }

    pub(crate) fn wake(&self) {
        if self.is_set.swap(true, SeqCst) {
            return;
        }
        if self.sender.send(&[0]).is_err() {
            // The system is out of memory. The next call tries again.
            self.is_set.store(false, SeqCst);
        }
    }

    /// Cancels all earlier calls of [`wake`](Self::wake), so that they do not end the next sleep.
    pub(crate) fn clear(&self) {
        for _ in 0..MAX_WAKES {
            if self.receiver.recv(&mut [0]).is_err() {
                break;
            }
        }
        // The flag is reset last. Otherwise the loop could take the datagram of a new `wake`, whose
        // flag would then silence all later ones. `swap` also makes visible what the silenced
        // callers have written.
        self.is_set.swap(false, SeqCst);
    }
}

lend_socket!(Waker, receiver);

/// All descriptors that can wake one thread. Each descriptor has a key, which identifies its
/// connection.
#[derive(Debug, Clone)]
pub(crate) struct PollSet(Arc<SharedTable>);

#[derive(Debug)]
struct SharedTable {
    table: Mutex<Table>,
    /// Tells the sleeping thread that its copy of the table is out of date.
    changed: Waker,
}

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    /// True while a thread sleeps on a copy of `entries`.
    is_copied: bool,
}

/// The descriptors of one connection.
#[derive(Debug, Clone)]
struct Entry {
    waker: Arc<WakeSocket>,
    /// `None` while no event of the socket ends a sleep.
    socket: Option<(Arc<OwnedFd>, Interest)>,
}

impl PollSet {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(SharedTable {
            table: Mutex::default(),
            changed: Waker::new()?,
        })))
    }

    /// Sleeps until a descriptor is ready. For each ready descriptor, calls `ready` with the
    /// descriptor's key: the number under which it was added to this set. A socket and a waker can
    /// share a key, so `ready` can get the same key twice. A waker stays ready until the caller
    /// resets it with `Waker::clear`.
    pub(crate) fn sleep(&self, mut ready: impl FnMut(u64, Woken)) -> io::Result<()> {
        back_off();
        loop {
            let entries = {
                let mut table = self.0.table.lock();
                table.is_copied = true;
                table.entries.clone()
            };
            let events = self.wait(&entries);
            self.0.table.lock().is_copied = false;

            let events = events?;
            if !events.is_empty() {
                for (key, woken) in events {
                    ready(key, woken);
                }
                return Ok(());
            }
        }
    }

    /// Returns the ready descriptors among `entries`. There may be none after a signal or a change
    /// of the table.
    fn wait(&self, entries: &BTreeMap<u64, Entry>) -> io::Result<Vec<(u64, Woken)>> {
        let mut polled = vec![PollFd::new(&self.0.changed, PollFlags::IN)];
        let mut meanings = Vec::new();
        for (key, entry) in entries {
            polled.push(PollFd::new(&*entry.waker, PollFlags::IN));
            meanings.push((*key, Woken::BY_WAKER));
            if let Some((socket, interest)) = &entry.socket {
                polled.push(PollFd::new(&**socket, *interest));
                meanings.push((*key, Woken::BY_SOCKET));
            }
        }

        match poll(&mut polled, None) {
            Ok(_) => {}
            Err(Errno::INTR) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        }

        if !polled[0].revents().is_empty() {
            self.0.changed.clear();
        }
        let events = meanings
            .into_iter()
            .zip(&polled[1..])
            .filter(|(_, polled)| !polled.revents().is_empty())
            .map(|(meaning, _)| meaning)
            .collect();
        Ok(events)
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Entry>)) {
        let mut table = self.0.table.lock();
        change(&mut table.entries);
        if table.is_copied {
            self.0.changed.wake();
        }
    }
}

/// The registration of one connection's waker and socket in a [`PollSet`]. With
/// [`watch`](Self::watch), any thread can choose whether the socket wakes the set's thread.
#[derive(Debug)]
pub(crate) struct Poller {
    /// `None` after [`leave`](Self::leave).
    set: Option<PollSet>,
    key: u64,
    /// A duplicate of the connection's socket, from the first call of `watch` on.
    socket: Option<Arc<OwnedFd>>,
    interest: Interest,
}

impl Poller {
    /// Adds `waker` to `set` with the key `key`. The first call of [`watch`](Self::watch) adds the
    /// socket.
    #[expect(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
    pub(crate) fn new(set: PollSet, key: u64, waker: &Waker) -> io::Result<Self> {
        let entry = Entry {
            waker: Arc::clone(&waker.receiver),
            socket: None,
        };
        set.change(|entries| {
            let previous = entries.insert(key, entry);
            debug_assert!(previous.is_none(), "two connections have the key {key}");
        });
        Ok(Self {
            set: Some(set),
            key,
            socket: None,
            interest: Interest::empty(),
        })
    }

    /// Sets which events of the socket end a sleep. Returns `false` if the process has no file
    /// descriptor left. The caller must then try again.
    pub(crate) fn watch(&mut self, socket: BorrowedFd<'_>, interest: Interest) -> bool {
        let Some(set) = &self.set else {
            return true;
        };
        if self.interest == interest {
            return true;
        }

        if self.socket.is_none() {
            self.socket = socket.try_clone_to_owned().ok().map(Arc::new);
        }
        let Some(socket) = &self.socket else {
            return false;
        };

        let watched = if interest.is_empty() {
            None
        } else {
            Some((Arc::clone(socket), interest))
        };
        set.change(|entries| {
            if let Some(entry) = entries.get_mut(&self.key) {
                entry.socket = watched;
            }
        });
        self.interest = interest;
        true
    }

    /// Removes the waker and the socket from the set for good.
    pub(crate) fn leave(&mut self, _waker: &Waker, _socket: Option<BorrowedFd<'_>>) {
        self.remove();
    }

    fn remove(&mut self) {
        self.socket = None;
        if let Some(set) = self.set.take() {
            set.change(|entries| drop(entries.remove(&self.key)));
        }
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, thread};

    use super::*;
    use crate::sys::{AsFd as _, clock::now, threads};

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn a_sleeping_thread_sees_a_socket_that_is_added_to_its_set() {
        let set = PollSet::new().unwrap();
        let (keys, woken) = crossbeam_channel::bounded(2);
        let sleeper = set.clone();
        let sleep = move || sleeper.sleep(|key, _| keys.send(key).unwrap()).unwrap();
        threads::spawn("nd-test", sleep).unwrap();
        let began = now();
        while !set.0.table.lock().is_copied {
            assert!(began.elapsed() < TIMEOUT);
            thread::yield_now();
        }

        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        let waker = Waker::new().unwrap();
        let mut poller = Poller::new(set, 7, &waker).unwrap();
        assert!(poller.watch(socket.as_fd(), Interest::IN));

        assert_eq!(woken.recv_timeout(TIMEOUT), Ok(7));
    }

    #[test]
    fn a_dropped_poller_keeps_no_descriptor_open() {
        let set = PollSet::new().unwrap();
        let waker = Waker::new().unwrap();
        drop(Poller::new(set.clone(), 7, &waker).unwrap());

        assert!(set.0.table.lock().entries.is_empty());
        assert_eq!(Arc::strong_count(&waker.receiver), 1);
    }
}
