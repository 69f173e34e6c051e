//! What guests and members say to each other about a relayed stream.

use std::collections::BTreeMap;

use prost::Message as _;

use super::framing::is_app_name;
use crate::names::NodeId;

/// The code with which a member aborts a stream whose other connection has ended. No application is
/// likely to use it.
pub const RELAY_LOST: u64 = u64::MAX;

/// The most bytes of a header. That is room for a chain of ten certificates with RSA keys.
pub const MAX_HEADER_BYTES: usize = 16 << 10;

/// The beginning of a stream to or from the relay. Two bytes with its length come first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The guest at the far end: the host on the way to the member, and the caller from there on.
    pub guest: NodeId,
    /// The application on the host.
    pub app: String,
    /// The caller's proof for the host. The member passes it on unread.
    pub warrant: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeaderWire {
    #[prost(string, tag = "1")]
    guest: String,
    #[prost(string, tag = "2")]
    app: String,
    #[prost(bytes = "vec", tag = "3")]
    warrant: Vec<u8>,
}

impl Header {
    /// Returns the length and the header.
    pub fn encode(&self) -> Vec<u8> {
        let wire = HeaderWire {
            guest: self.guest.to_string(),
            app: self.app.clone(),
            warrant: self.warrant.clone(),
        };
        // The peer refuses a header that is too long.
        let length = u16::try_from(wire.encoded_len()).unwrap_or(u16::MAX);
        [&length.to_be_bytes()[..], &wire.encode_to_vec()].concat()
    }

    /// Decodes the bytes that follow the length.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let wire = HeaderWire::decode(bytes).ok()?;
        if !is_app_name(&wire.app) {
            return None;
        }
        Some(Self {
            guest: NodeId::new(&wire.guest).ok()?,
            app: wire.app,
            warrant: wire.warrant,
        })
    }
}

/// What the caller of a relayed stream signs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The guest that opens the stream.
    pub caller: NodeId,
    /// The member that it asks.
    pub relay: NodeId,
    /// The guest that takes the stream.
    pub host: NodeId,
    /// The application on the host.
    pub app: String,
}

impl Route {
    /// No name of a node has a space, so different routes give different bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        format!("{} {} {} {}", self.caller, self.relay, self.host, self.app).into_bytes()
    }
}

/// The caller's signature of a [`Route`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Warrant {
    /// The certificates that the caller shows in a handshake, in DER.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub(crate) chain: Vec<Vec<u8>>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) signature: Vec<u8>,
}

/// The first byte that a member sends to the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The host's bytes follow.
    Opened = 0,
    /// The member has no connection to the host, or one of the two is stopping.
    NotConnected = 1,
    /// The member has no place for another stream of this caller.
    Full = 2,
    /// The caller lacks `reach` for the host.
    NoReach = 3,
    /// The caller lacks `call` for the application.
    NoCall = 4,
    /// The host lacks `serve` for the application.
    NoServe = 5,
}

impl Verdict {
    /// A verdict of a later version reads as `NotConnected`, so that the caller tries another
    /// member.
    pub fn decode(byte: u8) -> Self {
        match byte {
            0 => Self::Opened,
            2 => Self::Full,
            3 => Self::NoReach,
            4 => Self::NoCall,
            5 => Self::NoServe,
            _ => Self::NotConnected,
        }
    }
}

/// A member's reply to an empty request: its guests that the caller may reach.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Hosts {
    #[prost(message, repeated, tag = "1")]
    pub(crate) hosts: Vec<Host>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Host {
    #[prost(string, tag = "1")]
    pub(crate) node: String,
    #[prost(uint64, tag = "2")]
    pub(crate) incarnation: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) boot: Vec<u8>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(crate) tags: BTreeMap<String, String>,
    #[prost(string, tag = "5")]
    pub(crate) version: String,
    #[prost(uint32, tag = "6")]
    pub(crate) protocol: u32,
    #[prost(bytes = "vec", tag = "7")]
    pub(crate) certificate: Vec<u8>,
    #[prost(bool, tag = "8")]
    pub(crate) stopping: bool,
    #[prost(string, repeated, tag = "9")]
    pub(crate) apps: Vec<String>,
    /// True if it has a guest certificate, whose URIs are then in `grants`.
    #[prost(bool, tag = "10")]
    pub(crate) is_limited: bool,
    #[prost(string, repeated, tag = "11")]
    pub(crate) grants: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_with_the_longest_names_survives_the_wire_and_nonsense_is_refused() {
        let mut header = Header {
            guest: "g".repeat(63).parse().unwrap(),
            app: "a".repeat(64),
            warrant: vec![7; 1_000],
        };
        let bytes = header.encode();
        assert_eq!(bytes[..2], (bytes.len() as u16 - 2).to_be_bytes());
        assert_eq!(Header::decode(&bytes[2..]).as_ref(), Some(&header));

        header.app = "a/b".to_owned();
        for nonsense in [&header.encode()[2..], b"", b"\xff\xff"] {
            assert_eq!(Header::decode(nonsense), None);
        }
    }
}
