//! Messages: the content of one gossip datagram, and its protobuf encoding.
//!
//! A message can have a body and news. The body is one step of the failure detector, such as a
//! ping. This node fills the rest of the datagram with news. A message can also contain only news,
//! and no body. There are three kinds of news:
//!
//! - statements of members about other members,
//! - signed records of members about themselves,
//! - events of applications.
//!
//! The encoding is a plain sequence of protobuf fields. So a node can store an encoded piece of
//! news, and append it to other messages without changes. A reader skips fields that it does not
//! know.
//!
//! ```text
//! message Message {
//!   oneof body { Ping ping = 1; PingReq ping_req = 2; Ack ack = 3; Nack nack = 4; }  // none: gossip
//!   // 5 to 7: reserved for new bodies
//!   repeated Statement statements = 8;
//!   repeated SignedRecord records = 9;
//!   repeated SignedEvent events = 10;
//!   repeated bytes certificates = 11;
//!   // 12 to 15: reserved for new fields
//! }
//! message Ping         { uint32 seq = 1; string target = 2; }
//! message PingReq      { uint32 seq = 1; string target = 2; }
//! message Ack          { uint32 seq = 1; }
//! message Nack         { uint32 seq = 1; }
//! message Statement {
//!   uint32 kind = 1; string node = 2; uint64 incarnation = 3; string author = 4; bytes signature = 5;
//! }
//! message SignedRecord { bytes payload = 1; bytes signature = 2; }
//! message SignedEvent  { bytes payload = 1; bytes signature = 2; }
//! ```
//!
//! With a `PingReq`, a node asks a helper to ping the target. A `PingReq` contains no address. The
//! helper sends the ping to the address in the target's verified record. So nobody can make a
//! helper send datagrams to other hosts.

use prost::Message as _;

use crate::{
    names::NodeId,
    wire::{
        DecodeError, decode,
        record::{MAX_SIGNATURE_BYTES, SignedRecord},
    },
};

use super::event_format::SignedEvent;

/// The maximum size of a message in bytes. Some clusters use larger datagrams than the default, and
/// this limit leaves room for them. Even the largest message is cheap to decode.
pub const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// The maximum number of statements in one message. A datagram of the default size has room for
/// about fifty statements.
pub const MAX_STATEMENTS: usize = 128;

/// The maximum number of records in one message. A datagram of the default size has room for about
/// four records.
pub const MAX_RECORDS: usize = 64;

/// The maximum number of application events in one message. The limit is low, because the receiver
/// may have to verify a signature for each event. A datagram of the default size has room for about
/// nine events.
pub const MAX_EVENTS: usize = 16;

/// The maximum number of certificates in one message. The limit is low, because the receiver must
/// verify the issuer of each certificate. A datagram of the default size has room for two.
pub(super) const MAX_CERTIFICATES: usize = 4;

const KIND_SUSPECT: u32 = 1;
const KIND_DEAD: u32 = 2;
const KIND_FORCED_LEAVE: u32 = 3;

/// The content of one datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The probe traffic in this message, such as a ping or an ack. [`Body::Gossip`] means that
    /// there is none, and the message carries only news.
    pub body: Body,
    /// Statements of members about other members.
    pub statements: Vec<Statement>,
    /// Records of members about themselves. The caller must still verify their signatures.
    pub records: Vec<SignedRecord>,
    /// Events of applications. The caller must still verify their signatures.
    pub events: Vec<SignedEvent>,
    /// Certificates for the signatures of the records, in DER. The caller must still check who
    /// issued them.
    pub certificates: Vec<Vec<u8>>,
}

