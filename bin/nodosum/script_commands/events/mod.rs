//! `nodosum events` shows the events of a running node, or runs a command for [`each`].

mod each;

use std::io;

use nodosum::unversioned::json::Event;

use crate::{
    admin::{Client, Command, More, Reply},
    args::Events,
    print::{Exit, Failure, Format, events::COLUMNS, print, render_one},
};

pub(crate) fn run(args: &Events) -> Result<Exit, Failure> {
    if !args.each.command.is_empty() {
        return each::run(args);
    }

    let command = Command::Events {
        follow: args.follow,
        needs: args.events.clone(),
    };
    let mut client = Client::ask(&args.read.admin, command, &[], None)?;

    let mut layout = args.read.layout;
    let mut columns = &COLUMNS[..];
    match layout.output {
        // For events, `-o wide` falls back to the normal table. The extra columns would not be
        // aligned, because they follow `REASON`, whose width varies from row to row.
        Format::Wide => layout.output = Format::Table,
        // `-o name` prints only the first column. For events, it must print the kind, so the
        // columns start at `EVENT`.
        Format::Name => columns = &COLUMNS[2..],
        _ => {}
    }

    loop {
        if args.follow && client.await_more(io::stdout(), None)? == More::OutputClosed {
            return Ok(Exit::Done);
        }
        let Reply::Event(event) = client.reply()? else {
            return Ok(Exit::Done);
        };
        if concerns(args, &event) {
            print(&render_one(layout, columns, &event))?;
            layout.no_header = true;
        }
    }
}

/// Returns true if `event` passes the filters `--name` and `--event`. A `lagged` event, which has
/// the key `missed`, always passes. It reports that the client has missed events, and these may
/// have passed.
fn concerns(args: &Events, event: &Event) -> bool {
    if event.missed.is_some() {
        return true;
    }

    let has_node = match (&args.name, &event.node) {
        (Some(name), Some(node)) => name.is_match(node.as_str()),
        (Some(_), None) => false,
        (None, _) => true,
    };
    let has_name = match &event.user {
        Some(user) => args.events.contains(&user.name),
        None => false,
    };
    has_node && (has_name || args.events.is_empty())
}
