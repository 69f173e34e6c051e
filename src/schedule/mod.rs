//! Decides who goes next when there is more work than capacity.
//!
//! | question | answered by |
//! |---|---|
//! | Which request runs next, and which is refused? | [`Queue`] |
//! | Which bytes leave next on a connection? | [`Shares`] |
//! | Which replica is asked next? | [`Replicas`] |
//!
//! All three are pure: they take the time as an argument, and know no thread or lock.

mod overload;
mod queue;
mod replicas;
mod shares;

pub use self::{
    overload::Timing,
    queue::{Limits, Load, MAX_WAITING_BYTES, Queue, Rejection, Ticket},
    replicas::{CallEnd, Health, Replicas},
    shares::{Claim, Flow, Shares},
};

#[cfg(test)]
mod tests;
