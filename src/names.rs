//! The names, ids and addresses of nodes, clusters, processes, keys, certificates and connections.
//!
//! The name of a node or a cluster contains no dot. So every certificate name
//! `<node>.<cluster>.nodosum` has exactly three parts.

use std::{
    borrow::Borrow,
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

/// The maximum length of a DNS label in bytes (RFC 1035 §2.3.4).
pub(crate) const MAX_LABEL_BYTES: usize = 63;

/// The last part of every certificate name: `<node>.<cluster>.nodosum`.
pub(crate) const NAME_SUFFIX: &str = "nodosum";

/// Returns `<node>.<cluster>.nodosum`, the name in a node's certificate.
pub(crate) fn full_name(node: &NodeId, cluster: &ClusterName) -> String {
    format!("{node}.{cluster}.{NAME_SUFFIX}")
}

/// Gives an address the one form in which it can be compared. An IPv4-mapped IPv6 address, such as
/// `::ffff:192.0.2.1`, becomes the IPv4 address. Only a link-local address keeps its scope id,
/// because the system reports none for other senders.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => addr,
        ip => SocketAddr::new(ip, addr.port()),
    }
}

/// The error for a text that is not a valid name of a node or a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a name: 1 to 63 of a-z, 0-9 and '-', no '-' at either end")]
pub struct InvalidName {
    /// The invalid text, cut to 80 characters.
    pub name: String,
}

