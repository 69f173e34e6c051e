//! Commands about the cluster as a whole: `nodosum join`, `leave`, `force-leave` and `owners`.

use std::time::Duration;

use nodosum::NodeId;
use serde::Serialize;

use super::{lock::lineage, wanted_tags};
use crate::{
    admin::{Client, Command, Reply, call, protocol, unexpected},
    args::{Admin, Join, Owners},
    print::{Column, Exit, Failure, cell, join as join_names, plural, print, render},
};

pub(crate) fn join(args: &Join) -> Result<Exit, Failure> {
    let command = Command::Join {
        seeds: args.seeds.clone(),
    };
    let mut client = Client::ask(&args.admin, command, &[], Some(args.timeout))?;
    let Reply::Joined { answered } = client.reply()? else {
        return Err(unexpected());
    };
    print(&format!(
        "{answered} of {} seeds answered\n",
        args.seeds.len()
    ))
}

pub(crate) fn leave(admin: &Admin, timeout: Duration) -> Result<Exit, Failure> {
    // Without a lineage, the node spares all jobs, any of which may be the hidden ancestor.
    let lineage = lineage();
    let lineage = if lineage.is_complete {
        lineage.ids
    } else {
        Vec::new()
    };
    let mut client = Client::ask(admin, Command::Leave { lineage }, &[], Some(timeout))?;
    let Reply::Left {
        confirmed,
        unconfirmed,
        unhandled_messages,
    } = client.reply()?
    else {
        return Err(unexpected());
    };

    let mut text = format!("left; {} confirmed it", plural(confirmed.len(), "member"));
    if !unconfirmed.is_empty() {
        text += &format!(", not {}", join_names(unconfirmed, ", "));
    }
    print(&(text + "\n")).or_else(Failure::unless_output_closed)?;

    if unhandled_messages > 0 {
        let unhandled = plural(unhandled_messages, "unhandled message");
        let failure = Failure::new(Exit::UNHANDLED_MESSAGES, format!("left with {unhandled}"));
        return Err(failure.hint("the applications go on until the node's process stops"));
    }
    Ok(Exit::Done)
}

pub(crate) fn force_leave(admin: &Admin, node: NodeId) -> Result<Exit, Failure> {
    call(admin, Command::ForceLeave { node })?;
    Ok(Exit::Done)
}

pub(crate) fn force_leave_missing(admin: &Admin) -> Result<Exit, Failure> {
    let Reply::ForcedOut { nodes } = call(admin, Command::ForceLeaveMissing)? else {
        return Err(unexpected());
    };
    if nodes.is_empty() {
        return print("no member is missing\n");
    }
    print(&format!("forced out {}\n", join_names(nodes, ", ")))
}

#[derive(Serialize)]
struct Owner {
    node: NodeId,
}

const OWNER_COLUMNS: [Column<Owner>; 1] = [Column::text("NODE", "node", |row| cell(&row.node))];

/// Shows which members are responsible for a key.
pub(crate) fn owners(args: &Owners) -> Result<Exit, Failure> {
    let wanted = protocol::Owners {
        key: args.key.clone(),
        count: args.count,
        tags: wanted_tags(&args.tags)?,
    };
    let command = match args.across.clone() {
        Some(across) => Command::OwnersAcross { across, wanted },
        None => Command::Owners(wanted),
    };
    let Reply::Owners(answer) = call(&args.read.admin, command)? else {
        return Err(unexpected());
    };

    let rows: Vec<_> = answer
        .owners
        .iter()
        .map(|node| Owner { node: node.clone() })
        .collect();
    print(&render(args.read.layout, &OWNER_COLUMNS, &rows, &answer))
        .or_else(Failure::unless_output_closed)?;
    Ok(Exit::found(&rows))
}