/// The part of a message that belongs to a probe of the failure detector: a ping, a request for an
/// indirect ping, or an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// Asks `target` to answer. The ping contains the target's name, because the target's address
    /// may now belong to another node. That other node does not answer.
    Ping {
        /// The sequence number. The answer contains the same number.
        seq: u32,
        /// The node that must answer.
        target: NodeId,
    },
    /// Asks the receiver, called the *helper*, to ping `target` for the sender of this message.
    /// This is SWIM's indirect probe.
    PingReq {
        /// The sequence number. The answer contains the same number.
        seq: u32,
        /// The node that the helper must ping.
        target: NodeId,
    },
    /// Answers a `Ping` or a `PingReq`: the target is alive.
    Ack {
        /// The number from the `Ping` or the `PingReq`.
        seq: u32,
    },
    /// A helper's answer to a `PingReq`: the target has not answered the helper's ping yet. This
    /// message also shows that the helper itself is healthy.
    Nack {
        /// The number from the `PingReq`.
        seq: u32,
    },
    /// The message contains only news.
    Gossip,
}

/// The names of the types of messages.
pub const MESSAGE_TYPES: [&str; 5] = ["ping", "ping_req", "ack", "nack", "gossip"];

impl Body {
    /// Returns the index of this type of message in [`MESSAGE_TYPES`].
    pub(super) fn place(&self) -> usize {
        match self {
            Self::Ping { .. } => 0,
            Self::PingReq { .. } => 1,
            Self::Ack { .. } => 2,
            Self::Nack { .. } => 3,
            Self::Gossip => 4,
        }
    }
}

/// A claim of one member about another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Statement {
    /// The accused member does not answer the accuser.
    Suspect(Accusation),
    /// The accused member did not refute the suspicion in time. Or, in a large cluster, it failed a
    /// probe and its port is closed.
    Dead(Accusation),
    /// The member is dead, and an operator has forced it out of the cluster.
    ForcedLeave(ForcedLeave),
}

/// An unsigned claim that a member is suspect or dead. The claim is valid for only one version of
/// that member's record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accusation {
    /// The accused member.
    pub node: NodeId,
    /// The incarnation (version number) of the accused member's record.
    pub incarnation: u64,
    /// The member that made the accusation.
    pub accuser: NodeId,
}

/// A signed statement that forces a dead member out of the cluster: the member's status changes
/// from dead to left. The caller must verify the signature before it passes the statement to
/// [`Swim`](super::Swim).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForcedLeave {
    /// The dead member.
    pub node: NodeId,
    /// The version number of the dead member's record. The statement has no effect on any other
    /// version.
    pub incarnation: u64,
    /// The node that signed the statement.
    pub issuer: NodeId,
    /// The issuer's signature over [`signed_bytes`](Self::signed_bytes).
    pub signature: Vec<u8>,
}

impl ForcedLeave {
    /// Returns the encoded statement without its signature. The issuer signs these bytes, with a
    /// fixed prefix for domain separation.
    pub fn signed_bytes(&self) -> Vec<u8> {
        self.to_wire(Vec::new()).encode_to_vec()
    }

