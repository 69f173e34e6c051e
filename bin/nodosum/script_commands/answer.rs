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

use super::{
    child::{Job, Kind, Origin, Outcome, Output, Program},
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
    print::{Deadline, Exit, Failure, clean_lines, note},
};

/// `nodosum query` knows this text, also from other versions.
pub(crate) const NOT_RUN_WHILE_STOPPING: &str =
    "the command was not run, because nodosum is stopping";
const BUSY: &str = "busy: the command was not run, because it is running already";

pub(super) fn run(args: &Answer) -> Result<Exit, Failure> {
    let events = EventLoop::new(Settings {
        admin: &args.admin,
        request: Command::Register(Registration {
            app: args.app.name.clone(),
            // A node of 0.1.9 cannot refuse messages. They would fill its inbox, and nobody would
            // learn of them.
            accept: [Traffic::Requests, Traffic::Queries, Traffic::Messages].into(),
            refuse_messages: true,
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
    let mut answerer = Answerer {
        args,
        events,
        waiting: VecDeque::new(),
    };

    while let Some(event) = answerer.events.next(None)? {
        answerer.handle(event);
        answerer.start_waiting();
    }
    Ok(Exit::Done)
}

struct Answerer<'a> {
    args: &'a Answer,
    events: EventLoop<Caller>,
    /// The calls that wait for their turn, each with its payload.
    waiting: VecDeque<(Caller, Vec<u8>)>,
}

impl Answerer<'_> {
    fn handle(&mut self, event: Event<Caller>) {
        match event {
            Event::Reply(reply, payload) => match *reply {
                Reply::Request(call) => self.admit(Kind::Request, call, payload),
                Reply::Query(call) => self.admit(Kind::Query, call, payload),
                Reply::Cancelled { id } => self.waiting.retain(|(caller, _)| caller.id != id),
                Reply::Message { from, .. } => note(&format!(
                    "warning: dropped a message from {from}; 'answer' runs its command only for requests and queries"
                )),
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Event::Finished(caller, outcome) => caller.finish(outcome),
            Event::Disconnected => self.waiting.clear(),
            Event::Stopping => {
                for (caller, _) in self.waiting.drain(..) {
                    caller.reply(Err(NOT_RUN_WHILE_STOPPING.to_owned()));
                }
            }
            Event::Connected => note(&format!(
                "ready for requests and queries to {}",
                self.args.app.name
            )),
            Event::Abandoned | Event::Idle => {}
        }
    }

    fn admit(&mut self, kind: Kind, call: Call, payload: Vec<u8>) {
        let connection = self.events.connection().expect("a reply has a connection");
        let caller = Caller {
            connection: connection.clone(),
            id: call.id,
            deadline: Deadline::after(call.timeout_seconds.0),
            origin: Origin {
                kind,
                name: self.args.app.name.clone(),
                from: call.from,
            },
        };

        if self.events.is_stopping() {
            caller.reply(Err(NOT_RUN_WHILE_STOPPING.to_owned()));
        } else if self.args.when_busy == WhenBusy::Refuse && !self.events.has_room() {
            caller.reply(Err(BUSY.to_owned()));
        } else {
            self.waiting.push_back((caller, payload));
        }
    }

    fn start_waiting(&mut self) {
        while self.events.has_room()
            && let Some((caller, input)) = self.waiting.pop_front()
        {
            // The node cancels an expired call too, but a moment later.
            if caller.deadline.is_over() {
                continue;
            }
            let origin = Some(caller.origin.clone());
            self.events.start(caller, Job { input, origin });
        }
    }
}

/// Where the reply to a call goes. An id means something only on the connection that has brought
/// it.
struct Caller {
    connection: Connection,
    id: u64,
    deadline: Deadline,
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
            Kind::Request | Kind::Message | Kind::Event => &stderr,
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
        };
        self.connection.send(&reply, &payload);
    }
}
