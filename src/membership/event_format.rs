//! The content, the limits and the encoding of an application's event.
//!
//! Each event contains its *origin* (the node that created the event) and the boot id of the
//! origin's process. The event also contains a number and a Lamport time. Each process numbers its
//! events from 1. The origin signs the whole content, so no other node can create events in the
//! origin's name. Other members pass on the signed bytes without changes.
//!
//! A *query* is an event that requests answers. A query also contains a filter, which selects the
//! nodes that answer, and a time limit for the answers. Only the query itself spreads to all
//! members. The answers go straight to its origin.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use prost::Message as _;

use crate::{
    error::EventError,
    names::{BootId, NodeId},
    wire::{
        DecodeError, decode,
        framing::is_app_name,
        record::{Signed, tag_bytes},
    },
};

/// The maximum size of an event's name and payload together, in bytes. Because of this limit, a
/// complete event and a ping always fit into one datagram of 1,200 bytes.
pub const MAX_EVENT_BYTES: usize = 512;

/// The maximum size of a query's filter, in bytes. Each node name counts as its length plus 2
/// bytes. Each tag counts as the length of its key and its value, plus 6 bytes.
pub const MAX_FILTER_BYTES: usize = 192;

/// The maximum time for which a query can wait for answers. An application that needs more time
/// should send a normal event as its question, and receive normal events as answers.
pub const MAX_QUERY_TIMEOUT: Duration = Duration::from_secs(600);

/// The maximum size of an encoded event, in bytes. The limit applies to the bytes that are signed,
/// so the signature itself does not count. The limit leaves some room for new fields in future
/// versions.
pub const MAX_SIGNED_EVENT_BYTES: usize = 900;

/// The number of bytes that a signature and its protobuf fields add to an event.
pub(super) const SIGNATURE_OVERHEAD_BYTES: usize = 72 + 8;

/// A small message from an application on one node to the applications on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserEvent {
    /// The node that created the event.
    pub origin: NodeId,
    /// The boot id of the process that created the event.
    pub boot: BootId,
    /// The number of the event. Each process numbers its events from 1.
    pub number: u64,
    /// The Lamport time of the event, which orders the events of different nodes. It is higher than
    /// the times of all events that `origin` had seen before. Times that were implausibly far ahead
    /// of the clock of `origin` do not count.
    pub lamport: u64,
    /// The name of the event. A name has 1 to 64 characters: `A-Z`, `a-z`, `0-9`, `.`, `_` and `-`.
    pub name: String,
    /// The content of the event. Only the applications interpret these bytes.
    pub payload: Vec<u8>,
    /// The filter and the timeout, if the event is a query (an event that requests answers). `None`
    /// for other events.
    pub query: Option<Query>,
}

/// The fields that a query has in addition to those of a normal event. A query is an event that
/// requests answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Selects the nodes that answer the query.
    pub filter: QueryFilter,
    /// How long the node that created the query waits for answers.
    pub timeout: Duration,
}

/// Selects the nodes that answer a query. The default filter selects all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryFilter {
    nodes: BTreeSet<NodeId>,
    tags: BTreeMap<String, String>,
}

impl QueryFilter {
    /// Creates a filter that selects all nodes.
    pub fn all() -> Self {
        Self::default()
    }

    /// Limits the query to `node`. If you call this function several times, the filter selects each
    /// of these nodes.
    #[must_use]
    pub fn node(mut self, node: NodeId) -> Self {
        self.nodes.insert(node);
        self
    }

    /// Limits the query to nodes that have the tag `key` with the value `value`. If you call this
    /// function with several keys, a node must have all of these tags. If you call it again with
    /// the same key, only the last value counts.
    #[must_use]
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Returns whether the filter selects the node `node` with the tags `tags`.
    pub fn matches(&self, node: &NodeId, tags: &BTreeMap<String, String>) -> bool {
        let is_named = self.nodes.is_empty() || self.nodes.contains(node);
        is_named
            && self
                .tags
                .iter()
                .all(|(key, value)| tags.get(key) == Some(value))
    }

    /// Returns the size of the filter in bytes. [`MAX_FILTER_BYTES`] is the limit for this size.
    pub(super) fn bytes(&self) -> usize {
        let nodes: usize = self.nodes.iter().map(|node| node.as_str().len() + 2).sum();
        nodes + tag_bytes(&self.tags)
    }
}

/// A [`UserEvent`] that its origin has signed.
pub type SignedEvent = Signed;

/// An event and its signed bytes. This node has verified or created the signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedEvent {
    /// The decoded event.
    pub event: UserEvent,
    /// The signed bytes of the event. This node passes them on without changes.
    pub signed: SignedEvent,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UserEventWire {
    #[prost(string, tag = "1")]
    origin: String,
    #[prost(bytes = "vec", tag = "2")]
    boot: Vec<u8>,
    #[prost(uint64, tag = "3")]
    number: u64,
    #[prost(uint64, tag = "4")]
    lamport: u64,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(bytes = "vec", tag = "6")]
    payload: Vec<u8>,
    #[prost(message, optional, tag = "7")]
    query: Option<QueryWire>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct QueryWire {
    #[prost(uint32, tag = "1")]
    timeout_ms: u32,
    #[prost(string, repeated, tag = "2")]
    nodes: Vec<String>,
    #[prost(btree_map = "string, string", tag = "3")]
    tags: BTreeMap<String, String>,
}

