//! The table of events, for `nodosum events` and `nodosum top`.

use nodosum::unversioned::json::Event;

use crate::print::{self, Cell, cell, plural};

type Column = print::Column<Event>;

/// The columns of `nodosum events`. The command prints each event as it arrives, so it cannot fit
/// the column widths to later events. The table format omits the columns after `REASON`, because
/// the text in `REASON` includes their values.
pub(crate) const COLUMNS: [Column; 9] = [
    Column::text("SEQ", "seq", |row| cell(row.seq)).min_width(4),
    Column::text("AT", "at", |row| cell(&row.at)).min_width(27),
    Column::text("EVENT", "event", |row| cell(&row.kind)).min_width(14),
    Column::text("NODE", "node", |row| Cell::optional(row.node.as_ref())).min_width(12),
    Column::text("REASON", "reason", |row| {
        Cell::optional(row.reason.as_ref())
    })
    .shown(explanation),
    Column::text("MISSED", "missed", |row| Cell::optional(row.missed)).wide(),
    Column::text("UNACKNOWLEDGED", "unacknowledged", |row| {
        Cell::optional(row.unacknowledged)
    })
    .wide(),
    Column::text("NAME", "name", |row| {
        Cell::optional(row.user.as_ref().map(|user| &user.name))
    })
    .wide(),
    Column::text("PAYLOAD", "payload", |row| {
        Cell::optional(row.user.as_ref().map(|user| &user.payload))
    })
    .wide(),
];

/// Returns the text for the column `REASON`: the details of the event, such as its reason or its
/// payload.
fn explanation(event: &Event) -> String {
    let mut parts = Vec::from_iter(event.reason.clone());
    if let Some(user) = &event.user {
        let text = format!("{} {}", user.name, user.payload);
        parts.push(text.trim_end().to_owned());
    }
    if let Some(missed) = event.missed {
        parts.push(format!("{} missing here", plural(missed, "event")));
    }
    if let Some(unacknowledged @ 1..) = event.unacknowledged {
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
    use crate::print::{Layout, render_one};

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
            render_one(Layout::default(), &COLUMNS, &event),
            "SEQ   AT                           EVENT           NODE          REASON\n\
             3     1970-01-01T00:00:00.000000Z  disconnected    n2            \
             idle\\u{a}; 2 messages never acknowledged\n"
        );
    }
}
