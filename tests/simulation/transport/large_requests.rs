//! Tests that large requests keep to the budget without a refusal, and never wait for one that
//! waits for the program.

use std::{sync::Arc, thread, time::Duration};

use kit::worlds::transport::{
    kernel::{
        self,
        network::{self, Host},
        now,
    },
    nodes::{self, LONG},
};
use nodosum::{
    App, Node, NodeId, PendingReply, Ready, RequestError,
    unversioned::transport::{Budgets, Config},
};
use parking_lot::Mutex;

use super::SECOND;

pub(super) const MIB: usize = 1 << 20;

pub(super) struct Service {
    /// The server comes first.
    pub(super) nodes: Vec<Node>,
    budgets: Budgets,
    pub(super) server: App,
    pub(super) callers: Vec<App>,
    /// The first byte of each request that has run.
    pub(super) handled: Arc<Mutex<Vec<u8>>>,
}

impl Service {
    /// Starts a server with this budget for receiving, and one handler thread that takes `work` for
    /// each request.
    pub(super) fn start(callers: Host, budget_bytes: usize, work: Duration) -> Self {
        let service = Self::without_handler(callers, budget_bytes, &Config::default());
        let handled = Arc::clone(&service.handled);
        service
            .server
            .on_request(1, move |request| {
                let number = request.payload[0];
                assert!(request.payload == vec![number; request.payload.len()]);
                handled.lock().push(number);
                thread::sleep(work);
                Ok(Vec::new())
            })
            .unwrap();
        service
    }

    pub(super) fn without_handler(callers: Host, budget_bytes: usize, config: &Config) -> Self {
        let ca = nodes::new_ca();
        let budgets = Budgets::new(Some(4 * budget_bytes));
        let mut nodes = Vec::new();
        let mut apps = Vec::new();
        for host in 0..=callers {
            let mut config = Config {
                budgets: Budgets::new(None),
                ..config.clone()
            };
            if host == 0 {
                config.budgets = budgets.clone();
            }
            let builder = nodes::builder(&ca, host, 0, config);
            apps.push(builder.register("store").unwrap());
            nodes.push(builder.start().unwrap());
        }
        for node in &nodes {
            node.wait_ready(Ready::Peers(callers.into()), LONG).unwrap();
        }

        Self {
            nodes,
            budgets,
            server: apps.remove(0),
            callers: apps,
            handled: Arc::default(),
        }
    }

    pub(super) fn id(&self) -> &NodeId {
        self.nodes[0].id()
    }

    /// Starts a request that consists of the byte `number`.
    pub(super) fn upload(&self, caller: usize, number: u8, bytes: usize) -> PendingReply {
        self.callers[caller]
            .request_async(self.id(), vec![number; bytes], LONG)
            .unwrap()
    }

    /// Waits until all of `uploads` have an outcome. Returns the most bytes that have waited
    /// outside of the inbox.
    fn peak_bytes_during(&self, uploads: &[PendingReply]) -> usize {
        let deadline = now() + LONG;
        let mut peak = 0;
        while !uploads.iter().all(PendingReply::is_ready) {
            assert!(now() < deadline, "an upload never ends");
            peak = peak.max(self.budgets.unread.used());
            thread::sleep(SECOND / 1_000);
        }
        peak
    }

    /// Starts a server with a budget of 4 MiB and one turn. Its first three callers upload at
    /// 1 MB/s, and the fourth is near. Returns when the first caller has the turn for about seven
    /// more seconds, and the other two wait for it.
    fn with_slow_uploads(work: Duration) -> (Self, [PendingReply; 3]) {
        for slow in 1..=3 {
            network::change_both(0, slow, |link| link.mbit = 8);
        }
        let service = Self::start(4, 4 * MIB, work);
        let first = service.upload(0, 0, 12 * MIB);
        thread::sleep(3 * SECOND);
        let others = [1, 2].map(|slow| service.upload(slow, slow as u8, 4 * MIB));
        thread::sleep(3 * SECOND);

        let [second, third] = others;
        (service, [first, second, third])
    }
}

