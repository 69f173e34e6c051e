//! `nodosum leases`, and what `nodosum doctor` says about the voters.

use std::{io, slice, time::Duration};

use nodosum::{NodeId, unversioned::json::Json};
use serde::Deserialize;

use crate::{
    admin::{
        Client, Command, More, call,
        protocol::{HOLDER_INTERVAL, Holder, HolderState},
        unexpected,
    },
    args::{Admin, Leases, Read},
    ask::doctor::{Finding, fail, warn},
    print::{Column, Exit, Failure, Format, Layout, clean, note, print, render, show},
};

/// If the node says nothing for this long, it hangs, and what it said last may no longer hold.
const MAX_SILENCE: Duration = HOLDER_INTERVAL.saturating_mul(3);

const LEASE_COLUMNS: [Column; 4] = [
    Column::text("LEASE", "lease"),
    Column::text("NODE", "node"),
    Column::text("SINCE", "since"),
    Column::number("FENCE", "fence"),
];

/// The titles are padded, because `--follow` prints each row before it knows the next.
const HOLDER_COLUMNS: [Column; 5] = [
    Column::text("LEASE", "lease"),
    Column::text("STATE  ", "state"),
    Column::text("HOLDER      ", "holder"),
    Column::text("SINCE                      ", "since"),
    Column::text("FENCE", "fence"),
];

/// What the reply to [`Command::Leases`] says about the voters.
#[derive(Debug, Deserialize)]
pub(super) struct Voters {
    /// The node that has answered.
    node: NodeId,
    voters: Vec<Voter>,
    /// Mistakes in the configuration. A node of an earlier version reports none.
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Voter {
    node: NodeId,
    /// Why it does not vote.
    problem: Option<String>,
}

impl Voters {
    /// Asks the node. Returns `None` if it has no voters, or knows no leases at all.
    pub(super) fn ask(admin: &Admin) -> Result<Option<Self>, Failure> {
        match call(admin, Command::Leases) {
            Ok(view) => Self::of(&view).map(Some),
            Err(failure) if matches!(failure.exit, Exit::Configuration | Exit::Usage) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    fn of(view: &Json) -> Result<Self, Failure> {
        view.to().map_err(|_| unexpected())
    }

    /// Returns why the node that has answered does not vote, if it is a voter.
    pub(super) fn own_problem(&self) -> Option<&str> {
        let own = self.voters.iter().find(|voter| voter.node == self.node)?;
        own.problem.as_deref()
    }

    fn have_quorum(&self) -> bool {
        let voting = self.voters.iter().filter(|voter| voter.problem.is_none());
        voting.count() > self.voters.len() / 2
    }
}

pub(crate) fn run(args: &Leases) -> Result<Exit, Failure> {
    match &args.name {
        None => list(&args.read),
        Some(name) if args.follow => follow(&args.read, name),
        Some(name) => holder(&args.read, name),
    }
}

/// Shows who holds which lease, and which voters answer.
fn list(read: &Read) -> Result<Exit, Failure> {
    let view = call(&read.admin, Command::Leases)?;
    let voters = Voters::of(&view)?;
    show(read, &LEASE_COLUMNS, view.list("leases"), &view)?;

    for voter in &voters.voters {
        let state = voter.problem.as_deref().unwrap_or("it votes");
        note(&format!("voter {}: {}", voter.node, clean(state)));
    }
    if !voters.have_quorum() {
        note("warning: the voters have no quorum, so this list may be incomplete");
    }
    for warning in &voters.warnings {
        note(&format!("warning: {}", clean(warning)));
    }
    Ok(Exit::Done)
}

/// Prints the holder of one lease.
fn holder(read: &Read, name: &str) -> Result<Exit, Failure> {
    let holder: Holder = ask_for_holder(read, name, false)?.typed_reply()?;
    if holder.state == HolderState::Held || !is_name_only(read.layout) {
        print(&holder_text(read.layout, &holder))?;
    }

    match holder.state {
        HolderState::Held => Ok(Exit::Done),
        HolderState::Free => Ok(Exit::Unmet),
        HolderState::Unknown => {
            let message = "the holder is unknown, because the voters have no quorum";
            let failure = Failure::new(Exit::LEASE_UNAVAILABLE, message);
            Err(failure.hint("'nodosum leases' shows the voters"))
        }
    }
}

/// Prints a line for the state of one lease, and one for each change. Fails when the node stops, because the last line
/// no longer holds then.
fn follow(read: &Read, name: &str) -> Result<Exit, Failure> {
    let mut client = ask_for_holder(read, name, true)?;
    let mut layout = read.layout;
    let mut printed = None;
    loop {
        let holder = match client.await_more(io::stdout(), Some(MAX_SILENCE))? {
            More::Reply => client.typed_reply()?,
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

fn is_name_only(layout: Layout) -> bool {
    matches!(layout.output, Format::Table | Format::Name)
}

fn holder_text(layout: Layout, holder: &Holder) -> String {
    if !is_name_only(layout) {
        let row = Json::of(holder);
        return render(layout, &HOLDER_COLUMNS, slice::from_ref(&row), &row);
    }

    // No node can have one of these two names.
    match &holder.holder {
        Some(node) => format!("{node}\n"),
        None if holder.state == HolderState::Free => "-\n".to_owned(),
        None => "?\n".to_owned(),
    }
}

/// Returns a finding for each voter that does not vote, and for each mistake in the lists of voters.
pub(super) fn findings(admin: &Admin) -> Vec<Finding> {
    let voters = match Voters::ask(admin) {
        Ok(Some(voters)) => voters,
        Ok(None) => return Vec::new(),
        Err(failure) => {
            let text = format!("cannot ask about the voters: {}", failure.message);
            return vec![warn("leases", text, "try 'nodosum leases'")];
        }
    };

    let mut findings = Vec::new();
    for voter in &voters.voters {
        let Some(problem) = &voter.problem else {
            continue;
        };
        let text = format!("voter {}: {problem}", voter.node);
        let advice = "start it with the same 'voters' and 'lease_time' as all nodes; \
                      'nodosum wait --voting' on its host waits until it votes";
        if voters.have_quorum() {
            findings.push(warn("leases", text, advice));
        } else {
            findings.push(fail("leases", text, advice));
        }
    }

    for warning in voters.warnings {
        let advice = "give every node the same three or five 'voters'; \
                      add or remove only one voter at a time";
        findings.push(warn("leases", warning, advice));
    }
    findings
}
