//! Tests the library on real nodes in this process.
//!
//! The modules share one binary, so that the support code and the library's generic functions
//! compile once. A test that counts the threads, memory or log lines of its process belongs in
//! `tests/isolated`.

mod applications;
mod backpressure;
#[cfg(unix)]
mod certificates;
mod clients;
mod confirmations;
mod debug;
mod denials;
mod destructors;
mod elections;
#[cfg(target_os = "linux")]
mod eviction;
mod forgetting;
mod grants;
mod guest_admission;
mod guest_callers;
mod guest_links;
mod guest_state;
mod guests;
mod guide;
mod habits;
mod hooked_file;
mod hostile;
mod idle_guests;
mod isolation;
mod keys;
#[cfg(target_os = "linux")]
mod large;
mod lease_recipes;
mod load;
mod manual;
mod member_watch;
mod nonblocking;
mod orders;
#[cfg(unix)]
mod outages;
mod packets;
#[cfg(unix)]
mod path_size;
#[cfg(feature = "node")]
mod payloads;
mod quorums;
#[cfg(unix)]
mod refusals;
#[cfg(unix)]
mod requests;
mod restarts;
#[cfg(unix)]
mod roster;
mod shards;
mod short_jobs;
mod shutdown;
mod signers;
#[cfg(unix)]
mod sigterm;
#[cfg(unix)]
mod singletons;
mod slow_threads;
#[cfg(target_os = "linux")]
mod sockets;
#[cfg(all(feature = "node", unix))]
mod state;
mod stream_handlers;
mod stream_outages;
#[cfg(unix)]
mod streams;
mod topics;
mod uploads;
mod user_events;
#[cfg(target_os = "linux")]
mod waiting;
