//! A node in a container that sends a request to each of the other nodes every 10 ms, and counts
//! what comes of it.

use std::{
    path::Path,
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use nodosum::{Identity, Node, NodeId, Ready};

use kit::wait::TIMEOUT;

pub(crate) const FLAG: &str = "--ask";

const TICK: Duration = Duration::from_millis(10);

/// The timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the nodes in `names` until the node `end` is a member. Then prints how many requests were
/// answered and refused, the longest time in milliseconds that one took, and the longest time that
/// a mere sleep of the timeout took.
pub(crate) fn main(names: impl Iterator<Item = String>) -> ExitCode {
    let names: Vec<NodeId> = names.filter_map(|name| NodeId::new(&name).ok()).collect();
    let identity = Identity::from_dir(Path::new("/tls")).expect("the certificate is mounted");
    let builder = Node::builder(identity).bind(([0, 0, 0, 0], 7_946).into());
    let node = builder.seed("nodes:7946").start().expect("a free port");
    let app = node.register("echo").expect("a free name");
    let joined = node.wait_ready(Ready::Peers(names.len()), TIMEOUT);
    joined.expect("all are there");
    println!("asking");
    let [answered, refused, longest, slept] = [const { AtomicU64::new(0) }; 4];
    let is_over = || {
        node.members()
            .iter()
            .any(|member| member.node.as_str() == "end")
    };
    thread::scope(|scope| {
        let mut next = Instant::now();
        let mut ticks = 0_u64;
        while !ticks.is_multiple_of(100) || !is_over() {
            for name in &names {
                let (app, answered, refused, longest) = (&app, &answered, &refused, &longest);
                scope.spawn(move || {
                    let begun = Instant::now();
                    let count = match app.request(name, "x", REQUEST_TIMEOUT) {
                        Ok(_) => answered,
                        Err(_) => refused,
                    };
                    count.fetch_add(1, Relaxed);
                    longest.fetch_max(millis(begun), Relaxed);
                });
            }
            // On a busy host, every thread is late.
            scope.spawn(|| {
                let begun = Instant::now();
                thread::sleep(REQUEST_TIMEOUT);
                slept.fetch_max(millis(begun), Relaxed);
            });
            ticks += 1;
            next += TICK;
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    });
    let counts = [answered, refused, longest, slept].map(AtomicU64::into_inner);
    println!("{}", counts.map(|count| count.to_string()).join(" "));
    node.shutdown(Duration::from_secs(1));
    ExitCode::SUCCESS
}

fn millis(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)
}
