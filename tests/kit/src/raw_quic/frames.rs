//! Encodes what an honest node writes to its streams.

use std::collections::BTreeMap;

use nodosum::{
    BootId, ClusterName, Identity, NodeId,
    unversioned::wire::{
        control::{Control, Hello},
        framing::{self, Preamble, StreamKind},
        record::{NodeRole, PROTOCOL_VERSIONS, Record},
    },
};

use crate::ports::free_addr;

/// Returns the HELLO that an honest node with this name sends.
pub fn hello(node: &str, cluster: &ClusterName) -> Hello {
    Hello {
        cluster: cluster.clone(),
        node: NodeId::new(node).unwrap(),
        boot: BootId([0xb0; 16]),
        protocol: PROTOCOL_VERSIONS,
        role: NodeRole::Member,
        keyring_digest: vec![0; 32],
        holdings: None,
    }
}

/// Returns the record that belongs to [`hello`]. No node runs at its addresses.
pub fn record(identity: &Identity) -> Record {
    let hello = hello(identity.node().as_str(), identity.cluster());
    Record {
        cluster: hello.cluster,
        node: hello.node,
        incarnation: 1,
        boot: hello.boot,
        quic_addr: free_addr(),
        gossip_addr: free_addr(),
        tags: BTreeMap::new(),
        left: false,
        protocol: hello.protocol,
        version: "raw".to_owned(),
        certificate: [0; 32],
        apps: None,
        state_version: 0,
        stopping: false,
        guest: false,
    }
}

/// Encodes the frame with which a member gets itself listed. Until then, no application hears it.
pub fn introduction(identity: &Identity) -> Vec<u8> {
    let signed = identity.sign(record(identity)).unwrap();
    control(Control::Record(signed.signed.clone()))
}

/// Returns the bytes that begin a stream.
pub fn preamble(kind: StreamKind, app: &str) -> Vec<u8> {
    let app = app.to_owned();
    Preamble { kind, app }.encode()
}

/// Adds the length in front of these bytes, as nodosum does on its streams.
pub fn unit(bytes: &[u8]) -> Vec<u8> {
    let mut framed = Vec::new();
    framing::encode_unit(&[], bytes, |frame| framed.extend(frame));
    framed
}

/// Encodes a message for the control stream.
pub fn control(frame: Control) -> Vec<u8> {
    unit(&frame.encode_to_vec())
}

/// Encodes a request, which only its timeout of 10 s limits.
pub fn request(id: u64, payload: &[u8]) -> Vec<u8> {
    let head = framing::RequestHead {
        id,
        timeout_ms: 10_000,
        deadline_ms: u64::MAX,
    };
    unit(&[&head.encode(), payload].concat())
}
