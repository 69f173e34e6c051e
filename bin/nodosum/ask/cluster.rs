//! Commands about the cluster as a whole: `nodosum join`, `leave`, `force-leave`, `owners` and `keys`.

use std::{thread, time::Duration};

use nodosum::{NodeId, unversioned::json::Json};

use crate::{
    admin::{Client, Command, call, protocol, unexpected},
    args::{Admin, Join, Keys, Owners},
    print::{Column, Deadline, Exit, Failure, clean, duration, note, plural, print, show},
};

/// How long `keys remove` waits for confirmations. Members that answer need a round trip, or a handshake.
const REMOVAL_WAIT: Duration = Duration::from_secs(3);

pub(crate) fn join(args: &Join) -> Result<Exit, Failure> {
    let seeds = args.seeds.clone();
    let command = Command::Join { seeds };
    let joined = Client::ask(&args.admin, command, &[], Some(args.timeout))?.object()?;
    let (answered, asked) = (joined.number("answered"), args.seeds.len());
    print(&format!("{answered} of {asked} seeds answered\n"))
}

pub(crate) fn leave(admin: &Admin, timeout: Duration) -> Result<Exit, Failure> {
    let left = Client::ask(admin, Command::Leave, &[], Some(timeout))?.object()?;
    let confirmed = plural(left.list("confirmed").len(), "member");
    let mut text = format!("left; {confirmed} confirmed it");
    let unconfirmed = left.names("unconfirmed");
    if !unconfirmed.is_empty() {
        text.push_str(&format!(", not {}", clean(&unconfirmed)));
    }
    print(&(text + "\n"))
}

pub(crate) fn force_leave(admin: &Admin, node: NodeId) -> Result<Exit, Failure> {
    Client::ask(admin, Command::ForceLeave { node }, &[], None)?.object()?;
    Ok(Exit::Done)
}

/// Shows which members are responsible for a key.
pub(crate) fn owners(args: &Owners) -> Result<Exit, Failure> {
    let wanted = protocol::Owners {
        key: args.key.clone(),
        count: args.count,
        tags: args.tags.iter().cloned().collect(),
    };
    let view = call(&args.read.admin, Command::Owners(wanted))?;
    let row = |node: &Json| Json::object().with("node", node.clone());
    let rows: Vec<Json> = view.list("owners").iter().map(row).collect();
    let columns = [Column::text("NODE", "node")];
    show(&args.read, &columns, &rows, &view)?;
    Ok(Exit::found(&rows))
}

/// How often `nodosum keys rotate` checks whether all members have confirmed the new key. The interval is short,
/// because most members confirm a key within one round trip.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

const KEY_COLUMNS: [Column; 5] = [
    Column::text("KEY", "key"),
    Column::number("GENERATION", "generation"),
    Column::text("SEALS", "seals")
        .shown(|key| if key.holds("seals") { "yes" } else { "no" }.to_owned()),
    Column::number("CONFIRMED", "confirmed").shown(confirmed),
    Column::text("MISSING", "missing").wide(),
];

/// Lists, rotates and removes the gossip keys. Nodes encrypt their gossip datagrams with these keys. The output shows
/// the id of each key, but never the secret key itself.
pub(crate) fn keys(args: &Keys) -> Result<Exit, Failure> {
    match args {
        Keys::List(read) => {
            let view = call(&read.admin, Command::Keys)?;
            show(read, &KEY_COLUMNS, view.list("keys"), &view)
        }
        Keys::Rotate { admin, timeout } => rotate(admin, *timeout),
        Keys::Remove { key, admin } => remove(admin, key.to_string()),
    }
}

/// Removes a key, and names the members that have not confirmed that in time. They are no failure, because the removal
/// reaches them without this command.
fn remove(admin: &Admin, key: String) -> Result<Exit, Failure> {
    let deadline = Deadline::after(REMOVAL_WAIT);
    Client::ask(admin, Command::RemoveKey { key }, &[], None)?.object()?;
    loop {
        let missing = call(admin, Command::Keys)?.names("removal_unconfirmed");
        if missing.is_empty() {
            return Ok(Exit::Done);
        }
        if deadline.is_over() {
            let missing = clean(&missing);
            note(&format!("the removal is not yet confirmed by {missing}"));
            return Ok(Exit::Done);
        }
        thread::sleep(LOOK_AGAIN.min(deadline.remaining()));
    }
}

/// Returns the number of members that have confirmed the key, such as `2 of 3`.
fn confirmed(key: &Json) -> String {
    let (confirmed, members) = (key.number("confirmed"), key.number("members"));
    format!("{confirmed} of {members}")
}

/// Creates a new key. Waits until the node uses the new key and all members have confirmed it.
fn rotate(admin: &Admin, timeout: Duration) -> Result<Exit, Failure> {
    let deadline = Deadline::after(timeout);
    let rotated = call(admin, Command::RotateKey)?;
    loop {
        let view = call(admin, Command::Keys)?;
        // Waits for the newest key (the first in the list), even if this command did not create it. If two people
        // rotate at the same time, all members will use the newer of the two keys.
        let newest = view.list("keys").first().ok_or_else(unexpected)?;
        if newest.holds("seals") && newest["confirmed"] == newest["members"] {
            let (key, confirmed) = (clean(newest.text("key")), confirmed(newest));
            let told = format!("{key} is in use; {confirmed} members confirmed it\n");
            return print(&told);
        }
        if deadline.is_over() {
            return Err(unfinished(rotated.text("key"), newest, timeout));
        }
        thread::sleep(LOOK_AGAIN.min(deadline.remaining()));
    }
}

fn unfinished(key: &str, newest: &Json, waited: Duration) -> Failure {
    let (key, waited, confirmed) = (clean(key), duration(waited), confirmed(newest));
    let mut message =
        format!("{key} was made and spreads; after {waited}, {confirmed} members confirmed it");
    let missing = newest.names("missing");
    if !missing.is_empty() {
        message.push_str(&format!(", not {}", clean(&missing)));
    }
    Failure::new(Exit::Unmet, message).hint("look again with: nodosum keys list -o wide")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::print::{Format, Layout, render};

    fn two_keys() -> [Json; 2] {
        [
            Json::of(&json!({
                "key": "00000000000000aa", "generation": 2, "seals": false,
                "confirmed": 2, "members": 3, "missing": ["n3"],
            })),
            Json::of(&json!({
                "key": "00000000000000bb", "generation": 1, "seals": true,
                "confirmed": 3, "members": 3, "missing": [],
            })),
        ]
    }

    #[test]
    fn the_table_shows_how_far_each_key_has_got_and_who_is_missing() {
        let layout = Layout {
            output: Format::Wide,
            no_header: false,
        };
        let text = render(layout, &KEY_COLUMNS, &two_keys(), &Json::default());
        assert_eq!(
            text,
            "KEY               GENERATION  SEALS  CONFIRMED  MISSING\n\
             00000000000000aa           2  no        2 of 3  n3\n\
             00000000000000bb           1  yes       3 of 3\n"
        );
    }

    #[test]
    fn a_rotation_that_takes_too_long_names_who_is_missing() {
        let failure = unfinished("aa", &two_keys()[0], Duration::from_secs(10));
        assert_eq!(failure.exit, Exit::Unmet);
        assert!(failure.message.contains("2 of 3"), "{failure:?}");
        assert!(failure.message.ends_with("not n3"), "{failure:?}");
    }
}
