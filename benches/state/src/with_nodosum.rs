//! The measurements on a few nodes in this process. All have the default settings.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use kit::report::Table;
use nodosum::{Builder, Node, NodeId, Ready, State, ca::CertificateAuthority};

use crate::{JOINS, KEYS, OWNERS, Outcome, TIMEOUT, entries};

const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn authority() -> Outcome<CertificateAuthority> {
    Ok(CertificateAuthority::new(&"bench".parse()?, 2 * DAY)?)
}

pub(crate) fn builder(authority: &CertificateAuthority, number: usize) -> Outcome<Builder> {
    let name = format!("n{number}").parse()?;
    Ok(Node::builder(authority.identity(&name, DAY)?))
}

pub(crate) fn await_value(state: &State, node: &NodeId, key: &str, value: &str) -> Outcome<()> {
    let watch = state.watch(key);
    while state.get(node, key).is_none_or(|it| it != value) {
        watch.recv_timeout(TIMEOUT)?;
    }
    Ok(())
}

/// Starts `count` nodes, of which the first `owners` have 1 MB of state, and waits until all have
/// everything.
fn cluster(authority: &CertificateAuthority, count: usize, owners: usize) -> Outcome<Vec<Node>> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..count {
        let builder = builder(authority, number)?;
        if number < owners {
            builder.state().update(|own| {
                for (key, value) in entries(number) {
                    own.set(&key, value);
                }
            })?;
        }
        let seed = nodes.first().map(|first| first.quic_addr().to_string());
        nodes.push(builder.seeds(seed).start()?);
    }

    for node in &nodes {
        node.wait_ready(Ready::Peers(count - 1), TIMEOUT)?;
        node.state().wait_synced(TIMEOUT)?;
    }
    Ok(nodes)
}

/// Returns the UDP payload bytes that these nodes have sent, on connections and by gossip.
fn sent_bytes(nodes: &[Node]) -> u64 {
    let mut bytes = 0;
    for stats in nodes.iter().map(Node::stats) {
        bytes += stats.gossip.sent_bytes;
        bytes += stats
            .peers
            .values()
            .map(|peer| peer.sent_bytes)
            .sum::<u64>();
    }
    bytes
}

/// For each joiner, the times since its start.
#[derive(Default)]
pub(crate) struct Joins {
    /// Until it has all state.
    pub(crate) visible: Vec<Duration>,
    /// Until `wait_synced` returns.
    pub(crate) synced: Vec<Duration>,
}

pub(crate) fn join() -> Outcome<Joins> {
    let authority = authority()?;
    let nodes = cluster(&authority, OWNERS, OWNERS)?;

    let mut joins = Joins::default();
    for round in 0..JOINS {
        let builder = builder(&authority, OWNERS + round)?.seed(nodes[0].quic_addr().to_string());
        let started_at = Instant::now();
        let joiner = builder.start()?;

        let state = joiner.state();
        let watch = state.watch("key/0");
        while state.scan("key/0").len() < OWNERS {
            watch.recv_timeout(TIMEOUT)?;
        }
        joins.visible.push(started_at.elapsed());
        if state.scan("").len() != OWNERS * KEYS {
            return Err("a joiner has a part of a version".into());
        }

        state.wait_synced(TIMEOUT)?;
        joins.synced.push(started_at.elapsed());
    }
    Ok(joins)
}

pub(crate) fn delta() -> Outcome<()> {
    let nodes = cluster(&authority()?, 2, 1)?;
    let owner = nodes[0].state();
    thread::sleep(Duration::from_secs(1));

    let state_before = owner.stats().sent_bytes;
    let all_before = sent_bytes(&nodes);
    owner.set("key/500", "small")?;
    await_value(&nodes[1].state(), nodes[0].id(), "key/500", "small")?;
    thread::sleep(Duration::from_millis(100));

    println!("one small key changes among 1,000 keys of 1 KB");
    println!(
        "  {} bytes of state frames from the owner",
        owner.stats().sent_bytes - state_before
    );
    println!(
        "  {} bytes of UDP payload in both directions",
        sent_bytes(&nodes) - all_before
    );
    Ok(())
}

pub(crate) fn rest() -> Outcome<()> {
    const SPAN: Duration = Duration::from_secs(30);
    let with_state = cluster(&authority()?, OWNERS, OWNERS)?;
    let without = cluster(&authority()?, OWNERS, 0)?;
    thread::sleep(Duration::from_secs(10));

    let with_state_before = sent_bytes(&with_state);
    let without_before = sent_bytes(&without);
    thread::sleep(SPAN);
    let ours = sent_bytes(&with_state) - with_state_before;
    let plain = sent_bytes(&without) - without_before;

    println!("traffic at rest, {OWNERS} nodes for {SPAN:?}, both clusters at the same time");
    println!(
        "  {ours} bytes with 10 MB of state, {plain} without: {:.3}",
        ours as f64 / plain as f64
    );
    Ok(())
}

pub(crate) fn memory() -> Outcome<()> {
    const WRITES: usize = 1_000_000;
    const LIVE_KEYS: usize = 100;
    let nodes = cluster(&authority()?, 3, 0)?;
    let state = nodes[0].state();
    let _unread = nodes[1].state().watch("");

    println!(
        "a million keys are set and removed on one of three nodes; resident memory of all three"
    );
    let mut table = Table::new(["keys", "KiB", "after"]);
    let started_at = Instant::now();
    for number in 1..=WRITES {
        state.set(&format!("key/{number}"), [0; 100])?;
        state.remove(&format!("key/{}", number.saturating_sub(LIVE_KEYS)))?;

        if number % (WRITES / 5) == 0 {
            let progress = number.to_string();
            state.set("progress", progress.clone())?;
            await_value(&nodes[2].state(), nodes[0].id(), "progress", &progress)?;
            let elapsed = format!("{:.1?}", started_at.elapsed());
            table.add_row([progress, (resident_bytes()? >> 10).to_string(), elapsed]);
        }
    }

    print!("{}", table.text());
    Ok(())
}

fn resident_bytes() -> Outcome<usize> {
    let statm = fs::read_to_string("/proc/self/statm")?;
    let pages: usize = statm.split(' ').nth(1).ok_or("statm is short")?.parse()?;
    Ok(pages * rustix::param::page_size())
}
