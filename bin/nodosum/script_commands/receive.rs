//! `nodosum receive` prints the messages of an application, or runs a command for each.
//!
//! It reads the next message only when it has room for it. The others wait in the node's inbox, and
//! then at their senders.

use std::sync::Arc;

use nodosum::NodeId;

use super::{
    event_loop::{Event, EventLoop, Reading, Settings, Unstarted},
    link::Connection,
    printer::Printer,
    senders,
};
use crate::{
    admin::{
        Command, Reply,
        protocol::{AppCommand, Registration, Traffic},
    },
    args::{
        Admin,
        script_commands::{ForEach, Receive},
    },
    children::child::{Input, Job, Kind, Origin, Outcome, Output, Program},
    print::{Exit, Failure, note},
};

pub(super) fn run(args: &Receive) -> Result<Exit, Failure> {
    let is_printing = args.each.command.is_empty();
    let request = Command::Register(Registration {
        app: args.app.name.clone(),
        accept: [Traffic::Messages].into(),
        parallel: None,
        confirm_messages: !is_printing,
        senders: senders(&args.senders)?,
    });
    let mut events = EventLoop::new(Settings {
        printer: is_printing.then(|| Arc::new(Printer::new(args.read.layout))),
        ..for_each(&args.read.admin, request, &args.each, Reading::WhileRoom)
    })?;

    let mut exit = Ok(Exit::Done);
    loop {
        let event = if is_printing {
            events.next_while_read(None)?
        } else {
            events.next(None)?
        };
        match event {
            Some(Event::Reply(reply, payload)) => match *reply {
                Reply::Message {
                    id: Some(id), from, ..
                } => {
                    let origin = Origin {
                        kind: Kind::Message,
                        name: args.app.name.clone(),
                        from,
                        relay: None,
                    };
                    let job = Job {
                        input: Input::Bytes(payload),
                        origin: Some(origin.clone()),
                    };
                    let connection = events
                        .connection()
                        .expect("a reply has a connection")
                        .clone();
                    events.start(
                        Run {
                            origin,
                            connection,
                            id,
                        },
                        job,
                    );
                }
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Some(Event::Finished(run, outcome)) => {
                warn_if_failed(&run.origin, &outcome);
                if outcome.is_cut_short() {
                    exit = Err(abandoned());
                } else {
                    run.confirm();
                }
            }
            Some(Event::Abandoned) => exit = Err(abandoned()),
            Some(Event::Connected) => note(&format!("ready for messages to {}", args.app.name)),
            Some(Event::Disconnected | Event::Stopping | Event::Idle) => {}
            None => return exit,
        }
    }
}

pub(super) const STOP_TIMEOUT_HINT: &str = "--stop-timeout gives them more time";

fn abandoned() -> Failure {
    Failure::failed("stopped before all messages were handled").hint(STOP_TIMEOUT_HINT)
}

/// The run of the command for one message.
struct Run {
    origin: Origin,
    connection: Connection,
    id: u64,
}

impl Run {
    /// Tells the node that the command has run.
    fn confirm(self) {
        let reply = AppCommand::Reply {
            id: self.id,
            payload_bytes: 0,
            error: None,
            stopping: false,
        };
        self.connection.send(&reply, &[]);
    }
}

/// Returns the settings of a command that runs a program for each thing that `request` brings.
pub(super) fn for_each<'a>(
    admin: &'a Admin,
    request: Command,
    each: &ForEach,
    reading: Reading,
) -> Settings<'a> {
    Settings {
        admin,
        request,
        program: Program {
            words: each.command.clone(),
            timeout: each.timeouts.timeout,
            output: Output::Inherit,
            admin: admin.path.clone(),
        },
        parallel: each.parallel,
        stop_timeout: each.timeouts.stop_timeout,
        reading,
        unstarted: Unstarted::Waits,
        printer: None,
    }
}

pub(super) fn start(events: &mut EventLoop<Origin>, origin: Origin, input: Vec<u8>) {
    let job = Job {
        input: Input::Bytes(input),
        origin: Some(origin.clone()),
    };
    events.start(origin, job);
}

/// A command that has run and failed is not repeated: it may have done half of its work, and it
/// would hold up all later ones.
pub(super) fn warn_if_failed(origin: &Origin, outcome: &Outcome) {
    if let Err(error) = &outcome.result {
        note(&format!("warning: {origin}: {error}"));
    }
}

pub(super) fn warn_of_refusal(from: &NodeId) {
    note(&format!(
        "warning: refused {from}, which --from or --from-tag does not allow"
    ));
}