    fn to_wire(&self, signature: Vec<u8>) -> StatementWire {
        StatementWire {
            kind: KIND_FORCED_LEAVE,
            node: self.node.to_string(),
            incarnation: self.incarnation,
            author: self.issuer.to_string(),
            signature,
        }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct MessageWire {
    #[prost(oneof = "BodyWire", tags = "1, 2, 3, 4")]
    body: Option<BodyWire>,
    #[prost(message, repeated, tag = "8")]
    statements: Vec<StatementWire>,
    #[prost(message, repeated, tag = "9")]
    records: Vec<SignedRecord>,
    #[prost(message, repeated, tag = "10")]
    events: Vec<SignedEvent>,
    #[prost(bytes = "vec", repeated, tag = "11")]
    certificates: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum BodyWire {
    #[prost(message, tag = "1")]
    Ping(TargetWire),
    #[prost(message, tag = "2")]
    PingReq(TargetWire),
    #[prost(message, tag = "3")]
    Ack(TargetWire),
    #[prost(message, tag = "4")]
    Nack(TargetWire),
}

#[derive(Clone, PartialEq, prost::Message)]
struct TargetWire {
    #[prost(uint32, tag = "1")]
    seq: u32,
    #[prost(string, tag = "2")]
    target: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatementWire {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    node: String,
    #[prost(uint64, tag = "3")]
    incarnation: u64,
    #[prost(string, tag = "4")]
    author: String,
    #[prost(bytes = "vec", tag = "5")]
    signature: Vec<u8>,
}

impl Message {
    /// Decodes a message from the node `from`. The records and events in it stay encoded; the
    /// caller decodes them.
    ///
    /// If a statement names no author, its author is `from`. This function skips statements of
    /// unknown kinds, because a newer version may have sent them.
    pub fn decode(from: &NodeId, bytes: &[u8]) -> Result<Self, DecodeError> {
        let wire: MessageWire = decode("message", bytes, MAX_MESSAGE_BYTES)?;
        for (field, length, max) in [
            ("statements", wire.statements.len(), MAX_STATEMENTS),
            ("records", wire.records.len(), MAX_RECORDS),
            ("events", wire.events.len(), MAX_EVENTS),
            ("certificates", wire.certificates.len(), MAX_CERTIFICATES),
        ] {
            if length > max {
                return Err(wrong(field));
            }
        }

        Ok(Self {
            body: wire.body.map_or(Ok(Body::Gossip), BodyWire::open)?,
            statements: wire
                .statements
                .into_iter()
                .filter_map(|statement| statement.open(from).transpose())
                .collect::<Result<_, _>>()?,
            records: wire.records,
            events: wire.events,
            certificates: wire.certificates,
        })
    }

    /// Encodes the message without a size limit. [`Swim`](super::Swim) does not use this function,
    /// because datagrams have a size limit. Instead, `Swim` appends encoded pieces of news one by
    /// one.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = encode_body(&self.body);
        for statement in &self.statements {
            out.extend(encode_statement(None, statement));
        }
        out.extend(self.records.iter().flat_map(encode_record));
        out.extend(self.events.iter().flat_map(encode_event));
        for certificate in &self.certificates {
            out.extend(encode_certificate(certificate));
        }
        out
    }

    /// Returns the statements in this message that force a dead member out of the cluster. The
    /// caller must verify the signature of each statement. If the signature is valid, the caller
    /// passes the statement to [`Swim::handle_forced_leave`](super::Swim::handle_forced_leave).
    pub fn forced_leaves(&self) -> impl Iterator<Item = &ForcedLeave> {
        self.statements
            .iter()
            .filter_map(|statement| match statement {
                Statement::ForcedLeave(forced) => Some(forced),
                Statement::Suspect(_) | Statement::Dead(_) => None,
            })
    }
}

/// Encodes a body. The result is empty for [`Body::Gossip`].
pub(super) fn encode_body(body: &Body) -> Vec<u8> {
    let (tag, seq, target) = match body {
        Body::Ping { seq, target } => (1, seq, target.as_str()),
        Body::PingReq { seq, target } => (2, seq, target.as_str()),
        Body::Ack { seq } => (3, seq, ""),
        Body::Nack { seq } => (4, seq, ""),
        Body::Gossip => return Vec::new(),
    };
    encode_field(
        tag,
        &TargetWire {
            seq: *seq,
            target: target.to_owned(),
        },
    )
}

/// Encodes a statement as a field of a message. If the accuser is `sender`, this function leaves
/// out the accuser's name, because the receiver knows the sender. This makes the accusation about a
/// third smaller.
pub(super) fn encode_statement(sender: Option<&NodeId>, statement: &Statement) -> Vec<u8> {
    let (kind, accusation) = match statement {
        Statement::Suspect(accusation) => (KIND_SUSPECT, accusation),
        Statement::Dead(accusation) => (KIND_DEAD, accusation),
        Statement::ForcedLeave(forced) => {
            return encode_field(8, &forced.to_wire(forced.signature.clone()));
        }
    };
    let author = if sender == Some(&accusation.accuser) {
        String::new()
    } else {
        accusation.accuser.to_string()
    };
    let wire = StatementWire {
        kind,
        node: accusation.node.to_string(),
        incarnation: accusation.incarnation,
        author,
        signature: Vec::new(),
    };
    encode_field(8, &wire)
}

/// Encodes a signed record as a field of a message.
pub(super) fn encode_record(record: &SignedRecord) -> Vec<u8> {
    encode_field(9, record)
}

/// Encodes a signed event as a field of a message.
pub(super) fn encode_event(event: &SignedEvent) -> Vec<u8> {
    encode_field(10, event)
}

/// Encodes a certificate as a field of a message.
pub(super) fn encode_certificate(der: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(der.len() + 4);
    prost::encoding::bytes::encode(11, &der.to_vec(), &mut out);
    out
}

fn encode_field(tag: u32, field: &impl prost::Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.encoded_len() + 4);
    prost::encoding::message::encode(tag, field, &mut out);
    out
}

fn wrong(field: &str) -> DecodeError {
    DecodeError::field("message", field)
}

fn parse_node(name: &str, field: &str) -> Result<NodeId, DecodeError> {
    name.parse().map_err(|_| wrong(field))
}

impl BodyWire {
    fn open(self) -> Result<Body, DecodeError> {
        Ok(match self {
            Self::Ping(wire) => Body::Ping {
                seq: wire.seq,
                target: parse_node(&wire.target, "target")?,
            },
            Self::PingReq(wire) => Body::PingReq {
                seq: wire.seq,
                target: parse_node(&wire.target, "target")?,
            },
            Self::Ack(wire) => Body::Ack { seq: wire.seq },
            Self::Nack(wire) => Body::Nack { seq: wire.seq },
        })
    }
}

impl StatementWire {
    /// Returns the decoded statement, or `None` if the kind of statement is unknown.
    fn open(self, sender: &NodeId) -> Result<Option<Statement>, DecodeError> {
        if !matches!(self.kind, KIND_SUSPECT | KIND_DEAD | KIND_FORCED_LEAVE) {
            return Ok(None);
        }
        if self.signature.len() > MAX_SIGNATURE_BYTES {
            return Err(wrong("signature"));
        }

        let accusation = Accusation {
            node: parse_node(&self.node, "node")?,
            incarnation: self.incarnation,
            accuser: match self.author.as_str() {
                "" if self.kind != KIND_FORCED_LEAVE => sender.clone(),
                author => parse_node(author, "author")?,
            },
        };
        Ok(Some(match self.kind {
            KIND_SUSPECT => Statement::Suspect(accusation),
            KIND_DEAD => Statement::Dead(accusation),
            _ => Statement::ForcedLeave(ForcedLeave {
                node: accusation.node,
                incarnation: accusation.incarnation,
                issuer: accusation.accuser,
                signature: self.signature,
            }),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{membership::MAX_SIGNED_EVENT_BYTES, rng::Rng, wire::record::MAX_RECORD_BYTES};

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn decode(bytes: &[u8]) -> Result<Message, DecodeError> {
        Message::decode(&id("b"), bytes)
    }

    fn everything(body: Body) -> Message {
        let accusation = Accusation {
            node: id("a"),
            incarnation: 7,
            accuser: id("b"),
        };
        Message {
            body,
            statements: vec![
                Statement::Suspect(accusation.clone()),
                Statement::Dead(accusation),
                Statement::ForcedLeave(ForcedLeave {
                    node: id("c"),
                    incarnation: u64::MAX,
                    issuer: id("b"),
                    signature: vec![1, 2, 3],
                }),
            ],
            records: vec![SignedRecord {
                payload: vec![5; MAX_RECORD_BYTES],
                signature: vec![6; 72],
            }],
            events: vec![SignedEvent {
                payload: vec![7; MAX_SIGNED_EVENT_BYTES],
                signature: vec![8; 72],
            }],
            certificates: vec![vec![7; 500]; MAX_CERTIFICATES],
        }
    }

    #[test]
    fn every_message_survives_the_wire() {
        let target = id("t");
        for body in [
            Body::Ping {
                seq: 1,
                target: target.clone(),
            },
            Body::PingReq {
                seq: u32::MAX,
                target,
            },
            Body::Ack { seq: 0 },
            Body::Nack { seq: 3 },
            Body::Gossip,
        ] {
            let message = everything(body);
            assert_eq!(decode(&message.encode()).unwrap(), message);
        }
    }

    #[test]
    fn an_accusation_in_ones_own_name_leaves_the_name_out() {
        let accusation = Accusation {
            node: id("a"),
            incarnation: 7,
            accuser: id("b"),
        };
        for statement in [
            Statement::Suspect(accusation.clone()),
            Statement::Dead(accusation),
        ] {
            let own = encode_statement(Some(&id("b")), &statement);
            let relayed = encode_statement(Some(&id("c")), &statement);
            assert_eq!(own.len() + 3, relayed.len());
            for bytes in [own, relayed] {
                assert_eq!(
                    decode(&bytes).unwrap().statements,
                    std::slice::from_ref(&statement)
                );
            }
        }
        let nobody = StatementWire {
            kind: KIND_FORCED_LEAVE,
            node: "a".into(),
            ..Default::default()
        };
        let bytes = encode_field(8, &nobody);
        assert_eq!(decode(&bytes), Err(wrong("author")));
    }

    #[test]
    fn fields_and_statements_of_newer_versions_are_skipped() {
        let mut bytes = everything(Body::Gossip).encode();
        let newer = StatementWire {
            kind: 77,
            node: "not a name".into(),
            ..Default::default()
        };
        bytes.extend(encode_field(8, &newer));
        prost::encoding::string::encode(12, &"an event".to_owned(), &mut bytes);
        assert_eq!(decode(&bytes).unwrap(), everything(Body::Gossip));
    }

    #[test]
    fn more_news_than_a_message_may_have_is_refused() {
        let statements = [0x42, 0x00].repeat(MAX_STATEMENTS + 1);
        assert_eq!(decode(&statements), Err(wrong("statements")));
        let records = [0x4a, 0x00].repeat(MAX_RECORDS + 1);
        assert_eq!(decode(&records), Err(wrong("records")));
        let events = [0x52, 0x00].repeat(MAX_EVENTS + 1);
        assert_eq!(decode(&events), Err(wrong("events")));
        let long = decode(&vec![0; MAX_MESSAGE_BYTES + 1]).unwrap_err();
        assert!(long.to_string().contains("is larger than"), "{long}");
        // This record claims to be far longer than the datagram.
        assert!(decode(&[0x4a, 0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
    }

    #[test]
    fn random_and_mutated_bytes_never_panic() {
        let mut rng = Rng::new(1);
        let valid = everything(Body::Ping {
            seq: 9,
            target: id("t"),
        })
        .encode();
        for _ in 0..20_000 {
            let mut bytes = valid.clone();
            for _ in 0..=rng.index(8) {
                let at = rng.index(bytes.len());
                bytes[at] = rng.u64() as u8;
            }
            bytes.truncate(rng.index(bytes.len() + 1));
            let _ = decode(&bytes);
            let noise: Vec<u8> = (0..rng.index(64)).map(|_| rng.u64() as u8).collect();
            let _ = decode(&noise);
        }
    }

    #[test]
    fn what_the_issuer_signs_leaves_the_signature_out() {
        let mut forced = ForcedLeave {
            node: id("a"),
            incarnation: 1,
            issuer: id("b"),
            signature: vec![],
        };
        let unsigned = forced.signed_bytes();
        forced.signature = vec![9; 70];
        assert_eq!(forced.signed_bytes(), unsigned);
    }
}
