//! Runs the manual's recipe that spreads leases over the nodes.

#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{
    Lease, LeaseError, Node, NodeId,
    testing::{Cluster, eventually},
};
use parking_lot::Mutex;

const SHARDS: usize = 12;

/// How long a step of the work takes.
const STEP: Duration = Duration::from_millis(20);

/// It is long enough for a busy host.
const LEASE_TIME: Duration = Duration::from_secs(4);

fn run_shard(node: &Node, shard: &str, work_a_little: impl Fn(&Lease)) -> Result<(), LeaseError> {
    let is_owner = || node.owners(shard, 1, |_| true).contains(node.id());
    let events = node.events();
    loop {
        if is_owner() {
            let campaign = node.campaign(shard)?;
            while is_owner() {
                let lease = match campaign.wait(Duration::from_secs(1)) {
                    Ok(lease) => lease,
                    Err(LeaseError::Taken(_) | LeaseError::NoMajority(_)) => continue,
                    Err(error) => return Err(error),
                };
                while lease.is_held() && is_owner() {
                    work_a_little(&lease);
                }
            }
        }
        // The owners change only with an event.
        events.receiver().recv().map_err(|_| LeaseError::Stopped)?;
    }
}

/// A store that refuses a write with a lower fencing token than the highest that it has seen.
#[derive(Default)]
struct Store {
    last_writes: Mutex<BTreeMap<String, Write>>,
}

struct Write {
    node: NodeId,
    fencing_token: u64,
}

impl Store {
    fn write(&self, shard: &str, write: Write) {
        let mut last_writes = self.last_writes.lock();
        let last = last_writes.get(shard);
        if last.is_none_or(|last| last.fencing_token <= write.fencing_token) {
            last_writes.insert(shard.to_owned(), write);
        }
    }

    fn writers(&self) -> BTreeMap<String, NodeId> {
        self.last_writes
            .lock()
            .iter()
            .map(|(shard, write)| (shard.clone(), write.node.clone()))
            .collect()
    }
}

fn shards() -> impl Iterator<Item = String> {
    (0..SHARDS).map(|number| format!("shard-{number}"))
}

fn spawn_shard(node: Node, shard: String, store: Arc<Store>) -> JoinHandle<Result<(), LeaseError>> {
    thread::spawn(move || {
        run_shard(&node, &shard, |lease| {
            let write = Write {
                node: node.id().clone(),
                fencing_token: lease.fencing_token(),
            };
            store.write(&shard, write);
            thread::sleep(STEP);
        })
    })
}

/// Waits until each shard is written by its owner, and the owners are the nodes `names`.
#[track_caller]
fn await_spread(cluster: &Cluster, store: &Store, names: &[&str]) {
    let node = cluster.node("n1");
    eventually(&format!("{names:?} work on their own shards"), || {
        let writers = store.writers();
        let busy: BTreeSet<&str> = writers.values().map(NodeId::as_str).collect();
        let is_with_owner =
            |shard: String| writers.get(&shard) == node.owners(&shard, 1, |_| true).first();
        busy.iter().eq(names) && shards().all(is_with_owner)
    });
}

#[test]
fn the_manual_shows_the_recipe_that_is_tested() {
    let manual = include_str!("../../docs/LEASES.md");
    let (_, rest) = manual.split_once("```rust\nfn run_shard").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("shards.rs").contains(code));
}

#[test]
fn shards_spread_over_the_nodes_and_move_when_one_joins_leaves_or_crashes() {
    let store = Arc::new(Store::default());
    let threads = Arc::new(Mutex::new(Vec::new()));
    let mut cluster = Cluster::run(3, {
        let store = Arc::clone(&store);
        let threads = Arc::clone(&threads);
        move |_, builder| {
            let builder = builder.voters(["n1", "n2", "n3"]).lease_time(LEASE_TIME);
            let node = builder.start()?;
            for shard in shards() {
                let thread = spawn_shard(node.clone(), shard, Arc::clone(&store));
                threads.lock().push(thread);
            }
            Ok((node, ()))
        }
    });
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    // The old owners are healthy, so n4 gets a lease only if they give it up.
    cluster.add();
    await_spread(&cluster, &store, &["n1", "n2", "n3", "n4"]);

    // The others had stopped campaigning for the shards of n4, and must begin again.
    cluster.stop("n4");
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    cluster.restart("n4");
    await_spread(&cluster, &store, &["n1", "n2", "n3", "n4"]);
    cluster.crash("n4");
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    for name in ["n1", "n2", "n3"] {
        cluster.stop(name);
    }
    for thread in threads.lock().drain(..) {
        eventually("the recipe returns", || thread.is_finished());
        assert_eq!(thread.join().unwrap(), Err(LeaseError::Stopped));
    }
}
