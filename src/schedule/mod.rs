//! Decides who goes next when there is more work than capacity.
//!
//! | question | answered by |
//! |---|---|
//! | Which request runs next, and which is refused? | [`Queue`] |
//! | Which bytes leave next on a connection? | [`Shares`] and [`Congestion`] |
//! | How much may a stream buffer? | `buffers` |
//! | Which sender gets a place for a stream? | [`FairPlaces`] |
//! | Which replica is asked next? | [`Replicas`] |
//!
//! All are pure: they take the time as an argument, and know no thread or lock.

pub(crate) mod buffers;
mod congestion;
mod fair_places;
mod overload;
mod queue;
mod replicas;
mod shares;
mod timing;

pub use self::{
    congestion::Congestion,
    fair_places::FairPlaces,
    overload::RunEnd,
    queue::{Limits, Load, MAX_WAITING_BYTES, Queue, Rejection, Ticket},
    replicas::{CallEnd, Candidate, Health, Replicas},
    shares::{Claim, Flow, Shares},
    timing::Timing,
};

#[cfg(test)]
mod tests;
