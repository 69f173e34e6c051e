//! `nodosum state` sets, deletes and shows entries of the shared state.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
    mem,
    time::Duration,
};

use nodosum::{NodeId, unversioned::json::SCHEMA};
use serde::Serialize;

use super::messages::{for_terminal, payload};
use crate::{
    admin::{
        Client, Command, More, Reply,
        protocol::{NewEntry, StateEdit, StateSelection},
        replies::{Entry, bytes_of},
        unexpected,
    },
    args::script_commands::{Reading, Set, Writing},
    print::{
        self, Cell, Exit, Failure, Format, bytes, cell, clean, is_terminal, note, print, render,
        watch,
    },
};

/// The table shows this many characters of a value, so that one large value does not fill the
/// screen.
const MAX_SHOWN_CHARS: usize = 60;

type Column = print::Column<Entry>;

/// The key comes first, because `-o name` prints the first column.
const COLUMNS: [Column; 3] = [
    Column::text("KEY", "key", |row| cell(&row.key)),
    Column::text("NODE", "node", |row| cell(&row.node)),
    Column::text("VALUE", "value", whole_value),
];

const SHORT_COLUMNS: [Column; 3] = {
    let [key, node, value] = COLUMNS;
    [key, node, value.shown(short_value)]
};

fn whole_value(entry: &Entry) -> Cell {
    cell(entry.value())
}

fn short_value(entry: &Entry) -> String {
    let value = entry.value();
    let text = value.to_string();
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => format!("{}… ({})", &text[..end], bytes(value.size() as u64)),
        None => text,
    }
}

pub(crate) fn set(args: &Set) -> Result<Exit, Failure> {
    let (pairs, rest) = args.pairs.as_chunks::<2>();
    if let [key] = rest {
        return Err(Failure::usage(format!("the key {key:?} has no value")));
    }
    if pairs.iter().filter(|[_, value]| value == "-").count() > 1 {
        return Err(Failure::usage(
            "only one value can come from standard input",
        ));
    }

    let mut edit = StateEdit {
        set: Vec::new(),
        delete: args.delete.clone(),
    };
    let mut values = Vec::new();
    for [key, value] in pairs {
        let Some(key) = key.to_str() else {
            return Err(Failure::usage(format!("the key {key:?} is not UTF-8")));
        };
        let value = payload(value)?;
        edit.set.push(NewEntry {
            key: key.to_owned(),
            value_bytes: value.len(),
        });
        values.extend(value);
    }
    update(&args.writing, edit, &values)
}

pub(crate) fn delete(keys: &[String], writing: &Writing) -> Result<Exit, Failure> {
    let edit = StateEdit {
        set: Vec::new(),
        delete: keys.to_vec(),
    };
    update(writing, edit, &[])
}

fn update(writing: &Writing, edit: StateEdit, values: &[u8]) -> Result<Exit, Failure> {
    let admin = &writing.admin;
    Client::ask(admin, Command::UpdateState(edit), values, None)?.reply()?;
    if writing.wait.is_some() {
        Client::ask(admin, Command::WaitReplicated, &[], writing.wait)?.reply()?;
    }
    Ok(Exit::Done)
}

pub(crate) fn list(prefix: &str, args: &Reading) -> Result<Exit, Failure> {
    let mut reader = Reader::open(args, prefix, false)?;
    let layout = args.read.layout;
    let columns = match layout.output {
        Format::Table => &SHORT_COLUMNS,
        _ => &COLUMNS,
    };
    let has_filter = !prefix.is_empty() || args.node.is_some();

    // `next` itself waits for a change, so there is no pause between two listings.
    watch(layout.output, args.watch.then_some(Duration::ZERO), || {
        let listing = reader.next()?;
        let exit = if has_filter {
            listing.found()
        } else {
            Exit::Done
        };
        Ok((render(layout, columns, &listing.entries, &listing), exit))
    })
}

pub(crate) fn get(key: &str, args: &Reading) -> Result<Exit, Failure> {
    let mut reader = Reader::open(args, key, true)?;
    let layout = args.read.layout;
    loop {
        let listing = reader.next()?;
        if layout.output == Format::Table {
            print(&values(args, &listing.entries)?)?;
        } else {
            print(&render(layout, &COLUMNS, &listing.entries, &listing))?;
        }
        if !args.watch {
            let exit = listing.found();
            // Scripts have the exit code, and their logs should not fill up while they poll for a
            // key.
            if exit == Exit::Unmet && io::stderr().is_terminal() {
                note_missing(key, args.node.as_ref());
            }
            return Ok(exit);
        }
    }
}

fn note_missing(key: &str, node: Option<&NodeId>) {
    let key = clean(key);
    match node {
        Some(node) => note(&format!("{node} does not have the key '{key}'")),
        None => note(&format!("no member has the key '{key}'")),
    }
}

