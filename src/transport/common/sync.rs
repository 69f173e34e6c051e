//! The locks and atomics with which threads hand over work to each other. The modules `slot` and
//! `due` import these types only from here. So the test `tests/model` can replace the types with
//! its own, and check many different interleavings of the threads.

pub(crate) use std::sync::atomic::AtomicU64;

pub(crate) use crate::sys::lock::{Condvar, Mutex};
