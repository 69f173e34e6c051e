//! The node's side of `nodosum state`, and of `nodosum watch --state`.

use std::{
    collections::BTreeSet,
    io::{self, BufReader, BufWriter, ErrorKind, Write as _},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use crossbeam_channel::{RecvTimeoutError, TryRecvError};
use nodosum::{Node, StateChange, StateError, program::json};
use parking_lot::{Condvar, Mutex};

use super::{
    application::HANDOVER_TIMEOUT,
    protocol::{HoldCommand, StateEdit, StateSelection, read_command, read_payload},
    replies::{Entry, Reply},
    socket::is_gone,
    streams::{DISCONNECT_CHECK_INTERVAL, write_reply},
    watch::{MIN_VIEW_INTERVAL, await_join, check_membership, stopped},
};
use crate::print::{Failure, cannot};

/// How long a client waits for a node that has just joined to get the state of the others. After that, it gets what
/// the node has. A follower acts on what it gets, and so waits longer than a person does.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const FOLLOWER_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Writes the selected entries. With `follow`, also writes each change, until the node leaves or the client
/// disconnects.
pub(super) fn write(
    node: &Node,
    client: &UnixStream,
    selection: &StateSelection,
) -> Result<io::Result<()>, Failure> {
    let mut timeout = SYNC_TIMEOUT;
    if selection.follow {
        await_join(node, client)?;
        timeout = FOLLOWER_SYNC_TIMEOUT;
    }
    let synced = node.state().wait_synced(timeout);
    let mut incomplete = synced.err().map(|error| error.to_string());

    let watch = node.state().watch(&selection.prefix);
    let mut changes = match watch.try_recv() {
        Ok(present) => present,
        Err(TryRecvError::Empty) => Vec::new(),
        Err(TryRecvError::Disconnected) => return Err(stopped()),
    };
    if !selection.follow {
        return Ok(write_changes(node, client, selection, changes, incomplete));
    }

    loop {
        check_membership(node)?;
        if let Err(error) = write_changes(node, client, selection, changes, incomplete.clone()) {
            return Ok(Err(error));
        }

        thread::sleep(MIN_VIEW_INTERVAL);
        let was_incomplete = incomplete.is_some();
        loop {
            changes = match watch.recv_timeout(DISCONNECT_CHECK_INTERVAL) {
                Ok(changes) => changes,
                Err(RecvTimeoutError::Timeout) if is_gone(client) => return Ok(Ok(())),
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Err(RecvTimeoutError::Disconnected) => return Err(stopped()),
            };
            incomplete = why_incomplete(node, incomplete);
            if !changes.is_empty() || incomplete.is_some() != was_incomplete {
                break;
            }
        }
        if was_incomplete && incomplete.is_none() {
            // The last missing entries may have arrived since the watch was read.
            changes.extend(watch.try_recv().unwrap_or_default());
        }
    }
}

/// Returns why entries may be missing now. An earlier reason keeps its words, because new ones would make a new view.
fn why_incomplete(node: &Node, earlier: Option<String>) -> Option<String> {
    let state = node.state();
    if earlier.is_some() && state.wait_synced(Duration::ZERO).is_err() {
        return earlier;
    }

    // Once the node was synced, a member that has just joined is ordinary lag.
    let omitted = state.stats().omitted;
    if omitted.is_empty() {
        return None;
    }
    Some(StateError::Incomplete { omitted }.to_string())
}

fn write_changes(
    node: &Node,
    client: &UnixStream,
    selection: &StateSelection,
    changes: Vec<StateChange>,
    incomplete: Option<String>,
) -> io::Result<()> {
    let is_selected = |key: &str| !selection.exact || key == selection.prefix;
    let mut writer = BufWriter::new(client);
    for change in changes {
        let reply = match change {
            StateChange::Set(entry) if is_selected(&entry.key) => {
                Reply::Entry(Entry::new(entry.node, entry.key, &entry.value))
            }
            StateChange::Removed { node, key } if is_selected(&key) => Reply::Removed { node, key },
            StateChange::Set(_) | StateChange::Removed { .. } => continue,
        };
        writer.write_all(json::line(&reply).as_bytes())?;
    }

    let end = Reply::Consistent {
        node: node.id().clone(),
        incomplete,
    };
    writer.write_all(json::line(&end).as_bytes())?;
    writer.flush()
}

pub(super) fn update(
    node: &Node,
    held: &HeldKeys,
    edit: &StateEdit,
    mut payload: &[u8],
) -> Result<(), Failure> {
    let mismatch = || Failure::usage("the lengths of the values do not add up to the payload");
    let mut entries = Vec::new();
    for entry in &edit.set {
        let (value, rest) = payload
            .split_at_checked(entry.value_bytes)
            .ok_or_else(mismatch)?;
        entries.push((&entry.key, value));
        payload = rest;
    }
    if !payload.is_empty() {
        return Err(mismatch());
    }

    if let Some((key, _)) = entries.iter().find(|(key, _)| edit.delete.contains(key)) {
        return Err(Failure::usage(format!(
            "the key {key:?} is both set and deleted"
        )));
    }

    // Keeps the lock during the update, so that no client begins to hold one of the keys meanwhile.
    let held = held.keys.lock();
    let mut keys = edit.set.iter().map(|entry| &entry.key).chain(&edit.delete);
    if let Some(key) = keys.find(|key| held.contains(*key)) {
        return Err(taken(key));
    }
    node.state().update(|own| {
        for key in &edit.delete {
            own.remove(key);
        }
        for (key, value) in entries {
            own.set(key, value);
        }
    })?;
    Ok(())
}

/// Lets the client alone decide about the entry `key`, and deletes the entry when the client disconnects or is silent
/// for `ttl`.
pub(super) fn hold(
    node: &Node,
    held: &HeldKeys,
    mut reader: BufReader<&UnixStream>,
    key: &str,
    ttl: Option<Duration>,
) -> Result<io::Result<()>, Failure> {
    let client = *reader.get_ref();
    client
        .set_read_timeout(ttl)
        .map_err(|_| Failure::usage("ttl_seconds must be more than 0"))?;
    let _claim = held.claim(node, key)?;
    let state = node.state();
    state.remove(key)?;
    if let Err(error) = write_reply(client, &Reply::DONE) {
        return Ok(Err(error));
    }

    while let Some(command) = read_command(&mut reader).map_err(unreadable)? {
        match command {
            HoldCommand::Set { payload_bytes } => {
                let value = read_payload(&mut reader, payload_bytes).map_err(unreadable)?;
                state.set(key, value)?;
            }
            HoldCommand::Delete => {
                state.remove(key)?;
            }
        }
    }
    Ok(Ok(()))
}

fn unreadable(error: io::Error) -> Failure {
    match error.kind() {
        // A read from a socket reports its timeout as `WouldBlock`.
        ErrorKind::WouldBlock => Failure::failed("the entry was not renewed in time"),
        ErrorKind::InvalidData => Failure::usage(format!("command: {error}")),
        _ => cannot("read from the client")(error),
    }
}

/// The keys that clients hold. A key has one writer at a time. Otherwise the exit of one holder would delete the entry
/// of another.
#[derive(Default)]
pub(super) struct HeldKeys {
    keys: Mutex<BTreeSet<String>>,
    freed: Condvar,
}

impl HeldKeys {
    fn claim<'a>(&'a self, node: &'a Node, key: &'a str) -> Result<Claim<'a>, Failure> {
        let mut keys = self.keys.lock();
        self.freed
            .wait_while_for(&mut keys, |keys| keys.contains(key), HANDOVER_TIMEOUT);
        if !keys.insert(key.to_owned()) {
            return Err(taken(key));
        }
        Ok(Claim {
            held: self,
            node,
            key,
        })
    }
}

/// Deletes the entry and frees its key when it is dropped.
struct Claim<'a> {
    held: &'a HeldKeys,
    node: &'a Node,
    key: &'a str,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        // This fails only if the node has stopped. Then there is no entry.
        let _ = self.node.state().remove(self.key);
        self.held.keys.lock().remove(self.key);
        self.held.freed.notify_all();
    }
}

fn taken(key: &str) -> Failure {
    Failure::configuration(format!("another client holds the key {key:?}"))
        .hint("stop that 'nodosum state hold', or choose another key")
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Self {
        use StateError as E;
        match error {
            E::InvalidKey { .. } | E::TooManyKeys { .. } | E::TooLarge { .. } => Self::usage(error),
            E::Left => Self::unreachable(error),
            E::Stopped => stopped(),
            // The arm `_` also handles variants that later versions of the library add.
            _ => Self::failed(error),
        }
    }
}
