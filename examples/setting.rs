//! One setting for the whole cluster, which outlives the node that has changed it.
//!
//! Shared state dies with its writer, and a key has only one writer. So a node that changes the
//! setting becomes the leader for a moment: it takes a lease, and publishes the value with the
//! fencing token as its version. Every node republishes the highest version that it sees. The
//! setting then lives as long as any node does.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal, and type
//! new values:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example setting -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example setting -- n2 127.0.0.1:7956 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example setting -- n3 127.0.0.1:7966 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own thread"
)]

use std::{env, error::Error, io, thread, time::Duration};

use nodosum::{Builder, Identity, Node, Secret, State, StateChange, StateEntry, StateError};

const KEY: &str = "setting";
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Versioned {
    version: u64,
    value: String,
}

impl Versioned {
    /// Returns `None` for the other keys that begin with [`KEY`].
    fn of(entry: &StateEntry) -> Option<Self> {
        if entry.key != KEY {
            return None;
        }
        Self::decode(&entry.value)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, value) = str::from_utf8(bytes).ok()?.split_once(' ')?;
        Some(Self {
            version: version.parse().ok()?,
            value: value.to_owned(),
        })
    }

    /// Publishes this value, unless this node has a later one. Returns true if it has published it.
    fn adopt(&self, state: &State) -> Result<bool, StateError> {
        state.update(|own| {
            let old = own.get(KEY).and_then(|bytes| Self::decode(&bytes));
            let is_newer = old.is_none_or(|old| old.version < self.version);
            if is_newer {
                own.set(KEY, format!("{} {}", self.version, self.value));
            }
            is_newer
        })
    }
}

/// Starts a node that keeps the setting.
pub(crate) fn start(builder: Builder) -> Result<Node, Box<dyn Error>> {
    let state = builder.state();
    // A writer may leave before the thread below has looked. The grace period keeps its value until
    // then.
    let watch = state.watch(KEY).with_grace(TIMEOUT);
    let node = builder.voters(["n1", "n2", "n3"]).start()?;

    // The watch ends when the node stops, and with it the thread.
    thread::spawn(move || {
        for change in watch.flatten() {
            if let StateChange::Set(entry) = change
                && let Some(theirs) = Versioned::of(&entry)
                && theirs.adopt(&state) == Ok(true)
            {
                println!("{} has set {:?}", entry.node, theirs.value);
            }
        }
    });
    Ok(node)
}

/// Returns the setting as this node knows it. `None` means that there is none only after
/// `wait_synced`.
pub(crate) fn get(node: &Node) -> Option<String> {
    // The value of another member may have arrived, and not be republished yet.
    let entries = node.state().scan(KEY);
    let latest = entries
        .iter()
        .filter_map(Versioned::of)
        .max_by_key(|it| it.version)?;
    Some(latest.value)
}

/// Changes the setting. This needs a quorum of the voters. After `Ok`, the value survives the end
/// of this node.
pub(crate) fn set(node: &Node, value: &str) -> Result<(), Box<dyn Error>> {
    let lease = node.lease(KEY, TIMEOUT)?;
    let new = Versioned {
        version: lease.fencing_token(),
        value: value.to_owned(),
    };
    if !new.adopt(&node.state())? {
        return Err("another node has changed the setting meanwhile".into());
    }

    // A write does not wait for other nodes, and a shutdown does so only briefly.
    node.state().wait_replicated(TIMEOUT)?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: setting NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let builder = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args);
    let node = start(builder)?;
    println!("{} at {}", node.id(), node.quic_addr());

    let mut outcome = Ok(());
    for line in io::stdin().lines() {
        if let Err(error) = set(&node, &line?) {
            eprintln!("{error}; this node has {:?}", get(&node));
            outcome = Err("a change has failed".into());
        }
    }

    node.shutdown(Duration::from_secs(5));
    outcome
}
