//! Answers the requests of `nodosum deny` and `nodosum tls ca`. The node signs nothing for them, so
//! the admin socket of an issuer is not enough to give an order.

use std::{path::PathBuf, time::Duration};

use nodosum::{
    Denied, Node, NodeId, OrderError,
    unversioned::{
        json::SCHEMA,
        wire::orders::{Audience, decode_file, encode_file},
    },
};
use serde::{Deserialize, Serialize};

use super::{process::Process, protocol::Whom};
use crate::print::{Exit, Failure};

/// The answer to `nodosum deny --list`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DenialList {
    pub(crate) schema: u32,
    pub(crate) node: NodeId,
    pub(crate) denials: Vec<DenialRow>,
    /// The living members that have not saved the same orders.
    pub(crate) unconfirmed: Vec<Lag>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DenialRow {
    pub(crate) entry: String,
    /// `order` or `file`.
    pub(crate) source: String,
    pub(crate) ca: Option<String>,
    pub(crate) key: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Confirmations {
    pub(crate) confirmed: usize,
    pub(crate) lagging: Vec<Lag>,
    pub(crate) outdated: Vec<NodeId>,
    pub(crate) dead: Vec<NodeId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Lag {
    pub(crate) node: NodeId,
    pub(crate) error: String,
}

/// What a command must know to sign a denial.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Aim {
    pub(crate) key: Option<String>,
    pub(crate) is_for_guests: bool,
    pub(crate) hits: Vec<Hit>,
    pub(crate) outdated_guests: Vec<NodeId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hit {
    pub(crate) node: NodeId,
    pub(crate) is_issuer: bool,
    pub(crate) is_limited: bool,
    pub(crate) token: Option<String>,
}

impl From<OrderError> for Failure {
    fn from(error: OrderError) -> Self {
        match error {
            OrderError::Command(error) => error.into(),
            OrderError::Refused(_) => Self::configuration(error),
            _ => Self::new(Exit::Unmet, error),
        }
    }
}

impl Whom {
    pub(crate) fn to_denied(&self) -> Result<Denied, Failure> {
        Ok(match self {
            Self::Node(node) => Denied::Node(node.clone()),
            Self::Key(hash) => Denied::Key(hash.parse().map_err(Failure::usage)?),
            Self::Token(hash) => Denied::Token(hash.parse().map_err(Failure::usage)?),
            Self::Joins(hash) => Denied::Joins(hash.parse().map_err(Failure::usage)?),
        })
    }
}

/// Returns a denial in the words of the deny-list.
pub(crate) fn entry_of(denied: &Denied) -> String {
    match denied {
        Denied::Node(node) => format!("node {node}"),
        Denied::Key(hash) => format!("key {hash}"),
        Denied::Token(hash) => format!("token {hash}"),
        Denied::Joins(hash) => format!("joins with token {hash}"),
        other => format!("{other:?}"),
    }
}

pub(super) fn all(node: &Node) -> Result<Vec<u8>, Failure> {
    let orders = node.orders()?.all();
    Ok(encode_file(orders.iter().map(|held| &held.signed)))
}

pub(super) fn submit(node: &Node, payload: &[u8]) -> Result<(), Failure> {
    let orders = decode_file(payload);
    if encode_file(&orders) != payload {
        return Err(Failure::usage("the payload is no list of orders"));
    }
    Ok(node.submit_orders(orders)?)
}

/// Returns the directory of an issuer's CA, in a form that holds in any working directory.
pub(super) fn ca_dir(process: &dyn Process) -> Option<PathBuf> {
    let settings = process.settings().settings;
    let setting = settings.iter().find(|setting| setting.key == "ca")?;
    std::path::absolute(setting.values.first()?).ok()
}

pub(super) fn aim(node: &Node, whom: &Whom) -> Result<Aim, Failure> {
    let aim = node.aim(whom.to_denied()?)?;
    let hits = aim.hits.into_iter().map(|hit| Hit {
        node: hit.node,
        is_issuer: hit.is_issuer,
        is_limited: hit.is_limited,
        token: hit.token.map(|token| token.to_string()),
    });
    Ok(Aim {
        key: aim.key.map(|key| key.to_string()),
        is_for_guests: aim.audience == Audience::All,
        hits: hits.collect(),
        outdated_guests: aim.outdated_guests,
    })
}

pub(super) fn confirmations(node: &Node, timeout: Duration) -> Result<Confirmations, Failure> {
    let found = node.confirmations(timeout)?;
    let lagging = found.lagging.into_iter();
    Ok(Confirmations {
        confirmed: found.confirmed,
        lagging: lagging.map(|(node, error)| Lag { node, error }).collect(),
        outdated: found.outdated,
        dead: found.dead,
    })
}

pub(super) fn list(
    node: &Node,
    process: &dyn Process,
    timeout: Duration,
) -> Result<DenialList, Failure> {
    let orders = node.orders()?;
    let mut denials = Vec::new();
    for in_force in orders.in_force() {
        denials.push(DenialRow {
            entry: entry_of(&in_force.denial.denied),
            source: "order".to_owned(),
            ca: Some(in_force.signer.to_string()),
            key: in_force.denial.key.map(|key| key.to_string()),
        });
    }
    for entry in process.deny_list() {
        denials.push(DenialRow {
            entry,
            source: "file".to_owned(),
            ca: None,
            key: None,
        });
    }

    let mut unconfirmed = Vec::new();
    if !orders.is_empty() {
        unconfirmed = confirmations(node, timeout)?.lagging;
    }
    Ok(DenialList {
        schema: SCHEMA,
        node: node.id().clone(),
        denials,
        unconfirmed,
    })
}
