//! The commands that connect to the admin socket of a running node.

pub(crate) mod cluster;
pub(crate) mod conns;
pub(crate) mod debug;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod leases;
pub(crate) mod lock;
pub(crate) mod members;
pub(crate) mod messages;
pub(crate) mod node;
pub(crate) mod query;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod wait;

use std::cmp::Ordering;

use nodosum::unversioned::json::Json;

use crate::args::MEMBER_STATUSES;

/// One way to sort rows: the value of `--sort` that selects it, and the JSON key that [`order`] then compares.
pub(crate) type Order = (&'static str, &'static str);

/// Returns the values that `--sort` accepts.
pub(crate) fn names<const N: usize>(orders: &[Order; N]) -> [&'static str; N] {
    orders.map(|(name, _)| name)
}

/// Returns the JSON key to sort by. `name` is the value that the user has given to `--sort`.
fn key_of(orders: &[Order], name: &str) -> &'static str {
    let order = orders.iter().find(|order| order.0 == name);
    order.map_or("", |(_, key)| key)
}

/// Compares two rows by the columns `keys`. The first column that differs decides.
///
/// Numbers sort in ascending order, or in descending order if the key begins with `-`. Other values
/// come after the numbers and sort as text. The column `status` sorts like `MEMBER_STATUSES`.
fn order(a: &Json, b: &Json, keys: &[&str]) -> Ordering {
    let compare = |key: &&str| {
        let largest = key.strip_prefix('-');
        let key = largest.unwrap_or(key);
        let number = |row: &Json| {
            // Maps the status of a member to its index in `MEMBER_STATUSES`, so that rows sort as alive, suspect, dead,
            // left.
            let is_state = |state: &&str| key == "status" && *state == row.text(key);
            let place = MEMBER_STATUSES.iter().position(is_state);
            row[key].as_f64().or_else(|| Some(place? as f64))
        };
        let by = match (number(a), number(b)) {
            (Some(a), Some(b)) if largest.is_some() => b.total_cmp(&a),
            (Some(a), Some(b)) => a.total_cmp(&b),
            (a, b) => b.is_some().cmp(&a.is_some()),
        };
        by.then_with(|| a.text(key).cmp(b.text(key)))
    };
    let order = keys.iter().map(compare).find(|order| order.is_ne());
    order.unwrap_or(Ordering::Equal)
}
