//! The part of an application's event by which a node decides who may send and get it. The module
//! [`membership`](crate::membership) defines the whole event.

use prost::Message as _;

use super::record::Signed;

/// Some fields of an event, with the same tags.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EventHead {
    #[prost(string, tag = "1")]
    pub(crate) origin: String,
    #[prost(string, tag = "5")]
    pub(crate) name: String,
    #[prost(message, optional, tag = "7")]
    query: Option<()>,
}

impl EventHead {
    pub(crate) fn of(event: &Signed) -> Option<Self> {
        Self::decode(event.payload.as_slice()).ok()
    }

    pub(crate) fn is_query(&self) -> bool {
        self.query.is_some()
    }
}
