//! Reads the arguments of `cargo test` for a suite that has its own `main`.

use std::env;

/// Options of Rust's test harness that are followed by a value.
const WITH_VALUE: &[&str] = &[
    "--test-threads",
    "--skip",
    "--format",
    "--color",
    "--logfile",
    "-Z",
];

/// Returns false if `cargo test NAME` names only other tests.
pub fn is_wanted(test: &str) -> bool {
    let filters = filters();
    filters.is_empty() || filters.iter().any(|filter| test.contains(filter))
}

/// Returns the names in `cargo test NAME`. Options of the test harness are ignored.
fn filters() -> Vec<String> {
    let mut filters = Vec::new();
    let mut args = env::args().skip(1);
    while let Some(arg) = args.next() {
        if WITH_VALUE.contains(&arg.as_str()) {
            args.next();
        } else if !arg.starts_with('-') {
            filters.push(arg);
        }
    }
    filters
}
