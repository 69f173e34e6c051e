//! A stream ends cleanly only if it is whole, and is confirmed only if it was read. One that is
//! lost is reported.

use std::{
    collections::BTreeSet,
    io::{self, Read as _, Write as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{EventKind, Stream, StreamError, unversioned::Rng};
use parking_lot::Mutex;

use super::{LONG, Program, WATCH_INTERVAL, count, draw_pause, now, payload};
use crate::{sim::Group, worlds::random::Draw as _};

const RESET_CODE: u64 = 7;

#[derive(Debug, Clone, Copy)]
struct Upload {
    bytes: usize,
    begins_after: Duration,
    writer: Writer,
    reader: Reader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writer {
    Drops,
    AwaitsConfirmation,
    /// Reads the whole upload back from the receiver.
    AwaitsEcho,
    ResetsHalfway,
}

/// What the reader does after the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reader {
    Reads,
    Peeks,
    Pauses(Duration),
    Drops,
}

struct Uploads<'a> {
    program: &'a Program<'a>,
    plan: Vec<Upload>,
    /// The uploads whose writers have dropped them without an error.
    entrusted: Mutex<BTreeSet<usize>>,
    /// The uploads whose readers have got all that they wanted.
    served: Mutex<BTreeSet<usize>>,
    is_over: AtomicBool,
}

/// Each upload has a thread at both ends.
pub(super) fn few(program: &Program<'_>, rng: &mut Rng) {
    let mut plan = Vec::new();
    for _ in 0..rng.within(1..9) {
        let pauses = Reader::Pauses(draw_pause(rng));
        plan.push(Upload {
            bytes: rng.pick(&[20, 1_400, 20_000, 100_000, 600_000]),
            begins_after: Duration::from_millis(rng.pick(&[0, 0, 1_000, 3_000])),
            writer: rng.pick(&[
                Writer::Drops,
                Writer::AwaitsConfirmation,
                Writer::AwaitsEcho,
                Writer::ResetsHalfway,
            ]),
            reader: rng.pick(&[Reader::Reads, Reader::Peeks, pauses, pauses, Reader::Drops]),
        });
    }
    log::info!("{}: {plan:?}", program.name());

    let uploads = &Uploads::new(program, plan);
    thread::scope(|readers| {
        readers.spawn(move || {
            while let Some(stream) = uploads.accept() {
                readers.spawn(move || uploads.receive(&stream));
            }
        });
        thread::scope(|writers| {
            for (number, upload) in uploads.plan.iter().enumerate() {
                writers.spawn(move || {
                    thread::sleep(upload.begins_after);
                    uploads.send(number);
                });
            }
        });
        uploads.conclude();
    });
}

/// One thread writes and drops small streams, at times more than there are places. One thread reads
/// them, maybe late.
pub(super) fn many(program: &Program<'_>, rng: &mut Rng) {
    let upload = Upload {
        bytes: 200,
        begins_after: Duration::ZERO,
        writer: Writer::Drops,
        reader: Reader::Reads,
    };
    let uploads = Uploads::new(program, vec![upload; rng.pick(&[100, 100, 300, 1_100])]);
    let pause = draw_pause(rng);

    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(pause);
            while let Some(stream) = uploads.accept() {
                uploads.receive(&stream);
            }
        });
        (0..uploads.plan.len()).for_each(|number| uploads.send(number));
        uploads.conclude();
    });
}

impl<'a> Uploads<'a> {
    fn new(program: &'a Program<'a>, plan: Vec<Upload>) -> Self {
        Self {
            program,
            plan,
            entrusted: Mutex::default(),
            served: Mutex::default(),
            is_over: AtomicBool::new(false),
        }
    }

    fn send(&self, number: usize) {
        let program = self.program;
        let Some(stream) = program.expect(program.sender.app.open_stream(program.to(), LONG))
        else {
            return;
        };

        let began_at = now();
        let outcome = self
            .write(number, &stream)
            .inspect_err(|_| stream.reset(RESET_CODE));
        let upload = self.plan[number];
        if upload.reader != Reader::Drops {
            program.expect(outcome);
        }
        if upload.bytes <= 100_000 && !matches!(upload.reader, Reader::Pauses(_)) {
            program.expect_prompt("a stream that is read moves", began_at);
        }
    }