#[test]
fn slow_uploads_do_not_hold_up_a_near_request() {
    kit::alone(|| {
        kernel::run(1, || {
            for slow in [1, 2] {
                network::change_both(0, slow, |link| link.mbit = 8);
            }
            let service = Service::start(3, 16 * MIB, Duration::ZERO);
            let uploads = [0, 1].map(|slow| {
                service.callers[slow]
                    .request_async(service.id(), vec![0; 6 * MIB], LONG)
                    .unwrap()
            });

            while !uploads.iter().all(|it| it.is_ready()) {
                service.callers[2]
                    .request(service.id(), vec![1; MIB], SECOND / 2)
                    .unwrap();
                thread::sleep(SECOND);
            }
            for upload in uploads {
                upload.wait().unwrap();
            }
        });
    });
}

#[test]
fn a_batch_beyond_the_budget_is_read_in_its_order_and_without_pauses() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = Service::start(1, 4 * MIB, Duration::ZERO);
            let began_at = now();
            // The first ones get streams of their own, and the others share one.
            let batch: Vec<_> = (0..10)
                .map(|number| {
                    service.callers[0]
                        .request_async(service.id(), vec![number; 3 * MIB], LONG)
                        .unwrap()
                })
                .collect();
            for request in batch {
                request.wait().unwrap();
            }

            assert_eq!(*service.handled.lock(), Vec::from_iter(0..10));
            let took = now() - began_at;
            assert!(took < SECOND / 2, "a request waited for a ping: {took:?}");
        });
    });
}

#[test]
fn requests_wait_at_their_callers_while_the_inbox_has_no_room_for_them() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = Service::start(2, 16 * MIB, 2 * SECOND);
            let mut batches = Vec::new();
            for caller in &service.callers {
                for _ in 0..3 {
                    let request = caller.request_async(service.id(), vec![0; 5 * MIB], LONG);
                    batches.push(request.unwrap());
                }
            }

            // One runs, one of each caller waits in the inbox, and three are left.
            thread::sleep(SECOND);
            let held = service.budgets.unread.used();
            assert!(held < 10 * MIB, "{held} bytes wait outside of the inbox");
            for request in batches {
                request.wait().unwrap();
            }
        });
    });
}

/// Lets six callers hand in four and a half budgets at once.
fn hand_in_together(service: &Service) {
    // The second request of each caller has no stream of its own.
    let uploads: Vec<_> = (0..12)
        .map(|number| service.upload(usize::from(number / 2), number, 9 * MIB))
        .collect();

    let peak = service.peak_bytes_during(&uploads);
    for upload in uploads {
        upload.wait().unwrap();
    }
    assert!(peak < 2 * 24 * MIB, "{peak} bytes have waited");
    let stats = service.nodes[0].stats();
    let inbox = stats.apps[service.server.name()].inbox.unwrap();
    assert!(!inbox.is_overloaded);
}

#[test]
fn an_idle_handler_gets_all_requests_that_exceed_the_budget_together() {
    kit::alone(|| {
        kernel::run(1, || {
            hand_in_together(&Service::start(6, 24 * MIB, Duration::ZERO));
        });
    });
}

#[test]
fn an_inline_handler_gets_them_all_too_and_on_long_and_lossy_paths() {
    kit::alone(|| {
        kernel::run(1, || {
            for caller in 1..=6 {
                network::change_both(0, caller, |link| {
                    link.delay = Duration::from_millis(40);
                    link.mbit = 100;
                    link.loss_permille = 10;
                });
            }
            let service = Service::without_handler(6, 24 * MIB, &Config::default());
            service
                .server
                .on_inline_request(|_| Ok(Vec::new()))
                .unwrap();
            hand_in_together(&service);
        });
    });
}

#[test]
fn no_request_waits_for_a_turn_while_all_fit_the_budget() {
    kit::alone(|| {
        kernel::run(1, || {
            for slow in 1..=3 {
                network::change_both(0, slow, |link| link.mbit = 8);
            }
            let service = Service::start(4, 16 * MIB, Duration::ZERO);
            let large = service.upload(0, 0, 8 * MIB);
            thread::sleep(5 * SECOND);
            let medium = [1, 2].map(|slow| service.upload(slow, 1, 2 * MIB));
            thread::sleep(SECOND);

            // The large upload and this request both exceed their share of 4 MiB.
            service.callers[3]
                .request(service.id(), vec![2; 5 * MIB], SECOND / 2)
                .unwrap();
            for upload in medium.into_iter().chain([large]) {
                upload.wait().unwrap();
            }
        });
    });
}

