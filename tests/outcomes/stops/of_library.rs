//! Stops a node of this process while work is on its way to it.
//!
//! The program is busy with a first job when the stop begins. For messages, that job fills the
//! inbox, so the others arrive only during the stop.

use std::{
    io::{Read as _, Write as _},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Message, NodeId, Profile, SendErrorKind, ShutdownReport,
    crossbeam_channel::{Receiver, bounded},
    testing::Cluster,
};

use super::{STOP_TIMEOUT, Stop};
use crate::{batch::send_batch, state::State, table::Table};
use kit::wait::{TIMEOUT, eventually, for_a_while};

const FIRST_BYTES: usize = 1 << 20;
const RECORDS: usize = 3;

/// The time that a call gets to send its work. No event says that it has.
const HEAD_START: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Plain,
    Batch,
    Confirmed,
    Request,
    Stream,
}

const OF_MESSAGES: &[State] = &[
    State::InHandler,
    State::InThread,
    State::InMain,
    State::InMainAfterClose,
];

const ROWS: [(&str, Work, &[State]); 5] = [
    // A closed application refuses plain messages, which is no matter of the stop.
    (
        "stop under plain messages",
        Work::Plain,
        &[State::InHandler, State::InThread, State::InMain],
    ),
    ("stop under a batch", Work::Batch, OF_MESSAGES),
    (
        "stop under a confirmed message",
        Work::Confirmed,
        OF_MESSAGES,
    ),
    (
        "stop under a request",
        Work::Request,
        &[State::InHandler, State::InThread],
    ),
    ("stop under a stream", Work::Stream, &[State::InThread]),
];

pub(crate) fn play() -> Table {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (row, work, takers) in ROWS {
            for &taker in takers {
                threads.push((row, taker, scope.spawn(move || play_cell(work, taker))));
            }
        }

        let mut table = Table::default();
        for (row, taker, thread) in threads {
            table.set(row, taker, thread.join().unwrap().to_string());
        }
        table
    })
}

/// The jobs of the stopping program. Each lasts until the sender of `gate` is dropped.
#[derive(Clone)]
struct Jobs {
    gate: Receiver<()>,
    begun: Arc<AtomicUsize>,
    handled: Arc<AtomicUsize>,
}

impl Jobs {
    fn run(&self) {
        self.begun.fetch_add(1, SeqCst);
        let _ = self.gate.recv();
        self.handled.fetch_add(1, SeqCst);
    }
}

fn play_cell(work: Work, taker: State) -> Stop {
    let cluster = Cluster::start_with(2, |_, builder| builder.profile(Profile::Wan));
    let node = cluster.node("n2");
    let sender = cluster.node("n1").register("work").unwrap();
    let app = node.register("work").unwrap();
    let (open, gate) = bounded(0);
    let jobs = Jobs {
        gate,
        begun: Arc::default(),
        handled: Arc::default(),
    };
    serve(&app, work, taker, jobs.clone());

    let is_message = !matches!(work, Work::Request | Work::Stream);
    if is_message {
        sender
            .send_confirmed(node.id(), vec![0; FIRST_BYTES], TIMEOUT)
            .unwrap();
    }

    thread::scope(|scope| {
        let call = scope.spawn(|| send(&sender, node.id(), work));
        eventually("the program is busy", || jobs.begun.load(SeqCst) == 1);
        for_a_while(HEAD_START);

        if taker == State::InMainAfterClose {
            app.close();
            open.send(()).unwrap();
            eventually("the channel is empty", || jobs.handled.load(SeqCst) == 1);
        }
        let stop = scope.spawn(|| {
            let began = Instant::now();
            let report = node.shutdown(STOP_TIMEOUT);
            // The process would end here.
            (report, began.elapsed(), jobs.handled.load(SeqCst))
        });
        eventually("the stop begins", || node.status().leaving);
        drop(open);

        let (report, took, handled) = stop.join().unwrap();
        let sent = call.join().unwrap();
        let first = usize::from(is_message);
        Stop {
            result: sent.result,
            confirmed: first + sent.confirmed,
            entrusted: first + sent.entrusted,
            handled,
            is_report_clean: is_clean(&report),
            took,
        }
    })
}

fn serve(app: &App, work: Work, taker: State, jobs: Jobs) {
    match (work, taker) {
        (Work::Request, State::InHandler) => app
            .on_request(1, move |_| {
                jobs.run();
                Ok(Vec::new())
            })
            .unwrap(),
        (Work::Request, _) => app
            .on_request_later(1, move |_, responder| {
                let jobs = jobs.clone();
                thread::spawn(move || {
                    jobs.run();
                    responder.reply(Ok(Vec::new()));
                });
            })
            .unwrap(),
        (Work::Stream, _) => {
            let streams = app.streams().clone();
            thread::spawn(move || {
                for mut stream in streams {
                    stream.read_exact(&mut [0]).unwrap();
                    jobs.run();
                    let _ = stream.read_to_end(&mut Vec::new());
                }
            });
        }
        (_, State::InHandler) => app.on_message(1, move |_message| jobs.run()).unwrap(),
        (_, _) => {
            // A loop in `main` ends before the stop, so it takes nothing after its present job.
            let limit = if taker == State::InThread {
                usize::MAX
            } else {
                1
            };
            let messages: Receiver<Message> = app.messages().clone();
            thread::spawn(move || {
                for _message in messages.iter().take(limit) {
                    jobs.run();
                }
            });
        }
    }
}

/// What the sender knows about its work.
struct Sent {
    result: String,
    confirmed: usize,
    entrusted: usize,
}

impl Sent {
    fn confirmed(count: usize) -> Self {
        Self {
            result: "Ok".to_owned(),
            confirmed: count,
            entrusted: count,
        }
    }

    fn failed(is_unsure: bool) -> Self {
        Self {
            result: if is_unsure { "unsure" } else { "refused" }.to_owned(),
            confirmed: 0,
            entrusted: 0,
        }
    }

    fn of(outcome: Result<(), SendErrorKind>, count: usize) -> Self {
        match outcome {
            Ok(()) => Self::confirmed(count),
            Err(error) => Self::failed(error.may_have_arrived()),
        }
    }
}

fn send(app: &App, to: &NodeId, work: Work) -> Sent {
    match work {
        Work::Plain => {
            for _ in 0..RECORDS {
                app.send(to, "record", TIMEOUT).unwrap();
            }
            Sent {
                confirmed: 0,
                ..Sent::confirmed(RECORDS)
            }
        }
        Work::Batch => Sent::of(send_batch(app, to, "record", RECORDS, TIMEOUT), RECORDS),
        Work::Confirmed => {
            let outcome = app.send_confirmed(to, "record", TIMEOUT);
            Sent::of(outcome.map_err(|error| error.kind), 1)
        }
        Work::Request => match app.request(to, "", TIMEOUT) {
            Ok(_) => Sent::confirmed(1),
            Err(error) => Sent::failed(error.may_have_run()),
        },
        Work::Stream => {
            let mut stream = app.open_stream(to, TIMEOUT).unwrap();
            stream.write_all(b"record").unwrap();
            match stream.finish_confirmed(TIMEOUT) {
                Ok(()) => Sent::confirmed(1),
                Err(_) => Sent::failed(true),
            }
        }
    }
}

/// Releases differ in their counts, so this looks for any number but 0 in its text.
fn is_clean(report: &ShutdownReport) -> bool {
    !format!("{report:?}").contains(|it: char| ('1'..='9').contains(&it))
}
