//! The same work on chitchat. All nodes run in this process, on Tokio and real UDP sockets.

use std::{
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat, transport::UdpTransport,
};
use tokio::{runtime::Runtime, time::sleep};

use crate::{CHANGES, JOINS, KEYS, OWNERS, Outcome, TIMEOUT, entries};

/// The interval that chitchat's own default configuration has.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two looks at a node. It is short compared with a round of gossip.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The time between two changes. It is no multiple of the gossip interval.
const PAUSE: Duration = Duration::from_millis(370);

async fn start(
    number: usize,
    seed: Option<SocketAddr>,
    entries: Vec<(String, String)>,
) -> Outcome<ChitchatHandle> {
    let addr = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(format!("n{number}"), 1, addr),
        cluster_id: "bench".to_owned(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: addr,
        seed_nodes: seed.iter().map(ToString::to_string).collect(),
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(15 * 60),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    Ok(spawn_chitchat(config, entries, &UdpTransport).await?)
}

/// Starts `count` nodes, spread over one gossip interval, of which the first `owners` have 1 MB of
/// state.
async fn cluster(count: usize, owners: usize) -> Outcome<Vec<ChitchatHandle>> {
    let mut nodes: Vec<ChitchatHandle> = Vec::new();
    for number in 0..count {
        let entries = if number < owners {
            entries(number)
        } else {
            Vec::new()
        };
        nodes.push(start(number, nodes.first().map(address), entries).await?);
        sleep(GOSSIP_INTERVAL / u32::try_from(count)?).await;
    }

    await_all(&nodes, |node| {
        node.live_nodes().count() == count && keys(node) == owners * KEYS
    })
    .await?;
    Ok(nodes)
}

fn address(node: &ChitchatHandle) -> SocketAddr {
    node.chitchat_id().gossip_advertise_addr
}

fn keys(node: &Chitchat) -> usize {
    node.node_states()
        .values()
        .map(|state| state.num_key_values())
        .sum()
}

async fn await_all(nodes: &[ChitchatHandle], holds: impl Fn(&Chitchat) -> bool) -> Outcome<()> {
    let deadline = Instant::now() + TIMEOUT;
    for node in nodes {
        while !node.with_chitchat(|it| holds(it)).await {
            if Instant::now() >= deadline {
                return Err("chitchat has not converged".into());
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns, for each change, the time until the last of `count` nodes has it.
pub(crate) fn spread(count: usize) -> Outcome<Vec<Duration>> {
    Runtime::new()?.block_on(async {
        let nodes = cluster(count, 0).await?;
        let writer = nodes[0].chitchat_id();

        let mut times = Vec::new();
        for number in 0..CHANGES {
            sleep(PAUSE).await;
            let value = number.to_string();
            let started_at = Instant::now();
            nodes[0]
                .with_chitchat(|it| it.self_node_state().set("news", &value))
                .await;
            await_all(&nodes, |node| {
                node.node_state(writer).and_then(|it| it.get("news")) == Some(&value)
            })
            .await?;
            times.push(started_at.elapsed());
        }
        Ok(times)
    })
}

/// Returns the times from the start of a joiner until it has all state.
pub(crate) fn join() -> Outcome<Vec<Duration>> {
    Runtime::new()?.block_on(async {
        let mut nodes = cluster(OWNERS, OWNERS).await?;
        let mut times = Vec::new();
        for number in OWNERS..OWNERS + JOINS {
            let started_at = Instant::now();
            nodes.push(start(number, Some(address(&nodes[0])), Vec::new()).await?);
            await_all(&nodes[number..], |node| keys(node) == OWNERS * KEYS).await?;
            times.push(started_at.elapsed());
        }
        Ok(times)
    })
}
