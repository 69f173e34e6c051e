//! Commands that need no running node.

pub(crate) mod config;
pub(crate) mod credentials;
pub(crate) mod inspect;
pub(crate) mod manual;
pub(crate) mod tls;
