//! `nodosum events -- COMMAND` runs a command for each user event that arrives while it is connected.
//!
//! Changes of the members run nothing here. An event can be missed, so `nodosum watch` is the tool for those.

use nodosum::program::json;

use super::{
    child::{Kind, Origin},
    event_loop::{Event, EventLoop},
    receive::{for_each, start, warn_if_failed, warn_of_refusal},
    senders,
};
use crate::{
    admin::{Command, Reply, replies::bytes_of, unexpected},
    args::Events,
    ask::events::concerns,
    print::{Exit, Failure, note, plural},
};

pub(crate) fn run(args: &Events) -> Result<Exit, Failure> {
    let request = Command::WatchEvents(senders(&args.senders)?);
    let mut events = for_each(&args.read.admin, request, &args.each)?;

    while let Some(event) = events.next(None)? {
        match event {
            Event::Reply(reply, _) => match *reply {
                Reply::Event(event) if concerns(args, &event) => handle(&mut events, event)?,
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Event::Finished(origin, outcome) => warn_if_failed(&origin, &outcome),
            Event::Connected => note("ready for user events"),
            Event::Disconnected | Event::Stopping | Event::Abandoned | Event::Idle => {}
        }
    }
    Ok(Exit::Done)
}

fn handle(events: &mut EventLoop<Origin>, event: json::Event) -> Result<(), Failure> {
    if let Some(missed) = event.missed {
        let missed = plural(missed, "event");
        note(&format!(
            "warning: the command is too slow, so the node has dropped {missed}"
        ));
        return Ok(());
    }

    let user = event.user.ok_or_else(unexpected)?;
    let origin = Origin {
        kind: Kind::Event,
        name: user.name,
        from: event.node.ok_or_else(unexpected)?,
    };
    start(
        events,
        origin,
        bytes_of(user.payload).ok_or_else(unexpected)?,
    );
    Ok(())
}
