//! `nodosum log` shows and changes the log filter of a running node.

use crate::{
    admin::{Command, Reply, call, process::LogFilter, protocol::LogChange, unexpected},
    args::Log,
    print::{Cell, Column, Exit, Failure, cell, print, render_one},
};

const COLUMNS: [Column<LogFilter>; 3] = [
    Column::text("FILTER", "filter", |row| cell(&row.filter)),
    Column::text("UNTIL", "until", |row| Cell::optional(row.until.as_ref())),
    Column::text("CONFIGURED", "configured", |row| cell(&row.configured)),
];

pub(crate) fn run(args: &Log) -> Result<Exit, Failure> {
    let (read, command) = match args {
        Log::Show(read) => (read, Command::Log),
        Log::Set {
            filter,
            duration,
            read,
        } => {
            let change = LogChange {
                filter: Some(filter.clone()),
                for_seconds: duration.map(|duration| duration.as_secs_f64()),
            };
            (read, Command::SetLog(change))
        }
        Log::Reset(read) => {
            let change = LogChange {
                filter: None,
                for_seconds: None,
            };
            (read, Command::SetLog(change))
        }
    };

    let Reply::Log(answer) = call(&read.admin, command)? else {
        return Err(unexpected());
    };
    print(&render_one(read.layout, &COLUMNS, &answer))
}
