//! Finds the programs of others that some tests need, such as nginx.

use std::{
    env,
    path::{Path, PathBuf},
};

/// Returns the path of a program. If it is not installed, reports that the test is skipped.
///
/// `./run test` recognises the words of that report: it says how to get the program, and fails with
/// `--thorough`.
#[track_caller]
pub fn find(name: &str) -> Option<PathBuf> {
    let unpacked = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/usr");
    let mut dirs: Vec<PathBuf> = env::split_paths(&env::var_os("PATH").unwrap()).collect();
    dirs.extend([
        "/usr/sbin".into(),
        unpacked.join("bin"),
        unpacked.join("sbin"),
    ]);

    let found = dirs
        .iter()
        .map(|dir| dir.join(name))
        .find(|path| path.is_file());
    if found.is_none() {
        crate::skip(format!("{name} is not installed"));
    }
    found
}