fn label(name: &str) -> Result<Arc<str>, InvalidName> {
    let well_formed = (1..=MAX_LABEL_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !name.starts_with('-')
        && !name.ends_with('-');
    if !well_formed {
        let name = name.chars().take(80).collect();
        return Err(InvalidName { name });
    }
    Ok(Arc::from(name))
}

/// Implements `Debug` so that it shows the same text as `Display`. Logs use both.
macro_rules! debug_as_display {
    ($name:ty) => {
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

macro_rules! label_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// The name has 1 to 63 characters: `a-z`, `0-9` and `-`. It does not begin or end with
        /// `-`. Cloning is cheap.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Makes a name from text.
            ///
            /// # Errors
            ///
            /// [`InvalidName`] if the text is not a valid name.
            pub fn new(name: &str) -> Result<Self, InvalidName> {
                label(name).map(Self)
            }

            /// Returns the name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        debug_as_display!($name);

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(name: &str) -> Result<Self, InvalidName> {
                Self::new(name)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = InvalidName;

            fn try_from(name: &str) -> Result<Self, InvalidName> {
                Self::new(name)
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.as_str().to_owned()
            }
        }

        impl From<&$name> for String {
            fn from(name: &$name) -> Self {
                name.as_str().to_owned()
            }
        }

        // Only `text == name` is implemented, not `name == text`. With the latter, the compiler
        // could not infer the type in `name == text.parse().unwrap()`.
        impl PartialEq<$name> for str {
            fn eq(&self, name: &$name) -> bool {
                *self == *name.0
            }
        }

        impl PartialEq<$name> for &str {
            fn eq(&self, name: &$name) -> bool {
                **self == *name.0
            }
        }

        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(&self.0)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let name = <String as serde::Deserialize>::deserialize(from)?;
                name.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

label_type! {
    /// The name of a node. Each node of a cluster has a different name, and the node's certificate
    /// proves the name.
    NodeId
}

label_type! {
    /// The name of a cluster. Nodes with different cluster names never communicate with each other.
    ClusterName
}

/// The id of one process of a node: 128 random bits. When a node restarts, it gets a new boot id.
///
/// Boot ids can be compared and sorted, but their order has no meaning. A newer process can have a
/// lower boot id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootId(pub [u8; 16]);

impl BootId {
    /// Makes a boot id from exactly 16 bytes, or returns `None` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Display for BootId {
    /// Shows the first four bytes in hexadecimal. In a log, this is enough to distinguish two
    /// processes of a node.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0[..4], f)
    }
}

debug_as_display!(BootId);

/// The id of a gossip key: the first eight bytes of a hash of the key. Nodes encrypt gossip with
/// these keys. Nobody can calculate a key from its id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 8]);

/// The error for a text that is not a [`KeyId`]. The id of a key has 16 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not the id of a gossip key: 16 hexadecimal digits")]
pub struct InvalidKeyId;

impl FromStr for KeyId {
    type Err = InvalidKeyId;

    fn from_str(text: &str) -> Result<Self, InvalidKeyId> {
        read_hex(text).map(Self).ok_or(InvalidKeyId)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

debug_as_display!(KeyId);

/// The fingerprint of a certificate: the SHA-256 hash of its DER encoding.
///
/// Use fingerprints to deny certificates; see [`Node::set_denied`](crate::Node::set_denied). As
/// text, a fingerprint has 64 hexadecimal digits. The command `nodosum tls inspect` prints this
/// text. You can also use the line that `openssl x509 -fingerprint -sha256` prints, with or without
/// its label.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

/// The error for a text that is not a [`Fingerprint`]. A fingerprint has 64 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not the SHA-256 fingerprint of a certificate: 64 hexadecimal digits")]
pub struct InvalidFingerprint;

impl FromStr for Fingerprint {
    type Err = InvalidFingerprint;

    fn from_str(text: &str) -> Result<Self, InvalidFingerprint> {
        let text = match text.split_once('=') {
            Some((label, digits)) if label.eq_ignore_ascii_case("SHA256 Fingerprint") => digits,
            _ => text,
        };
        let pairs: Vec<&str> = text.split(':').collect();
        let has_colons = pairs.len() == 32 && pairs.iter().all(|pair| pair.len() == 2);
        let text: &str = if has_colons { &pairs.concat() } else { text };
        read_hex(text).map(Self).ok_or(InvalidFingerprint)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

debug_as_display!(Fingerprint);

/// Identifies a CA: the first eight bytes of its key identifier. The CAs of one cluster all have
/// the same name, so people tell them apart by this id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CaId(pub [u8; 8]);

impl CaId {
    /// Reads an id as [`Display`](fmt::Display) writes it.
    #[doc(hidden)]
    pub fn from_hex(text: &str) -> Option<Self> {
        read_hex(text).map(Self)
    }
}

impl fmt::Display for CaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

debug_as_display!(CaId);

/// The id of a connection on this node. A running node never uses the same id for two connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}", self.0)
    }
}

debug_as_display!(ConnectionId);

fn write_hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    HEXLOWER.encode_write(bytes, f)
}

/// Reads `N` bytes from text with exactly `2 * N` hexadecimal digits.
fn read_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_lower_case_dns_label() {
        for good in ["n", "n1", "db-7", "0", &"x".repeat(63)] {
            assert_eq!(NodeId::new(good).unwrap().as_str(), good);
        }
        for bad in [
            "",
            "N1",
            "-a",
            "a-",
            "a.b",
            "a_b",
            "ä",
            "a b",
            "a\n",
            &"x".repeat(64),
        ] {
            assert!(NodeId::new(bad).is_err(), "{bad:?} was taken");
        }
    }

    #[test]
    fn only_a_link_local_address_keeps_its_scope_id() {
        let form = |text: &str| canonical(text.parse().unwrap()).to_string();
        assert_eq!(form("[2001:db8::1%2]:7946"), "[2001:db8::1]:7946");
        assert_eq!(form("[fe80::1%2]:7946"), "[fe80::1%2]:7946");
    }

    #[test]
    fn text_equals_the_name_that_it_spells() {
        let id = NodeId::new("n1").unwrap();
        assert!("n1" == id && *"n1" == id && "n2" != id);
    }

    #[test]
    fn a_key_id_reads_as_it_is_shown() {
        let id = KeyId([0, 1, 0x2a, 3, 4, 5, 6, 0xff]);
        assert_eq!(id.to_string(), "00012a03040506ff");
        assert_eq!("00012a03040506ff".parse(), Ok(id));
        for bad in [
            "",
            "+0012a03040506ff",
            "00012a03040506f",
            "00012a03040506fff",
            "x",
        ] {
            assert_eq!(bad.parse::<KeyId>(), Err(InvalidKeyId), "{bad}");
        }
    }

    #[test]
    fn a_fingerprint_reads_as_it_is_shown_and_as_openssl_writes_it() {
        let mut bytes = [0; 32];
        (bytes[0], bytes[1], bytes[31]) = (0xa0, 0x0b, 0xff);
        let print = Fingerprint(bytes);
        let shown = print.to_string();
        assert!(shown.len() == 64 && shown.starts_with("a00b00") && shown.ends_with("00ff"));
        assert_eq!(shown.parse(), Ok(print));
        let pairs: Vec<String> = bytes.iter().map(|byte| format!("{byte:02X}")).collect();
        assert_eq!(pairs.join(":").parse(), Ok(print));
        let spaced = shown.replacen("00", " 0", 1);
        let dotted = pairs.join(":").replacen("A0", "A", 1);
        for bad in ["", ":", &shown[1..], &spaced, &dotted, &"é".repeat(32)] {
            assert_eq!(bad.parse::<Fingerprint>(), Err(InvalidFingerprint), "{bad}");
        }
    }

    #[test]
    fn the_refusal_of_a_huge_name_stays_short() {
        let error = NodeId::new(&"y".repeat(1_000_000)).unwrap_err();
        assert_eq!(error.name.len(), 80);
    }
}
