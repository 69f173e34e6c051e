//! Tests that a shutdown calls the thread of a connection stuck only when the caller's timeout is
//! over.

use std::time::Duration;

use crossbeam_channel::bounded;
use kit::{nodes::Lab, wait::TIMEOUT};

#[test]
fn a_shutdown_waits_for_a_connection_thread_that_outlives_the_reactor_but_not_for_ever() {
    for hangs in [false, true] {
        let nodes = Lab::new("late-thread").start_as(&["n1", "n2"]);
        let client = nodes[0].register("echo").unwrap();
        let server = nodes[1].register("echo").unwrap();

        // The callback runs on the thread of the connection, and the events end with the reactor.
        let events = nodes[0].events();
        let (begin, has_begun) = bounded(1);
        let (_end_of_test, is_over) = bounded::<()>(0);
        let callback = move |_| {
            begin.send(()).unwrap();
            events.for_each(drop);
            if hangs {
                let _ = is_over.recv();
            }
        };
        let (asked, has_asked) = bounded(1);
        server
            .on_request(1, move |_| {
                has_asked.recv().unwrap();
                Ok(Vec::new())
            })
            .unwrap();
        client
            .request_then(nodes[1].id(), "", TIMEOUT, callback)
            .unwrap();
        asked.send(()).unwrap();
        has_begun.recv_timeout(TIMEOUT).unwrap();

        let timeout = if hangs {
            Duration::from_secs(10)
        } else {
            TIMEOUT
        };
        let stuck = nodes[0].shutdown(timeout).threads_stuck;
        assert_eq!(stuck.is_empty(), !hangs, "{stuck:?}");
    }
}