/// Returns what `get` prints without `-o`.
fn values(args: &Reading, entries: &[Entry]) -> Result<Vec<u8>, Failure> {
    let is_exact = args.node.is_some() && !args.watch;
    let mut output = Vec::new();
    for entry in entries {
        if is_terminal() {
            output.extend(for_terminal(&entry.value()).bytes());
        } else {
            output.extend(bytes_of(entry.value()).ok_or_else(unexpected)?);
            if !is_exact {
                output.push(b'\n');
            }
        }
    }

    // An empty line ends each set of values. Otherwise a deletion could print nothing.
    if args.watch {
        output.push(b'\n');
    }
    Ok(output)
}

/// Reads one listing after the other from the node.
struct Reader<'a> {
    args: &'a Reading,
    client: Client,
    replica: Replica,
    last: Option<Listing>,
}

impl<'a> Reader<'a> {
    fn open(args: &'a Reading, prefix: &str, exact: bool) -> Result<Self, Failure> {
        let request = Command::State(StateSelection {
            prefix: prefix.to_owned(),
            exact,
            follow: args.watch,
            grace_seconds: None,
            keep_missing: false,
        });
        Ok(Self {
            args,
            client: Client::ask(&args.read.admin, request, &[], None)?,
            replica: Replica::default(),
            last: None,
        })
    }

    /// Waits for a listing that differs from the last one.
    fn next(&mut self) -> Result<Listing, Failure> {
        loop {
            if self.args.watch && self.client.await_more(io::stdout(), None)? == More::OutputClosed
            {
                return Err(Failure::output(io::ErrorKind::BrokenPipe.into()));
            }
            if !self.replica.apply(&self.client.reply()?) {
                continue;
            }

            let mut listing = self.replica.listing().ok_or_else(unexpected)?;
            if let Some(node) = &self.args.node {
                listing.entries.retain(|entry| entry.node == *node);
            }
            if self.last.as_ref() != Some(&listing) {
                self.last = Some(listing.clone());
                return Ok(listing);
            }
        }
    }
}

/// The output of `-o json`, and the input of the command of `nodosum watch --state`.
#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct Listing {
    schema: u32,
    node: NodeId,
    /// Why entries may be missing.
    incomplete: Option<String>,
    pub(crate) entries: Vec<Entry>,
}

impl Listing {
    /// Returns the exit code of a search. "Not found" needs a node that has all entries.
    fn found(&self) -> Exit {
        if self.entries.is_empty() && self.incomplete.is_some() {
            return Exit::Failed;
        }
        Exit::found(&self.entries)
    }
}

/// A copy of entries of the shared state, which follows the replies of the node. It never shows
/// half of an update.
#[derive(Default)]
pub(crate) struct Replica {
    /// The node asked. `None` until its first view is complete.
    node: Option<NodeId>,
    incomplete: Option<String>,
    entries: BTreeMap<(String, NodeId), Entry>,
    /// The changes of a view that is not complete yet. `None` stands for a removal.
    pending: BTreeMap<(String, NodeId), Option<Entry>>,
    /// False if the next view is the first of a connection, and so replaces all entries.
    is_following: bool,
}

impl Replica {
    /// Returns true if `reply` has completed a view. Warns when the views become incomplete.
    pub(crate) fn apply(&mut self, reply: &Reply) -> bool {
        if let Reply::Consistent {
            incomplete: Some(why),
            ..
        } = reply
            && self.incomplete.is_none()
        {
            note(&format!("warning: entries may be missing: {}", clean(why)));
        }
        self.apply_quietly(reply)
    }

    pub(crate) fn apply_quietly(&mut self, reply: &Reply) -> bool {
        match reply {
            Reply::Entry(entry) => {
                let place = (entry.key.clone(), entry.node.clone());
                self.pending.insert(place, Some(entry.clone()));
            }
            Reply::Removed { node, key } => {
                self.pending.insert((key.clone(), node.clone()), None);
            }
            Reply::Consistent {
                node, incomplete, ..
            } => {
                self.complete(node.clone(), incomplete.clone());
                return true;
            }
            _ => {}
        }
        false
    }

    fn complete(&mut self, node: NodeId, incomplete: Option<String>) {
        if !self.is_following {
            self.entries.clear();
        }
        self.incomplete = incomplete;
        self.is_following = true;
        self.node = Some(node);

        for (place, change) in mem::take(&mut self.pending) {
            match change {
                Some(entry) => self.entries.insert(place, entry),
                None => self.entries.remove(&place),
            };
        }
    }

    /// Prepares for the replies of a new connection. The entries stay until its first view is
    /// complete.
    pub(crate) fn start_over(&mut self) {
        self.pending.clear();
        self.is_following = false;
    }

    /// Returns the entries, sorted by key and node.
    pub(crate) fn listing(&self) -> Option<Listing> {
        Some(Listing {
            schema: SCHEMA,
            node: self.node.clone()?,
            incomplete: self.incomplete.clone(),
            entries: self.entries.values().cloned().collect(),
        })
    }
}
