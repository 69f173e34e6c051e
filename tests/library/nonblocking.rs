//! Tests the requests that never wait.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use nodosum::{
    App, NodeId, Profile, RequestError, Responder,
    crossbeam_channel::{Receiver, Sender, bounded},
    testing::{Cluster, TIMEOUT},
};

use kit::nodes::id;

const PAYLOAD_BYTES: usize = 64 << 10;

/// Far more than the queues on the way to one peer hold.
const TOO_MANY: usize = 1_000;

struct Signal(Sender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let _ = self.0.try_send(());
    }
}

/// Polls a future again only after it has woken its task.
fn block_on<F: Future>(future: F) -> F::Output {
    let (sender, woken) = bounded(1);
    let waker = Waker::from(Arc::new(Signal(sender)));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        woken.recv_timeout(TIMEOUT).unwrap();
    }
}

/// An application whose requests stay unanswered until the test replies.
struct Desk {
    app: App,
    requests: Receiver<Responder>,
}

fn desks(count: usize) -> Cluster<Desk> {
    Cluster::run(count, |_, builder| {
        let app = builder.register("desk")?;
        let (sender, requests) = bounded(TOO_MANY);
        app.on_request_later(1, move |_, responder| {
            let _ = sender.send(responder);
        })?;
        Ok((
            builder.profile(Profile::Lan).start()?,
            Desk { app, requests },
        ))
    })
}

impl Desk {
    fn answer_one(&self) {
        let responder = self.requests.recv_timeout(TIMEOUT).unwrap();
        responder.reply(Ok(b"done".to_vec()));
    }

    /// Begins large requests until one is refused. If a call waited for room, it would end with a
    /// timeout instead.
    fn flood(&self, to: &NodeId) -> Vec<nodosum::ReplyFuture> {
        let mut replies = Vec::new();
        loop {
            match self.app.try_request(to, vec![0; PAYLOAD_BYTES], TIMEOUT) {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    assert_eq!(error, RequestError::Busy(to.clone()));
                    return replies;
                }
            }
            assert!(replies.len() < TOO_MANY, "the memory has no limit");
        }
    }
}

#[test]
fn a_reply_wakes_the_task_that_has_polled_last() {
    let cluster = desks(2);
    for to in ["n1", "n2"] {
        let app = &cluster.program("n1").app;
        let mut reply = pin!(app.try_request(&id(to), "", TIMEOUT).unwrap());
        let (sender, woken) = bounded(1);
        let waker = Waker::from(Arc::new(Signal(sender)));
        for waker in [Waker::noop(), &waker] {
            let poll = reply.as_mut().poll(&mut Context::from_waker(waker));
            assert!(poll.is_pending());
        }

        cluster.program(to).answer_one();

        woken.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(block_on(reply).unwrap(), b"done");
    }
}

#[test]
fn a_future_ends_at_its_timeout_without_a_timer_of_the_caller() {
    let cluster = desks(2);
    for to in ["n1", "n2"] {
        let app = &cluster.program("n1").app;
        let reply = app.try_request(&id(to), "", Duration::from_millis(50));
        let error = block_on(reply.unwrap()).unwrap_err();
        assert!(matches!(error, RequestError::Timeout { .. }), "{error}");
    }
}

#[test]
fn a_slow_peer_holds_up_neither_the_caller_nor_other_peers_and_loses_no_request() {
    let cluster = desks(3);
    let caller = cluster.program("n1");
    let replies = caller.flood(&id("n2"));
    assert!(replies.len() * PAYLOAD_BYTES >= 4 << 20);

    let other = caller.app.try_request(&id("n3"), "", TIMEOUT).unwrap();
    cluster.program("n3").answer_one();
    assert_eq!(block_on(other).unwrap(), b"done");

    for _ in &replies {
        cluster.program("n2").answer_one();
    }
    for reply in replies {
        assert_eq!(block_on(reply).unwrap(), b"done");
    }
    assert!(caller.app.try_request(&id("n2"), "", TIMEOUT).is_ok());
}

#[test]
fn every_future_ends_when_its_node_stops() {
    let cluster = desks(2);
    let caller = cluster.program("n1");
    let mut replies = caller.flood(&id("n2"));
    replies.extend(caller.flood(&id("n1")));

    cluster.node("n1").abort();

    for reply in replies {
        let error = block_on(reply).unwrap_err();
        assert!(!matches!(error, RequestError::NoHandler { .. }), "{error}");
    }
    let late = caller.app.try_request(&id("n2"), "", TIMEOUT);
    assert_eq!(late.unwrap_err(), RequestError::Stopped);
}

#[test]
fn a_request_to_a_stranger_fails_at_once_and_drops_its_callback() {
    let cluster = desks(1);
    let (sender, outcomes) = bounded(1);
    let app = &cluster.program("n1").app;

    let begun = app.try_request_then(&id("n9"), "", TIMEOUT, move |outcome| {
        sender.send(outcome).unwrap();
    });

    assert_eq!(begun, Err(RequestError::NotConnected(id("n9"))));
    assert!(outcomes.try_recv().unwrap_err().is_disconnected());
}
