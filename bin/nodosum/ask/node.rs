//! The commands `nodosum tags` and `nodosum log`, which show and change the tags and the log filter of a running node.

use std::{slice, time::Duration};

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Command, call, protocol},
    args::{Log, Tags},
    print::{Column, Exit, Failure, show},
    values::check_tags,
};

/// Shows and changes the tags.
pub(crate) fn tags(args: &Tags) -> Result<Exit, Failure> {
    check_tags(&args.set)?;
    let both = |(key, _): &&(String, String)| args.delete.contains(key);
    if let Some((key, _)) = args.set.iter().find(both) {
        return Err(Failure::usage(format!("tag {key:?} is set and deleted")));
    }
    let change = protocol::TagChange {
        set: args.set.iter().cloned().collect(),
        delete: args.delete.clone(),
    };
    let view = call(&args.read.admin, Command::Tags(change))?;
    let row = |(key, value): &(String, Json)| {
        Json::object()
            .with("key", key.as_str())
            .with("value", value.clone())
    };
    let rows: Vec<Json> = view["tags"].fields().iter().map(row).collect();
    let columns = [Column::text("TAG", "key"), Column::text("VALUE", "value")];
    show(&args.read, &columns, &rows, &view)
}

const LOG_COLUMNS: [Column; 3] = [
    Column::text("FILTER", "filter"),
    Column::text("UNTIL", "until"),
    Column::text("CONFIGURED", "configured"),
];

/// Shows and changes the log filter.
pub(crate) fn log(args: &Log) -> Result<Exit, Failure> {
    let set = |filter, duration: Option<Duration>| {
        let for_seconds = duration.map(|duration| duration.as_secs_f64());
        Command::SetLog(protocol::LogChange {
            filter,
            for_seconds,
        })
    };
    let (read, command) = match args {
        Log::Show(read) => (read, Command::Log),
        Log::Set {
            filter,
            duration,
            read,
        } => (read, set(Some(filter.clone()), *duration)),
        Log::Reset(read) => (read, set(None, None)),
    };
    let view = call(&read.admin, command)?;
    show(read, &LOG_COLUMNS, slice::from_ref(&view), &view)
}
