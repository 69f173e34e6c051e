//! Runs the manual's code for typed payloads.

use std::error::Error;

use nodosum::{App, NodeId, RegisterError, RequestError};
use serde::{Deserialize, Serialize};

use kit::{nodes::Lab, wait::TIMEOUT};

#[derive(Serialize, Deserialize)]
struct Order {
    item: String,
    #[serde(default)]
    count: u32,
}

fn serve(orders: &App) -> Result<(), RegisterError> {
    orders.on_request(4, |request| {
        take_order(&request.payload).map_err(|error| error.to_string())
    })
}

fn take_order(payload: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let order: Order = serde_json::from_slice(payload)?;
    let receipt = format!("{} of {}", order.count, order.item);
    Ok(serde_json::to_vec(&receipt)?)
}

fn place(orders: &App, shop: &NodeId, order: &Order) -> Result<String, Box<dyn Error>> {
    let reply = orders.request(shop, serde_json::to_vec(order)?, TIMEOUT)?;
    Ok(serde_json::from_slice(&reply)?)
}

#[test]
fn the_typed_request_of_the_manual_is_answered() {
    let manual = include_str!("../../docs/CALLS.md");
    let (_, rest) = manual.split_once("```rust\n#[derive").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("payloads.rs").contains(code));

    let node = Lab::new("typed").builder("n1").start().unwrap();
    let orders = node.register("orders").unwrap();
    serve(&orders).unwrap();
    let order = Order {
        item: "tea".to_owned(),
        count: 2,
    };
    assert_eq!(place(&orders, node.id(), &order).unwrap(), "2 of tea");

    let error = orders.request(node.id(), "{}", TIMEOUT).unwrap_err();
    let RequestError::Remote { message, .. } = error else {
        panic!("{error:?}");
    };
    assert!(message.contains("missing field `item`"), "{message}");
}
