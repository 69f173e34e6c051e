//! The interface for applications: messages, requests, queries and events.

pub(crate) mod app;
pub(crate) mod events;
pub(crate) mod fanout;
mod far;
pub(crate) mod home;
pub(crate) mod leases;
mod loopback;
pub(crate) mod queries;
pub(crate) mod rtts;
pub(crate) mod subscribers;
mod workers;
