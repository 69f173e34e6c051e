//! Tests which of a caller's requests can overtake a large one.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use kit::worlds::transport::{
    kernel::{self, network, now},
    nodes::LONG,
};
use nodosum::{PendingReply, RequestError, Responder, unversioned::transport::Config};
use parking_lot::Mutex;

use super::{
    SECOND, has_replaced_connection,
    large_requests::{MIB, Service},
};

/// Memory is never short in these tests.
const BUDGET_BYTES: usize = 256 * MIB;

const WORKERS: usize = 4;
const LATE_WORKER: usize = 3;

/// More than a worker's share of the running requests.
const PART_BYTES: usize = 6 * MIB;

/// A coordinator that answers a part when all workers have sent it.
struct Barrier {
    service: Service,
    /// The first parts of all workers but the late one. They use up the budget for running requests.
    early: Vec<PendingReply>,
}

impl Barrier {
    fn start(config: &Config) -> Self {
        let service = Service::without_handler(WORKERS as u8, BUDGET_BYTES, config);
        let arrivals: Arc<Mutex<BTreeMap<u8, Vec<Responder>>>> = Arc::default();
        service
            .server
            .on_request_later(1, move |request, responder| {
                let mut arrivals = arrivals.lock();
                let of_part = arrivals.entry(request.payload[0]).or_default();
                of_part.push(responder);
                if of_part.len() == WORKERS {
                    of_part.drain(..).for_each(|it| it.reply(Ok(Vec::new())));
                }
            })
            .unwrap();

        let early = (0..LATE_WORKER)
            .map(|worker| service.upload(worker, 0, PART_BYTES))
            .collect();
        thread::sleep(SECOND);
        Self { service, early }
    }

    fn send_late(&self, part: u8, bytes: usize) -> PendingReply {
        self.service.callers[LATE_WORKER]
            .request_async(self.service.id(), vec![part; bytes], 30 * SECOND)
            .unwrap()
    }
}

#[test]
fn a_smaller_part_does_not_take_the_place_of_an_earlier_one_at_a_barrier() {
    kit::alone(|| {
        kernel::run(1, || {
            // Beside the larger of these, the second part gets no stream of its own.
            for first_bytes in [9 * MIB, 12 * MIB] {
                let barrier = Barrier::start(&Config::default());
                let began_at = now();
                let first = barrier.send_late(0, first_bytes);
                let second = barrier.send_late(1, PART_BYTES);
                first.wait().unwrap();

                let others: Vec<_> = (0..LATE_WORKER)
                    .map(|worker| barrier.service.upload(worker, 1, 1))
                    .collect();
                second.wait().unwrap();
                let took = now() - began_at;
                assert!(took < SECOND / 2, "a part waited for a ping: {took:?}");
                for part in barrier.early.into_iter().chain(others) {
                    part.wait().unwrap();
                }
            }
        });
    });
}

/// The documentation of `on_request_later` names this limit.
#[test]
fn a_part_that_overtakes_on_a_new_connection_holds_up_a_barrier_until_it_is_given_up() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1 + LATE_WORKER as u8, |link| link.mbit = 20);
            // These keys wear out during a part.
            let barrier = Barrier::start(&Config {
                max_packets: 32_768,
                ..Config::default()
            });
            let first = barrier.send_late(0, 16 * MIB);
            while !has_replaced_connection(&barrier.service.nodes[1 + LATE_WORKER]) {
                assert!(!first.is_ready(), "the connection was not replaced");
                thread::sleep(SECOND / 100);
            }
            let second = barrier.send_late(1, 4 * MIB + 1);

            assert!(matches!(first.wait(), Err(RequestError::Timeout { .. })));
            assert!(matches!(second.wait(), Err(RequestError::Timeout { .. })));
        });
    });
}

/// Returns a service whose only caller has 1 MB/s, and whose handler may reply later.
fn deferring_service() -> Service {
    network::change_both(0, 1, |link| link.mbit = 8);
    let service = Service::without_handler(1, BUDGET_BYTES, &Config::default());
    service
        .server
        .on_request_later(1, |_, responder| responder.reply(Ok(Vec::new())))
        .unwrap();
    service
}

#[test]
fn a_large_request_passes_an_upload_if_the_handler_cannot_reply_later() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 8);
            let service = Service::start(1, BUDGET_BYTES, Duration::ZERO);
            let upload = service.upload(0, 0, 8 * MIB);
            service.upload(0, 1, 100_000).wait().unwrap();
            assert!(!upload.is_ready());
        });
    });
}

#[test]
fn a_small_request_passes_an_upload_and_a_large_one_that_waits_for_it() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = deferring_service();
            let upload = service.upload(0, 0, 8 * MIB);
            let waiting = service.upload(0, 1, 100_000);
            thread::sleep(3 * SECOND);

            service.upload(0, 2, 100).wait().unwrap();
            assert!(!upload.is_ready() && !waiting.is_ready());
            waiting.wait().unwrap();
        });
    });
}

#[test]
fn a_request_stops_waiting_for_an_older_one_that_is_given_up() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = deferring_service();
            let upload = service.upload(0, 0, 16 * MIB);
            let waiting = service.upload(0, 1, 100_000);
            thread::sleep(3 * SECOND);
            assert!(!waiting.is_ready());

            drop(upload);
            let began_at = now();
            waiting.wait().unwrap();
            assert!(now() - began_at < 3 * SECOND, "{:?}", now() - began_at);
        });
    });
}

#[test]
fn a_stop_refuses_a_request_that_waits_for_an_older_one_before_that_has_arrived() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = deferring_service();
            let upload = service.upload(0, 0, 8 * MIB);
            let waiting = service.upload(0, 1, 100_000);
            thread::sleep(3 * SECOND);

            thread::scope(|scope| {
                scope.spawn(|| service.nodes[0].shutdown(LONG));
                let refusal = RequestError::NotConnected(service.id().clone());
                assert_eq!(waiting.wait(), Err(refusal));
                assert!(!upload.is_ready());
            });
        });
    });
}