    fn write(&self, number: usize, mut stream: &Stream) -> io::Result<()> {
        let upload = self.plan[number];
        let content = payload::make(number, upload.bytes);
        let (first, second) = content.split_at(upload.bytes / 2);
        stream.write_all(first)?;

        match upload.writer {
            Writer::Drops => {
                stream.write_all(second)?;
                self.entrusted.lock().insert(number);
            }
            Writer::AwaitsConfirmation => {
                stream.write_all(second)?;
                stream.finish_confirmed(LONG)?;
                assert!(
                    upload.reader != Reader::Drops,
                    "an unread stream is confirmed"
                );
                self.program
                    .eventually("a confirmed stream is missing", || {
                        self.served.lock().contains(&number)
                    });
            }
            Writer::AwaitsEcho => {
                stream.write_all(second)?;
                stream.finish();
                let mut echo = Vec::new();
                stream.read_to_end(&mut echo)?;
                // An application that ends drops the streams in its inbox.
                let may_be_empty =
                    upload.reader == Reader::Drops || self.program.receiver.is_stopped();
                assert!(
                    echo == content || (may_be_empty && echo.is_empty()),
                    "a damaged echo ends cleanly"
                );
            }
            Writer::ResetsHalfway => {
                thread::sleep(Duration::from_millis(number as u64));
                stream.reset(RESET_CODE);
            }
        }
        Ok(())
    }

    fn accept(&self) -> Option<Stream> {
        while !self.is_over.load(Relaxed) {
            match self
                .program
                .receiver
                .app
                .streams()
                .recv_timeout(5 * WATCH_INTERVAL)
            {
                Ok(stream) => return Some(stream),
                Err(error) if error.is_timeout() => {}
                Err(_) => break,
            }
        }
        None
    }

    fn receive(&self, stream: &Stream) {
        let outcome = self.read(stream).inspect_err(|_| stream.reset(RESET_CODE));
        let cause = outcome.as_ref().err().and_then(StreamError::of);
        if !matches!(
            cause,
            Some(StreamError::Reset {
                code: Some(RESET_CODE),
                ..
            })
        ) {
            self.program.expect(outcome);
        }
    }

    fn read(&self, mut stream: &Stream) -> io::Result<()> {
        let mut content = vec![0; payload::HEADER_BYTES];
        stream.read_exact(&mut content)?;
        let number = payload::number_of(&content);
        let upload = self.plan[number];

        let mut peeked = Vec::new();
        match upload.reader {
            Reader::Reads => {}
            Reader::Peeks => {
                peeked.resize(3_000, 0);
                let bytes = stream.peek(&mut peeked)?;
                peeked.truncate(bytes);
            }
            Reader::Pauses(pause) => thread::sleep(pause),
            Reader::Drops => {
                self.served.lock().insert(number);
                return Ok(());
            }
        }

        let outcome = stream.read_to_end(&mut content);
        if outcome.is_ok() || content.len() == upload.bytes {
            payload::check(&content);
            assert!(
                content[payload::HEADER_BYTES..].starts_with(&peeked),
                "a peek differs from the read"
            );
            assert!(self.served.lock().insert(number), "a stream arrives twice");
        }
        outcome?;

        if upload.writer == Writer::AwaitsEcho {
            stream.write_all(&content)?;
        }
        Ok(())
    }

    fn conclude(&self) {
        let program = self.program;
        let mut lost = 0;
        program.eventually("streams vanish without a report", || {
            lost = program
                .sender
                .reported(&program.receiver, |event| match event {
                    EventKind::StreamsLost { app, streams, .. } if app == program.name() => {
                        *streams
                    }
                    _ => 0,
                });
            let missing = self
                .entrusted
                .lock()
                .difference(&self.served.lock())
                .count();
            missing as u64 <= lost || program.sender.is_stopped()
        });
        if lost > 0 {
            count(Group::Applied, "lost streams are reported");
        }

        // A stream that was reset may still be on its way, and must find its application.
        thread::sleep(super::PROMPT);
        self.is_over.store(true, Relaxed);
    }
}
