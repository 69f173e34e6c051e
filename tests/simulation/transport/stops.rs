//! Tests what the other side of a stop is told, in situations whose order of events real time
//! cannot force.

use std::{io::Write as _, thread, time::Duration};

use kit::worlds::transport::{
    kernel::{self, network::Link},
    nodes::LONG,
    stops::{Call, Orders, Pair, Reader, STOP_TIMEOUT, check_reply, set_path},
};
use nodosum::{SendErrorKind, crossbeam_channel::bounded};

use super::SECOND;

const JOB: Duration = Duration::from_millis(100);

fn far() -> Link {
    Link {
        delay: Duration::from_millis(10),
        mbit: 100,
        ..Link::default()
    }
}

fn outage() -> Link {
    Link {
        is_down: true,
        ..Link::default()
    }
}

fn confirmed_behind(backlog: u32, reader: Reader) -> Orders {
    Orders {
        reader,
        call: Call::SendConfirmed,
        backlog,
        job: JOB,
    }
}

#[test]
fn many_confirmed_sends_behind_a_short_backlog_fail_over_and_do_not_prolong_the_stop() {
    kit::alone(|| {
        kernel::run(1, || {
            let pair = Pair::start(far());
            let send = || pair.client.send_confirmed(pair.nodes[1].id(), "", LONG);
            for _ in 0..4 {
                send().unwrap();
            }

            thread::scope(|scope| {
                scope.spawn(|| {
                    pair.server
                        .messages()
                        .iter()
                        .for_each(|_job| thread::sleep(JOB))
                });
                let calls: Vec<_> = (0..40).map(|_| scope.spawn(send)).collect();
                assert!(pair.stop() < SECOND);
                for call in calls {
                    assert!(!call.join().unwrap().unwrap_err().kind.may_have_arrived());
                }
            });
        });
    });
}

#[test]
fn a_confirmed_send_fails_over_however_the_stopping_node_takes_its_backlog() {
    kit::alone(|| {
        kernel::run(1, || {
            for (backlog, reader) in [
                (80, Reader::Handler),
                (80, Reader::Thread),
                (80, Reader::Absent),
            ] {
                let outcome = confirmed_behind(backlog, reader).play(far());
                let is_refused = matches!(outcome.result, Err(SendErrorKind::NotConnected(_)));
                assert!(is_refused && !outcome.is_last_handled, "{outcome:?}");
            }
        });
    });
}

#[test]
fn a_stop_tells_the_senders_of_an_application_that_is_closed_meanwhile_what_it_has_handled() {
    kit::alone(|| {
        kernel::run(1, || {
            let orders = Orders {
                call: Call::SendAsync,
                ..confirmed_behind(6, Reader::ClosesAtLeaving)
            };
            let outcome = orders.play(far());
            assert_eq!(outcome.result, Ok(()));
            assert!(outcome.is_last_handled);

            let outcome = confirmed_behind(6, Reader::ClosesAtLeaving).play(far());
            assert!(outcome.result.is_err_and(|it| !it.may_have_arrived()));
            assert!(!outcome.is_last_handled);
        });
    });
}

#[test]
fn a_message_is_confirmed_although_its_application_is_dropped_right_after_the_take() {
    kit::alone(|| {
        kernel::run(1, || {
            // The stop looks at the channel less often than the reader takes a message.
            for backlog in 200..210 {
                let orders = Orders {
                    reader: Reader::ClosesAtLeaving,
                    call: Call::SendAsync,
                    backlog,
                    job: Duration::from_millis(2),
                };
                let outcome = orders.play(Link::default());
                assert_eq!(outcome.result, Ok(()), "{backlog}");
                assert!(outcome.is_last_handled);
            }
        });
    });
}

