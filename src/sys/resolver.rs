//! Looks up the addresses of seeds. A *seed* is another node's address, which can contain a host
//! name.
//!
//! A lookup can take half a minute. The reactor must not wait that long. So each lookup has its own
//! thread. If too many are running, further names wait in a queue. Two threads never look up the
//! same name at the same time.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender};

use super::{clock::now, threads, waker::Waker};

/// The maximum number of lookups that are running or waiting. It equals the maximum number of
/// seeds. A lookup over this limit fails immediately, and the node tries again later.
pub(crate) const CAPACITY: usize = 256;

/// The maximum number of lookups at the same time. Usually, one or two name servers know all names
/// of a cluster. If these servers do not answer, more threads do not help.
const MAX_THREADS: usize = 4;

/// The answer to a lookup: the name of the seed, and either its addresses or an error message for
/// users.
pub(crate) type Resolved = (String, Result<Vec<SocketAddr>, String>);

type LookUp = fn(&str) -> Result<Vec<SocketAddr>, String>;

pub(crate) struct Resolver {
    waker: Arc<Waker>,
    look_up: LookUp,
    /// The names that wait for a thread.
    waiting: VecDeque<String>,
    in_flight: BTreeSet<String>,
    answer_sender: Sender<Resolved>,
    answers: Receiver<Resolved>,
}

impl Resolver {
    pub(crate) fn new(waker: Arc<Waker>) -> Self {
        // One half of the queue is for the results of lookup threads. The other half is for
        // immediate answers, such as for a seed that is already an IP address.
        let (answer_sender, answers) = crossbeam_channel::bounded(2 * CAPACITY);
        Self {
            waker,
            look_up,
            waiting: VecDeque::new(),
            in_flight: BTreeSet::new(),
            answer_sender,
            answers,
        }
    }

    /// Starts to look up `seed`, the configured address of another node. [`poll`](Self::poll)
    /// returns the answer later. An IP address with a port needs no lookup, so its answer is ready
    /// immediately.
    pub(crate) fn resolve(&mut self, seed: String) {
        if let Ok(addr) = seed.parse() {
            self.answer(seed, Ok(vec![addr]));
        } else if self.in_flight.contains(&seed) || self.waiting.contains(&seed) {
            // A lookup of this name is already running or waiting. Its answer serves this call too.
        } else if self.in_flight.len() + self.waiting.len() >= CAPACITY {
            self.answer(seed, Err("too many lookups are waiting".into()));
        } else {
            self.waiting.push_back(seed);
            self.start();
        }
    }

    fn answer(&self, seed: String, result: Result<Vec<SocketAddr>, String>) {
        // The channel `answers` is never full, because it has more slots than there are seeds.
        let _ = self.answer_sender.try_send((seed, result));
        self.waker.wake();
    }

    pub(crate) fn poll(&mut self) -> Option<Resolved> {
        let answer = self.answers.try_recv().ok()?;
        Some(self.on_answer(answer))
    }

    fn on_answer(&mut self, (seed, result): Resolved) -> Resolved {
        self.in_flight.remove(&seed);
        self.start();
        (seed, result)
    }

    /// Starts lookups for waiting names, up to `MAX_THREADS` at a time. Nobody joins the threads:
    /// if the resolver is dropped, each thread still finishes its lookup and then ends.
    fn start(&mut self) {
        while self.in_flight.len() < MAX_THREADS
            && let Some(seed) = self.waiting.pop_front()
        {
            let name = seed.clone();
            let look_up = self.look_up;
            let answers = self.answer_sender.clone();
            let waker = Arc::clone(&self.waker);
            let started = threads::spawn("nd-resolve", move || {
                let result = look_up(&name);
                // Uses `send` and not `try_send`, because a lost answer would leave the name in
                // `in_flight` forever.
                let _ = answers.send((name, result));
                waker.wake();
            });

            match started {
                Ok(_) => {
                    self.in_flight.insert(seed);
                }
                Err(error) => {
                    let why = format!("cannot start the lookup thread: {error}");
                    self.answer(seed, Err(why));
                }
            }
        }
    }
}

/// One lookup of some seeds, for a thread that may wait.
pub(crate) struct Lookups {
    resolver: Resolver,
    unanswered: usize,
}

