//! Reads what one process of a host prints. [`member`](crate::chaos::member) describes the lines.

use std::{io::BufRead, sync::Arc, time::Duration};

use crossbeam_channel::Sender;
use parking_lot::Mutex;

use super::{events::Event, view::View};
use crate::chaos::{
    books::{Books, Flow, Kind, ProcessId},
    network::{host_named, name_of_host},
};

pub(super) struct Listener {
    pub(super) process: ProcessId,
    pub(super) events: Arc<Mutex<Vec<Event>>>,
    pub(super) books: Arc<Mutex<Books>>,
}

impl Listener {
    pub(super) fn listen(&self, output: impl BufRead, views: &Sender<View>) {
        for line in output.lines().map_while(Result::ok) {
            if self.handle_line(&line, views).is_none() {
                let name = name_of_host(self.process.host);
                self.books
                    .lock()
                    .record_error(format!("{name} says {line:?}"));
            }
        }
    }

    /// Returns `None` if the line is malformed, or reports an error.
    fn handle_line(&self, line: &str, views: &Sender<View>) -> Option<()> {
        if line.starts_with('{') {
            self.events.lock().push(Event::parse(line)?);
        } else if let Some(view) = line.strip_prefix('=') {
            // If nobody waits for a view any more, the channel is full and this view is dropped.
            let _ = views.try_send(View::parse(view)?);
        } else {
            self.record(line)?;
        }
        Some(())
    }

    fn record(&self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        let mut books = self.books.lock();

        match words[..] {
            ["acknowledged", kind, to, number] => {
                let flow = Flow {
                    from: self.process,
                    to: host_named(to)?,
                    kind: parse_kind(kind)?,
                };
                books.record_acknowledgement(flow, number.parse().ok()?);
            }
            ["got", kind, from, life, number] => {
                let flow = Flow {
                    from: ProcessId {
                        host: host_named(from)?,
                        life: life.parse().ok()?,
                    },
                    to: self.process.host,
                    kind: parse_kind(kind)?,
                };
                books.record_arrival(flow, number.parse().ok()?);
            }
            ["took", latency] => books.record_latency(parse_micros(latency)?),
            ["held", lease, token, at] => {
                let token = token.parse().ok()?;
                books
                    .tenures
                    .record(self.process, lease, token, parse_micros(at)?);
            }
            _ => return None,
        }
        Some(())
    }
}

fn parse_kind(word: &str) -> Option<Kind> {
    match word {
        "request" => Some(Kind::Request),
        "message" => Some(Kind::Message),
        _ => None,
    }
}

fn parse_micros(word: &str) -> Option<Duration> {
    word.parse().ok().map(Duration::from_micros)
}