#[test]
fn the_batches_of_far_callers_arrive_side_by_side_although_their_first_windows_exceed_the_budget() {
    kit::alone(|| {
        kernel::run(1, || {
            let [alone, together] = [1, 6].map(|callers| {
                for far in 1..=callers {
                    network::change_both(0, far, |link| link.delay = Duration::from_millis(50));
                }
                let service = Service::start(callers, 16 * MIB, Duration::ZERO);
                let began_at = now();
                let batches: Vec<_> = (0..8 * usize::from(callers))
                    .map(|number| service.upload(number / 8, 0, 2_000_000))
                    .collect();
                for request in batches {
                    request.wait().unwrap();
                }
                now() - began_at
            });

            assert!(together < 3 * alone, "{together:?}, {alone:?}");
        });
    });
}

#[test]
fn beyond_the_budget_only_a_request_above_its_share_waits_for_slow_uploads() {
    kit::alone(|| {
        kernel::run(1, || {
            let (service, uploads) = Service::with_slow_uploads(Duration::ZERO);
            service.upload(3, 3, 900_000).wait().unwrap();
            service.upload(3, 4, 3 * MIB).wait().unwrap();
            for upload in uploads {
                upload.wait().unwrap();
            }

            assert_eq!(service.handled.lock()[..2], [3, 0]);
        });
    });
}

#[test]
fn a_request_with_a_turn_enters_an_inbox_that_has_filled_meanwhile() {
    kit::alone(|| {
        kernel::run(1, || {
            let (service, _uploads) = Service::with_slow_uploads(LONG);
            // With the one that runs, these are more than the inbox takes of one caller.
            let _small: Vec<_> = (0..20).map(|_| service.upload(0, 9, 60_000)).collect();
            thread::sleep(12 * SECOND);

            let stats = service.nodes[0].stats();
            let inbox = stats.apps[service.server.name()].inbox.unwrap();
            assert!(inbox.request_bytes > 13 * MIB, "{inbox:?}");
        });
    });
}

#[test]
fn a_caller_that_falls_silent_loses_its_turn() {
    kit::alone(|| {
        kernel::run(1, || {
            let (service, [_silent, second, third]) = Service::with_slow_uploads(Duration::ZERO);
            network::change_both(0, 1, |link| link.is_down = true);

            second.wait().unwrap();
            third.wait().unwrap();
            assert_eq!(service.nodes[0].peers().len(), 4, "it is not given up yet");
        });
    });
}

#[test]
fn a_stop_refuses_the_requests_that_have_a_turn_or_wait_for_one_before_their_end() {
    kit::alone(|| {
        kernel::run(1, || {
            let (service, uploads) = Service::with_slow_uploads(Duration::ZERO);
            let began_at = now();
            thread::scope(|scope| {
                scope.spawn(|| service.nodes[0].shutdown(LONG));
                for upload in uploads {
                    let refusal = RequestError::NotConnected(service.id().clone());
                    assert_eq!(upload.wait(), Err(refusal));
                }
                assert!(now() - began_at < 3 * SECOND, "{:?}", now() - began_at);
            });
        });
    });
}

#[test]
fn expired_requests_that_their_callers_still_send_are_not_kept() {
    kit::alone(|| {
        kernel::run(1, || {
            for slow in 1..=6 {
                network::change_both(0, slow, |link| link.mbit = 20);
            }
            let service = Service::start(6, 8 * MIB, Duration::ZERO);
            // Nobody waits for these, so nobody withdraws them.
            let uploads: Vec<_> = service
                .callers
                .iter()
                .map(|it| it.request_async(service.id(), vec![0; 8 * MIB], SECOND))
                .map(Result::unwrap)
                .collect();

            let peak = service.peak_bytes_during(&uploads);
            assert!(peak < 2 * 8 * MIB, "{peak} bytes have waited");
            for upload in uploads {
                assert!(!upload.wait().unwrap_err().may_have_run());
            }
        });
    });
}
