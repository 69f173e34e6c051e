//! The locks and atomics with which threads hand over work to each other. The modules `slot` and
//! `due` import these types only from here. So the test `tests/model` can replace the types with
//! its own, and run the threads' steps in many different orders.

pub(super) use std::sync::atomic::AtomicU64;

pub(super) use parking_lot::{Condvar, Mutex};
