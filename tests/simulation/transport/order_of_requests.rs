//! Tests which of a caller's requests can overtake a large one.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use kit::worlds::transport::kernel::{self, network, now};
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
    /// The first parts of all workers but the late one. They use up the budget for running
    /// requests.
    _early: Vec<PendingReply>,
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
        Self {
            service,
            _early: early,
        }
    }

    fn send_late(&self, part: u8, bytes: usize) -> PendingReply {
        self.service.callers[LATE_WORKER]
            .request_async(self.service.id(), vec![part; bytes], 30 * SECOND)
            .unwrap()
    }
}

#[test]
fn large_requests_of_one_size_start_in_their_order_although_packets_are_lost() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| {
                link.delay = SECOND / 200;
                link.loss_permille = 30;
            });
            let service = Service::start(1, BUDGET_BYTES, Duration::ZERO);

            let began_at = now();
            for batch in 0..5 {
                let parts: Vec<_> = (0..8)
                    .map(|part| service.upload(0, 8 * batch + part, 300_000))
                    .collect();
                for part in parts {
                    part.wait().unwrap();
                }
            }

            assert_eq!(*service.handled.lock(), Vec::from_iter(0..40));
            let took = now() - began_at;
            assert!(took < 3 * SECOND, "a request waited for a ping: {took:?}");
        });
    });
}

/// If all large requests had to start in their order, each result would use up its worker's share,
/// and no manifest could follow.
#[test]
fn a_barrier_passes_whose_workers_send_a_result_and_then_a_manifest() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = Service::without_handler(WORKERS as u8, BUDGET_BYTES, &Config::default());
            let arrivals = Mutex::new(Vec::new());
            let collect = move |_, responder: Responder| {
                let mut arrivals = arrivals.lock();
                arrivals.push(responder);
                if arrivals.len() == 2 * WORKERS {
                    arrivals.drain(..).for_each(|it| it.reply(Ok(Vec::new())));
                }
            };
            service.server.on_request_later(1, collect).unwrap();

            let parts: Vec<_> = (0..WORKERS)
                .flat_map(|worker| [8_000_000, 100_000].map(|it| service.upload(worker, 0, it)))
                .collect();
            for part in parts {
                part.wait().unwrap();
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

#[test]
fn a_large_request_passes_its_callers_backlog_of_small_ones() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 5);
            let service = Service::start(1, BUDGET_BYTES, Duration::ZERO);

            let batch: Vec<_> = (0..30).map(|_| service.upload(0, 0, 30_000)).collect();
            service.upload(0, 1, 100_000).wait().unwrap();
            assert!(!batch[20].is_ready());
        });
    });
}

/// Only eight large requests get streams of their own. The ninth shares the stream of the small
/// ones.
#[test]
fn a_small_request_does_not_wait_for_a_whole_burst_of_large_ones() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 40);
            let service = Service::start(1, BUDGET_BYTES, Duration::ZERO);

            let burst: Vec<_> = (0..9).map(|_| service.upload(0, 0, MIB)).collect();
            service.upload(0, 1, 10).wait().unwrap();
            assert!(!burst[7].is_ready());
        });
    });
}

#[test]
fn a_large_request_passes_the_slow_upload_of_its_caller() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.mbit = 8);
            let service = Service::without_handler(1, BUDGET_BYTES, &Config::default());
            service
                .server
                .on_request_later(1, |_, responder| responder.reply(Ok(Vec::new())))
                .unwrap();

            let upload = service.upload(0, 0, 8 * MIB);
            service.upload(0, 1, 100_000).wait().unwrap();
            assert!(!upload.is_ready());
        });
    });
}
