//! Runs the workloads on nodosum's public interface.
//!
//! Two nodosum nodes have only one connection between them. Therefore many connections need many nodes. For example, 8
//! nodes in each process have 64 connections between the two processes. The connections within a process stay idle. The
//! nodes use the slow timers of [`Profile::Wan`]. So they rarely probe each other, which saves CPU time.
//!
//! The server answers each request on the thread that read it, except for the candidate [`THREADED`]. On the client, a
//! thread usually sends one request and waits for the reply. With many requests on few threads, each reply triggers the
//! next request instead. Bulk data travels on a stream.
//!
//! A handshake here is the whole life of a node: it starts, joins, sends one request and shuts down. The shutdown
//! happens on another thread, and the measured time does not include it. There are many servers, each in a cluster of
//! its own, and new nodes join them in turn. With a single server, a new node would also connect to earlier nodes,
//! which are about to leave.

use std::{
    fs,
    io::{self, Read as _},
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
        mpsc::{self, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use nodosum::{
    App, Identity, Node, NodeId, Profile, Ready,
    ca::CertificateAuthority,
    transport::{Config, Offload},
};

use crate::{
    blocking::{Lanes, dial_all, joined, measure_messages},
    frames::payload,
    job::{CHUNK_BYTES, Job, OUTSTANDING, STREAM_WINDOW_BYTES, TIMEOUT, Work, workload},
    measure::{self, Control, Meter, Outcome, Tally, Window, tell},
};

/// The candidate whose handler has threads of its own.
pub(crate) const THREADED: &str = "nodosum_threads";

/// The number of those threads, as in the README.
pub(crate) const HANDLER_THREADS: usize = 4;

pub(crate) const APP: &str = "bench";
const CERTIFICATE: &str = "nodosum-ca.pem";
const KEY: &str = "nodosum-ca.key";

/// How often an idle connection sends a packet to stay open. All QUIC candidates use the same interval.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// How long the certificates are valid. This is longer than any run.
pub(crate) const VALID_FOR: Duration = Duration::from_secs(86_400);

/// How long a cluster of 64 nodes may take until every node is connected to every other.
const FORM_WITHIN: Duration = Duration::from_secs(90);

/// How long connections rest before their memory is measured.
const SETTLE: Duration = Duration::from_secs(2);

/// The number of servers in the handshake workloads. New nodes join the servers in turn. There are so many servers that
/// each node has left before its server gets the next node.
const SERVERS: usize = 256;

/// The maximum number of nodes in the queue for shutdown. If the queue is full, the threads that start new nodes wait.
const LEAVING: usize = SERVERS / 2;

/// The number of threads that shut nodes down. A shutdown takes a tenth of a second, but little CPU time. With
/// this number of threads, the shutdowns keep up with the new nodes.
const REAPERS: usize = SERVERS / 4;

/// The limit for the shutdown of one node.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);

/// How many certificates are created in advance for each second of a run. No run makes so many handshakes per second.
const NODES_PER_SECOND: f64 = 1_000.0;

pub(crate) fn make_authority(dir: &Path) -> io::Result<()> {
    let cluster = "peers".parse().map_err(io::Error::other)?;
    let authority = CertificateAuthority::new(&cluster, VALID_FOR).map_err(io::Error::other)?;
    fs::write(dir.join(CERTIFICATE), authority.certificate_pem())?;
    fs::write(dir.join(KEY), authority.key_pem())
}

pub(crate) fn read_authority(dir: &Path) -> io::Result<CertificateAuthority> {
    let certificate = fs::read_to_string(dir.join(CERTIFICATE))?;
    let key = fs::read_to_string(dir.join(KEY))?;
    CertificateAuthority::from_pem(&certificate, &key).map_err(io::Error::other)
}

/// Returns why [`THREADED`] does not run a workload, or `None` if it does.
pub(crate) fn threaded_cannot(work: Work) -> Option<&'static str> {
    match work {
        Work::PingPong { .. } | Work::Callers { .. } | Work::Pipelined { .. } => None,
        _ => Some("it takes part only in requests on one connection"),
    }
}

struct Nodes {
    authority: CertificateAuthority,
    config: Config,
}

impl Nodes {
    fn new(job: &Job) -> io::Result<Self> {
        let authority = read_authority(&job.dir)?;
        let stream_window = u64::from(STREAM_WINDOW_BYTES);
        let defaults = Config::default();
        let config = Config {
            max_datagram_bytes: job.work().datagram_bytes(),
            stream_window,
            // Changes the connection window by the same factor as the stream window. nodosum refuses a connection
            // window that is too small for its streams.
            connection_window: defaults.connection_window / defaults.stream_window * stream_window,
            spin: job.work().spin().unwrap_or_default(),
            ping_interval: KEEP_ALIVE,
            idle_timeout: 4 * KEEP_ALIVE,
            workers: usize::from(matches!(job.work(), Work::FanOut { shared: true, .. })),
            // The other candidates do not use a post-quantum key exchange either.
            post_quantum: false,
            ..defaults
        };
        Ok(Self { authority, config })
    }

    fn identity(&self, name: &NodeId) -> io::Result<Identity> {
        self.authority
            .identity(name, VALID_FOR)
            .map_err(io::Error::other)
    }

    fn start(&self, identity: Identity, seed: Option<SocketAddr>) -> io::Result<Node> {
        Node::builder(identity)
            .profile(Profile::Wan)
            .transport(self.config.clone())
            .seeds(seed.map(|addr| addr.to_string()))
            .start()
            .map_err(io::Error::other)
    }
}

/// Returns whether the server's nodes join one cluster when they start. In the idle workload, they join it later.
fn is_cluster(job: &Job) -> bool {
    matches!(job.work(), Work::FanOut { .. })
}

/// Returns how many nodes each process needs, so that there are at least `connections` connections between the two
/// processes.
fn side(connections: usize) -> usize {
    let mut side = 1;
    while side * side < connections {
        side += 1;
    }
    side
}

fn name(side: char, number: usize) -> io::Result<NodeId> {
    format!("{side}{number}").parse().map_err(io::Error::other)
}

// ---- the server ------------------------------------------------------------------------------

pub(crate) fn serve(job: &Job) -> io::Result<()> {
    let count = match job.work() {
        Work::FanOut { connections, .. } | Work::Idle { connections } => side(connections),
        Work::Handshakes { .. } => SERVERS,
        _ => 1,
    };
    let nodes = Nodes::new(job)?;
    let received = Arc::new(AtomicU64::new(0));
    let mut servers = Vec::new();
    for number in 0..count {
        let first = servers
            .first()
            .map(|(node, _): &(Node, App)| node.quic_addr());
        let seed = first.filter(|_| is_cluster(job));
        let node = nodes.start(nodes.identity(&name('s', number)?)?, seed)?;
        let app = node.register(APP).map_err(io::Error::other)?;
        if job.candidate == THREADED {
            app.on_request(HANDLER_THREADS, |request| Ok(request.payload.clone()))
                .map_err(io::Error::other)?;
        } else {
            app.on_inline_request(|request| Ok(request.payload.clone()))
                .map_err(io::Error::other)?;
        }
        match job.work() {
            Work::Bulk { .. } => take_bulk(&app, &received),
            Work::Messages => take_messages(&app, &received),
            _ => {}
        }
        servers.push((node, app));
    }
    let addrs: Vec<SocketAddr> = servers.iter().map(|(node, _)| node.quic_addr()).collect();
    measure::serve(&addrs, |question| match question {
        "received" => received.load(Relaxed).to_string(),
        _ => "unknown".to_owned(),
    })?;
    // Skips the shutdown of the nodes, because the process ends now.
    servers.into_iter().for_each(std::mem::forget);
    Ok(())
}

fn take_bulk(app: &App, received: &Arc<AtomicU64>) {
    let (app, received) = (app.clone(), Arc::clone(received));
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        for mut stream in app.streams() {
            // Ignores errors: the client notices them, because not all of its bytes are confirmed.
            while let Ok(bytes @ 1..) = stream.read(&mut buffer) {
                received.fetch_add(bytes as u64, Relaxed);
            }
        }
    });
}