impl Lookups {
    pub(crate) fn begin(seeds: &[String]) -> io::Result<Self> {
        let mut resolver = Resolver::new(Arc::new(Waker::new()?));
        let distinct: BTreeSet<&String> = seeds.iter().take(2 * CAPACITY).collect();
        for seed in &distinct {
            resolver.resolve(String::clone(seed));
        }
        Ok(Self {
            resolver,
            unanswered: distinct.len(),
        })
    }

    pub(crate) fn is_over(&self) -> bool {
        self.unanswered == 0
    }

    /// Returns the answers that have come after `timeout`, or as soon as the last one has.
    pub(crate) fn take(&mut self, timeout: Duration) -> Vec<Resolved> {
        let deadline = now() + timeout;
        let mut answers = Vec::new();
        while !self.is_over()
            && let Ok(answer) = self.resolver.answers.recv_deadline(deadline)
        {
            self.unanswered -= 1;
            answers.push(self.resolver.on_answer(answer));
        }
        answers
    }
}

/// Returns whether a configured address has the form of a DNS name for SRV records, such as
/// `_nodosum._udp.example.org`. Always returns false if the feature `srv` is off.
#[cfg(feature = "srv")]
pub(crate) use crate::sys::srv::is_srv;

#[cfg(not(feature = "srv"))]
pub(crate) fn is_srv(_seed: &str) -> bool {
    false
}

/// Makes a statically linked glibc resolve host names only through `/etc/hosts` and DNS, which are
/// built into it. For other sources in `/etc/nsswitch.conf`, it would load modules of the host's
/// glibc, and those can crash it. Does nothing in other builds.
///
/// This affects the whole process, so only the program calls it, before its first lookup.
#[cfg(feature = "node")]
pub fn avoid_nss_modules() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "these functions of glibc have no safe wrapper")]
    {
        use std::ffi::{c_char, c_int};

        // SAFETY: This is the declaration in netdb.h.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }

        // SAFETY: `getauxval` has no preconditions. `AT_BASE` is the address of the dynamic loader.
        let is_static = unsafe { libc::getauxval(libc::AT_BASE) } == 0;
        if is_static {
            // SAFETY: The declaration is that of nss.h, and both arguments are C strings that live
            // forever.
            unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
        }
    }
}

pub(crate) fn look_up(seed: &str) -> Result<Vec<SocketAddr>, String> {
    #[cfg(feature = "srv")]
    if is_srv(seed) {
        return crate::sys::srv::look_up(seed);
    }

    let found = seed.to_socket_addrs().map_err(|error| error.to_string())?;
    let mut addrs: Vec<SocketAddr> = found.collect();
    addrs.dedup();
    if addrs.is_empty() {
        return Err("the name has no address".into());
    }
    Ok(addrs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stuck_or_good(seed: &str) -> Result<Vec<SocketAddr>, String> {
        if seed.starts_with("stuck") {
            loop {
                std::thread::park();
            }
        }
        if seed.starts_with("good") {
            return Ok(vec![SocketAddr::from(([127, 0, 0, 1], 1))]);
        }
        Err("no such host".into())
    }

    #[test]
    fn a_name_whose_look_up_never_ends_is_asked_once_and_delays_no_other() {
        let waker = Arc::new(Waker::new().unwrap());
        let mut resolver = Resolver {
            look_up: stuck_or_good,
            ..Resolver::new(waker)
        };
        for _ in 0..200 {
            resolver.resolve("stuck:1".into());
        }
        for round in 0..3 {
            let name = format!("good{round}:1");
            resolver.resolve(name.clone());
            let (seed, result) = resolver
                .answers
                .recv_timeout(Duration::from_secs(30))
                .expect("another thread answers");
            assert_eq!(seed, name);
            assert!(result.is_ok());
            resolver.in_flight.remove(&seed);
        }
        assert_eq!((resolver.in_flight.len(), resolver.waiting.len()), (1, 0));
        for i in 0..=CAPACITY {
            resolver.resolve(format!("stuck{i}:1"));
        }
        assert_eq!(resolver.in_flight.len(), MAX_THREADS);
        assert_eq!(resolver.waiting.len(), CAPACITY - MAX_THREADS);
        let (_, refused) = resolver.poll().expect("refused at once");
        assert!(refused.is_err());
    }
}
