//! The frames with which nodes compare their deny-lists, and with which a guest asks a member
//! whether it denies another one.

/// The maximum size of the certificates in an [`Inquiry`], so that it fits into a control frame.
const MAX_INQUIRY_BYTES: usize = 7_168;

/// Stands for the entries of a deny-list.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ListSummary {
    /// The beginning of a hash of all entries. 0 if there are none.
    #[prost(fixed64, tag = "1")]
    pub digest: u64,
    /// The number of entries.
    #[prost(uint32, tag = "2")]
    pub entries: u32,
}

/// A guest asks whether the receiver denies a member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Inquiry {
    /// The member's certificate and then its intermediate CAs, in DER.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub chain: Vec<Vec<u8>>,
}

impl Inquiry {
    /// Asks about as much of `chain` as fits into a frame.
    pub fn about(chain: &[Vec<u8>]) -> Self {
        let mut fitting = Vec::new();
        let mut bytes = 0;
        for der in chain {
            bytes += der.len();
            if bytes > MAX_INQUIRY_BYTES {
                break;
            }
            fitting.push(der.clone());
        }
        Self { chain: fitting }
    }
}

/// The answer to an [`Inquiry`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Finding {
    /// The fingerprint of the member's certificate.
    #[prost(bytes = "vec", tag = "1")]
    pub certificate: Vec<u8>,
    /// True if the sender denies that member.
    #[prost(bool, tag = "2")]
    pub is_denied: bool,
}
