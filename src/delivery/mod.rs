//! Inboxes and streams, through which applications receive data from connections.

pub(crate) mod assembly;
pub(crate) mod inbox;
pub(crate) mod late;
pub(crate) mod memory;
pub(crate) mod order;
pub(crate) mod pipe;
pub(crate) mod refusals;
pub(crate) mod request;
pub(crate) mod request_queue;
pub(crate) mod stop_rule;
pub(crate) mod stream;
pub(crate) mod tracking;
pub(crate) mod work;
