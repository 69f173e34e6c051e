//! Runs the manual's service that stops at SIGTERM.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    error::Error,
    io,
    sync::atomic::{
        AtomicU64, AtomicUsize,
        Ordering::{Relaxed, SeqCst},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{App, Builder, Node, Ready};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
    low_level::raise,
};

use crate::manual::assert_shown;
use kit::{
    nodes::{Lab, id},
    wait::{TIMEOUT, eventually, for_a_while},
};

const ORDERS: usize = 12;

static STORED: AtomicUsize = AtomicUsize::new(0);

fn store(order: &[u8]) -> io::Result<()> {
    assert_ne!(order, b"poison");
    if order == b"too much" {
        return Err(io::ErrorKind::StorageFull.into());
    }
    for_a_while(Duration::from_millis(500));
    STORED.fetch_add(1, SeqCst);
    Ok(())
}

fn serve_until_sigterm(builder: Builder) -> Result<(), Box<dyn Error>> {
    static LOST: AtomicU64 = AtomicU64::new(0);
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let waiting = signals.handle();
    let orders = builder.register("orders")?;
    orders.on_message(4, move |order| {
        if let Err(error) = store(&order.payload) {
            log::error!("an order of {} is lost: {error}", order.from);
            LOST.fetch_add(1, Relaxed);
            // Begins the stop, so that further orders go to another replica.
            waiting.close();
        }
    })?;
    let node = builder.start()?;

    signals.forever().next();

    let report = node.shutdown(Duration::from_secs(20));
    let lost = LOST.load(Relaxed) + orders.handler_panics();
    if lost > 0 || !report.unfinished.is_empty() || !report.threads_stuck.is_empty() {
        return Err(format!("failed orders: {lost}; {report:?}").into());
    }
    Ok(())
}

/// The service and its client. The service never reads its application `unread`.
struct Shop {
    client: Node,
    service: JoinHandle<Result<(), String>>,
    _unread: App,
}

impl Shop {
    fn start() -> Self {
        let lab = Lab::new("sigterm");
        let client = lab.builder("n1").start().unwrap();
        let builder = lab.builder("n2").seed(client.quic_addr().to_string());
        let unread = builder.register("unread").unwrap();
        let service = thread::spawn(|| serve_until_sigterm(builder).map_err(|it| it.to_string()));

        client.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        Self {
            client,
            service,
            _unread: unread,
        }
    }

    fn send(&self, app: &str, order: &'static str) {
        let orders = self.client.client(app).unwrap();
        orders.send_confirmed(&id("n2"), order, TIMEOUT).unwrap();
    }

    fn await_exit(self) -> Result<(), String> {
        eventually("the service returns", || self.service.is_finished());
        self.service.join().unwrap()
    }
}

/// Sends orders to an application of the service, and then SIGTERM.
fn stop_after_orders_to(app: &str) -> Result<(), String> {
    let shop = Shop::start();
    for _ in 0..ORDERS {
        shop.send(app, "tea");
    }
    raise(SIGTERM).unwrap();
    shop.await_exit()
}

#[test]
fn the_service_of_the_manual_finishes_its_orders_at_sigterm() {
    kit::alone(|| {
        let manual = include_str!("../../docs/STOPPING.md");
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

#[test]
fn the_service_of_the_manual_stops_and_fails_if_it_cannot_store_an_order() {
    kit::alone(|| {
        let shop = Shop::start();
        shop.send("orders", "too much");
        let error = shop.await_exit().unwrap_err();
        assert!(error.starts_with("failed orders: 1;"), "{error}");
    });
}

#[test]
fn the_service_of_the_manual_fails_if_its_handler_has_panicked() {
    kit::alone(|| {
        let shop = Shop::start();
        shop.send("orders", "poison");
        raise(SIGTERM).unwrap();
        let error = shop.await_exit().unwrap_err();
        assert!(error.starts_with("failed orders: 1;"), "{error}");
    });
}
