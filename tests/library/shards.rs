//! Runs `examples/shards.rs`, which spreads leases over the nodes.

#![expect(
    clippy::disallowed_methods,
    reason = "a test starts its own threads, and reads the clock"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nodosum::{
    Lease, LeaseError, MemberInfo, Node, NodeId,
    testing::{Cluster, TIMEOUT, eventually},
};
use parking_lot::Mutex;

use example::run_shards;

#[path = "../../examples/shards.rs"]
#[expect(dead_code, reason = "tests/program/examples.rs runs its `main`")]
mod example;

const SHARDS: usize = 12;

/// How long a step of the work takes.
const STEP: Duration = Duration::from_millis(500);

/// It is long enough for a busy host.
const LEASE_TIME: Duration = Duration::from_secs(4);

/// A store that refuses a write with a lower fencing token than the highest that it has seen.
#[derive(Default)]
struct Store {
    last_writes: Mutex<BTreeMap<String, Write>>,
    /// The shard or node whose writes panic.
    broken: Mutex<Option<String>>,
    panicked_at: Mutex<Vec<Instant>>,
}

struct Write {
    node: NodeId,
    fencing_token: u64,
}

impl Store {
    fn write(&self, shard: &str, write: Write) {
        let broken = self.broken.lock().clone();
        if broken.is_some_and(|name| name == shard || name == write.node.as_str()) {
            self.panicked_at.lock().push(Instant::now());
            panic!("{shard} cannot be written");
        }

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

/// The program of one node.
struct Worker {
    stop: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<Result<(), LeaseError>>>>,
}

impl Worker {
    fn start(node: Node, store: Arc<Store>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            run_shards(&node, &Vec::from_iter(shards()), &flag, |lease| {
                let write = Write {
                    node: node.id().clone(),
                    fencing_token: lease.fencing_token(),
                };
                store.write(lease.name(), write);
                thread::sleep(STEP);
            })
        });
        Self {
            stop,
            thread: Mutex::new(Some(thread)),
        }
    }

    fn join(&self) -> Result<(), LeaseError> {
        let thread = self.thread.lock().take().unwrap();
        eventually("the recipe returns", || thread.is_finished());
        thread.join().unwrap()
    }

    fn stop(&self) {
        self.stop.store(true, Relaxed);
        self.join().unwrap();
    }
}

fn start_three(store: &Arc<Store>) -> Cluster<Worker> {
    let cluster = Cluster::run(3, {
        let store = Arc::clone(store);
        move |_, builder| {
            let builder = builder.voters(["n1", "n2", "n3"]).lease_time(LEASE_TIME);
            let node = builder.start()?;
            Ok((node.clone(), Worker::start(node, Arc::clone(&store))))
        }
    });
    await_spread(&cluster, store, &["n1", "n2", "n3"]);
    cluster
}

/// Waits until each shard is written by its owner among the nodes `names`, and each of those has a
/// shard.
#[track_caller]
fn await_spread(cluster: &Cluster<Worker>, store: &Store, names: &[&str]) {
    let node = cluster.node("n1");
    let is_named = |member: &MemberInfo| names.contains(&member.node.as_str());
    eventually(&format!("{names:?} work on their own shards"), || {
        let writers = store.writers();
        let busy: BTreeSet<&str> = writers.values().map(NodeId::as_str).collect();
        let is_with_owner =
            |shard: String| writers.get(&shard) == node.owners(&shard, 1, is_named).first();
        busy.iter().eq(names) && shards().all(is_with_owner)
    });
}

#[test]
fn shards_spread_over_the_nodes_and_move_when_one_joins_leaves_or_crashes() {
    let store = Arc::default();
    let mut cluster = start_three(&store);

    // The old owners are healthy, so n4 gets a lease only if they give it up.
    cluster.add();
    await_spread(&cluster, &store, &["n1", "n2", "n3", "n4"]);

    cluster.program("n4").stop();
    for shard in shards() {
        let state = cluster.node("n1").lease_state(&shard, TIMEOUT).unwrap();
        let is_left_to_expire = state.holder().is_some_and(|it| it.node.as_str() == "n4");
        assert!(!is_left_to_expire, "{shard}");
    }
    // The others had stopped campaigning for the shards of n4, and must begin again.
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    cluster.restart("n4");
    await_spread(&cluster, &store, &["n1", "n2", "n3", "n4"]);
    cluster.node("n4").abort();
    assert_eq!(cluster.program("n4").join(), Err(LeaseError::Stopped));
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    // The last one stops without a quorum.
    for name in ["n1", "n2", "n3"] {
        cluster.program(name).stop();
    }
}

#[test]
fn a_node_gives_its_shards_away_for_a_tag_and_takes_them_back() {
    let store = Arc::default();
    let cluster = start_three(&store);
    let node = cluster.node("n3");

    node.set_tags([("no-shards".into(), "yes".into())].into())
        .unwrap();
    await_spread(&cluster, &store, &["n1", "n2"]);

    node.set_tags(BTreeMap::new()).unwrap();
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);
}

#[test]
fn a_shard_that_always_panics_stops_no_other_and_goes_on_when_it_is_mended() {
    let store = Arc::<Store>::default();
    let cluster = start_three(&store);

    *store.broken.lock() = Some("shard-0".to_owned());
    eventually("it panics again", || store.panicked_at.lock().len() >= 2);
    store.last_writes.lock().clear();
    eventually("the others go on", || store.writers().len() == SHARDS - 1);
    let panicked_at = store.panicked_at.lock().clone();
    assert!(panicked_at[1] - panicked_at[0] >= Duration::from_secs(1));

    *store.broken.lock() = None;
    await_spread(&cluster, &store, &["n1", "n2", "n3"]);

    // A node on which every step panics can still hand its shards over.
    store.panicked_at.lock().clear();
    *store.broken.lock() = Some("n3".to_owned());
    eventually("n3 panics", || !store.panicked_at.lock().is_empty());
    cluster.program("n3").stop();
    await_spread(&cluster, &store, &["n1", "n2"]);
}

#[test]
fn a_shard_with_an_invalid_name_stops_no_other() {
    let cluster = Cluster::start_with(1, |_, builder| {
        builder.voters(["n1"]).lease_time(Duration::from_secs(1))
    });
    let stop = AtomicBool::new(false);
    let shards = ["x".repeat(129), "valid".to_owned()];

    let work = |_: &Lease| stop.store(true, Relaxed);
    assert_eq!(run_shards(cluster.node("n1"), &shards, &stop, work), Ok(()));
}

#[test]
fn a_node_that_can_get_no_lease_stops_all_its_shards_and_fails() {
    // Only the threads of its own shards meet the error.
    let cluster = Cluster::start(2);
    let worker = Worker::start(cluster.node("n1").clone(), Arc::default());
    assert_eq!(worker.join(), Err(LeaseError::NoVoters));
}
