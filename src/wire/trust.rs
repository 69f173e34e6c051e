//! The question about a member's certificate and CAs, and its answer.

use prost::Message as _;

use crate::{
    names::{CaId, Fingerprint},
    observe::certificates::{Keeping, OrdersReport, TrustReport},
    wire::{DecodeError, decode},
};

const WHAT: &str = "trust report";

/// The maximum size of a question or a report. A report with the longest lists and texts fits.
const MAX_BYTES: usize = 8_192;

/// The maximum number of CAs in a list. A file has at most 16, and a node may also trust secrets.
const MAX_IDS: usize = 64;

/// A longer text is cut. It is only for people.
const MAX_TEXT_CHARS: usize = 500;

#[derive(Clone, PartialEq, prost::Message)]
struct QuestionWire {
    #[prost(bool, tag = "1")]
    renew: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReportWire {
    #[prost(bytes = "vec", tag = "1")]
    certificate: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    chain: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    trusted: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    signs_with: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    of_members: Vec<u8>,
    #[prost(string, optional, tag = "6")]
    problem: Option<String>,
    #[prost(bool, tag = "7")]
    is_renewal_requested: bool,
    #[prost(string, optional, tag = "8")]
    request_error: Option<String>,
    /// One for each of `trusted`.
    #[prost(fixed64, repeated, tag = "9")]
    expiries: Vec<u64>,
    #[prost(message, optional, tag = "10")]
    orders: Option<OrdersWire>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct OrdersWire {
    #[prost(fixed64, tag = "1")]
    denials: u64,
    #[prost(string, optional, tag = "2")]
    unsaved: Option<String>,
    #[prost(bool, tag = "3")]
    is_ephemeral: bool,
}

/// What one member wants from another. The answer to both is a [`TrustReport`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// Only the report.
    Report,
    /// The member is to renew its certificate now.
    Renew,
}

impl Question {
    /// Encodes the question.
    pub fn to_bytes(self) -> Vec<u8> {
        let renew = self == Self::Renew;
        QuestionWire { renew }.encode_to_vec()
    }

    /// Decodes a question.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the bytes are malformed or too many.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        let wire: QuestionWire = decode("trust question", bytes, MAX_BYTES)?;
        Ok(if wire.renew {
            Self::Renew
        } else {
            Self::Report
        })
    }
}

/// Encodes a report.
pub fn encode_report(report: &TrustReport) -> Vec<u8> {
    let wire = ReportWire {
        certificate: report.certificate.0.to_vec(),
        chain: write_ids(&report.chain),
        trusted: write_ids(&report.trusted),
        expiries: report
            .trusted
            .iter()
            .take(MAX_IDS)
            .map_while(|ca| report.expiries.get(ca).copied())
            .collect(),
        signs_with: write_ids(report.signs_with.as_slice()),
        of_members: write_ids(&report.of_members),
        problem: report.problem.as_deref().map(shorten),
        is_renewal_requested: report.is_renewal_requested,
        request_error: report.request_error.as_deref().map(shorten),
        orders: report.orders.as_ref().map(write_orders),
    };
    wire.encode_to_vec()
}

/// Decodes a report.
///
/// # Errors
///
/// [`DecodeError`] if the bytes are malformed or too many.
pub fn decode_report(bytes: &[u8]) -> Result<TrustReport, DecodeError> {
    let wire: ReportWire = decode(WHAT, bytes, MAX_BYTES)?;
    let certificate = wire
        .certificate
        .try_into()
        .map_err(|_| DecodeError::field(WHAT, "certificate"))?;

    let trusted = read_ids(WHAT, &wire.trusted)?;
    Ok(TrustReport {
        certificate: Fingerprint(certificate),
        chain: read_ids(WHAT, &wire.chain)?,
        expiries: trusted.iter().copied().zip(wire.expiries).collect(),
        trusted,
        signs_with: read_ids(WHAT, &wire.signs_with)?.first().copied(),
        of_members: read_ids(WHAT, &wire.of_members)?,
        problem: wire.problem.as_deref().map(shorten),
        is_renewal_requested: wire.is_renewal_requested,
        request_error: wire.request_error.as_deref().map(shorten),
        orders: wire.orders.map(read_orders),
    })
}

fn write_orders(report: &OrdersReport) -> OrdersWire {
    OrdersWire {
        denials: report.denials,
        unsaved: match &report.keeping {
            Keeping::Unsaved(why) => Some(shorten(why)),
            Keeping::Saved | Keeping::Ephemeral => None,
        },
        is_ephemeral: report.keeping == Keeping::Ephemeral,
    }
}

fn read_orders(wire: OrdersWire) -> OrdersReport {
    OrdersReport {
        denials: wire.denials,
        keeping: match wire.unsaved {
            Some(why) => Keeping::Unsaved(shorten(&why)),
            None if wire.is_ephemeral => Keeping::Ephemeral,
            None => Keeping::Saved,
        },
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

pub(super) fn write_ids(ids: &[CaId]) -> Vec<u8> {
    ids.iter().take(MAX_IDS).flat_map(|id| id.0).collect()
}

pub(super) fn read_ids(what: &'static str, bytes: &[u8]) -> Result<Vec<CaId>, DecodeError> {
    let (ids, rest) = bytes.as_chunks();
    if !rest.is_empty() || ids.len() > MAX_IDS {
        return Err(DecodeError::field(what, "CAs"));
    }
    Ok(ids.iter().copied().map(CaId).collect())
}
