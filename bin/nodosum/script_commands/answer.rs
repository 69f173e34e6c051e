//! `nodosum answer` runs a command for each request and query of one name, and replies with its
//! output.
//!
//! Requests wait for their turn in the node, which protects them from overload. Queries wait here,
//! and so does a request whose place is still taken. A call whose sender gives up meanwhile is
//! never run.
//!
//! A run that has begun goes on without its sender, because half a deployment is
//! worse than one that nobody waits for.

use std::{collections::VecDeque, num::NonZeroU16, time::Instant};

use nodosum::{NodeId, unversioned::FairPlaces};

use super::{
    event_loop::{Event, EventLoop, Reading, Settings, Unstarted},
    link::Connection,
    receive::warn_of_refusal,
    senders,
};
use crate::{
    admin::{
        Command, Reply,
        protocol::{AppCommand, Registration, Traffic},
        replies::Call,
    },
    args::script_commands::{Answer, WhenBusy},
    children::child::{Input, Job, Kind, Origin, Outcome, Output, Program},
    print::{Deadline, Exit, Failure, bytes, clean_lines, clock::now, duration, note},
    values::Server,
};

const BUSY: &str = "busy: the command was not run, because it is running already";
const STOPPING: &str = "the command was not run, because nodosum is stopping";

pub(super) fn run(args: &Answer) -> Result<Exit, Failure> {
    let events = EventLoop::new(Settings {
        admin: &args.admin,
        request: Command::Register(Registration {
            app: args.app.name.clone(),
            accept: [Traffic::Requests, Traffic::Queries].into(),
            parallel: match args.when_busy {
                WhenBusy::Wait => NonZeroU16::new(args.parallel),
                WhenBusy::Refuse => None,
            },
            confirm_messages: false,
            senders: senders(&args.senders)?,
        }),
        program: Program {
            words: args.command.clone(),
            timeout: args.timeouts.timeout,
            output: Output::Capture {
                max_bytes: args.max_output as usize,
            },
            admin: args.admin.path.clone(),
        },
        parallel: args.parallel,
        stop_timeout: args.timeouts.stop_timeout,
        reading: Reading::Always,
        unstarted: Unstarted::Fails,
        printer: None,
    })?;
    let traffic = "requests and queries";
    // The node shares the turns among the callers.
    let places = FairPlaces::with_reserve(args.parallel.into(), 0);
    Answerer::new(events, &args.app.name, traffic, args.when_busy, places)
        .verbose(args.log.verbose)
        .run()
}

/// Lets calls take turns. For `nodosum accept`, a stream is such a call.
pub(super) struct Answerer<'a> {
    events: EventLoop<Caller>,
    app: &'a str,
    /// What the application has registered for, in words.
    traffic: &'a str,
    when_busy: WhenBusy,
    places: FairPlaces<NodeId>,
    /// Where the streams go, if no command runs for them.
    server: Option<Server>,
    is_verbose: bool,
    /// The calls that wait for their turn.
    waiting: VecDeque<(Caller, Input)>,
}