fn take_messages(app: &App, received: &Arc<AtomicU64>) {
    let messages = app.messages().clone();
    let received = Arc::clone(received);
    thread::spawn(move || {
        for _message in messages {
            received.fetch_add(1, Relaxed);
        }
    });
}

// ---- the client ------------------------------------------------------------------------------

/// A connection, seen from the client.
#[derive(Clone)]
struct Link {
    /// The node stops when its last handle is dropped, so this handle keeps it running.
    node: Node,
    app: App,
    peer: NodeId,
}

impl Link {
    fn new(nodes: &Nodes, number: usize, seed: Option<SocketAddr>) -> io::Result<Self> {
        let node = nodes.start(nodes.identity(&name('c', number)?)?, seed)?;
        let app = node.register(APP).map_err(io::Error::other)?;
        let peer = name('s', number)?;
        Ok(Self { node, app, peer })
    }

    fn wait(&self) -> io::Result<()> {
        self.node
            .wait_ready(Ready::Peers(1), TIMEOUT)
            .map_err(io::Error::other)
    }

    fn ask(&self, text: &[u8]) -> io::Result<()> {
        let reply = self
            .app
            .request(&self.peer, text, TIMEOUT)
            .map_err(io::Error::other)?;
        if reply == text {
            Ok(())
        } else {
            Err(io::Error::other("the reply is not what was asked"))
        }
    }
}

