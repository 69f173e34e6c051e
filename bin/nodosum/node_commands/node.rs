//! The commands `nodosum tags` and `nodosum log`, which show and change the tags and the log filter
//! of a running node.

use serde::Serialize;

use crate::{
    admin::{
        Command, Reply, call,
        protocol::{LogChange, TagChange},
        unexpected,
    },
    args::{Log, Tags},
    print::{Cell, Column, Exit, Failure, cell, print, render, render_one},
    serve::logging::LogFilter,
    values::check_tags,
};

#[derive(Serialize)]
struct Tag {
    key: String,
    value: String,
}

const TAG_COLUMNS: [Column<Tag>; 2] = [
    Column::text("TAG", "key", |row| cell(&row.key)),
    Column::text("VALUE", "value", |row| cell(&row.value)),
];

/// Shows and changes the tags.
pub(crate) fn tags(args: &Tags) -> Result<Exit, Failure> {
    check_tags(&args.set)?;
    if let Some((key, _)) = args.set.iter().find(|(key, _)| args.delete.contains(key)) {
        return Err(Failure::usage(format!("tag {key:?} is set and deleted")));
    }

    let change = TagChange {
        set: args.set.iter().cloned().collect(),
        delete: args.delete.clone(),
    };
    let Reply::Tags(answer) = call(&args.read.admin, Command::Tags(change))? else {
        return Err(unexpected());
    };

    let rows: Vec<_> = answer
        .tags
        .clone()
        .into_iter()
        .map(|(key, value)| Tag { key, value })
        .collect();
    print(&render(args.read.layout, &TAG_COLUMNS, &rows, &answer))
}

const LOG_COLUMNS: [Column<LogFilter>; 3] = [
    Column::text("FILTER", "filter", |row| cell(&row.filter)),
    Column::text("UNTIL", "until", |row| Cell::optional(row.until.as_ref())),
    Column::text("CONFIGURED", "configured", |row| cell(&row.configured)),
];

/// Shows and changes the log filter.
pub(crate) fn log(args: &Log) -> Result<Exit, Failure> {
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
    print(&render_one(read.layout, &LOG_COLUMNS, &answer))
}
