//! `nodosum receive` prints the messages of an application, or runs a command for each.
//!
//! It reads the next message only when it has room for it. The others wait in the node's inbox, and then at their senders.

use nodosum::{
    NodeId,
    program::json::{Payload, SCHEMA},
};
use serde::Serialize;

use super::{
    child::{Job, Kind, Origin, Outcome, Output, Program},
    event_loop::{Event, EventLoop, Reading, Settings},
    senders,
};
use crate::{
    admin::{
        Command, Reply,
        protocol::{Registration, Traffic},
    },
    args::{
        Admin,
        act::{ForEach, Receive},
    },
    print::{self, Exit, Failure, cell, note, print, render_one},
};

#[derive(Serialize)]
struct Row {
    schema: u32,
    from: NodeId,
    #[serde(flatten)]
    payload: Payload,
}

type Column = print::Column<Row>;

const COLUMNS: [Column; 2] = [
    Column::text("FROM", "from", |row| cell(&row.from)).min_width(12),
    Column::text("PAYLOAD", "payload", |row| cell(&row.payload)).shown(without_last_newline),
];

fn without_last_newline(row: &Row) -> String {
    let text = row.payload.to_string();
    text.strip_suffix('\n').unwrap_or(&text).to_owned()
}

pub(super) fn run(args: &Receive) -> Result<Exit, Failure> {
    let request = Command::Register(Registration {
        app: args.app.name().to_owned(),
        accept: [Traffic::Messages].into(),
        parallel: None,
        senders: senders(&args.senders)?,
    });
    let mut events = for_each(&args.read.admin, request, &args.each, Reading::WhileRoom)?;
    let is_printing = args.each.command.is_empty();
    let mut layout = args.read.layout;

    let mut outcome = Ok(Exit::Done);
    loop {
        let event = if is_printing {
            events.next_while_read(None)?
        } else {
            events.next(None)?
        };
        match event {
            Some(Event::Reply(reply, payload)) => match *reply {
                Reply::Message { from, .. } if is_printing => {
                    let row = Row {
                        schema: SCHEMA,
                        from,
                        payload: Payload::new(&payload),
                    };
                    print(&render_one(layout, &COLUMNS, &row))?;
                    layout.no_header = true;
                }
                Reply::Message { from, .. } => {
                    let origin = Origin {
                        kind: Kind::Message,
                        name: args.app.name().to_owned(),
                        from,
                    };
                    start(&mut events, origin, payload);
                }
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Some(Event::Finished(origin, outcome)) => warn_if_failed(&origin, &outcome),
            Some(Event::Abandoned) => {
                let failure = Failure::failed("stopped before all messages were handled");
                outcome = Err(failure.hint("--stop-timeout gives them more time"));
            }
            Some(Event::Connected) => note(&format!("ready for messages to {}", args.app.name())),
            Some(Event::Disconnected | Event::Stopping | Event::Idle) => {}
            None => return outcome,
        }
    }
}

/// Returns the loop of a command that runs a program for each thing that `request` brings.
pub(super) fn for_each(
    admin: &Admin,
    request: Command,
    each: &ForEach,
    reading: Reading,
) -> Result<EventLoop<Origin>, Failure> {
    EventLoop::new(Settings {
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
    })
}

pub(super) fn start(events: &mut EventLoop<Origin>, origin: Origin, input: Vec<u8>) {
    let job = Job {
        input,
        origin: Some(origin.clone()),
    };
    events.start(origin, job);
}

/// A failed run is not repeated: it may have done half of its work, and it would hold up all later ones.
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
