//! Each node caches files of a directory that all share, which stands for a database. A write on one node invalidates
//! the caches of all.
//!
//! Invalidation is eventual. While a writer is cut off, the others serve the old value. They drop it when the writer or
//! its next process is back. If a writer may never return, or staleness must be bounded, let entries expire too.
//!
//! Create certificates as in `chat.rs`. Then run each of these commands in its own terminal:
//!
//! ```sh
//! cargo run --example invalidation -- target/chat/n1 127.0.0.1:7946
//! cargo run --example invalidation -- target/chat/n2 127.0.0.1:7956 127.0.0.1:7946
//! ```
//!
//! Type `set 7 blue` or `get 7`, and end with Ctrl-D.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it talks to a person"
)]

use std::{
    collections::HashMap,
    error::Error,
    fs,
    hash::{BuildHasher as _, RandomState},
    io,
    path::Path,
    time::Duration,
};

use nodosum::{Identity, Node, State, StateChange, StateError, StateWatch};

/// The state has a key for each shard, so it stays small however many rows are written.
const SHARDS: u32 = 16;
const PREFIX: &str = "cache/";

const DATABASE: &str = "target/invalidation";

fn shard_of(row: u32) -> String {
    format!("{PREFIX}{}", row % SHARDS)
}

pub(crate) struct Cache {
    state: State,
    watch: StateWatch,
    shards: HashMap<String, HashMap<u32, String>>,
}

impl Cache {
    pub(crate) fn new(state: State) -> Result<Self, StateError> {
        let cache = Self {
            watch: state.watch(PREFIX),
            state,
            shards: HashMap::new(),
        };
        // The previous process may have written to the database, and exited before anybody learned of it.
        for row in 0..SHARDS {
            cache.invalidate(row)?;
        }
        Ok(cache)
    }

    /// Call this after each write to the database.
    pub(crate) fn invalidate(&self, row: u32) -> Result<(), StateError> {
        // A watch reports only differences, so the value must not repeat.
        let random = RandomState::new().hash_one(row);
        self.state.set(&shard_of(row), random.to_string())
    }

    pub(crate) fn get(
        &mut self,
        row: u32,
        load: impl FnOnce() -> io::Result<String>,
    ) -> io::Result<String> {
        for change in self.watch.try_recv().unwrap_or_default() {
            match change {
                StateChange::Set(entry) => self.shards.remove(&entry.key),
                StateChange::Removed { key, .. } => self.shards.remove(&key),
            };
        }

        let shard = self.shards.entry(shard_of(row)).or_default();
        if let Some(value) = shard.get(&row) {
            return Ok(value.clone());
        }
        let value = load()?;
        shard.insert(row, value.clone());
        Ok(value)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(tls_dir), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: invalidation TLS-DIR IP:PORT [SEED]...".into());
    };
    fs::create_dir_all(DATABASE)?;

    let builder = Node::builder(Identity::from_dir(tls_dir)?);
    let mut cache = Cache::new(builder.state())?;
    let node = builder.bind(bind.parse()?).seeds(args).start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    for line in io::stdin().lines() {
        if let Err(error) = execute(&mut cache, &line?) {
            eprintln!("{error}");
        }
    }
    node.shutdown(Duration::from_secs(5));
    Ok(())
}

fn execute(cache: &mut Cache, line: &str) -> Result<(), Box<dyn Error>> {
    let file = |row: u32| Path::new(DATABASE).join(row.to_string());
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        ["set", row, value] => {
            let row = row.parse()?;
            fs::write(file(row), value)?;
            cache.invalidate(row)?;
        }
        ["get", row] => {
            let row = row.parse()?;
            println!("{}", cache.get(row, || fs::read_to_string(file(row)))?);
        }
        _ => return Err("type `set NUMBER VALUE` or `get NUMBER`".into()),
    }
    Ok(())
}
