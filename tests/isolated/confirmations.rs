//! Tests what the log of a stopping node says about the messages that it confirms.

use std::thread;

use kit::{
    logs,
    nodes::{Lab, await_event},
    wait::TIMEOUT,
};
use log::{Level, LevelFilter};
use nodosum::{EventKind, crossbeam_channel::bounded};

#[test]
fn a_stop_logs_why_it_confirms_a_message_early() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let nodes = Lab::new("confirmations").start(2);
        let caller = nodes[0].register("work").unwrap();
        let service = nodes[1].register("work").unwrap();
        let to = nodes[1].id();

        let (hand_over, requests) = bounded(1);
        service
            .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
            .unwrap();
        let reply = caller.request_async(to, "", TIMEOUT).unwrap();
        let responder = requests.recv_timeout(TIMEOUT).unwrap();
        caller.send_confirmed(to, "before", TIMEOUT).unwrap();

        let events = nodes[1].events();
        thread::scope(|scope| {
            scope.spawn(|| nodes[1].shutdown(10 * TIMEOUT));
            await_event(&events, "leaving", |kind| *kind == EventKind::Leaving);
            let receipt = caller.send_async(to, "during", TIMEOUT).unwrap();
            receipt.wait(TIMEOUT).unwrap();

            assert_eq!(service.messages().try_iter().count(), 2);
            responder.reply(Ok(Vec::new()));
        });
        reply.wait().unwrap();

        let lines = logs::lines(|line| line.text.starts_with("the stop has confirmed"));
        let [line] = &lines[..] else {
            panic!("{lines:#?}");
        };
        assert_eq!(line.level, Level::Debug);
        assert!(line.is_about("reason", "ReplyMayDependOnIt"), "{line:?}");
        assert!(line.is_about("app", "work"), "{line:?}");
        assert!(line.is_about("messages", 1), "{line:?}");
    });
}
