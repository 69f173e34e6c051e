//! A UDP relay in front of a node's port. The node advertises the relay's address instead of its
//! own.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Forwards all datagrams in both directions and keeps copies of them.
pub struct Relay {
    pub addr: SocketAddr,
    pub target: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    front: UdpSocket,
    target: SocketAddr,
    /// A separate socket for each sender, so that the target can distinguish them.
    sources: Mutex<Vec<(SocketAddr, Arc<UdpSocket>)>>,
    to_target: Mutex<Vec<Vec<u8>>>,
    to_source: Mutex<Vec<Vec<u8>>>,
    is_over: AtomicBool,
}

const MAX_RECORDED: usize = 2_048;

fn record(list: &Mutex<Vec<Vec<u8>>>, datagram: &[u8]) {
    let mut list = list.lock().unwrap();
    if list.len() < MAX_RECORDED {
        list.push(datagram.to_vec());
    }
}

impl Relay {
    pub fn to(target: SocketAddr) -> Self {
        let front = UdpSocket::bind("127.0.0.1:0").unwrap();
        front.set_nonblocking(true).unwrap();
        let addr = front.local_addr().unwrap();
        let shared = Arc::new(Shared {
            front,
            target,
            sources: Mutex::default(),
            to_target: Mutex::default(),
            to_source: Mutex::default(),
            is_over: AtomicBool::new(false),
        });
        let running = Arc::clone(&shared);
        let thread = Some(std::thread::spawn(move || running.run()));
        Self {
            addr,
            target,
            shared,
            thread,
        }
    }

    /// Returns the recorded datagrams of both directions, at most 2,048 of each.
    pub fn recorded(&self) -> Vec<Vec<u8>> {
        let mut all = self.shared.to_target.lock().unwrap().clone();
        all.extend(self.shared.to_source.lock().unwrap().iter().cloned());
        all
    }

    /// Returns the recorded datagrams that were sent to the target.
    pub fn recorded_inbound(&self) -> Vec<Vec<u8>> {
        self.shared.to_target.lock().unwrap().clone()
    }

    /// Returns how many datagrams were lost because the target's buffers were full.
    pub fn dropped(&self) -> u64 {
        let wanted = format!("{:04X}", self.shared.target.port());
        let sockets = fs::read_to_string("/proc/net/udp").unwrap();
        let drops = sockets.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            let (_, port) = words.nth(1)?.split_once(':')?;
            (port == wanted).then(|| words.last()?.parse::<u64>().ok())?
        });
        drops.sum()
    }

    pub fn has_seen(&self, count: usize) -> bool {
        self.shared.to_target.lock().unwrap().len() >= count
    }

    /// From now on, sends to the target from other ports, like a router that has restarted. Drops what the target still
    /// sends to the old ports.
    pub fn change_ports(&self) {
        for (source, _) in self.shared.sources.lock().unwrap().iter_mut() {
            source.set_port(0);
        }
    }

    /// Sends copies of a datagram in both directions. The target receives one copy for each known
    /// sender, as if that sender had sent it. Each sender also receives one copy, as if the target
    /// had sent it.
    pub fn inject(&self, datagram: &[u8]) {
        for (source, socket) in self.shared.sources.lock().unwrap().iter() {
            let _ = socket.send(datagram);
            let _ = self.shared.front.send_to(datagram, source);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut buffer = [0; 2_048];
        while !self.is_over.load(Relaxed) {
            let sources = self.sources.lock().unwrap().clone();
            let mut fds = vec![PollFd::new(&self.front, PollFlags::IN)];
            fds.extend(
                sources
                    .iter()
                    .map(|(_, socket)| PollFd::new(&**socket, PollFlags::IN)),
            );
            let tick = Timespec {
                tv_sec: 0,
                tv_nsec: 50_000_000,
            };
            let _ = poll(&mut fds, Some(&tick));
            while let Ok((length, source)) = self.front.recv_from(&mut buffer) {
                record(&self.to_target, &buffer[..length]);
                let _ = self.socket_of(source).send(&buffer[..length]);
            }
            for (source, socket) in &sources {
                while let Ok(length) = socket.recv(&mut buffer) {
                    record(&self.to_source, &buffer[..length]);
                    let _ = self.front.send_to(&buffer[..length], source);
                }
            }
        }
    }

    fn socket_of(&self, source: SocketAddr) -> Arc<UdpSocket> {
        let mut sources = self.sources.lock().unwrap();
        if let Some((_, socket)) = sources.iter().find(|(known, _)| *known == source) {
            return Arc::clone(socket);
        }
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(self.target).unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = Arc::new(socket);
        sources.push((source, Arc::clone(&socket)));
        socket
    }
}