pub(crate) fn client(job: &Job, mut control: Control) -> io::Result<Outcome> {
    let addrs = control.addrs()?;
    let nodes = Nodes::new(job)?;
    let outcome = match job.work() {
        Work::Bulk { .. } => bulk(&linked(nodes, &addrs)?[0], job, control)?,
        Work::FanOut {
            connections,
            shared,
        } => {
            let links = meshed(nodes, &addrs, connections)?;
            if shared {
                let chains = (0..links.len()).collect();
                chained(links, chains, job, control)?
            } else {
                lanes(links, job, control)?
            }
        }
        Work::PingPong { .. } => lanes(linked(nodes, &addrs)?, job, control)?,
        Work::Callers { threads } => {
            let link = linked(nodes, &addrs)?.remove(0);
            lanes(vec![link; threads], job, control)?
        }
        Work::Messages => messages(&linked(nodes, &addrs)?[0], job, control)?,
        Work::Pipelined { .. } => {
            let links = linked(nodes, &addrs)?;
            chained(links, vec![0; OUTSTANDING], job, control)?
        }
        Work::Idle { .. } => idle(&nodes, &addrs, job, control)?,
        Work::Handshakes { at_once } => handshakes(nodes, addrs, job, control, at_once)?,
    };
    Ok(outcome.note(
        "cipher as BoringSSL chooses between two ends with AES in hardware: \
         TLS_AES_128_GCM_SHA256; X25519",
    ))
}

fn linked(nodes: Nodes, addrs: &[SocketAddr]) -> io::Result<Vec<Link>> {
    let (nodes, seeds) = (Arc::new(nodes), addrs.to_vec());
    let links = dial_all(addrs.len(), move |number| {
        let link = Link::new(&nodes, number, Some(seeds[number]))?;
        link.wait()?;
        Ok(link)
    })?;
    Ok(links)
}

/// Starts as many nodes as the server process has. The nodes of both processes form one cluster. Returns the
/// connections between the two processes.
fn meshed(nodes: Nodes, addrs: &[SocketAddr], connections: usize) -> io::Result<Vec<Link>> {
    let (count, seed) = (addrs.len(), addrs[0]);
    let peers = 2 * count - 1;
    let nodes = Arc::new(nodes);
    let clients = dial_all(count, move |number| Link::new(&nodes, number, Some(seed)))?;
    let mut links = Vec::new();
    for Link { node, app, .. } in clients {
        let ready = node.wait_ready(Ready::Peers(peers), FORM_WITHIN);
        ready.map_err(io::Error::other)?;
        for number in 0..count {
            links.push(Link {
                node: node.clone(),
                app: app.clone(),
                peer: name('s', number)?,
            });
        }
    }
    links.truncate(connections);
    Ok(links)
}