/// Three threads wait behind a full inbox. The reader makes room for one order, and then closes.
#[test]
fn a_receipt_confirms_a_handled_order_although_later_ones_are_refused_with_it() {
    kit::alone(|| {
        kernel::run(1, || {
            let pair = &Pair::start(Link::default());
            let to = pair.nodes[1].id();
            let order = |number: u8| vec![number; 100_000];
            for _ in 0..10 {
                pair.client.send_confirmed(to, order(0), LONG).unwrap();
            }

            thread::scope(|scope| {
                let senders = [1, 2, 3].map(|number| {
                    thread::sleep(JOB);
                    scope.spawn(move || {
                        let receipt = pair.client.send_async(to, order(number), LONG).unwrap();
                        receipt.wait(LONG)
                    })
                });
                let job = pair.server.messages().recv().unwrap();
                thread::sleep(JOB);
                scope.spawn(|| pair.stop());
                thread::sleep(2 * JOB);
                drop(job);
                thread::sleep(2 * JOB);

                pair.server.close();
                let mut last_handled = 0;
                for message in pair.server.messages() {
                    last_handled = message.payload[0];
                    thread::sleep(JOB / 3);
                }
                assert_eq!(last_handled, 1);

                let [first, later @ ..] = senders.map(|it| it.join().unwrap());
                assert_eq!(first, Ok(()));
                for outcome in later {
                    assert!(matches!(outcome, Err(SendErrorKind::NoApplication { .. })));
                }
            });
        });
    });
}

#[test]
fn a_stop_delivers_a_large_reply_on_a_replaced_connection() {
    kit::alone(|| kernel::run(1, || check_reply(far(), 2_000_000, true)));
}

#[test]
fn a_stop_repeats_a_small_reply_that_a_replaced_connection_has_lost() {
    kit::alone(|| {
        kernel::run(1, || {
            let (hand_over, responders) = bounded(1);
            let (pair, reply) = Pair::start_with_work(Link::default(), true, |pair| {
                let handler = move |_, responder| hand_over.send(responder).unwrap();
                pair.server.on_request_later(1, handler).unwrap();
                let server = pair.nodes[1].id();
                pair.client.request_async(server, "", LONG).unwrap()
            });

            thread::scope(|scope| {
                scope.spawn(|| pair.stop());
                // By then, the stop has nothing else to say on that connection, which would reveal
                // the loss.
                thread::sleep(STOP_TIMEOUT * 2 / 3);
                set_path(outage());
                responders.recv().unwrap().reply(Ok(Vec::new()));
                thread::sleep(Duration::from_micros(100));
                set_path(Link::default());
            });

            assert_eq!(reply.wait(), Ok(Vec::new()));
        });
    });
}

#[test]
fn an_unread_stream_on_a_replaced_connection_does_not_prolong_a_stop() {
    kit::alone(|| {
        kernel::run(1, || {
            let [current, replaced] = [false, true].map(|is_replaced| {
                let (pair, (reply, _stream)) = Pair::start_with_work(far(), is_replaced, |pair| {
                    let mut stream = pair.server.open_stream(pair.nodes[0].id(), LONG).unwrap();
                    stream.write_all(&vec![0; 900_000]).unwrap();
                    (pair.ask_for(200_000), stream)
                });
                let took = pair.stop();
                reply.wait().unwrap();
                took
            });

            assert!(current < STOP_TIMEOUT / 2);
            assert!(
                replaced < current + SECOND / 10,
                "{replaced:?}, {current:?}"
            );
        });
    });
}

#[test]
fn a_frozen_caller_on_a_replaced_connection_does_not_prolong_a_stop() {
    kit::alone(|| {
        kernel::run(1, || {
            let [current, replaced] = [false, true].map(|is_replaced| {
                // A connection that has had streams outlasts more silence.
                let (pair, _reply) = Pair::start_with_work(far(), is_replaced, |pair| {
                    drop(pair.server.open_stream(pair.nodes[0].id(), LONG).unwrap());
                    pair.ask_for(8_000)
                });
                set_path(outage());
                pair.stop()
            });

            assert!(current < STOP_TIMEOUT / 2);
            assert!(
                replaced < current + SECOND / 10,
                "{replaced:?}, {current:?}"
            );
        });
    });
}
