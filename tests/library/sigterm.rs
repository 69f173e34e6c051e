//! Runs the manual's service that stops at SIGTERM.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    error::Error,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    thread,
    time::Duration,
};

use nodosum::{Builder, Ready};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
    low_level::raise,
};

use crate::manual::assert_shown;
use kit::{
    nodes::{Lab, id},
    wait::{TIMEOUT, for_a_while},
};

const ORDERS: usize = 12;

static STORED: AtomicUsize = AtomicUsize::new(0);

fn store(_order: &[u8]) {
    for_a_while(Duration::from_millis(500));
    STORED.fetch_add(1, SeqCst);
}

fn serve_until_sigterm(builder: Builder) -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let orders = builder.register("orders")?;
    orders.on_message(4, |order| store(&order.payload))?;
    let node = builder.start()?;

    signals.forever().next();

    // `orders` must still exist here, because dropping it discards its inbox.
    let report = node.shutdown(Duration::from_secs(30));
    if !report.unfinished.is_empty() || !report.threads_stuck.is_empty() {
        return Err(format!("the stop has given up work: {report:?}").into());
    }
    Ok(())
}

/// Sends orders to an application of the service, and then SIGTERM. The service never reads the application `unread`.
fn stop_after_orders_to(app: &str) -> Result<(), String> {
    let lab = Lab::new("sigterm");
    let client = lab.builder("n1").start().unwrap();
    let builder = lab.builder("n2").seed(client.quic_addr().to_string());
    let _unread = builder.register("unread").unwrap();
    let service = thread::spawn(|| serve_until_sigterm(builder).map_err(|it| it.to_string()));

    client.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    let orders = client.client(app).unwrap();
    for _ in 0..ORDERS {
        orders.send_confirmed(&id("n2"), "tea", TIMEOUT).unwrap();
    }
    raise(SIGTERM).unwrap();
    service.join().unwrap()
}

#[test]
fn the_service_of_the_manual_finishes_its_orders_at_sigterm() {
    kit::alone(|| {
        let manual = include_str!("../../docs/PROGRAMS.md");
        assert_shown(manual, "fn serve_until_sigterm", include_str!("sigterm.rs"));

        assert_eq!(stop_after_orders_to("orders"), Ok(()));
        assert_eq!(STORED.load(SeqCst), ORDERS);
    });
}

#[test]
fn the_service_of_the_manual_fails_if_its_stop_gives_up_work() {
    kit::alone(|| {
        let error = stop_after_orders_to("unread").unwrap_err();
        assert!(error.contains("unhandled_messages: 12"), "{error}");
    });
}
