//! Uses the module of the example as a chat would: many subscriptions, which begin and end.

#[path = "../../../examples/topics/topics.rs"]
mod module;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{
    Node, NodeId,
    crossbeam_channel::{Receiver, bounded},
    testing::Cluster,
};

use kit::wait::{TIMEOUT, eventually, for_a_while};

use self::module::{Delivery, Publisher, Start, Subscription};
use super::HISTORY_CAPACITY;

/// As in the example and the manual.
const MAX_SUBSCRIPTIONS: usize = 250;

/// A subscription that runs on a thread of its own.
struct Room {
    subscription: Arc<Subscription>,
    deliveries: Receiver<(NodeId, Delivery)>,
    reader: JoinHandle<()>,
}

impl Room {
    fn enter(node: &Node, topic: &str, start: Start) -> Self {
        let subscription = Arc::new(Subscription::new(node, &[topic], start).unwrap());
        let (sender, deliveries) = bounded(2 * HISTORY_CAPACITY);
        let running = Arc::clone(&subscription);
        let reader = thread::spawn(move || {
            running
                .run(|from, delivery| drop(sender.send((from.clone(), delivery))))
                .unwrap();
        });
        Self {
            subscription,
            deliveries,
            reader,
        }
    }

    #[track_caller]
    fn next(&self) -> Delivery {
        self.deliveries.recv_timeout(TIMEOUT).unwrap().1
    }

    #[track_caller]
    fn next_text(&self) -> String {
        match self.next() {
            Delivery::Message { text, .. } => text,
            other => panic!("{other:?} is no message"),
        }
    }

    fn leave(self) {
        self.subscription.end();
        eventually("the subscription ends", || self.reader.is_finished());
        self.reader.join().unwrap();
    }
}

#[test]
fn each_of_25_rooms_on_three_servers_gets_the_line_of_each_server() {
    let cluster = Cluster::start(3);
    let topics: Vec<String> = (0..25).map(|number| format!("room-{number}")).collect();
    let mut publishers = Vec::new();
    let mut rooms = Vec::new();
    for node in cluster.nodes() {
        let publisher = Publisher::start(node).unwrap();
        for topic in &topics {
            rooms.push((topic, Room::enter(node, topic, Start::History)));
            publisher
                .publish(topic, &format!("{} {topic}", node.id()))
                .unwrap();
        }
        publishers.push(publisher);
    }

    for (topic, room) in &rooms {
        let mut texts = [(); 3].map(|()| room.next_text());
        texts.sort();
        assert_eq!(
            texts,
            ["n1", "n2", "n3"].map(|node| format!("{node} {topic}"))
        );
    }
}

#[test]
fn a_refused_subscription_is_told_and_catches_up_when_another_one_ends() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let publisher = Publisher::start(node).unwrap();
    publisher.publish("news", "first").unwrap();
    let mut rooms: Vec<Room> = (0..MAX_SUBSCRIPTIONS)
        .map(|_| Room::enter(node, "news", Start::History))
        .collect();
    for room in &rooms {
        assert_eq!(room.next_text(), "first");
    }

    let late = Room::enter(node, "sport", Start::Now);
    assert_eq!(late.next(), Delivery::Refused);
    publisher.publish("sport", "meanwhile").unwrap();
    // It tries again in this time, and must not be told again.
    for_a_while(Duration::from_secs(2));

    rooms.pop().unwrap().leave();
    assert_eq!(late.next_text(), "meanwhile");
}

/// How much older than a subscription a message must be to be left out on a busy host.
const LONGEST_ROUND_TRIP: Duration = Duration::from_secs(5);

#[test]
fn a_subscription_from_now_on_skips_the_history_and_loses_nothing_while_it_is_cut_off() {
    let cluster = Cluster::start(2);
    let publisher = Publisher::start(cluster.node("n1")).unwrap();
    publisher.publish("news", "old").unwrap();
    for_a_while(LONGEST_ROUND_TRIP);

    let near = Room::enter(cluster.node("n1"), "news", Start::Now);
    cluster.partition(&["n2"]);
    let far = Room::enter(cluster.node("n2"), "news", Start::Now);
    publisher.publish("news", "at once").unwrap();
    assert_eq!(near.next_text(), "at once");

    cluster.heal();
    assert_eq!(far.next_text(), "at once");
    publisher.publish("news", "later").unwrap();
    assert_eq!(far.next_text(), "later");
}

#[test]
fn a_subscription_from_now_on_is_told_what_was_evicted_before_it_reached_the_publisher() {
    let cluster = Cluster::start(2);
    let publisher = Publisher::start(cluster.node("n1")).unwrap();
    cluster.partition(&["n2"]);
    let room = Room::enter(cluster.node("n2"), "news", Start::Now);
    for number in 0..=HISTORY_CAPACITY {
        publisher.publish("news", &number.to_string()).unwrap();
    }

    cluster.heal();
    assert_eq!(room.next(), Delivery::Missed { at_most: 1 });
    assert_eq!(room.next_text(), "1");
}
