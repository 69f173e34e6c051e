//! Inboxes and streams, through which applications receive data from connections.
//!
//! - **Inboxes.** `inbox` holds what waits for an application. `order` keeps the messages of a peer
//!   in order across a broken connection. `absent` remembers the peers that lack an application.
//! - **Requests.** `request` is a request of another node, and its reply. `request_queue` hands
//!   requests to the handler threads, and `refusals` counts those that an overloaded handler
//!   refuses. `tracking` follows the requests that this node sends.
//! - **Streams.** `stream` is the handle that programs use. `pipe` carries a stream between two
//!   applications of one node. `chunk_buffer` serves the threads that copy a stream. `fallback`
//!   takes a stream to the next replica after a refusal.
//! - **Memory.** `memory` counts the bytes that all streams of the process buffer. `assembly`
//!   bounds the large messages, requests and replies that have not reached their application yet.
//! - **Waiting.** `wait_list` lines up the calls that wait for room, and `places` those that wait
//!   to open a stream.
//! - **Stopping.** `work` says what a stopping node still admits, and what it has yet to finish.
//!   `late` follows the messages that arrive during a stop, and `stop_rule` decides what their
//!   senders are told.

pub(crate) mod absent;
pub(crate) mod assembly;
pub(crate) mod chunk_buffer;
pub(crate) mod fallback;
pub(crate) mod inbox;
pub(crate) mod late;
pub(crate) mod memory;
pub(crate) mod order;
pub(crate) mod pipe;
pub(crate) mod places;
pub(crate) mod refusals;
pub(crate) mod request;
pub(crate) mod request_queue;
pub(crate) mod stop_rule;
pub(crate) mod stream;
pub(crate) mod tracking;
pub(crate) mod wait_list;
pub(crate) mod work;
