//! A service registry. Each node publishes the services of its host, and a client follows the
//! instances of `orders`. An instance disappears when its node withdraws it, begins to stop, or is
//! declared dead. A client that is itself cut off keeps the instances that it cannot hear, and
//! deaths alone never leave it without any.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example registry -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example registry -- n2 127.0.0.1:7956 127.0.0.1:7946
//! ```
//!
//! Type `add orders 10.0.0.7:80` or `remove orders`, and end with Ctrl-D.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own thread"
)]

use std::{collections::BTreeMap, env, error::Error, io, net::SocketAddr, thread, time::Duration};

use nodosum::{Identity, Node, NodeId, Secret, State, StateChange, StateError, StateWatch};

/// A node that is back right after a crash has this time to add its instances again.
const GRACE: Duration = Duration::from_secs(5);

fn key(service: &str) -> String {
    format!("services/{service}")
}

pub(crate) fn register(state: &State, service: &str, addr: SocketAddr) -> Result<(), StateError> {
    state.set(&key(service), addr.to_string())
}

pub(crate) fn deregister(state: &State, service: &str) -> Result<bool, StateError> {
    state.remove(&key(service))
}

/// Follows the instances of one service.
pub(crate) struct Client {
    key: String,
    watch: StateWatch,
    instances: BTreeMap<NodeId, SocketAddr>,
    reported: Vec<SocketAddr>,
}

impl Client {
    pub(crate) fn new(state: &State, service: &str) -> Self {
        let key = key(service);
        Self {
            watch: state.watch(&key).with_grace(GRACE).keep_missing(),
            key,
            instances: BTreeMap::new(),
            reported: Vec::new(),
        }
    }

    /// Waits until the instances have changed. Returns `None` when the node has stopped.
    pub(crate) fn next_instances(&mut self) -> Option<Vec<SocketAddr>> {
        loop {
            self.watch.receiver().recv().ok()?;
            for change in self.watch.try_recv().unwrap_or_default() {
                self.apply(change);
            }

            let instances: Vec<SocketAddr> = self.instances.values().copied().collect();
            if self.reported != instances {
                self.reported.clone_from(&instances);
                return Some(instances);
            }
        }
    }

    fn apply(&mut self, change: StateChange) {
        // A watch takes a prefix, so it also reports `orders-old` and `orders/v2`.
        match change {
            StateChange::Set(entry) if entry.key == self.key => {
                match entry.text().and_then(|it| it.parse().ok()) {
                    Some(addr) => self.instances.insert(entry.node, addr),
                    None => self.instances.remove(&entry.node),
                };
            }
            StateChange::Removed { node, key } if key == self.key => {
                self.instances.remove(&node);
            }
            StateChange::Set(_) | StateChange::Removed { .. } => {}
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: registry NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let node = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args)
        .start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let state = node.state();
    let mut client = Client::new(&state, "orders");
    let follower = thread::spawn(move || {
        while let Some(instances) = client.next_instances() {
            println!("orders: {instances:?}");
        }
    });

    for line in io::stdin().lines() {
        if let Err(error) = execute(&state, &line?) {
            eprintln!("{error}");
        }
    }

    // A stopping node keeps its entries until it has left, but its services should get no new
    // clients.
    state.update(|own| own.remove_prefix(&key("")))?;
    node.shutdown(Duration::from_secs(5));
    follower
        .join()
        .map_err(|_| "the client has panicked".into())
}

fn execute(state: &State, line: &str) -> Result<(), Box<dyn Error>> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        ["add", service, addr] => register(state, service, addr.parse()?)?,
        ["remove", service] => {
            if !deregister(state, service)? {
                return Err(format!("this node has not added {service}").into());
            }
        }
        _ => return Err("type `add SERVICE IP:PORT` or `remove SERVICE`".into()),
    }
    Ok(())
}
