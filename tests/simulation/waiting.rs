//! Tests how the threads of whole nodes wait for each other, on the simulated kernel.

#![expect(
    clippy::unwrap_used,
    reason = "a test that cannot set its scene has failed"
)]

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use kit::worlds::transport::{
    kernel::{self, network, now, threads},
    nodes::{self, LONG},
};
use nodosum::{
    App, NodeId, SendErrorKind,
    crossbeam_channel::{bounded, never, select},
    unversioned::transport::Config,
};

const TIME_SLICE: Duration = Duration::from_millis(3);

/// Calls `test` with an application on host 1, the same one on host 0, and the name of the latter's
/// node.
fn with_pair(test: fn(&App, &App, &NodeId)) {
    kernel::run(1, || {
        let nodes = nodes::pair([0, 1], Config::default);
        let [there, here] = nodes.each_ref().map(|node| node.register("test").unwrap());
        test(&here, &there, nodes[0].id());
    });
}

/// Checks that threads which repeat `round` take hardly longer if each yield gives a time slice
/// away.
fn assert_no_slower_on_busy_cpus(callers: usize, round: impl Fn() + Sync) {
    let idle = time_rounds(callers, &round);
    threads::occupy_cpus(TIME_SLICE);
    let busy = time_rounds(callers, &round);
    assert!(
        busy < 2 * idle,
        "{busy:?} on busy CPUs, {idle:?} on idle ones"
    );
}

fn time_rounds(callers: usize, round: &(impl Fn() + Sync)) -> Duration {
    let began_at = now();
    thread::scope(|scope| {
        for _ in 0..callers {
            scope.spawn(|| (0..300).for_each(|_| round()));
        }
    });
    now() - began_at
}

#[test]
fn callers_and_handler_threads_lose_few_time_slices_to_a_computation() {
    kit::alone(|| {
        with_pair(|here, there, to| {
            there.on_request(4, |_| Ok(Vec::new())).unwrap();
            assert_no_slower_on_busy_cpus(4, || {
                here.request(to, "question", LONG).unwrap();
            });
        });
    });
}

#[test]
fn bursts_and_their_handler_lose_few_time_slices_to_a_computation() {
    const BURST: usize = 3;
    kit::alone(|| {
        with_pair(|here, there, to| {
            let echo = there.clone();
            there
                .on_message(1, move |it| echo.send(&it.from, "echo", LONG).unwrap())
                .unwrap();

            assert_no_slower_on_busy_cpus(1, || {
                for _ in 0..BURST {
                    here.send(to, "call", LONG).unwrap();
                }
                for _ in 0..BURST {
                    // With one channel, this thread would yield itself.
                    select! {
                        recv(here.messages()) -> echo => drop(echo.unwrap()),
                        recv(never::<()>()) -> _ => unreachable!(),
                        default(LONG) => panic!("an echo is missing"),
                    }
                }
            });
        });
    });
}

/// The handler blocks the worker, so only the waiting thread can read the confirmations.
#[test]
fn a_wait_for_a_receipt_reads_its_confirmation_itself_but_runs_no_inline_handler() {
    const MESSAGES: usize = 3;
    kit::alone(|| {
        with_pair(|here, there, to| {
            let echo = there.clone();
            there
                .on_inline_message(move |it| echo.send(&it.from, "echo", LONG).unwrap())
                .unwrap();

            let lock = Arc::new(Mutex::new(()));
            let shared = Arc::clone(&lock);
            let waiter = thread::current().id();
            let (report, handled) = bounded(MESSAGES);
            here.on_inline_message(move |_| {
                assert_ne!(thread::current().id(), waiter);
                drop(shared.lock());
                report.send(()).unwrap();
            })
            .unwrap();

            let guard = lock.lock();
            for _ in 0..MESSAGES {
                let receipt = here.send_async(to, "call", LONG).unwrap();
                receipt.wait(Duration::from_secs(1)).unwrap();
            }
            drop(guard);

            for _ in 0..MESSAGES {
                handled.recv_timeout(LONG).unwrap();
            }
        });
    });
}

#[test]
fn a_wait_for_a_receipt_ends_at_its_timeout_and_later_reports_an_arrival_and_a_refusal() {
    kit::alone(|| {
        with_pair(|here, there, to| {
            network::change_both(0, 1, |link| link.is_down = true);
            let receipt = here.send_async(to, "late", LONG).unwrap();
            for timeout in [0, 5, 30, 100].map(Duration::from_millis) {
                let deadline = now() + timeout;
                assert!(matches!(
                    receipt.wait(timeout),
                    Err(SendErrorKind::Timeout(_))
                ));
                assert!(now().abs_diff(deadline) < Duration::from_millis(1));
            }

            network::change_both(0, 1, |link| link.is_down = false);
            receipt.wait(LONG).unwrap();
            assert_eq!(there.messages().try_recv().unwrap().payload, b"late");

            there.close();
            let receipt = here.send_async(to, "unwanted", LONG).unwrap();
            assert!(matches!(
                receipt.wait(LONG),
                Err(SendErrorKind::NoApplication { .. })
            ));
        });
    });
}
