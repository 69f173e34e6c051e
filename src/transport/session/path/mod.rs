//! The packets of a connection: how they arrive, when they leave, and how large they are.

pub(super) mod acks;
pub(super) mod batch;
pub(super) mod bbr;
pub(super) mod black_hole;
pub(super) mod pace;
pub(super) mod probe;
mod receive;
