//! `nodosum answer` runs a command for each request and query of one name, and replies with its
//! output.
//!
//! Requests wait for their turn in the node, which protects them from overload. Queries wait here,
//! and so does a request whose place is still taken. A call whose sender gives up meanwhile is
//! never run.
//!
//! A run that has begun goes on without its sender, because half a deployment is
//! worse than one that nobody waits for.

use std::{collections::VecDeque, num::NonZeroU16};

use nodosum::NodeId;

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
    print::{Deadline, Exit, Failure, clean_lines, note},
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
    Answerer::new(events, &args.app.name, traffic, args.when_busy).run()
}

/// Lets calls take turns. For `nodosum accept`, a stream is such a call.
pub(super) struct Answerer<'a> {
    events: EventLoop<Caller>,
    app: &'a str,
    /// What the application has registered for, in words.
    traffic: &'a str,
    when_busy: WhenBusy,
    /// The calls that wait for their turn.
    waiting: VecDeque<(Caller, Input)>,
}

impl<'a> Answerer<'a> {
    pub(super) fn new(
        events: EventLoop<Caller>,
        app: &'a str,
        traffic: &'a str,
        when_busy: WhenBusy,
    ) -> Self {
        Self {
            events,
            app,
            traffic,
            when_busy,
            waiting: VecDeque::new(),
        }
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
                Reply::Stream { id, from } => {
                    self.admit(self.caller(Kind::Stream, id, from), Input::Stream(id));
                }
                Reply::Cancelled { id } => self.waiting.retain(|(caller, _)| caller.id != id),
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Event::Finished(caller, outcome) => caller.finish(outcome),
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
            origin: Origin {
                kind,
                name: self.app.to_owned(),
                from,
            },
        }
    }

    fn admit(&mut self, caller: Caller, input: Input) {
        if self.events.is_stopping() {
            caller.refuse_while_stopping();
        } else if self.when_busy == WhenBusy::Refuse && !self.events.has_room() {
            caller.reply(Err(BUSY.to_owned()));
        } else {
            self.waiting.push_back((caller, input));
        }
    }

    fn start_waiting(&mut self) {
        while self.events.has_room()
            && let Some((caller, input)) = self.waiting.pop_front()
        {
            // The node cancels an expired call too, but a moment later.
            if caller.deadline.is_some_and(Deadline::is_over) {
                continue;
            }
            let origin = Some(caller.origin.clone());
            self.events.start(caller, Job { input, origin });
        }
    }
}

/// Where the reply to a call goes. An id means something only on the connection that has brought
/// it. Any reply declines a stream that its run has not taken.
pub(super) struct Caller {
    connection: Connection,
    id: u64,
    deadline: Option<Deadline>,
    origin: Origin,
}

impl Caller {
    fn finish(self, Outcome { result, stderr }: Outcome) {
        let for_log = match &result {
            Ok(_) => stderr.clone(),
            Err(error) => error.with(&stderr),
        };
        let for_sender = match self.origin.kind {
            // The refusal of a query is cut after 256 characters, and is shown in a table.
            Kind::Query => stderr.lines().last().unwrap_or_default(),
            Kind::Request | Kind::Message | Kind::Event | Kind::Stream => &stderr,
        };
        let level = if result.is_err() { "warning: " } else { "" };

        self.reply(result.map_err(|error| error.with(for_sender)));
        if !for_log.is_empty() {
            note(&format!(
                "{level}{}: {}",
                self.origin,
                clean_lines(&for_log)
            ));
        }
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
