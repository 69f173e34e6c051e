//! Tests that large requests neither wait for those of other callers, nor exceed the budget.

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
    App, Node, NodeId, Ready, RequestError,
    unversioned::transport::{Budgets, Config},
};
use parking_lot::Mutex;

use super::SECOND;

const MIB: usize = 1 << 20;

struct Service {
    /// The server comes first.
    nodes: Vec<Node>,
    budgets: Budgets,
    server: App,
    callers: Vec<App>,
    /// The first byte of each request that has run.
    handled: Arc<Mutex<Vec<u8>>>,
}

impl Service {
    /// Starts a server with this budget for receiving, and one handler thread that takes `work` for each request.
    fn start(callers: Host, budget_bytes: usize, work: Duration) -> Self {
        let ca = nodes::new_ca();
        let budgets = Budgets::new(Some(4 * budget_bytes));
        let mut nodes = Vec::new();
        let mut apps = Vec::new();
        for host in 0..=callers {
            let mut config = Config {
                budgets: Budgets::new(None),
                ..Config::default()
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

        let server = apps.remove(0);
        let handled = Arc::new(Mutex::new(Vec::new()));
        let of_handler = Arc::clone(&handled);
        server
            .on_request(1, move |request| {
                let number = request.payload[0];
                assert!(request.payload == vec![number; request.payload.len()]);
                of_handler.lock().push(number);
                thread::sleep(work);
                Ok(Vec::new())
            })
            .unwrap();

        Self {
            nodes,
            budgets,
            server,
            callers: apps,
            handled,
        }
    }

    fn id(&self) -> &NodeId {
        self.nodes[0].id()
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

#[test]
fn callers_that_exceed_the_budget_together_are_refused_unseen_and_can_try_again() {
    kit::alone(|| {
        kernel::run(1, || {
            let service = &Service::start(6, 24 * MIB, Duration::ZERO);
            let ask = |caller: &App, number| {
                (
                    number,
                    caller.request(service.id(), vec![number; 9 * MIB], LONG),
                )
            };

            // The second request of each caller has no stream of its own.
            let outcomes: Vec<_> = thread::scope(|scope| {
                let callers = service.callers.iter().flat_map(|it| [it, it]);
                let threads: Vec<_> = (0..)
                    .zip(callers)
                    .map(|(number, caller)| scope.spawn(move || ask(caller, number)))
                    .collect();
                while !threads.iter().all(|it| it.is_finished()) {
                    // The first windows come on top.
                    assert!(service.budgets.unread.used() < 2 * 24 * MIB);
                    thread::sleep(SECOND / 1_000);
                }
                threads.into_iter().map(|it| it.join().unwrap()).collect()
            });

            let mut refusals = 0;
            for (number, outcome) in outcomes {
                assert_eq!(service.handled.lock().contains(&number), outcome.is_ok());
                if let Err(error) = outcome {
                    assert_eq!(error, RequestError::Overloaded(service.id().clone()));
                    refusals += 1;
                }
            }
            assert!((1..=8).contains(&refusals), "{refusals}");
            let stats = service.nodes[0].stats();
            let inbox = stats.apps[service.server.name()].inbox.unwrap();
            assert!(inbox.is_overloaded);

            for caller in &service.callers {
                ask(caller, 99).1.unwrap();
            }
            assert!(service.nodes[0].closed_connections().is_empty());
        });
    });
}
