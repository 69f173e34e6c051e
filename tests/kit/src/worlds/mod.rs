//! The simulated worlds. Each runs real cores of nodosum on the clock and the network of
//! [`crate::sim`]. Only `transport` runs whole nodes, on a kernel of its own.

pub(crate) mod arena;
pub mod cluster;
pub mod credentials;
pub mod leases;
pub mod load;
mod random;
pub mod state;
pub mod transcript;
#[cfg(target_os = "linux")]
pub mod transport;
