//! Parallel clients of one node's admin socket, which do what `nodosum send`, `broadcast` and
//! `request` do.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use kit::{
    nodes::id,
    processes::{Node, Site},
    wait::for_a_while,
};
use nodosum::unversioned::Rng;
use serde_json::{Value, json};

use super::{
    MAX_CONNECTIONS, NODES,
    books::{Books, HEADER_BYTES, Item, Route},
    process::Host,
    receivers::APPS,
};

const CLIENTS: usize = 4;

pub(super) struct Clients<'site> {
    _node: Node<'site>,
    has_ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl<'site> Clients<'site> {
    pub(super) fn start(
        site: &'site Site,
        hosts: &[Host],
        books: &Arc<Books>,
        rng: &mut Rng,
    ) -> Self {
        let mut node = site.node("admin");
        node.add_flags(&["--max-connections", &MAX_CONNECTIONS.to_string()]);
        for seed in Host::seeds(hosts) {
            node.add_flags(&["--seed", &seed]);
        }
        node.start();

        let has_ended = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for _ in 0..CLIENTS {
            let mut client = Client {
                socket: site.short_path("admin.sock"),
                books: Arc::clone(books),
                rng: Rng::new(rng.u64()),
                last: Item {
                    caller: books.new_caller(),
                    number: 0,
                },
            };
            let has_ended = Arc::clone(&has_ended);
            threads.push(thread::spawn(move || {
                while !has_ended.load(Relaxed) {
                    client.run_a_command();
                }
            }));
        }

        Self {
            _node: node,
            has_ended,
            threads,
        }
    }

    pub(super) fn finish(self) {
        self.has_ended.store(true, Relaxed);
        for thread in self.threads {
            thread.join().unwrap();
        }
    }
}

struct Client {
    socket: PathBuf,
    books: Arc<Books>,
    rng: Rng,
    last: Item,
}

impl Client {
    fn run_a_command(&mut self) {
        self.last.number += 1;
        let app = APPS[self.rng.index(APPS.len())];
        let to = NODES[self.rng.index(NODES.len())];

        match self.rng.below(4) {
            0 => {
                let reply = self.ask(json!({"command": "request", "to": to, "app": app}));
                if reply["reply"] == "payload" {
                    self.books
                        .confirmed(Route::Unordered, self.last, "admin request");
                }
            }
            1 => self.send(app, json!({"command": "broadcast", "app": app})),
            _ => self.send(app, json!({"command": "send", "to": [to], "app": app})),
        }
        for_a_while(self.rng.between(Duration::ZERO, Duration::from_millis(2)));
    }

    fn send(&self, app: &'static str, command: Value) {
        let reply = self.ask(command);
        let Some(ok) = reply["ok"].as_array() else {
            panic!("{reply}");
        };
        for node in ok {
            let route = Route::Messages(app, id(node.as_str().unwrap()));
            self.books.confirmed(route, self.last, "admin send");
        }
    }

    /// Sends a command with the newest item as its payload. Returns the first line of the reply.
    fn ask(&self, mut command: Value) -> Value {
        command["version"] = json!(1);
        command["timeout_seconds"] = json!(0.15);
        command["payload_bytes"] = json!(HEADER_BYTES);

        let mut socket = UnixStream::connect(&self.socket).unwrap();
        socket.write_all(format!("{command}\n").as_bytes()).unwrap();
        socket.write_all(&self.last.payload(HEADER_BYTES)).unwrap();

        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }
}
