//! Measures the longest turn of a real node's reactor. The *reactor* is the thread that makes a node's decisions. A
//! *turn* is a time in which the reactor computes without a pause. Turns must stay short, even when thousands of
//! members come or go at once.
//!
//! One peer tells the node about all these members, as a seed does for a node that joins. Their certificates are real.
//! Their addresses are on loopback, and nobody answers there, so the node dials them and begins to suspect them. Then
//! the node is told to reject all their certificates.
//!
//! Meanwhile another thread asks the node a cheap question again and again. This thread measures how much CPU
//! time the reactor uses before each answer. The largest value is the longest turn. Processor time does not include the
//! time in which the reactor waits for other work on this machine.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{
    BootId, Fingerprint, Identity, MemberStatus, Node, NodeId, Ready,
    ca::CertificateAuthority,
    unversioned::record::Record,
    wire::control::{Control, Entry, SyncFrame},
    wire::framing::StreamKind,
};

use super::{
    experiments::{Context, Experiment},
    report::{Findings, Row},
};
use kit::raw_quic::{ALPN, CONTROL, Certificate, Raw, config, control, hello, preamble, unit};

const TIMEOUT: Duration = Duration::from_secs(120);
const DAY: Duration = Duration::from_secs(86_400);

pub(crate) const E15: (&str, &str, Experiment) = (
    "E15",
    "a crowd comes and is given up: the longest turn of a real reactor",
    longest_turns,
);

fn longest_turns(context: &Context) -> Findings {
    let members = context.nodes.unwrap_or_else(|| context.some(10_000, 100));
    let authority =
        CertificateAuthority::new(&"turns".parse().expect("a label"), DAY).expect("an authority");
    let node = Node::builder(identity(&authority, "a"))
        .start()
        .expect("a node");
    node.wait_ready(Ready::Started, TIMEOUT)
        .expect("it is alone");
    let others: Vec<(Fingerprint, Vec<u8>)> =
        (0..members).map(|i| stranger(&authority, i)).collect();
    let (denied, frames): (Vec<_>, Vec<_>) = others.into_iter().unzip();
    let known = || {
        let members = node.members();
        members
            .iter()
            .filter(|member| member.status != MemberStatus::Left)
            .count()
    };
    let idle = longest_turn(&node, || thread::sleep(Duration::from_secs(1)));
    let mut peer = connect(&authority, &node);
    let joining = longest_turn(&node, || {
        let mut sync = preamble(StreamKind::Sync, "");
        sync.extend(frames.concat());
        peer.push_fin(CONTROL + 4, sync);
        peer.until("all are members", |_| known() >= members);
    });
    let denying = longest_turn(&node, || {
        node.set_denied([denied[0]]).expect("the node runs");
    });
    let forgetting = longest_turn(&node, || {
        node.set_denied(denied.iter().copied())
            .expect("the node runs");
        peer.until("all are forgotten", |_| known() <= 2);
    });
    let row = |metric, time: Duration| {
        Row::new("E15", metric, members, "ms").ours(time.as_secs_f64() * 1_000.0)
    };
    Findings {
        rows: vec![
            row("longest_turn_idle", idle),
            row("longest_turn_joining", joining),
            row("longest_turn_denying_one", denying),
            row("longest_turn_forgetting", forgetting),
        ],
        ..Findings::default()
    }
}

/// Returns the CPU time that the reactor has used so far. The thread's name is enough to find it, because this
/// process has only one node.
fn busy() -> Duration {
    let threads = fs::read_dir("/proc/self/task").expect("Linux");
    let times = threads.flatten().filter_map(|thread| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        let is_reactor = read("comm")?.trim() == "nd-reactor";
        let nanos = read("schedstat")?.split(' ').next()?.parse().ok()?;
        is_reactor.then(|| Duration::from_nanos(nanos))
    });
    times.sum()
}

/// Runs `what` and returns the reactor's longest turn during this time: see the top of this file.
fn longest_turn(node: &Node, what: impl FnOnce()) -> Duration {
    let is_over = AtomicBool::new(false);
    let nobody: NodeId = "nobody".parse().expect("a label");
    thread::scope(|scope| {
        let asker = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            while !is_over.load(Relaxed) {
                let before = busy();
                let _ = node.explain(&nobody);
                longest = longest.max(busy().saturating_sub(before));
                thread::sleep(Duration::from_micros(200));
            }
            longest
        });
        what();
        is_over.store(true, Relaxed);
        asker.join().expect("it does not panic")
    })
}

fn identity(authority: &CertificateAuthority, name: &str) -> Identity {
    let name = name.parse().expect("a label");
    authority.identity(&name, DAY).expect("a certificate")
}

/// Creates a member's certificate and record. Returns the certificate's fingerprint, and an encoded [`SyncFrame`] that
/// tells a node about this member.
fn stranger(authority: &CertificateAuthority, number: usize) -> (Fingerprint, Vec<u8>) {
    let identity = identity(authority, &format!("n{number}"));
    let ip = Ipv4Addr::from(0x7f01_0000 + number as u32);
    let record = Record {
        cluster: identity.cluster().clone(),
        node: identity.node().clone(),
        incarnation: 1,
        boot: BootId([7; 16]),
        quic_addr: SocketAddr::from((ip, 9)),
        gossip_addr: SocketAddr::from((ip, 10)),
        tags: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
        left: false,
        protocol: (1, 1),
        version: "0".to_owned(),
        certificate: identity.certificate_fingerprint().0,
        apps: None,
        state_version: None,
    };
    let signed = identity.sign(record).expect("a signature");
    let entry = SyncFrame::Entry(Entry {
        record: signed.signed.clone(),
        status: MemberStatus::Alive,
        certificate: identity.certificate_der().to_vec(),
        forced: None,
    });
    (identity.certificate_fingerprint(), unit(&entry.encode()))
}

/// Connects a peer that sends exactly the bytes that the experiment gives it.
fn connect(authority: &CertificateAuthority, node: &Node) -> Raw {
    let name = "b";
    let issued = authority.issue(&name.parse().expect("a label"), DAY);
    let certificate = Certificate::from(issued.expect("a certificate"));
    let mut peer = Raw::dial(
        node.quic_addr(),
        None,
        &mut config(Some(&certificate), &[ALPN]),
    );
    let mut opening = preamble(StreamKind::Control, "");
    opening.extend(control(Control::Hello(hello(name, node.cluster()).into())));
    opening.extend(control(Control::Ready(true)));
    peer.push(CONTROL, opening);
    peer.until("the node knows the peer", |_| !node.peers().is_empty());
    peer
}
