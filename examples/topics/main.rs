//! A program around the module [`topics`]. `docs/TOPICS.md` shows how to run it.
//!
//! Each line of the input, such as `news hello`, publishes a text to a topic. The node subscribes
//! to the topics in the environment variable `TOPICS`, such as `news,sport`. If `SUBSCRIBE_ONLY` is
//! set, it reads no input, and no other subscriber opens a stream to it.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it talks to a person, and has its own threads and timers"
)]

mod topics;

use std::{
    env,
    error::Error,
    io::{self, ErrorKind},
    sync::Arc,
    thread,
    time::Duration,
};

use nodosum::{Identity, Node, NodeId, Secret};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

use topics::{Delivery, Publisher, subscribe};

/// More than three times a subscriber's read timeout, so that the stop outlasts a silent stream.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: topics NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let node = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args)
        .start()?;
    let publisher = match env::var_os("SUBSCRIBE_ONLY") {
        Some(_) => None,
        None => Some(Arc::new(Publisher::start(&node)?)),
    };
    println!("{} at {}", node.id(), node.quic_addr());
    if let Some(publisher) = publisher.clone() {
        thread::spawn(move || publish_input(&publisher));
    }

    let waiting = signals.handle();
    let stopper = thread::spawn({
        let node = node.clone();
        move || {
            signals.forever().next();
            node.shutdown(SHUTDOWN_TIMEOUT)
        }
    });
    let outcome = print_topics(&node).inspect_err(|_| waiting.close());
    let report = stopper.join().map_err(|_| "the stop has panicked")?;

    let cut_off = publisher.map_or_else(Vec::new, |it| it.cut_off());
    if !cut_off.is_empty() {
        let names: Vec<&str> = cut_off.iter().map(NodeId::as_str).collect();
        return Err(format!("the stop has cut off {}", names.join(", ")).into());
    }
    if !report.unfinished.is_empty() || !report.threads_stuck.is_empty() {
        return Err(format!("the stop has given up work: {report:?}").into());
    }
    outcome
}

fn publish_input(publisher: &Publisher) {
    for line in io::stdin().lines() {
        let line = match line {
            Ok(line) => line,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                log::error!("not published: the line is not UTF-8");
                continue;
            }
            // Any other error would come again at once.
            Err(error) => return log::error!("no more input is published: {error}"),
        };
        let (topic, text) = line.split_once(' ').unwrap_or((&line, ""));
        if let Err(error) = publisher.publish(topic, text) {
            log::error!("not published: {error}");
        }
    }
}

fn print_topics(node: &Node) -> Result<(), Box<dyn Error>> {
    let list = env::var("TOPICS").unwrap_or_default();
    let topics: Vec<&str> = list
        .split(',')
        .map(str::trim)
        .filter(|topic| !topic.is_empty())
        .collect();
    if topics.is_empty() {
        return Ok(());
    }
    subscribe(node, &topics, print_delivery)
}

fn print_delivery(from: &NodeId, delivery: Delivery) {
    match delivery {
        Delivery::Message { topic, text } => println!("{from} {topic}: {text}"),
        Delivery::Missed { at_most } => println!("{from} gap of up to {at_most} messages"),
        Delivery::Restarted => println!("{from} restarted, messages may be missing"),
        Delivery::Refused => println!("{from} has no room for this subscription yet"),
    }
}
