//! `nodosum events` shows the events of a running node.

use std::{io, slice};

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Client, Command, More},
    args::Events,
    print::{Column, Exit, Failure, Format, plain_cell, plural, print, render},
};

/// The columns of `nodosum events`. The command prints each event as it arrives, so it cannot fit the column widths to
/// later events. The titles are padded with spaces to reserve the width. The table format omits the columns after
/// `REASON`, because the text in `REASON` includes their values.
pub(super) const COLUMNS: [Column; 9] = [
    Column::text("SEQ ", "seq"),
    Column::text("AT                         ", "at"),
    Column::text("EVENT         ", "event"),
    Column::text("NODE        ", "node"),
    Column::text("REASON", "reason").shown(explanation),
    Column::text("MISSED", "missed").wide(),
    Column::text("UNACKNOWLEDGED", "unacknowledged").wide(),
    Column::text("NAME", "name").wide(),
    Column::text("PAYLOAD", "payload").wide(),
];

pub(crate) fn run(args: &Events) -> Result<Exit, Failure> {
    let command = Command::Events {
        follow: args.follow,
    };
    let mut client = Client::ask(&args.read.admin, command, &[], None)?;
    let (mut layout, mut columns) = (args.read.layout, &COLUMNS[..]);
    match layout.output {
        // For events, `-o wide` falls back to the normal table. The extra columns would not be aligned, because they
        // follow `REASON`, whose width varies from row to row.
        Format::Wide => layout.output = Format::Table,
        // `-o name` prints only the first column. For events, it must print the kind, so the columns start at `EVENT`.
        Format::Name => columns = &COLUMNS[2..],
        _ => {}
    }
    loop {
        if args.follow && client.await_more(io::stdout(), None)? == More::OutputClosed {
            return Ok(Exit::Done);
        }
        let reply = client.reply()?;
        if reply.kind != "event" {
            return Ok(Exit::Done);
        }
        let event = reply.object;
        if concerns(args, &event) {
            let rows = slice::from_ref(&event);
            print(&render(layout, columns, rows, &event))?;
            layout.no_header = true;
        }
    }
}

/// Returns true if `event` passes the filter `--name`. A `lagged` event, which has the key `missed`, always passes. It
/// reports that the client has missed events, and these may have been about a matching node.
fn concerns(args: &Events, event: &Json) -> bool {
    match (&args.name, event["node"].as_str()) {
        (Some(name), Some(node)) => name.is_match(node),
        (Some(_), None) => !event["missed"].is_null(),
        (None, _) => true,
    }
}

/// Returns the text for the column `REASON`: the details of the event, such as its reason or its payload.
fn explanation(event: &Json) -> String {
    let mut parts = Vec::from_iter(event["reason"].as_str().map(str::to_owned));
    if let Some(name) = event["name"].as_str() {
        let text = format!("{name} {}", plain_cell(event, "payload"));
        parts.push(text.trim_end().to_owned());
    }
    if let Some(missed) = event["missed"].as_u64() {
        parts.push(format!("{} missing here", plural(missed, "event")));
    }
    let unacknowledged = event.number("unacknowledged");
    if unacknowledged > 0 {
        let messages = plural(unacknowledged, "message");
        parts.push(format!("{messages} never acknowledged"));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use nodosum::{EventKind, unversioned::json};

    use super::*;
    use crate::print::Layout;

    const AT: SystemTime = SystemTime::UNIX_EPOCH;

    #[test]
    fn an_event_of_an_application_is_shown_with_its_name_and_payload() {
        let event = |payload: &[u8]| {
            let kind = EventKind::UserEvent {
                from: "n2".parse().unwrap(),
                name: "deploy".into(),
                payload: payload.into(),
                lamport: 4,
            };
            json::event(3, AT, &kind)
        };
        assert_eq!(explanation(&event(b"v2")), "deploy v2");
        assert_eq!(explanation(&event(&[0, 255])), "deploy 0x00ff");
        assert_eq!(
            event(b"v2").to_string(),
            "{\"schema\":1,\"seq\":3,\"at\":\"1970-01-01T00:00:00.000000Z\",\"event\":\"user_event\",\
             \"node\":\"n2\",\"reason\":null,\"name\":\"deploy\",\"lamport\":4,\"payload\":\"v2\"}"
        );
    }

    #[test]
    fn a_line_of_the_table_says_what_when_who_and_why() {
        let kind = EventKind::Disconnected {
            node: "n2".parse().unwrap(),
            reason: "idle\n".into(),
            unacknowledged: 2,
        };
        let event = json::event(3, AT, &kind);
        assert_eq!(
            render(Layout::default(), &COLUMNS, &[event], &Json::default()),
            "SEQ   AT                           EVENT           NODE          REASON\n\
             3     1970-01-01T00:00:00.000000Z  disconnected    n2            \
             idle\\u{a}; 2 messages never acknowledged\n"
        );
    }
}
