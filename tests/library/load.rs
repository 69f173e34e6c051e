//! Tests services that get more requests than they can answer. `kit::worlds::load` has the same in
//! virtual time.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded, unbounded};
use kit::{nodes::id, wait::for_a_while};
use nodosum::{
    App, AppStats, InboxStats, Profile, ReplyFuture, Request, RequestError, Responder,
    testing::{Cluster, TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

type Outcome = Result<Vec<u8>, RequestError>;

/// Starts nodes with the application `work`. Unless a test says otherwise, `n1` is the server.
fn cluster(count: usize) -> Cluster<App> {
    Cluster::run(count, |_, builder| {
        let app = builder.register("work")?;
        Ok((builder.profile(Profile::Lan).start()?, app))
    })
}

/// Lets the test be the handler of an application.
struct Desk(Receiver<(Request, Responder)>);

impl Desk {
    fn open(app: &App) -> Self {
        let (sender, requests) = unbounded();
        app.on_request_later(1, move |request, responder| {
            let _ = sender.send((request, responder));
        })
        .unwrap();
        Self(requests)
    }

    fn one_at_a_time(app: &App) -> Self {
        app.limit_concurrency(1);
        Self::open(app)
    }

    fn take(&self) -> (Request, Responder) {
        self.0.recv_timeout(TIMEOUT).unwrap()
    }

    fn answer(&self) -> Request {
        let (request, responder) = self.take();
        responder.reply(Ok(Vec::new()));
        request
    }
}

fn ask(app: &App, payload: impl AsRef<[u8]>, timeout: Duration) -> Receiver<Outcome> {
    let (sender, outcome) = bounded(1);
    app.try_request_then(&id("n1"), payload, timeout, move |it| drop(sender.send(it)))
        .unwrap();
    outcome
}

fn stats(cluster: &Cluster<App>) -> AppStats {
    cluster.node("n1").stats().apps["work"].clone()
}

fn inbox(cluster: &Cluster<App>) -> InboxStats {
    stats(cluster).inbox.unwrap()
}

#[test]
fn an_overloaded_service_refuses_some_requests_unseen_and_goes_on_answering() {
    let cluster = cluster(2);
    let (ran, seen) = unbounded();
    let handler = move |request: &Request| {
        ran.send(request.payload.clone()).unwrap();
        for_a_while(SECOND / 10);
        Ok(Vec::new())
    };
    cluster.program("n1").on_request(2, handler).unwrap();

    let (ended, outcomes) = unbounded();
    let mut refused = Vec::new();
    let mut replies_since = 0;
    let deadline = Instant::now() + TIMEOUT;
    for number in 0_u32.. {
        let ended = ended.clone();
        let payload = number.to_be_bytes();
        let report = move |outcome| drop(ended.send((payload, outcome)));
        cluster
            .program("n2")
            .try_request_then(&id("n1"), payload, SECOND, report)
            .unwrap();
        for_a_while(SECOND / 100);

        for (payload, outcome) in outcomes.try_iter() {
            match outcome {
                Ok(_) if !refused.is_empty() => replies_since += 1,
                Err(RequestError::Overloaded(_)) => refused.push(payload.to_vec()),
                Ok(_) | Err(_) => {}
            }
        }
        if replies_since >= 30 {
            break;
        }
        assert!(Instant::now() < deadline, "the service has collapsed");
    }

    assert!(seen.try_iter().all(|payload| !refused.contains(&payload)));
    let stats = stats(&cluster);
    assert!(stats.inbox.unwrap().is_overloaded);
    assert!(stats.requests_refused() >= refused.len() as u64);
    assert!(stats.handler_times.sum() >= 3 * SECOND);
    assert!(stats.queue_times.sum() >= 3 * SECOND);
}

/// Lets a handler begin eight requests of `n2` after more than half of their timeout, and passes
/// each to `end`. Returns the outcomes of two more requests: one that has waited as long, and a new
/// one.
fn after_eight_misses(end: impl Fn(ReplyFuture, &Request, Responder)) -> [Outcome; 2] {
    const PATIENCE: Duration = Duration::from_secs(10);
    let cluster = cluster(2);
    let desk = Desk::one_at_a_time(cluster.program("n1"));
    let caller = cluster.program("n2");
    ask(caller, "blocks", TIMEOUT);
    let blocker = desk.take();

    let missed: Vec<_> = (0..8)
        .map(|_| caller.try_request(&id("n1"), "", PATIENCE).unwrap())
        .collect();
    let old = ask(caller, "old", PATIENCE);
    // The server only estimates the time before a request's arrival, so more than half must pass in
    // its own queue.
    eventually("all wait", || inbox(&cluster).requests == 9);
    for_a_while(PATIENCE * 11 / 20);
    drop(blocker);

    let mut new = None;
    for (number, future) in missed.into_iter().enumerate() {
        let (request, responder) = desk.take();
        if number == 7 {
            new = Some(ask(caller, "new", PATIENCE));
            eventually("both wait", || inbox(&cluster).requests == 2);
        }
        end(future, &request, responder);
    }

    while desk.answer().payload != b"new" {}
    [old, new.unwrap()].map(|it| it.recv().unwrap())
}

#[test]
fn errors_after_a_long_wait_make_old_requests_give_way() {
    let outcomes = after_eight_misses(|_, _, responder| responder.reply(Err("no time".into())));

    assert_eq!(
        outcomes,
        [Err(RequestError::Overloaded(id("n1"))), Ok(Vec::new())]
    );
}

#[test]
fn callers_that_give_up_early_make_old_requests_give_way() {
    let outcomes = after_eight_misses(|future, request, responder| {
        drop(future.withdraw_on_drop());
        eventually("the withdrawal has arrived", || request.is_given_up());
        responder.reply(Ok(Vec::new()));
    });

    assert_eq!(
        outcomes,
        [Err(RequestError::Overloaded(id("n1"))), Ok(Vec::new())]
    );
}

#[test]
fn every_kind_of_handler_can_refuse_and_the_caller_fails_over() {
    let cluster = cluster(4);
    let [threads, inline, later, willing] = ["n1", "n2", "n3", "n4"].map(|it| cluster.program(it));
    threads.on_request(1, Request::refuse).unwrap();
    inline.on_inline_request(Request::refuse).unwrap();
    later.on_request_later(1, |_, it| it.refuse()).unwrap();
    willing.on_request(1, |_| Ok(Vec::new())).unwrap();

    for name in ["n1", "n2", "n3"] {
        for caller in [willing, cluster.program(name)] {
            let outcome = caller.request(&id(name), "", TIMEOUT);
            assert_eq!(outcome, Err(RequestError::Overloaded(id(name))));
        }
        let stats = &cluster.node(name).stats().apps["work"];
        assert_eq!(stats.requests_refused(), 2);
    }

    let all = ["n1", "n2", "n3", "n4"].map(id);
    assert_eq!(willing.request_any(&all, "", TIMEOUT).unwrap().0, id("n4"));
}

#[test]
fn a_client_among_the_candidates_does_not_hide_an_overload() {
    let cluster = cluster(2);
    let server = cluster.program("n1");
    let client = cluster.program("n2");

    let error = client
        .request_any(&[id("n1"), id("n2")], "", TIMEOUT)
        .unwrap_err();
    assert!(matches!(error, RequestError::NoHandler { .. }), "{error}");

    server.on_request(1, Request::refuse).unwrap();
    let error = client.request(&id("n1"), "", TIMEOUT).unwrap_err();
    assert_eq!(
        error.to_string(),
        "n1 is overloaded or its handler refused, so it did not run the request"
    );
    let overloaded = Err(RequestError::Overloaded(id("n1")));
    for order in [["n1", "n2"], ["n2", "n1"]] {
        let order = order.map(id);
        assert_eq!(client.request_any(&order, "", TIMEOUT), overloaded);
        assert_eq!(
            client.request_any_idempotent(&order, "", TIMEOUT),
            overloaded
        );
    }
}

#[test]
fn a_handler_that_passes_on_a_refusal_has_run() {
    let cluster = cluster(2);
    let back = cluster.program("n2");
    back.on_request(1, Request::refuse).unwrap();
    let client = cluster.program("n1").clone();
    let forward = move |_: &Request| {
        client
            .request(&id("n2"), "", TIMEOUT)
            .map_err(|it| it.to_string())
    };
    cluster.program("n1").on_request(1, forward).unwrap();

    let error = back.request(&id("n1"), "", TIMEOUT).unwrap_err();

    assert!(matches!(error, RequestError::Remote { .. }), "{error}");
}

#[test]
fn an_idempotent_request_that_may_have_run_says_so_whoever_is_asked_last() {
    let cluster = cluster(2);
    let fail = |_: &Request| Err("half done".to_owned());
    cluster.program("n1").on_request(1, fail).unwrap();

    for order in [["n1", "n2"], ["n2", "n1"]] {
        let error = cluster
            .program("n2")
            .request_any_idempotent(&order.map(id), "", TIMEOUT)
            .unwrap_err();
        assert!(error.may_have_run(), "{error}");
    }
}

#[test]
fn a_batch_keeps_its_order_and_its_deadlines_wherever_it_waits() {
    let cluster = cluster(2);
    let desk = Desk::one_at_a_time(cluster.program("n1"));

    // This fills the inbox, the stream and the send queue.
    let earliest = Instant::now() + TIMEOUT;
    for number in 0..200 {
        ask(cluster.program("n2"), [number; 16_000], TIMEOUT);
    }
    let latest = Instant::now() + TIMEOUT;
    for_a_while(3 * SECOND);

    for number in 0..200 {
        let request = desk.answer();
        assert_eq!(request.payload[0], number);
        assert!((earliest - SECOND..latest + SECOND).contains(&request.deadline()));
    }
    assert!(!inbox(&cluster).is_overloaded);
}

#[test]
fn a_quiet_caller_passes_a_batch_that_fills_the_inbox() {
    let cluster = cluster(3);
    let desk = Desk::one_at_a_time(cluster.program("n1"));
    for _ in 0..30 {
        ask(cluster.program("n2"), vec![0; 60_000], TIMEOUT);
    }
    let running = desk.take();
    eventually("the inbox is full", || {
        inbox(&cluster).request_bytes >= 1 << 20
    });

    let waiting = inbox(&cluster).requests;
    ask(cluster.program("n3"), vec![0; 60_000], TIMEOUT);
    eventually("it has got in", || inbox(&cluster).requests > waiting);
    drop(running);

    assert_eq!(
        [desk.answer().from, desk.answer().from],
        [id("n2"), id("n3")]
    );
}

#[test]
fn a_batch_takes_no_places_from_another_application() {
    let cluster = cluster(2);
    let _desk = Desk::one_at_a_time(cluster.program("n1"));
    let [server, client] = ["n1", "n2"].map(|name| cluster.node(name).register("login").unwrap());
    server.on_request(1, |_| Ok(Vec::new())).unwrap();

    for _ in 0..1_100 {
        ask(cluster.program("n2"), "", TIMEOUT);
    }

    assert_eq!(client.request(&id("n1"), "", TIMEOUT), Ok(Vec::new()));
    let own = cluster.program("n2").request(&id("n1"), "", TIMEOUT);
    assert_eq!(own, Err(RequestError::Busy(id("n1"))));
}

#[test]
fn large_requests_run_together_and_keep_no_other_caller_out() {
    let cluster = cluster(3);
    let desk = Desk::open(cluster.program("n1"));
    let mut running = Vec::new();
    for _ in 0..8 {
        ask(cluster.program("n2"), vec![0; 2 << 20], TIMEOUT);
        running.push(desk.take());
    }

    // Now the budget for running requests is used up.
    ask(cluster.program("n2"), "", TIMEOUT);
    eventually("it waits", || inbox(&cluster).requests == 1);
    ask(cluster.program("n3"), vec![0; 150_000], TIMEOUT);
    assert_eq!(desk.answer().from, id("n3"));

    drop(running);
    assert_eq!(desk.answer().from, id("n2"));
}

#[test]
fn a_caller_that_reads_no_replies_holds_no_thread_and_loses_no_reply() {
    let cluster = cluster(3);
    let (gate, opened) = bounded::<()>(0);
    let handler = move |_: &Request| {
        let _ = opened.recv();
        Ok(vec![0; 60_000])
    };
    cluster.program("n1").on_request(1, handler).unwrap();
    let outcomes: Vec<_> = (0..400)
        .map(|_| ask(cluster.program("n2"), "", TIMEOUT))
        .collect();
    eventually("all have arrived", || inbox(&cluster).requests == 399);

    cluster.cut("n1", "n2");
    drop(gate);
    for _ in 0..60 {
        cluster
            .program("n3")
            .request(&id("n1"), "", TIMEOUT)
            .unwrap();
    }
    assert!(inbox(&cluster).requests > 360);

    cluster.heal();
    for outcome in outcomes {
        assert_eq!(outcome.recv().unwrap().map(|reply| reply.len()), Ok(60_000));
    }
}

#[test]
fn a_limit_for_the_time_in_the_queue_refuses_while_all_handlers_hang() {
    let cluster = cluster(2);
    let server = cluster.program("n1");
    let (gate, opened) = bounded::<()>(0);
    server
        .on_request(1, move |_| {
            let _ = opened.recv();
            Ok(Vec::new())
        })
        .unwrap();
    let first = ask(server, "", TIMEOUT);
    eventually("it runs", || inbox(&cluster).running_requests == 1);

    server.limit_queue_time(SECOND / 20).unwrap();
    for caller in ["n1", "n2"] {
        let began = Instant::now();
        let error = cluster
            .program(caller)
            .request(&id("n1"), "", TIMEOUT)
            .unwrap_err();
        assert_eq!(error, RequestError::Overloaded(id("n1")));
        assert!(!error.may_have_run() && began.elapsed() >= SECOND / 25);
    }

    drop(gate);
    assert_eq!(first.recv().unwrap(), Ok(Vec::new()));
    assert!(
        cluster
            .node("n1")
            .shutdown(TIMEOUT)
            .threads_stuck
            .is_empty()
    );
}

#[test]
fn a_request_that_fails_over_keeps_its_whole_timeout() {
    let cluster = cluster(2);
    let _desk = Desk::open(cluster.program("n1"));

    let outcome = cluster
        .program("n2")
        .request_any(&[id("n2"), id("n1")], "", SECOND);

    assert_eq!(
        outcome,
        Err(RequestError::Timeout {
            peer: id("n1"),
            timeout: SECOND
        })
    );
}

#[test]
fn requests_that_a_leaving_node_never_begins_have_certainly_not_run() {
    let cluster = cluster(2);
    let desk = Desk::one_at_a_time(cluster.program("n1"));
    let mut outcomes: Vec<_> = (0..20)
        .map(|_| ask(cluster.program("n2"), "", TIMEOUT))
        .collect();
    let running = desk.take();
    // The node's own caller gets the same error as a peer.
    outcomes.push(ask(cluster.program("n1"), "", TIMEOUT));

    cluster.node("n1").leave(3 * SECOND).unwrap();

    assert!(outcomes[0].recv().unwrap().unwrap_err().may_have_run());
    for outcome in &outcomes[1..] {
        assert_eq!(
            outcome.recv().unwrap(),
            Err(RequestError::NotConnected(id("n1")))
        );
    }

    drop(running);
    ask(cluster.program("n1"), "own", TIMEOUT);
    assert_eq!(desk.answer().payload, b"own");
}

#[test]
fn a_dropped_future_withdraws_its_request_only_if_it_was_asked_to() {
    let cluster = cluster(2);
    let desk = Desk::one_at_a_time(cluster.program("n1"));
    for caller in ["n1", "n2"] {
        let app = cluster.program(caller);
        let begin = |payload| app.try_request(&id("n1"), payload, TIMEOUT).unwrap();
        let first = begin("first").withdraw_on_drop();
        let (request, responder) = desk.take();

        // The last of these still wait at a remote caller.
        let futures: Vec<_> = (0..1_100)
            .map(|_| begin("withdrawn").withdraw_on_drop())
            .collect();
        futures.into_iter().rev().for_each(drop);
        drop(begin("kept"));
        drop(first);
        eventually("the withdrawals have arrived", || request.is_given_up());

        drop(responder);
        assert_eq!(desk.answer().payload, b"kept");
    }
}

#[test]
fn replicas_are_ordered_by_load_and_a_frozen_one_stays_behind_until_it_is_heard() {
    let cluster = cluster(3);
    let desk = Desk::open(cluster.program("n1"));
    let caller = cluster.program("n3");
    let order = || caller.by_load(&caller.members());
    assert_eq!(order()[2], id("n3"), "it has no handler");

    let open = ask(caller, "", TIMEOUT);
    eventually("the idle one is first", || order()[0] == id("n2"));
    desk.answer();
    open.recv().unwrap().unwrap();

    // n2 has no handler either, but the caller learns that only by asking.
    cluster.pause("n1");
    caller.request(&id("n1"), "", SECOND).unwrap_err();
    for_a_while(SECOND / 2);
    caller.request(&id("n2"), "", TIMEOUT).unwrap_err();
    assert_eq!(order()[0], id("n2"));

    cluster.resume("n1");
    eventually("n1 is first again", || {
        caller.request(&id("n2"), "", TIMEOUT).unwrap_err();
        order()[0] == id("n1")
    });
}

#[test]
#[cfg(feature = "http")]
fn every_failed_call_is_counted_once() {
    let cluster = Cluster::run(1, |_, builder| {
        let app = builder.register("work")?;
        Ok((builder.http("127.0.0.1:0".parse()?).start()?, app))
    });
    let app = cluster.program("n1");

    for to in [id("gone"), id("n1")] {
        app.request(&to, "", TIMEOUT).unwrap_err();
        app.request_async(&to, "", TIMEOUT).unwrap_err();
        app.request_then(&to, "", TIMEOUT, drop).unwrap_err();
        app.try_request(&to, "", TIMEOUT).unwrap_err();
    }
    app.request_any(&[], "", TIMEOUT).unwrap_err();

    let stats = stats(&cluster);
    let counts: Vec<_> = stats
        .requests
        .iter()
        .map(|(end, it)| (end.as_str(), it.count()))
        .collect();
    assert_eq!(counts, [("error", 4), ("disconnected", 5)]);
    assert_eq!(stats.in_flight, 0);
}
