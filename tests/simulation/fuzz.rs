//! Runs the fuzz targets for a few seconds, with the saved inputs and with random changes of them.
//!
//! If a target fails, the test prints its name and the input. `./run fuzz` searches longer and
//! looks at which code each input reaches.
#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test that finds something says what"
)]

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
};

use kit::fuzz as targets;
use nodosum::unversioned::Rng;

/// The number of random inputs for each target.
const INPUTS: usize = 3_000;
/// The number of random inputs for the target `api`, which is slower because it runs real nodes.
const INPUTS_OF_API: usize = 100;

fn play(name: &str, target: fn(&[u8]), input: &[u8]) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| target(input))) {
        eprintln!("{name} fails with {input:?}");
        resume_unwind(panic);
    }
}

/// Returns a random change of a saved input, or sometimes random bytes.
fn changed(rng: &mut Rng, corpus: &[Vec<u8>]) -> Vec<u8> {
    if corpus.is_empty() || rng.below(8) == 0 {
        return (0..rng.below(300)).map(|_| rng.u64() as u8).collect();
    }
    let mut bytes = corpus[rng.index(corpus.len())].clone();
    for _ in 0..=rng.below(4) {
        let at = rng.index(bytes.len() + 1);
        match rng.below(4) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.u64() as u8),
            2 => bytes.extend_from_within(at..),
            _ if at < bytes.len() => bytes[at] = rng.u64() as u8,
            _ => {}
        }
        bytes.truncate(4_096);
    }
    bytes
}

#[test]
fn no_target_fails_with_its_corpus_nor_with_changes_of_it() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus");
    let mut rng = Rng::new(0x6675_7a7a);
    for (name, target) in targets::TARGETS {
        let files = fs::read_dir(corpora.join(name)).unwrap();
        let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        paths.sort();
        let corpus: Vec<Vec<u8>> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
        assert!(!corpus.is_empty(), "{name} has no corpus");
        for input in &corpus {
            play(name, target, input);
        }
        let inputs = if name == "api" { INPUTS_OF_API } else { INPUTS };
        for _ in 0..inputs {
            play(name, target, &changed(&mut rng, &corpus));
        }
    }
}
