//! The commands that connect to the admin socket of a running node.

pub(crate) mod cluster;
pub(crate) mod conns;
pub(crate) mod debug;
pub(crate) mod deny;
pub(crate) mod doctor;
pub(crate) mod explain;
pub(crate) mod keys;
pub(crate) mod leases;
#[cfg_attr(not(target_os = "linux"), path = "lock/unsupported.rs")]
pub(crate) mod lock;
pub(crate) mod log_filter;
pub(crate) mod members;
pub(crate) mod messages;
mod orders;
pub(crate) mod query;
pub(crate) mod reload;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod succession;
pub(crate) mod tags;
pub(crate) mod top;
pub(crate) mod trust;
pub(crate) mod wait;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use crate::{print::Failure, values::check_tags};

/// Returns the tags that a member must have. Fails if a key has two values, because no member could
/// match.
fn wanted_tags(tags: &[(String, String)]) -> Result<BTreeMap<String, String>, Failure> {
    let distinct = Vec::from_iter(BTreeSet::from_iter(tags.iter().cloned()));
    check_tags(&distinct)?;
    Ok(BTreeMap::from_iter(distinct))
}

/// Compares two values for a table in ascending order. An unknown value comes last.
fn unknown_last<T: Ord>(a: Option<T>, b: Option<T>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(&b),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    }
}

/// Rows for the tests of the commands.
#[cfg(test)]
mod samples {
    use nodosum::unversioned::json::{Connection, Member};
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    fn changed<T: DeserializeOwned>(mut row: Value, changes: &Value) -> T {
        for (key, value) in changes.as_object().unwrap() {
            row[key] = value.clone();
        }
        serde_json::from_value(row).unwrap()
    }

    pub(super) fn member(changes: &Value) -> Member {
        let row = json!({
            "status": "alive", "quic_addr": "127.0.0.1:7946", "gossip_addr": "127.0.0.1:7947",
            "incarnation": 1, "tags": {}, "self": false, "connected": false, "version": "0.1.0",
            "fingerprint_sha256": "", "on_demand": false, "stopping": false, "protocol": 6,
            "guest": false,
        });
        changed(row, changes)
    }

    pub(super) fn connection(changes: &Value) -> Connection {
        let row = json!({
            "addr": "127.0.0.1:7946", "cwnd_bytes": 0, "mtu_bytes": 0, "sent_bytes": 0,
            "received_bytes": 0, "sent_packets": 0, "received_packets": 0, "lost_packets": 0,
            "streams": 0, "ping_failures": 0, "dials": 0,
        });
        changed(row, changes)
    }
}
