//! Tests that what a test leaves out reaches the summary of `./run test`.

use std::{
    env, fs,
    path::Path,
    process::{self, Command},
};

use crate::architecture::source_files;

#[test]
fn each_skip_is_one_line_with_its_test_and_its_reason() {
    const NAME: &str = "skips::each_skip_is_one_line_with_its_test_and_its_reason";
    const ROLE: &str = "NODOSUM_TEST_SKIPPING";
    if env::var_os(ROLE).is_some() {
        kit::skip("no root");
        kit::skip("ip says:\nnot permitted\n");
        return;
    }

    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("skips-{}", process::id()));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", NAME, "--test-threads=2"])
        .env(ROLE, "1")
        .env("KIT_SKIPS_FILE", &file)
        .output()
        .unwrap();
    let lines = fs::read_to_string(&file).unwrap();
    fs::remove_file(&file).unwrap();

    assert_eq!(
        lines,
        format!("{NAME}: no root\n{NAME}: ip says: not permitted\n")
    );
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains(&format!("SKIPPED: {NAME}: no root\n")),
        "{stderr}"
    );
}

#[test]
fn no_test_is_ignored_or_prints_a_notice_of_its_own() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let exempt = [
        "kit/src/skip.rs",
        "project/skips.rs",
        "project/run_script.rs",
    ];

    for folder in ["src", "bin", "tests"] {
        for file in source_files(&root.join(folder)) {
            if exempt.iter().any(|path| file.ends_with(path)) {
                continue;
            }
            let text = fs::read_to_string(&file).unwrap();
            for mark in ["\"SKIPPED", "#[ignore"] {
                assert!(!text.contains(mark), "{file:?} has {mark}; use `kit::skip`");
            }
        }
    }
}