fn bulk(link: &Link, job: &Job, mut control: Control) -> io::Result<Outcome> {
    let stream = link.app.open_stream(&link.peer, TIMEOUT);
    let stream = stream.map_err(io::Error::other)?;
    stream.set_write_timeout(Some(TIMEOUT));
    // Sends without copying. The other candidates do the same if they can.
    let chunk = Bytes::from(payload(CHUNK_BYTES));
    let mut sent = 0_u64;
    let until = Instant::now() + job.warm_up();
    while Instant::now() < until {
        stream.write_bytes(&mut chunk.clone())?;
        sent += CHUNK_BYTES as u64;
    }
    tell("measuring");
    let (begin, before) = (control.snapshot()?, sent);
    let from = Instant::now();
    while from.elapsed() < job.measured() {
        stream.write_bytes(&mut chunk.clone())?;
        sent += CHUNK_BYTES as u64;
    }
    stream.finish();
    let deadline = Instant::now() + TIMEOUT;
    while control.ask("received")?.parse() != Ok(sent) {
        if Instant::now() > deadline {
            return Err(io::Error::other("the server did not receive what was sent"));
        }
    }
    let seconds = from.elapsed().as_secs_f64();
    let end = control.snapshot()?;
    let window = Window {
        begin,
        end,
        seconds,
    };
    Ok(Outcome::of_bytes(&window, sent - before, 0.0))
}

fn messages(link: &Link, job: &Job, control: Control) -> io::Result<Outcome> {
    let text = payload(job.work().payload_bytes());
    measure_messages(job, control, |count| {
        for _ in 0..count {
            link.app
                .send(&link.peer, text.as_slice(), TIMEOUT)
                .map_err(io::Error::other)?;
        }
        Ok(())
    })
}

/// Starts a thread for each link. Each thread sends a request, waits for the reply, and begins again.
fn lanes(links: Vec<Link>, job: &Job, control: Control) -> io::Result<Outcome> {
    let mut lanes = Lanes::new(links.len());
    let text = payload(job.work().payload_bytes());
    for link in links {
        let text = text.clone();
        lanes.add(move |meter, tally| ask_on(&link, &text, meter, tally))?;
    }
    lanes.run(job, control)
}

fn ask_on(link: &Link, text: &[u8], meter: &Meter, tally: &mut Tally) -> io::Result<()> {
    while !meter.is_over() {
        let from = Instant::now();
        link.ask(text)?;
        tally.note(meter, from.elapsed());
    }
    Ok(())
}

/// Measures how long requests take while the node that answers them also sends requests in a loop. Returns the 99th
/// percentile in seconds.
pub(crate) fn wait_beside_a_loop(dir: &Path) -> io::Result<f64> {
    const FOR: Duration = Duration::from_secs(5);
    let job = Job {
        candidate: "nodosum".to_owned(),
        workload: workload("pingpong_64").ok_or_else(|| io::Error::other("no such workload"))?,
        seconds: FOR.as_secs_f64(),
        dir: dir.to_owned(),
        core: None,
    };
    let nodes = Nodes::new(&job)?;
    let start = |side, seed| -> io::Result<(Node, App)> {
        let node = nodes.start(nodes.identity(&name(side, 0)?)?, seed)?;
        let app = node.register(APP).map_err(io::Error::other)?;
        app.on_inline_request(|request| Ok(request.payload.clone()))
            .map_err(io::Error::other)?;
        Ok((node, app))
    };
    let (node, app) = start('s', None)?;
    let client = start('c', Some(node.quic_addr()))?;
    let (looping, peer) = (
        Link {
            node: client.0,
            app: client.1,
            peer: name('s', 0)?,
        },
        name('c', 0)?,
    );
    looping.wait()?;
    node.wait_ready(Ready::Peers(1), TIMEOUT)
        .map_err(io::Error::other)?;
    let until = Instant::now() + FOR;
    let caller = thread::spawn(move || {
        let text = payload(64);
        for round in 0_u64.. {
            for _ in 0..round * 37 % 200 {
                looping.ask(&text)?;
            }
            if Instant::now() > until {
                break;
            }
            thread::sleep(Duration::from_micros(round * 613 % 3_000));
        }
        io::Result::Ok(())
    });
    let mut tally = Tally::new(1);
    for round in 0_u64.. {
        let from = Instant::now();
        if from > until {
            break;
        }
        app.request(&peer, b"there?", TIMEOUT)
            .map_err(io::Error::other)?;
        tally.record(from.elapsed());
        thread::sleep(Duration::from_micros(round * 971 % 5_000));
    }
    joined(caller)?;
    tally
        .seconds_at(0.99)
        .ok_or_else(|| io::Error::other("nothing was answered"))
}