impl UserEvent {
    /// Returns the event in protobuf encoding. The node that created the event signs these bytes,
    /// with a prefix for domain separation. The module `trust` defines the prefix.
    pub fn encode(&self) -> Vec<u8> {
        UserEventWire {
            origin: self.origin.to_string(),
            boot: self.boot.0.to_vec(),
            number: self.number,
            lamport: self.lamport,
            name: self.name.clone(),
            payload: self.payload.clone(),
            query: self.query.as_ref().map(|query| QueryWire {
                timeout_ms: u32::try_from(query.timeout.as_millis()).unwrap_or(u32::MAX),
                nodes: query.filter.nodes.iter().map(NodeId::to_string).collect(),
                tags: query.filter.tags.clone(),
            }),
        }
        .encode_to_vec()
    }

    /// Decodes an event and checks every field against its limits. Does not check the signature.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the event is invalid. No input causes a panic. The allocated
    /// memory is at most a few times as large as the input.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let wire: UserEventWire = decode("event", bytes, MAX_SIGNED_EVENT_BYTES)?;
        let event = Self {
            origin: wire
                .origin
                .parse()
                .map_err(|_| DecodeError::field("event", "origin"))?,
            boot: BootId::from_slice(&wire.boot)
                .ok_or_else(|| DecodeError::field("event", "boot"))?,
            number: wire.number,
            lamport: wire.lamport,
            name: wire.name,
            payload: wire.payload,
            query: wire.query.map(QueryWire::open).transpose()?,
        };
        if event.number == 0 {
            return Err(DecodeError::field("event", "number"));
        }

        event
            .check()
            .map_err(|error| DecodeError(error.to_string()))?;
        Ok(event)
    }

    /// Checks that the name, the size, the filter and the timeout of the event are within their
    /// limits.
    pub(super) fn check(&self) -> Result<(), EventError> {
        if !is_app_name(&self.name) {
            let shown = self.name.chars().take(80).collect();
            return Err(EventError::InvalidName(shown));
        }

        let bytes = self.name.len() + self.payload.len();
        if bytes > MAX_EVENT_BYTES {
            return Err(EventError::TooLarge {
                bytes,
                max: MAX_EVENT_BYTES,
            });
        }

        let Some(query) = &self.query else {
            return Ok(());
        };

        let bytes = query.filter.bytes();
        if bytes > MAX_FILTER_BYTES {
            return Err(EventError::FilterTooLarge {
                bytes,
                max: MAX_FILTER_BYTES,
            });
        }

        if query.timeout < Duration::from_millis(1) || query.timeout > MAX_QUERY_TIMEOUT {
            return Err(EventError::InvalidTimeout(MAX_QUERY_TIMEOUT));
        }
        Ok(())
    }
}

impl QueryWire {
    fn open(self) -> Result<Query, DecodeError> {
        let nodes = self
            .nodes
            .iter()
            .map(|node| node.parse())
            .collect::<Result<_, _>>()
            .map_err(|_| DecodeError::field("event", "filter"))?;
        Ok(Query {
            filter: QueryFilter {
                nodes,
                tags: self.tags,
            },
            timeout: Duration::from_millis(self.timeout_ms.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        membership::{Body, message},
        wire::framing::MAX_NAME_BYTES,
    };

    #[test]
    fn the_largest_event_fits_a_datagram_beside_any_act() {
        let name = |c: &str| -> NodeId { c.repeat(63).parse().unwrap() };
        let filter = QueryFilter::all()
            .node(name("a"))
            .node(name("b"))
            .tag("k".repeat(20), "v".repeat(36));
        assert_eq!(filter.bytes(), MAX_FILTER_BYTES);
        let event = UserEvent {
            origin: name("n"),
            boot: BootId([1; 16]),
            number: u64::MAX,
            lamport: u64::MAX,
            name: "e".repeat(MAX_NAME_BYTES),
            payload: vec![0; MAX_EVENT_BYTES - MAX_NAME_BYTES],
            query: Some(Query {
                filter,
                timeout: MAX_QUERY_TIMEOUT,
            }),
        };
        let content = event.encode();
        assert!(content.len() <= MAX_SIGNED_EVENT_BYTES, "{}", content.len());
        assert_eq!(UserEvent::decode(&content).unwrap(), event);
        let signed = SignedEvent {
            payload: content.clone(),
            signature: vec![9; 72],
        };
        assert!(message::encode_event(&signed).len() <= content.len() + SIGNATURE_OVERHEAD_BYTES);
        let (seq, target) = (u32::MAX, name("t"));
        let mut datagram = message::encode_body(&Body::Ping { seq, target });
        datagram.extend(message::encode_event(&signed));
        let room = 1_200 - crate::trust::overhead(63);
        assert!(datagram.len() <= room, "{} bytes", datagram.len());
    }
}
