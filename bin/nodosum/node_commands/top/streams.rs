//! The table of streams, which has a row for each application that has had any.

use std::{cmp::Reverse, time::Duration};

use nodosum::unversioned::json::{Status, Streams};

use super::rate;
use crate::print::{self, Paint, align, bytes, cell};

pub(super) struct App {
    streams: Streams,
    /// Bytes per second. `None` without an earlier sample of the same process.
    in_rate: Option<f64>,
    out_rate: Option<f64>,
}

/// Returns the rows, those with the most open streams first.
pub(super) fn apps(now: &Status, before: Option<&Status>) -> Vec<App> {
    let mut apps: Vec<App> = now
        .streams
        .iter()
        .map(|streams| App {
            streams: streams.clone(),
            in_rate: before.and_then(|it| growth(now, it, streams, |of| of.received_bytes)),
            out_rate: before.and_then(|it| growth(now, it, streams, |of| of.sent_bytes)),
        })
        .collect();
    apps.sort_by_key(|app| Reverse(app.streams.open));
    apps
}

/// Returns the growth of a counter of `streams` per second.
fn growth(
    now: &Status,
    before: &Status,
    streams: &Streams,
    counter: fn(&Streams) -> u64,
) -> Option<f64> {
    let elapsed = now.uptime_seconds.0.saturating_sub(before.uptime_seconds.0);
    if elapsed == Duration::ZERO || now.pid != before.pid {
        return None;
    }

    // An application is listed from its first stream on.
    let earlier = before.streams.iter().find(|it| it.app == streams.app);
    let grown = counter(streams).checked_sub(earlier.map_or(0, counter))?;
    Some(grown as f64 / elapsed.as_secs_f64())
}

type Column = print::Column<App>;

const COLUMNS: [Column; 6] = [
    Column::text("APPLICATION", "app", |row| cell(&row.streams.app)),
    Column::number("STREAMS", "open", |row| cell(row.streams.open)),
    Column::number("IN", "in_rate", |row| rate(row.in_rate)).min_width(10),
    Column::number("OUT", "out_rate", |row| rate(row.out_rate)).min_width(10),
    Column::number("RECEIVED", "received_bytes", |row| {
        cell(bytes(row.streams.received_bytes))
    }),
    Column::number("SENT", "sent_bytes", |row| {
        cell(bytes(row.streams.sent_bytes))
    })
    .min_width(8),
];

/// The titles, one application, and the line that counts the others.
const MIN_LINES: usize = 3;

/// Returns the table in at most `room` lines, or nothing if no application has had a stream.
pub(super) fn lines(apps: &[App], room: usize) -> Vec<String> {
    if apps.is_empty() || room < MIN_LINES {
        return Vec::new();
    }

    let cells = apps
        .iter()
        .map(|app| COLUMNS.iter().map(|column| column.text_of(app)).collect());
    let mut lines = align(&COLUMNS.each_ref(), cells);
    for line in &mut lines {
        line.truncate(line.trim_end().len());
    }
    lines[0] = Paint::stdout().bold(&lines[0]);

    if lines.len() > room {
        lines.truncate(room - 1);
        let more = apps.len() + 1 - lines.len();
        lines.push(format!("and {more} more; 'top --batch' lists all"));
    }
    lines
}
