//! `nodosum leases` shows who holds which lease.

use std::{io, time::Duration};

use nodosum::unversioned::json::Lease;

use crate::{
    admin::{
        Client, Command, More, Reply, client,
        replies::{HOLDER_INTERVAL, Holder, HolderState},
        unexpected,
    },
    args::{Leases, Read},
    print::{
        Cell, Column, Exit, Failure, Format, Layout, cell, clean, note, print, render, render_one,
    },
};

/// If the node says nothing for this long, it hangs, and what it said last may no longer hold.
pub(crate) const MAX_SILENCE: Duration = HOLDER_INTERVAL.saturating_mul(3);

const LEASE_COLUMNS: [Column<Lease>; 4] = [
    Column::text("LEASE", "lease", |row| cell(&row.lease)),
    Column::text("NODE", "node", |row| cell(&row.node)),
    Column::text("SINCE", "since", |row| cell(&row.since)),
    Column::number("FENCE", "fence", |row| cell(row.fencing_token)),
];

type HolderColumn = Column<Holder>;

/// The columns have a minimum width, because `--follow` prints each row before it knows the next.
const HOLDER_COLUMNS: [HolderColumn; 5] = [
    HolderColumn::text("LEASE", "lease", |row| cell(&row.lease)),
    HolderColumn::text("STATE", "state", |row| cell(row.state.as_str())).min_width(7),
    HolderColumn::text("HOLDER", "holder", |row| {
        Cell::optional(row.holder.as_ref())
    })
    .min_width(12),
    HolderColumn::text("SINCE", "since", |row| Cell::optional(row.since.as_ref())).min_width(27),
    HolderColumn::text("FENCE", "fence", |row| Cell::optional(row.fence)),
];

pub(crate) fn run(args: &Leases) -> Result<Exit, Failure> {
    match &args.name {
        None => list(&args.read),
        Some(name) if args.follow => follow(&args.read, name),
        Some(name) => holder(&args.read, name),
    }
}

/// Shows who holds which lease, and which voters answer.
fn list(read: &Read) -> Result<Exit, Failure> {
    let answer = client::leases(&read.admin)?;
    print(&render(
        read.layout,
        &LEASE_COLUMNS,
        &answer.leases,
        &answer,
    ))?;

    for voter in &answer.voters {
        let state = voter.problem.as_deref().unwrap_or("it votes");
        note(&format!("voter {}: {}", voter.node, clean(state)));
    }
    if !answer.quorum {
        note("warning: the voters have no quorum, so this list may be incomplete");
    }
    for warning in &answer.warnings {
        note(&format!("warning: {}", clean(warning)));
    }
    Ok(Exit::Done)
}

/// Prints the holder of one lease.
fn holder(read: &Read, name: &str) -> Result<Exit, Failure> {
    let holder = next_holder(&mut ask_for_holder(read, name, false)?)?;
    if holder.state == HolderState::Held || !is_name_only(read.layout) {
        print(&holder_text(read.layout, &holder)).or_else(Failure::unless_output_closed)?;
    }

    match holder.state {
        HolderState::Held => Ok(Exit::Done),
        HolderState::Free => Ok(Exit::Unmet),
        HolderState::Unknown => {
            let message = "the holder is unknown, because no quorum of the voters answers alike";
            let failure = Failure::new(Exit::LEASE_UNAVAILABLE, message);
            Err(failure.hint("'nodosum leases' shows the voters"))
        }
    }
}

/// Prints a line for the state of one lease, and one for each change. Fails when the node stops,
/// because the last line no longer holds then.
fn follow(read: &Read, name: &str) -> Result<Exit, Failure> {
    let mut client = ask_for_holder(read, name, true)?;
    let mut layout = read.layout;
    let mut printed = None;
    loop {
        let holder = match client.await_more(io::stdout(), Some(MAX_SILENCE))? {
            More::Reply => next_holder(&mut client)?,
            More::Timeout => Holder::unknown(name),
            More::OutputClosed => return Ok(Exit::Done),
        };
        if printed.as_ref() != Some(&holder) {
            print(&holder_text(layout, &holder))?;
            layout.no_header = true;
            printed = Some(holder);
        }
    }
}

fn ask_for_holder(read: &Read, name: &str, follow: bool) -> Result<Client, Failure> {
    let name = name.to_owned();
    Client::ask(&read.admin, Command::Holder { name, follow }, &[], None)
}

fn next_holder(client: &mut Client) -> Result<Holder, Failure> {
    match client.reply()? {
        Reply::Holder(holder) => Ok(holder),
        _ => Err(unexpected()),
    }
}

fn is_name_only(layout: Layout) -> bool {
    matches!(layout.output, Format::Table | Format::Name)
}

fn holder_text(layout: Layout, holder: &Holder) -> String {
    if !is_name_only(layout) {
        return render_one(layout, &HOLDER_COLUMNS, holder);
    }

    // No node can have one of these two names.
    match &holder.holder {
        Some(node) => format!("{node}\n"),
        None if holder.state == HolderState::Free => "-\n".to_owned(),
        None => "?\n".to_owned(),
    }
}
