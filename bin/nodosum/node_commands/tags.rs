//! `nodosum tags` shows and changes the tags of a running node.

use serde::Serialize;

use crate::{
    admin::{Command, Reply, call, protocol::TagChange, unexpected},
    args::Tags,
    print::{Column, Exit, Failure, cell, print, render},
    values::check_tags,
};

#[derive(Serialize)]
struct Tag {
    key: String,
    value: String,
}

const COLUMNS: [Column<Tag>; 2] = [
    Column::text("TAG", "key", |row| cell(&row.key)),
    Column::text("VALUE", "value", |row| cell(&row.value)),
];

pub(crate) fn run(args: &Tags) -> Result<Exit, Failure> {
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
    print(&render(args.read.layout, &COLUMNS, &rows, &answer))
}
