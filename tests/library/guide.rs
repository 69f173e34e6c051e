//! Runs the test that the guide to the library shows.

use std::{
    error::Error,
    io::{self, Write},
};

use nodosum::{App, Builder, Node, testing::TIMEOUT};

use crate::manual::assert_shown;

fn answer_orders(builder: &Builder) -> Result<App, Box<dyn Error>> {
    let orders = builder.register("orders")?;
    orders.on_request(4, |request| {
        take_order(&request.payload).map_err(|error| error.to_string())
    })?;
    Ok(orders)
}

fn take_order(payload: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let item = str::from_utf8(payload)?;
    // Standard output stands for your database. Commit before you reply.
    writeln!(io::stdout(), "order: {item}")?;
    Ok(format!("{item} is ordered").into_bytes())
}

fn place_one_order(node: &Node, order: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let orders = node.client("orders")?;
    let replicas = orders.wait_for_members(1, TIMEOUT)?;
    let (_, receipt) = orders.request_any(&orders.by_load(&replicas), order, TIMEOUT)?;
    Ok(receipt)
}

#[test]
fn an_order_is_taken_while_one_replica_is_left() {
    let mut cluster = nodosum::testing::Cluster::run(3, |_, builder| {
        let orders = answer_orders(&builder)?;
        Ok((builder.start()?, orders))
    });

    cluster.stop("n2");
    cluster.crash("n3");
    cluster.wait_converged();

    let receipt = place_one_order(cluster.node("n1"), b"tea").unwrap();
    assert_eq!(receipt, b"tea is ordered");
}

#[test]
fn the_guide_shows_the_test_above_and_the_code_that_it_calls() {
    let guide = include_str!("../../docs/PROGRAMS.md");
    for beginning in ["fn answer_orders", "fn place_one_order", "fn an_order_is"] {
        assert_shown(guide, beginning, include_str!("guide.rs"));
    }
}
