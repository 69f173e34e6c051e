//! Runs the fuzz target that the environment variable `NODOSUM_FUZZ` names.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let wanted = std::env::var("NODOSUM_FUZZ").unwrap_or_default();
    let target = kit::fuzz::TARGETS.iter().find(|(name, _)| *name == wanted);
    target.map_or_else(
        || panic!("NODOSUM_FUZZ names no target: {wanted:?}"),
        |found| found.1,
    )
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| (*TARGET)(data));
