//! Orders, which the key of a CA has signed, and the frames with which nodes exchange them.

use prost::Message as _;

use crate::{
    names::{ClusterName, Fingerprint, NodeId},
    wire::{DecodeError, decode, record::Signed},
};

/// The maximum size of an order without its signature, and of that signature. Both together fit
/// into a control frame.
pub const MAX_ORDER_BYTES: usize = 7_000;
pub(crate) const MAX_ORDER_SIGNATURE_BYTES: usize = 1_024;

/// How many of the largest denials fit into an order.
pub(crate) const MAX_DENIALS_PER_ORDER: usize = 54;

/// How many ids fit into an order or a frame.
pub(crate) const MAX_IDS: usize = 400;

/// How a file of orders begins. Each order follows with its length.
const FILE_HEAD: &[u8] = b"nodosum orders 1\n";

/// Identifies an order by the hash of its payload, or a denial by a random number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub [u8; 16]);

impl Id {
    /// Returns this id's part of a digest, which is the XOR of the parts of all ids in a set.
    pub(crate) fn digest(self) -> u64 {
        u128::from_le_bytes(self.0) as u64
    }
}

/// Whom an order denies; see [`Node::deny`](crate::Node::deny).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Denied {
    /// Every certificate with this name, and every certificate for the key that the node has when
    /// the order is made.
    Node(NodeId),
    /// Every certificate for this [key](crate::MemberInfo::key).
    Key(Fingerprint),
    /// The join token with this [fingerprint](crate::JoinToken::fingerprint), and every node that
    /// has joined with it.
    Token(Fingerprint),
    /// Further joins with the token that has this [fingerprint](crate::JoinToken::fingerprint).
    /// The nodes that have joined stay.
    Joins(Fingerprint),
}

/// One denial. It keeps its id when a new CA signs it again, so a lift still applies to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// What a lift names.
    pub id: Id,
    /// Whom it denies.
    pub denied: Denied,
    /// The key of a denied node, if the signer knew it.
    pub key: Option<Fingerprint>,
}

/// Which orders a connection carries. Guests must not learn the names of other guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Only members.
    Members,
    /// Members and guests.
    All,
}

/// What an order does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Adds these denials, for these nodes.
    Deny(Vec<Denial>, Audience),
    /// Cancels the denials with these ids, whenever they arrive.
    Lift(Vec<Id>),
    /// Makes nodes trust another CA.
    Add {
        /// Its own certificate, in DER.
        ca: Vec<u8>,
        /// A certificate for its key that the signer has signed, in DER.
        link: Vec<u8>,
    },
    /// Retires the CAs that have added the signer, and those that have added them. The fields name
    /// the orders that repeat their denials, without which a node does not take this one.
    Retire {
        /// What all nodes need.
        needs: Vec<Id>,
        /// What only members need.
        members_need: Vec<Id>,
    },
    /// An action of a later version. Members keep it and pass it on.
    Unknown,
}

/// The signed part of an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The cluster for which it is meant.
    pub cluster: ClusterName,
    /// The SHA-256 hash of the SubjectPublicKeyInfo of the CA that signs it.
    pub signer: Fingerprint,
    /// What it does.
    pub action: Action,
}