/// Keeps one request under way for each entry of `chains`. Each entry is the index of a connection in `links`. A reply
/// triggers the next request, on the thread that received the reply.
fn chained(
    links: Vec<Link>,
    chains: Vec<usize>,
    job: &Job,
    control: Control,
) -> io::Result<Outcome> {
    let payload_bytes = job.work().payload_bytes();
    let mut lanes = Lanes::new(1);
    lanes.add(move |meter, tally| {
        let (ended, end) = mpsc::sync_channel(chains.len());
        let chain = Arc::new(Chain {
            text: payload(payload_bytes),
            meter: meter.clone(),
            tally: Mutex::new(Tally::new(1)),
            ended,
            links,
        });
        for link in &chains {
            Chain::ask(&chain, *link);
        }
        for _ in chains {
            end.recv().map_err(io::Error::other)??;
        }
        let counted = chain.tally.lock().map_err(|_| io::Error::other("poisoned"));
        tally.add(&*counted?);
        Ok(())
    })?;
    lanes.run(job, control)
}

struct Chain {
    links: Vec<Link>,
    text: Vec<u8>,
    meter: Meter,
    tally: Mutex<Tally>,
    /// Each chain of requests sends its result here when the chain ends.
    ended: SyncSender<io::Result<()>>,
}

impl Chain {
    fn ask(chain: &Arc<Self>, link: usize) {
        let (from, next) = (Instant::now(), Arc::clone(chain));
        let Link { app, peer, .. } = &chain.links[link];
        let asked = app.request_then(peer, &chain.text, TIMEOUT, move |reply| {
            let reply = reply.map_err(io::Error::other);
            match reply.and_then(|reply| next.take(&reply, from)) {
                Ok(()) if !next.meter.is_over() => Self::ask(&next, link),
                last => next.end(last),
            }
        });
        if let Err(error) = asked {
            chain.end(Err(io::Error::other(error)));
        }
    }

    fn take(&self, reply: &[u8], from: Instant) -> io::Result<()> {
        if reply != self.text {
            return Err(io::Error::other("the reply is not what was asked"));
        }
        let tally = self.tally.lock();
        let mut tally = tally.map_err(|_| io::Error::other("poisoned"))?;
        tally.note(&self.meter, from.elapsed());
        Ok(())
    }

    fn end(&self, last: io::Result<()>) {
        // Ignores the error: the receiver is gone only if another chain has failed.
        let _ = self.ended.send(last);
    }
}

/// Measures the memory of idle connections. At first, each node runs alone. Then all nodes connect to one cluster. The
/// result is the difference in memory.
fn idle(
    nodes: &Nodes,
    addrs: &[SocketAddr],
    job: &Job,
    mut control: Control,
) -> io::Result<Outcome> {
    let count = addrs.len();
    let links: Vec<Link> = (0..count)
        .map(|number| Link::new(nodes, number, None))
        .collect::<io::Result<_>>()?;
    thread::sleep(SETTLE);
    let before = control.snapshot()?;
    let links = Arc::new(links);
    let (joining, seeds) = (Arc::clone(&links), addrs.to_vec());
    dial_all(count, move |number| {
        // Each client joins the server with the same number. It also joins the first server, so that all nodes get into
        // one cluster.
        let seeds = [seeds[number].to_string(), seeds[0].to_string()];
        let node = &joining[number].node;
        node.join(&seeds, TIMEOUT).map_err(io::Error::other)
    })?;
    let peers = 2 * count - 1;
    for link in links.iter() {
        let ready = link.node.wait_ready(Ready::Peers(peers), FORM_WITHIN);
        ready.map_err(io::Error::other)?;
    }
    thread::sleep(SETTLE);
    tell("measuring");
    let begin = control.snapshot()?;
    thread::sleep(job.measured());
    let end = control.snapshot()?;
    let seconds = (end.at - begin.at).as_secs_f64();
    let window = Window {
        begin,
        end,
        seconds,
    };
    // Skips the shutdown of the nodes, because the process ends now.
    std::mem::forget(links);
    // Each of the `count` nodes in this process has `peers` connections.
    Ok(Outcome::of_idle(&before, &window, count * peers)
        .note("what connecting adds to nodes that run already, membership of the peers included"))
}

