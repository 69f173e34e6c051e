//! Decides what a node is and whom it trusts, when it renews its certificate, and what an issuer
//! signs.
//!
//! This is a pure core: it has no file, socket, thread or clock. Unlike the other cores, it works
//! on real certificates, through `trust`.
//!
//! - `decision` turns settings and stored files into a plan for the start, or names their conflict.
//! - `held` has the [`Credentials`] of a node: its identity, and the CA with which it may sign.
//! - `renewal` decides when a running node asks for a certificate.
//! - `saves` decides when it writes that certificate and the files of its state directory.
//! - `issuing` signs within quotas, and combines the replies of several issuers.
//! - `denials` widens the denial of a certificate to its key, and `rekey` decides when a new gossip
//!   key follows.
//! - `orders` holds what the key of a CA has ordered, and passes it on.
//! - `verdicts` lets a guest follow the denials of the members.
//! - `expiries` decides when the connection of a guest certificate has lasted too long.
//! - `rounds` tells who lags in a rotation.

mod decision;
mod denials;
mod expiries;
mod held;
mod issuing;
mod orders;
mod rekey;
mod renewal;
mod rounds;
mod saves;
#[cfg(feature = "ca")]
#[cfg(test)]
mod tests;
mod verdicts;

pub use decision::{Conflict, Decision, Inputs, OTHER_RIGHTS, Plan, Roster, Warning, decide};
pub use denials::Denials;
pub(crate) use expiries::Expiries;
pub use held::{Credentials, Idle, Leftover, Step};
pub use issuing::{Counter, Issued, TokenEntries, ask_in_turn};
pub use orders::{Exchange, Held, InForce, Orders, Refusal as OrderRefusal};
pub(crate) use orders::{Sources, StartGate};
pub use rekey::Rekey;
pub use renewal::{Action, Notice, Renewal, wait_at_start};
pub use rounds::{Lag, Round, Target, laggards, relied_on};
pub use saves::{File, Saves};
pub(crate) use verdicts::MAX_REFUSED;
pub use verdicts::{Review, Verdicts};
