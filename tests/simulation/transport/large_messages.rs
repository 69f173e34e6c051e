//! Tests that large messages which take turns for the budget do not hold each other up.

use std::{thread, time::Duration};

use kit::worlds::transport::{
    kernel::{self, network, now},
    nodes::{self, LONG},
};
use nodosum::{
    App, Node, Ready,
    unversioned::transport::{Budgets, Config},
};

use super::SECOND;

/// One of these makes the receiver take turns.
const BYTES: usize = 3 << 20;

fn three() -> [Node; 3] {
    let ca = nodes::new_ca();
    let nodes = [0, 1, 2].map(|host| {
        let config = Config {
            budgets: Budgets::new(Some(16 << 20)),
            ..Config::default()
        };
        nodes::builder(&ca, host, 0, config).start().unwrap()
    });
    for node in &nodes {
        node.wait_ready(Ready::Peers(2), LONG).unwrap();
    }
    nodes
}

fn register(nodes: &[Node; 3], name: &str) -> [App; 3] {
    nodes.each_ref().map(|it| it.register(name).unwrap())
}

#[test]
fn a_sender_that_falls_silent_gives_up_its_turn_and_can_finish_later() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 20);
            let nodes = three();
            let [receiver, silent, healthy] = register(&nodes, "reports");
            silent.send(nodes[0].id(), vec![1; BYTES], LONG).unwrap();
            thread::sleep(Duration::from_millis(900));
            network::change(1, 0, |link| link.is_down = true);

            let began_at = now();
            healthy.send(nodes[0].id(), vec![2; BYTES], LONG).unwrap();
            assert_eq!(
                receiver.messages().recv_timeout(LONG).unwrap().payload[0],
                2
            );
            assert!(now() - began_at < 3 * SECOND);

            network::change(1, 0, |link| link.is_down = false);
            assert!(receiver.messages().recv_timeout(LONG).unwrap().payload == vec![1; BYTES]);
        });
    });
}

#[test]
fn a_slow_sender_with_a_turn_leaves_the_rest_of_the_budget_to_others() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 4);
            let nodes = three();
            let to = nodes[0].id();
            let [receiver, slow, near] = register(&nodes, "reports");
            receiver.on_message(1, drop).unwrap();
            let receipt = slow.send_async(to, vec![1; BYTES], LONG).unwrap();

            while let Err(error) = receipt.wait(SECOND) {
                assert_eq!(error, nodosum::SendErrorKind::Timeout(to.clone()));
                near.send_confirmed(to, vec![2; 800_000], SECOND / 2)
                    .unwrap();
            }
        });
    });
}

#[test]
fn unread_messages_hold_up_neither_requests_nor_replies_nor_another_application() {
    kit::alone(|| {
        kernel::run(1, || {
            let nodes = three();
            let to = nodes[0].id();
            let [busy, first, second] = register(&nodes, "reports");
            for _ in 0..2 {
                first.send(to, vec![0; BYTES], LONG).unwrap();
            }
            thread::sleep(SECOND);

            for app in [&busy, &second] {
                app.on_request(1, |it| Ok(it.payload.clone())).unwrap();
            }
            second.request(to, vec![0; BYTES], SECOND).unwrap();
            busy.request(nodes[2].id(), vec![0; BYTES], SECOND).unwrap();

            let others = register(&nodes, "other");
            others[2]
                .send_confirmed(to, vec![0; BYTES], SECOND)
                .unwrap();
        });
    });
}
