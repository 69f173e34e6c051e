//! How tests and benchmarks show their results.

pub mod plot;
mod table;

pub use table::Table;
