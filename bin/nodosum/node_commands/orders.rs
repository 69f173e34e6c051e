//! What `nodosum deny` and `nodosum tls ca` share: they fetch a node's orders, sign new ones here,
//! hand them to the node, and wait until the members have saved them.

use std::{collections::BTreeMap, path::Path, thread, time::Duration};

use nodosum::{
    CertificateSource, NodeId,
    unversioned::{
        credentials::Orders,
        trust::Issuer,
        wire::{
            orders::{Audience, decode_file, encode_file},
            record::Signed,
        },
    },
};

use super::trust::{survey_timeout, unmet};
use crate::{
    admin::{Client, Command, Reply, call, client, orders::Confirmations, unexpected},
    args::Admin,
    authority::load_issuer,
    print::{Deadline, Failure, join, note},
};

/// The pause between two surveys. Most members have saved an order by then.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Loads the CA in `dir`, or else that of the node.
pub(super) fn signer(admin: &Admin, dir: Option<&Path>) -> Result<Issuer, Failure> {
    if let Some(dir) = dir {
        return load_issuer(dir);
    }
    if let Reply::CaDir { dir: Some(dir) } = call(admin, Command::CaDir)? {
        return load_issuer(&dir);
    }

    if client::status(admin)?.certificate_source == CertificateSource::Secret {
        return Err(
            Failure::configuration("a cluster with a shared secret has no orders")
                .hint("change the secret, or list the node in denied_file on every member"),
        );
    }
    Err(Failure::configuration("an order needs the key of the CA, and this node is no issuer").hint(
        "run this on an issuer, or add --ca DIR; without that key, use denied_file on every member",
    ))
}

/// Returns those of the node's orders that lead back to a CA in the directory of `ca`. The node
/// cannot make this command sign a denial that it has invented.
pub(super) fn fetch(admin: &Admin, ca: &Issuer) -> Result<Orders, Failure> {
    let mut client = Client::ask(admin, Command::Orders, &[], None)?;
    let Reply::Payload { payload_bytes } = client.reply()? else {
        return Err(unexpected());
    };
    let saved = decode_file(&client.payload(payload_bytes)?);
    Ok(Orders::new(ca.cluster().clone(), &ca.cas(), Audience::Members).with_saved(saved))
}

pub(super) fn submit(admin: &Admin, orders: &[Signed]) -> Result<(), Failure> {
    if !orders.is_empty() {
        Client::ask(admin, Command::SubmitOrders, &encode_file(orders), None)?.reply()?;
    }
    Ok(())
}

pub(super) fn confirmations(admin: &Admin, timeout: Duration) -> Result<Confirmations, Failure> {
    match Client::ask(admin, Command::Confirmations, &[], Some(timeout))?.reply()? {
        Reply::Confirmations(confirmations) => Ok(confirmations),
        _ => Err(unexpected()),
    }
}

/// Waits until all living members have saved the node's denials, and returns their number. A
/// failure begins with `summary`.
pub(super) fn await_saved(
    admin: &Admin,
    timeout: Duration,
    summary: &str,
) -> Result<usize, Failure> {
    let deadline = Deadline::after(timeout);
    let found = loop {
        let found = confirmations(admin, survey_timeout(timeout, &deadline))?;
        if found.lagging.len() == found.outdated.len() || deadline.is_over() {
            break found;
        }
        thread::sleep(POLL_INTERVAL.min(deadline.remaining()));
    };

    if !found.dead.is_empty() {
        note(&format!(
            "warning: dead members get the orders only when they return: {}",
            join(&found.dead, ", ")
        ));
    }
    if found.lagging.is_empty() {
        return Ok(found.confirmed);
    }
    let lagging: BTreeMap<NodeId, String> = found
        .lagging
        .into_iter()
        .map(|it| (it.node, it.error))
        .collect();
    Err(unmet(summary, &lagging).hint("repeat the command when they are mended"))
}