/// Starts the threads that shut nodes down, so that the measured threads do not wait for the shutdowns. The started
/// threads take the nodes from the returned channel. They end when the channel closes.
fn start_reapers() -> SyncSender<Node> {
    let (nodes, leaving) = mpsc::sync_channel::<Node>(LEAVING);
    let leaving = Arc::new(Mutex::new(leaving));
    for _ in 0..REAPERS {
        let leaving = Arc::clone(&leaving);
        thread::spawn(move || {
            loop {
                let next = leaving.lock().map(|nodes| nodes.recv());
                let Ok(Ok(node)) = next else {
                    return;
                };
                node.shutdown(LEAVE_WITHIN);
            }
        });
    }
    nodes
}

/// Creates the nodes' certificates before the measurement begins.
fn identities(job: &Job, at_once: usize) -> io::Result<Vec<Vec<Identity>>> {
    let seconds = (job.warm_up() + job.measured()).as_secs_f64();
    let each = (seconds * NODES_PER_SECOND) as usize / at_once;
    let nodes = Arc::new(Nodes::new(job)?);
    dial_all(at_once, move |part| {
        (0..each)
            .map(|number| nodes.identity(&name('c', part * each + number)?))
            .collect()
    })
}

fn handshakes(
    nodes: Nodes,
    addrs: Vec<SocketAddr>,
    job: &Job,
    control: Control,
    at_once: usize,
) -> io::Result<Outcome> {
    let (nodes, addrs) = (Arc::new(nodes), Arc::new(addrs));
    let turns = Arc::new(AtomicUsize::new(0));
    let leaving = start_reapers();
    let mut lanes = Lanes::new(at_once);
    for identities in identities(job, at_once)? {
        let (nodes, addrs) = (Arc::clone(&nodes), Arc::clone(&addrs));
        let (turns, leaving) = (Arc::clone(&turns), leaving.clone());
        lanes.add(move |meter, tally| {
            let text = payload(64);
            let mut identities = identities.into_iter();
            while !meter.is_over() {
                let identity = identities
                    .next()
                    .ok_or_else(|| io::Error::other("more handshakes than certificates"))?;
                let turn = turns.fetch_add(1, Relaxed) % addrs.len();
                let from = Instant::now();
                let node = nodes.start(identity, Some(addrs[turn]))?;
                let app = node.register(APP).map_err(io::Error::other)?;
                let peer = name('s', turn)?;
                let link = Link { node, app, peer };
                link.wait()?;
                link.ask(&text)?;
                leaving.send(link.node).map_err(io::Error::other)?;
                tally.note(meter, from.elapsed());
            }
            Ok(())
        })?;
    }
    let outcome = lanes.run(job, control)?;
    Ok(outcome.note("a whole node for each: it starts, joins, asks once, leaves"))
}

/// Describes which features of the system nodosum uses for UDP. The variable `NODOSUM_WITHOUT` can turn some of them
/// off.
pub(crate) fn offloads() -> String {
    let Offload {
        gso,
        gro,
        connected_accept,
        ..
    } = Offload::default();
    format!(
        " (nodosum asks for GSO {gso}, GRO {gro}, sockets of their own for accepted connections \
         {connected_accept})"
    )
}
