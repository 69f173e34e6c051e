//! Tells a guest which other guests it can reach. It asks when it wants to know, so a large fleet
//! costs nothing otherwise.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use prost::Message as _;

use super::calling::relays;
use crate::{
    apps::app::App,
    error::RequestError,
    grants::{EVERYTHING, Grants, NotGranted, Right},
    names::{BootId, Fingerprint, NodeId},
    observe::rows::{MemberInfo, MemberStatus},
    snapshot::Snapshot,
    wire::relay::{Host, Hosts},
};

/// Returns a member's reply to `caller`.
pub(super) fn list(snapshot: &Snapshot, caller: &NodeId) -> Result<Vec<u8>, String> {
    let Some(connection) = snapshot.peer(caller) else {
        return Err("the caller is not connected".to_owned());
    };
    let grants = connection.guest_filter().map(|it| it.grants());

    let mut hosts = Vec::new();
    for node in snapshot.peers().keys() {
        let may_reach = grants.is_none_or(|it| it.allows(Right::Reach, node.as_str()));
        if may_reach
            && node != caller
            && let Some(host) = snapshot.member(node).filter(|it| it.guest)
        {
            hosts.push(encode(host));
        }
    }
    Ok(Hosts { hosts }.encode_to_vec())
}

/// Asks all members at once. Fails if none has answered.
pub(super) fn ask(app: &App, timeout: Duration) -> Result<Vec<MemberInfo>, RequestError> {
    let context = app.context();
    if !context.snapshot.is_guest(&context.node) {
        return Ok(Vec::new());
    }
    if context
        .grants
        .get()
        .is_some_and(|it| !it.has_any(Right::Reach))
    {
        return Err(NotGranted::new(Right::Reach, EVERYTHING).into());
    }

    let members = relays(&context.snapshot);
    let mut outcome = Err(RequestError::NoCandidate);
    let mut hosts = BTreeMap::new();
    for (_, reply) in app.request_many(&members, [], timeout) {
        let bytes = match reply {
            Ok(bytes) => bytes,
            Err(error) => {
                outcome = outcome.or(Err(error));
                continue;
            }
        };
        outcome = Ok(());
        let listed = Hosts::decode(&bytes[..]).unwrap_or_default().hosts;
        hosts.extend(
            listed
                .into_iter()
                .filter_map(decode)
                .map(|it| (it.node.clone(), it)),
        );
    }
    outcome.map(|()| hosts.into_values().collect())
}

/// Leaves out the host's address, which the caller has no use for.
fn encode(host: MemberInfo) -> Host {
    Host {
        node: host.node.to_string(),
        incarnation: host.incarnation,
        boot: host.boot.0.to_vec(),
        protocol: host.protocol,
        certificate: host.certificate.0.to_vec(),
        stopping: host.stopping,
        apps: host.apps().unwrap_or_default().to_vec(),
        is_limited: host.grants.is_some(),
        grants: host.grants.iter().flat_map(Grants::uris).collect(),
        tags: host.tags,
        version: host.version,
    }
}

fn decode(host: Host) -> Option<MemberInfo> {
    let uris = Vec::from_iter(host.grants.iter().map(String::as_bytes));
    let grants = Grants::from_uris(&uris).ok()?;
    let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    Some(MemberInfo {
        node: NodeId::new(&host.node).ok()?,
        status: MemberStatus::Alive,
        quic_addr: nowhere,
        gossip_addr: nowhere,
        incarnation: host.incarnation,
        boot: BootId::from_slice(&host.boot)?,
        tags: host.tags,
        version: host.version,
        protocol: host.protocol,
        certificate: Fingerprint(host.certificate.try_into().ok()?),
        key: None,
        ca: None,
        is_self: false,
        connected: false,
        rtt: None,
        on_demand: true,
        stopping: host.stopping,
        guest: true,
        grants: host.is_limited.then_some(grants),
        apps: Some(host.apps.into()),
        min_rtt: None,
    })
}
