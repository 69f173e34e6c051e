//! Finds what some tests need: the programs of others, such as nginx, and what cargo has built.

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

/// Returns the directory below which cargo has built all crates of this test's profile, each in
/// `PACKAGE/HASH/out`. A test program that was copied elsewhere gets its own directory.
pub fn build_dir() -> PathBuf {
    let program = env::current_exe().unwrap();
    match program.ancestors().nth(4) {
        Some(dir) if dir.ends_with("build") => dir.to_owned(),
        _ => program.with_file_name(""),
    }
}
