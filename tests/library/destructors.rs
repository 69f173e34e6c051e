//! Tests what the destructor of an inline handler may do, which the node runs on its own threads.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{self, Write as _},
    thread,
};

use nodosum::{
    App,
    crossbeam_channel::{RecvTimeoutError, bounded},
    testing::{Cluster, TIMEOUT},
};

use kit::nodes::id;

/// Runs a function when it is dropped.
struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        if let Some(destructor) = self.0.take() {
            destructor();
        }
    }
}

fn serve_with_destructor(app: &App, destructor: impl FnOnce() + Send + Sync + 'static) {
    let owned = OnDrop(Some(destructor));
    app.on_inline_request(move |_| {
        let _ = &owned;
        Ok(Vec::new())
    })
    .unwrap();
}

#[test]
fn a_destructor_that_panics_in_a_stop_keeps_no_other_application_from_ending() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let [cache, orders] = ["cache", "orders"].map(|name| node.register(name).unwrap());
    serve_with_destructor(&cache, || panic!("the destructor fails"));
    let (dropped, was_dropped) = bounded(1);
    serve_with_destructor(&orders, move || {
        let _ = dropped.send(());
    });

    node.shutdown(TIMEOUT);

    let end = orders.messages().recv_timeout(TIMEOUT).unwrap_err();
    assert_eq!(end, RecvTimeoutError::Disconnected);
    was_dropped.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn a_destructor_that_panics_after_its_handler_has_closed_the_application_harms_no_other() {
    let cluster = Cluster::start(2);
    let node = cluster.node("n1");
    let echo = node.register("echo").unwrap();
    echo.on_inline_request(|_| Ok(Vec::new())).unwrap();

    // The last owner of the handler is the thread that runs it: first the one for the node's own
    // messages, and then that of a connection.
    for sender in cluster.nodes() {
        let name = format!("once-{}", sender.id());
        let once = node.register(&name).unwrap();
        let (dropped, was_dropped) = bounded(1);
        let owned = OnDrop(Some(move || {
            dropped.send(()).unwrap();
            panic!("the destructor fails");
        }));
        let own = once.clone();
        once.on_inline_message(move |_| {
            let _ = &owned;
            own.close();
        })
        .unwrap();

        let client = sender.client(&name).unwrap();
        client.send(&id("n1"), "", TIMEOUT).unwrap();
        was_dropped.recv_timeout(TIMEOUT).unwrap();

        let client = sender.client("echo").unwrap();
        client.request(&id("n1"), "", TIMEOUT).unwrap();
    }
}

#[test]
fn a_destructor_in_a_stop_can_join_the_readers_of_watches_and_channels() {
    let cluster = Cluster::start_with(1, |_, builder| builder.voters(["n1"]));
    let node = cluster.node("n1");
    let [cache, orders] = ["cache", "orders"].map(|name| node.register(name).unwrap());
    let state = node.state().watch("routes/");
    let lease = node.watch_lease("leader").unwrap();
    let events = node.events();
    let messages = orders.messages().clone();

    let reader = thread::spawn(move || {
        state.for_each(drop);
        lease.receiver().iter().for_each(drop);
        events.for_each(drop);
        messages.iter().for_each(drop);
    });
    let (joined, has_joined) = bounded(1);
    serve_with_destructor(&cache, move || {
        let _ = joined.send(reader.join().is_ok());
    });

    node.shutdown(TIMEOUT);

    assert_eq!(has_joined.recv_timeout(TIMEOUT), Ok(true));
}

#[test]
fn a_destructor_in_a_stop_can_finish_a_stream_to_its_own_node() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let [cache, journal] = ["cache", "journal"].map(|name| node.register(name).unwrap());
    let mut stream = journal.open_stream(&id("n1"), TIMEOUT).unwrap();
    let other_end = journal.streams().recv_timeout(TIMEOUT).unwrap();
    let reader = thread::spawn(move || io::read_to_string(other_end));
    let (joined, has_joined) = bounded(1);
    serve_with_destructor(&cache, move || {
        stream.write_all(b"the rest").unwrap();
        stream.finish();
        let _ = joined.send(reader.join().unwrap());
    });

    // A shutdown would first wait for the open stream.
    node.abort();

    let text = has_joined.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(text.unwrap(), "the rest");
}