/// Some of the orders that the sender holds. The receiver answers with those that it wants.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Offer {
    /// Their ids, joined.
    #[prost(bytes = "vec", tag = "1")]
    pub ids: Vec<u8>,
    /// True if the sender has no further ones to offer.
    #[prost(bool, tag = "2")]
    pub is_last: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct OrderWire {
    #[prost(string, tag = "1")]
    cluster: String,
    #[prost(bytes = "vec", tag = "2")]
    signer: Vec<u8>,
    #[prost(oneof = "ActionWire", tags = "3, 4, 5, 6")]
    action: Option<ActionWire>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum ActionWire {
    #[prost(message, tag = "3")]
    Deny(DenyWire),
    #[prost(bytes = "vec", tag = "4")]
    Lift(Vec<u8>),
    #[prost(message, tag = "5")]
    Add(AddWire),
    #[prost(message, tag = "6")]
    Retire(RetireWire),
}

#[derive(Clone, PartialEq, prost::Message)]
struct DenyWire {
    #[prost(message, repeated, tag = "1")]
    denials: Vec<DenialWire>,
    #[prost(bool, tag = "2")]
    is_for_guests: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DenialWire {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(oneof = "DeniedWire", tags = "2, 3, 4, 5")]
    denied: Option<DeniedWire>,
    #[prost(bytes = "vec", tag = "6")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum DeniedWire {
    #[prost(string, tag = "2")]
    Node(String),
    #[prost(bytes = "vec", tag = "3")]
    Key(Vec<u8>),
    #[prost(bytes = "vec", tag = "4")]
    Token(Vec<u8>),
    #[prost(bytes = "vec", tag = "5")]
    Joins(Vec<u8>),
}

#[derive(Clone, PartialEq, prost::Message)]
struct AddWire {
    #[prost(bytes = "vec", tag = "1")]
    ca: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    link: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RetireWire {
    #[prost(bytes = "vec", tag = "1")]
    needs: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    members_need: Vec<u8>,
}

impl Order {
    /// Returns the payload.
    pub fn encode(&self) -> Vec<u8> {
        let action = match &self.action {
            Action::Deny(denials, audience) => Some(ActionWire::Deny(DenyWire {
                denials: denials.iter().map(write_denial).collect(),
                is_for_guests: *audience == Audience::All,
            })),
            Action::Lift(ids) => Some(ActionWire::Lift(write_ids(ids))),
            Action::Add { ca, link } => Some(ActionWire::Add(AddWire {
                ca: ca.clone(),
                link: link.clone(),
            })),
            Action::Retire {
                needs,
                members_need,
            } => Some(ActionWire::Retire(RetireWire {
                needs: write_ids(needs),
                members_need: write_ids(members_need),
            })),
            Action::Unknown => None,
        };
        let wire = OrderWire {
            cluster: self.cluster.to_string(),
            signer: self.signer.0.to_vec(),
            action,
        };
        wire.encode_to_vec()
    }

    /// Decodes a payload.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the bytes are malformed or too many.
    pub fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        let wire: OrderWire = decode("order", payload, MAX_ORDER_BYTES)?;
        let invalid = |field| DecodeError::field("order", field);
        Ok(Self {
            cluster: wire.cluster.parse().map_err(|_| invalid("cluster"))?,
            signer: read_hash(&wire.signer).ok_or_else(|| invalid("signer"))?,
            action: wire.action.and_then(read_action).unwrap_or(Action::Unknown),
        })
    }
}

fn read_action(wire: ActionWire) -> Option<Action> {
    Some(match wire {
        ActionWire::Deny(deny) => {
            let denials: Option<_> = deny.denials.iter().map(read_denial).collect();
            let audience = if deny.is_for_guests {
                Audience::All
            } else {
                Audience::Members
            };
            Action::Deny(denials?, audience)
        }
        ActionWire::Lift(ids) => Action::Lift(read_ids(&ids)?),
        ActionWire::Add(AddWire { ca, link }) => Action::Add { ca, link },
        ActionWire::Retire(retire) => Action::Retire {
            needs: read_ids(&retire.needs)?,
            members_need: read_ids(&retire.members_need)?,
        },
    })
}

fn write_denial(denial: &Denial) -> DenialWire {
    let denied = match &denial.denied {
        Denied::Node(node) => DeniedWire::Node(node.to_string()),
        Denied::Key(hash) => DeniedWire::Key(hash.0.to_vec()),
        Denied::Token(hash) => DeniedWire::Token(hash.0.to_vec()),
        Denied::Joins(hash) => DeniedWire::Joins(hash.0.to_vec()),
    };
    DenialWire {
        id: denial.id.0.to_vec(),
        denied: Some(denied),
        key: denial.key.map(|key| key.0.to_vec()).unwrap_or_default(),
    }
}

fn read_denial(wire: &DenialWire) -> Option<Denial> {
    let denied = match wire.denied.as_ref()? {
        DeniedWire::Node(node) => Denied::Node(node.parse().ok()?),
        DeniedWire::Key(hash) => Denied::Key(read_hash(hash)?),
        DeniedWire::Token(hash) => Denied::Token(read_hash(hash)?),
        DeniedWire::Joins(hash) => Denied::Joins(read_hash(hash)?),
    };
    Some(Denial {
        id: Id(wire.id.as_slice().try_into().ok()?),
        denied,
        key: read_hash(&wire.key),
    })
}

fn read_hash(bytes: &[u8]) -> Option<Fingerprint> {
    bytes.try_into().ok().map(Fingerprint)
}

/// Joins ids.
pub fn write_ids(ids: &[Id]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.0).collect()
}

/// Splits what [`write_ids`] has joined. Returns `None` if bytes are left over.
pub fn read_ids(bytes: &[u8]) -> Option<Vec<Id>> {
    let (ids, rest) = bytes.as_chunks();
    rest.is_empty()
        .then(|| ids.iter().copied().map(Id).collect())
}

/// Returns the content of a file with these orders.
pub fn encode_file<'a>(orders: impl IntoIterator<Item = &'a Signed>) -> Vec<u8> {
    let mut bytes = FILE_HEAD.to_vec();
    for order in orders {
        bytes.extend(order.encode_length_delimited_to_vec());
    }
    bytes
}

/// Returns the orders in a file, up to the first damage. Nobody has verified them.
pub fn decode_file(bytes: &[u8]) -> Vec<Signed> {
    let mut orders = Vec::new();
    let mut rest = bytes.strip_prefix(FILE_HEAD).unwrap_or_default();
    while let Ok(order) = Signed::decode_length_delimited(&mut rest)
        && !order.payload.is_empty()
    {
        orders.push(order);
    }
    orders
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::control::{Control, MAX_CONTROL_BYTES};

    #[test]
    fn the_largest_orders_fit_into_a_frame_and_are_read_as_written() {
        let longest = "a".repeat(63);
        let denial = Denial {
            id: Id([1; 16]),
            denied: Denied::Node(longest.parse().unwrap()),
            key: Some(Fingerprint([2; 32])),
        };
        for action in [
            Action::Deny(vec![denial; MAX_DENIALS_PER_ORDER], Audience::All),
            Action::Lift(vec![Id([3; 16]); MAX_IDS]),
        ] {
            let order = Order {
                cluster: longest.parse().unwrap(),
                signer: Fingerprint([4; 32]),
                action,
            };
            assert_eq!(Order::decode(&order.encode()), Ok(order));
        }

        let largest = Signed {
            payload: vec![0; MAX_ORDER_BYTES],
            signature: vec![0; MAX_ORDER_SIGNATURE_BYTES],
        };
        assert!(Control::Order(largest).encode_to_vec().len() <= MAX_CONTROL_BYTES);
    }

    #[test]
    fn a_file_that_is_cut_short_keeps_its_whole_orders() {
        let orders = [1, 2].map(|byte| Signed {
            payload: vec![byte; 40],
            signature: vec![byte; 70],
        });
        let file = encode_file(&orders);
        assert_eq!(decode_file(&file), orders);
        assert_eq!(decode_file(&file[..file.len() - 1]), orders[..1]);
        assert_eq!(decode_file(&file[1..]), []);
    }
}
