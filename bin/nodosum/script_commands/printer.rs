//! Prints the messages of `nodosum receive`.
//!
//! A system call or a hop between threads costs more than a small message does. So the thread that
//! reads the messages prints them, and those that have arrived together share one write. It writes
//! before it reads again, so no line waits for a later message.

use nodosum::{
    NodeId,
    unversioned::json::{Payload, SCHEMA},
};
use parking_lot::Mutex;
use serde::Serialize;

use crate::print::{self, Failure, Layout, cell, print, render_one};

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
    let mut text = row.payload.to_string();
    if text.ends_with('\n') {
        text.pop();
    }
    text
}

pub(super) struct Printer {
    /// `None` once the printer is closed.
    layout: Mutex<Option<Layout>>,
}

impl Printer {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout: Mutex::new(Some(layout)),
        }
    }

    /// Prints senders and payloads with one write, so `messages` must not wait.
    pub(super) fn print(
        &self,
        messages: impl Iterator<Item = (NodeId, Vec<u8>)>,
    ) -> Result<(), Failure> {
        let Some(layout) = &mut *self.layout.lock() else {
            return Ok(());
        };

        let mut text = String::new();
        for (from, payload) in messages {
            let row = Row {
                schema: SCHEMA,
                from,
                payload: Payload::new(&payload),
            };
            text += &render_one(*layout, &COLUMNS, &row);
            layout.no_header = true;
        }
        print(&text).map(drop)
    }

    /// Waits for a write that has begun, and prints nothing more. Otherwise the exit of the process
    /// could leave half a line.
    pub(super) fn close(&self) {
        *self.layout.lock() = None;
    }
}