impl<'a> Answerer<'a> {
    pub(super) fn new(
        events: EventLoop<Caller>,
        app: &'a str,
        traffic: &'a str,
        when_busy: WhenBusy,
        places: FairPlaces<NodeId>,
    ) -> Self {
        Self {
            events,
            app,
            traffic,
            when_busy,
            places,
            server: None,
            is_verbose: false,
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn connecting_to(self, server: Option<Server>) -> Self {
        Self { server, ..self }
    }

    pub(super) fn verbose(self, is_verbose: bool) -> Self {
        Self { is_verbose, ..self }
    }

    pub(super) fn run(mut self) -> Result<Exit, Failure> {
        while let Some(event) = self.events.next(None)? {
            self.handle(event);
            self.start_waiting();
        }
        Ok(Exit::Done)
    }

    fn handle(&mut self, event: Event<Caller>) {
        match event {
            Event::Reply(reply, payload) => match *reply {
                Reply::Request(call) => self.admit_call(Kind::Request, call, payload),
                Reply::Query(call) => self.admit_call(Kind::Query, call, payload),
                Reply::Stream { id, from, relay } => {
                    let input = match &self.server {
                        Some(server) => Input::Tunnel(id, server.clone()),
                        None => Input::Stream(id),
                    };
                    let mut caller = self.caller(Kind::Stream, id, from);
                    caller.origin.relay = relay;
                    self.admit(caller, input);
                }
                Reply::Cancelled { id } => self.waiting.retain(|(caller, _)| caller.id != id),
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Event::Finished(caller, outcome) => {
                self.places.give_back(&caller.origin.from);
                caller.finish(outcome, self.is_verbose);
            }
            Event::Disconnected => self.waiting.clear(),
            Event::Stopping => {
                for (caller, _) in self.waiting.drain(..) {
                    caller.refuse_while_stopping();
                }
            }
            Event::Connected => note(&format!("ready for {} to {}", self.traffic, self.app)),
            Event::Abandoned | Event::Idle => {}
        }
    }

    fn admit_call(&mut self, kind: Kind, call: Call, payload: Vec<u8>) {
        let caller = Caller {
            deadline: Some(Deadline::after(call.timeout_seconds.0)),
            ..self.caller(kind, call.id, call.from)
        };
        self.admit(caller, Input::Bytes(payload));
    }

    fn caller(&self, kind: Kind, id: u64, from: NodeId) -> Caller {
        let connection = self.events.connection().expect("a reply has a connection");
        Caller {
            connection: connection.clone(),
            id,
            deadline: None,
            started_at: now(),
            origin: Origin {
                kind,
                name: self.app.to_owned(),
                from,
                relay: None,
            },
        }
    }

    fn admit(&mut self, caller: Caller, input: Input) {
        if self.events.is_stopping() {
            caller.refuse_while_stopping();
        } else if self.when_busy == WhenBusy::Refuse && !self.places.admits(&caller.origin.from) {
            caller.reply(Err(BUSY.to_owned()));
            if caller.origin.kind == Kind::Stream {
                note(&format!(
                    "warning: {}: refused, because --parallel {} leaves no place for this sender",
                    caller.origin,
                    self.places.limit()
                ));
            }
        } else {
            self.waiting.push_back((caller, input));
        }
    }

    fn start_waiting(&mut self) {
        while self.events.has_room()
            && let Some((mut caller, input)) = self.next_with_place()
        {
            // The node cancels an expired call too, but a moment later.
            if caller.deadline.is_some_and(Deadline::is_over) {
                continue;
            }

            let has_place = self.places.take(&caller.origin.from);
            assert!(has_place, "it was chosen for that");
            caller.started_at = now();
            let origin = Some(caller.origin.clone());
            self.events.start(caller, Job { input, origin });
        }
    }

    /// Returns the oldest call of the senders with the fewest places. Without a reserve, a sender
    /// would otherwise wait behind all that another has queued.
    fn next_with_place(&mut self) -> Option<(Caller, Input)> {
        let senders = self.waiting.iter().map(|(caller, _)| &caller.origin.from);
        let (index, _) = senders
            .enumerate()
            .filter(|(_, sender)| self.places.admits(sender))
            .min_by_key(|(_, sender)| self.places.held_by(sender))?;
        self.waiting.remove(index)
    }
}

/// Where the reply to a call goes. An id means something only on the connection that has brought
/// it. Any reply declines a stream that its run has not taken.
pub(super) struct Caller {
    connection: Connection,
    id: u64,
    deadline: Option<Deadline>,
    started_at: Instant,
    origin: Origin,
}

impl Caller {
    fn finish(self, outcome: Outcome, is_verbose: bool) {
        // A line for each run would fill a pipe that nobody reads, and so stop a healthy server.
        let is_routine = outcome.result.is_ok() && outcome.stderr.is_empty();
        let for_log = (is_verbose || !is_routine).then(|| self.describe(&outcome));

        let Outcome { result, stderr, .. } = outcome;
        let for_sender = match self.origin.kind {
            // The refusal of a query is cut after 256 characters, and is shown in a table.
            Kind::Query => stderr.lines().last().unwrap_or_default(),
            Kind::Request | Kind::Message | Kind::Event | Kind::Stream => &stderr,
        };

        self.reply(result.map_err(|error| error.with(for_sender)));
        if let Some(line) = for_log {
            note(&line);
        }
    }

    /// Returns the line of the log for a run, followed by what its command has said.
    fn describe(&self, outcome: &Outcome) -> String {
        let (level, verdict) = match &outcome.result {
            Ok(_) => ("", "ok".to_owned()),
            Err(error) if error.is_fault() => ("warning: ", error.to_string()),
            Err(error) => ("", error.to_string()),
        };
        let mut text = format!(
            "{level}{}: {verdict} ({}, {} in, {} out)",
            self.origin,
            duration(now() - self.started_at),
            bytes(outcome.moved.received_bytes),
            bytes(outcome.moved.sent_bytes),
        );

        match outcome.stderr.lines().count() {
            0 => {}
            1 => text += &format!(": {}", outcome.stderr),
            _ => text += &format!(":\n{}", outcome.stderr),
        }
        clean_lines(&text)
    }

    fn reply(&self, outcome: Result<Vec<u8>, String>) {
        let (payload, error) = match outcome {
            Ok(payload) => (payload, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let reply = AppCommand::Reply {
            id: self.id,
            payload_bytes: payload.len() as u64,
            error,
            stopping: false,
        };
        self.connection.send(&reply, &payload);
    }

    fn refuse_while_stopping(&self) {
        let reply = AppCommand::Reply {
            id: self.id,
            payload_bytes: 0,
            error: Some(STOPPING.to_owned()),
            stopping: true,
        };
        self.connection.send(&reply, &[]);
    }
}
