//! The atomics with which threads hand over work to each other. The module `due` imports them only
//! from here. So the test `tests/model` can replace them with its own, and check many different
//! interleavings of the threads.

pub(crate) use std::sync::atomic::AtomicU64;
