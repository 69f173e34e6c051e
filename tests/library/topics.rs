//! Runs the module that users copy from `examples/topics`, without the program around it.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests and the module start their own threads"
)]

#[path = "../../examples/topics/topics.rs"]
mod copy;

use std::{thread, time::Duration};

use nodosum::{
    Node,
    crossbeam_channel::{Receiver, bounded},
};

use self::copy::{Delivery, Publisher, subscribe};
use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually},
};

/// Subscribes to `news` on a thread. The subscriber blocks while nobody reads the channel, which
/// disconnects when `subscribe` has returned.
fn read_news(node: &Node) -> Receiver<Delivery> {
    let (sender, deliveries) = bounded(0);
    let node = node.clone();
    thread::spawn(move || {
        subscribe(&node, &["news"], |_, it| drop(sender.send(it))).unwrap();
    });
    deliveries
}

fn news(text: &str) -> Delivery {
    Delivery::Message {
        topic: "news".to_owned(),
        text: text.to_owned(),
    }
}

/// Starts a publisher on the first node, and waits until the second one follows it.
fn connect(nodes: &[Node]) -> (Publisher, Receiver<Delivery>) {
    let publisher = Publisher::start(&nodes[0]).unwrap();
    let deliveries = read_news(&nodes[1]);
    publisher.publish("news", "first").unwrap();
    assert_eq!(deliveries.recv_timeout(TIMEOUT), Ok(news("first")));
    (publisher, deliveries)
}

#[test]
fn the_stop_of_its_node_is_all_that_ends_a_publisher_or_a_subscriber() {
    let nodes = Lab::new("topics-stop").start(2);
    let (publisher, deliveries) = connect(&nodes);
    let client = nodes[0].client("topics").unwrap();
    assert!(!client.members().contains(nodes[1].id()));

    publisher.publish("news", "last").unwrap();
    let report = nodes[0].shutdown(TIMEOUT);
    assert!(report.unfinished.is_empty(), "{report:?}");
    assert_eq!(publisher.cut_off(), []);
    assert!(publisher.publish("news", "too late").is_err());
    assert_eq!(deliveries.recv_timeout(TIMEOUT), Ok(news("last")));

    nodes[1].shutdown(TIMEOUT);
    let end = deliveries.recv_timeout(TIMEOUT).unwrap_err();
    assert!(end.is_disconnected());
}

#[test]
fn a_stop_names_the_subscriber_that_has_not_read_everything() {
    let nodes = Lab::new("topics-slow").start(2);
    let (publisher, _unread) = connect(&nodes);

    // They fit into the buffers of the stream, but not into the subscriber's queue.
    for _ in 0..400 {
        publisher.publish("news", &"x".repeat(100)).unwrap();
    }
    nodes[0].shutdown(Duration::from_secs(1));

    assert_eq!(publisher.cut_off(), [nodes[1].id().clone()]);
}

#[test]
fn a_subscriber_that_hangs_up_during_the_stop_is_not_cut_off() {
    let nodes = Lab::new("topics-gone").start(2);
    let publisher = Publisher::start(&nodes[0]).unwrap();
    let client = nodes[1].client("topics").unwrap();
    client.wait_for_members(1, TIMEOUT).unwrap();
    let stream = client.open_stream(nodes[0].id(), TIMEOUT).unwrap();
    stream.write_bytes(&mut "none:0 news\n".into()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT));
    stream.peek(&mut [0]).unwrap();

    thread::scope(|scope| {
        scope.spawn(|| nodes[0].shutdown(TIMEOUT));
        eventually("the stop begins", || publisher.publish("news", "").is_err());
        drop(stream);
    });

    assert_eq!(publisher.cut_off(), []);
}

#[test]
fn a_subscriber_that_has_crashed_before_the_stop_is_not_cut_off() {
    let nodes = Lab::new("topics-crash").start(2);
    let (publisher, _deliveries) = connect(&nodes);

    nodes[1].abort();
    eventually("the connection is gone", || {
        nodes[0].peers().iter().all(|it| it.node != *nodes[1].id())
    });
    nodes[0].shutdown(TIMEOUT);

    assert_eq!(publisher.cut_off(), []);
}

#[test]
fn a_second_publisher_of_one_process_counts_as_a_restart() {
    let nodes = Lab::new("topics-again").start(2);
    let (publisher, deliveries) = connect(&nodes);

    drop(publisher);
    let publisher = Publisher::start(&nodes[0]).unwrap();
    publisher.publish("news", "again").unwrap();

    assert_eq!(deliveries.recv_timeout(TIMEOUT), Ok(Delivery::Restarted));
    assert_eq!(deliveries.recv_timeout(TIMEOUT), Ok(news("again")));
}
