//! `nodosum keys` lists, rotates and removes the keys with which nodes encrypt gossip. The output
//! shows the id of each key, but never the secret.

use std::{thread, time::Duration};

use crate::{
    admin::{Command, Reply, call, client, replies::Key, unexpected},
    args::{Admin, Keys},
    print::{
        self, Cell, Deadline, Exit, Failure, cell, clean, duration, join, note, print, render,
    },
};

/// How long `keys remove` waits for confirmations. Members that answer need a round trip, or a
/// handshake.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a command checks for confirmations. The interval is short, because most members
/// confirm within one round trip.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Column = print::Column<Key>;

const COLUMNS: [Column; 5] = [
    Column::text("KEY", "key", |row| cell(&row.key)),
    Column::number("GENERATION", "generation", |row| cell(row.generation)),
    Column::text("SEALS", "seals", |row| cell(row.seals))
        .shown(|row| if row.seals { "yes" } else { "no" }.to_owned()),
    Column::number("CONFIRMED", "confirmed", |row| cell(row.confirmed)).shown(confirmed),
    Column::text("MISSING", "missing", |row| Cell::list(&row.missing)).wide(),
];

pub(crate) fn run(args: &Keys) -> Result<Exit, Failure> {
    match args {
        Keys::List(read) => {
            let answer = client::keys(&read.admin)?;
            print(&render(read.layout, &COLUMNS, &answer.keys, &answer))
        }
        Keys::Rotate { admin, timeout } => {
            let newest = rotate(admin, *timeout)?.swap_remove(0);
            print(&format!(
                "{} is in use; {} members confirmed it\n",
                clean(&newest.key),
                confirmed(&newest)
            ))
        }
        Keys::Remove { key, admin } => remove(admin, key.to_string()),
    }
}

/// Creates a new key, and removes all earlier ones.
pub(super) fn replace_all(admin: &Admin, timeout: Duration) -> Result<(), Failure> {
    if let Some(previous) = rotate(admin, timeout)?.get(1) {
        remove(admin, previous.key.clone())?;
    }
    Ok(())
}

/// Removes a key, and names the members that have not confirmed that in time. They are no failure,
/// because the removal reaches them without this command.
fn remove(admin: &Admin, key: String) -> Result<Exit, Failure> {
    let deadline = Deadline::after(REMOVAL_TIMEOUT);
    call(admin, Command::RemoveKey { key })?;

    loop {
        let missing = client::keys(admin)?.removal_unconfirmed;
        if missing.is_empty() {
            return Ok(Exit::Done);
        }
        if deadline.is_over() {
            let missing = join(missing, ", ");
            note(&format!("the removal is not yet confirmed by {missing}"));
            return Ok(Exit::Done);
        }
        thread::sleep(POLL_INTERVAL.min(deadline.remaining()));
    }
}

/// Creates a new key. Waits until the node uses the new key and all members have confirmed it.
/// Returns the keys, of which that one is the first.
fn rotate(admin: &Admin, timeout: Duration) -> Result<Vec<Key>, Failure> {
    let deadline = Deadline::after(timeout);
    let Reply::Rotated { key: created } = call(admin, Command::RotateKey)? else {
        return Err(unexpected());
    };

    loop {
        let keys = client::keys(admin)?.keys;
        // Waits for the newest key (the first in the list), even if this command did not create it.
        // If two people rotate at the same time, all members will use the newer of the two keys.
        let newest = keys.first().ok_or_else(unexpected)?;
        if newest.seals && newest.confirmed == newest.members {
            return Ok(keys);
        }
        if deadline.is_over() {
            return Err(unfinished(&created, newest, timeout));
        }
        thread::sleep(POLL_INTERVAL.min(deadline.remaining()));
    }
}

/// Returns the number of members that have confirmed the key, such as `2 of 3`.
fn confirmed(key: &Key) -> String {
    format!("{} of {}", key.confirmed, key.members)
}

fn unfinished(key: &str, newest: &Key, waited: Duration) -> Failure {
    let mut message = format!(
        "{} was created and is spreading; after {}, {} members confirmed it",
        clean(key),
        duration(waited),
        confirmed(newest)
    );
    if !newest.missing.is_empty() {
        message += &format!(", not {}", join(&newest.missing, ", "));
    }
    Failure::new(Exit::Unmet, message).hint("check again with: nodosum keys list -o wide")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::print::{Format, Layout};

    fn two_keys() -> [Key; 2] {
        [
            serde_json::from_value(json!({
                "key": "00000000000000aa", "generation": 2, "seals": false,
                "confirmed": 2, "members": 3, "missing": ["n3"],
            }))
            .unwrap(),
            serde_json::from_value(json!({
                "key": "00000000000000bb", "generation": 1, "seals": true,
                "confirmed": 3, "members": 3, "missing": [],
            }))
            .unwrap(),
        ]
    }

    #[test]
    fn the_table_shows_how_far_each_key_has_got_and_who_is_missing() {
        let layout = Layout {
            output: Format::Wide,
            no_header: false,
        };
        let text = render(layout, &COLUMNS, &two_keys(), &());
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
