//! Reports what a test has left out. Rust's test harness counts a test that returns early as
//! passed.

use std::{
    env,
    fmt::Display,
    fs::OpenOptions,
    io::{self, Write as _},
    panic::Location,
    thread,
};

/// Names the file from which `./run` makes its summary. Each line is one skip.
///
/// The nodes of the tests inherit it, and would warn about an unknown name that begins with
/// `NODOSUM_`.
const FILE_VARIABLE: &str = "KIT_SKIPS_FILE";

/// Reports that the calling test, or a part of it, does not run. The caller then leaves that part
/// out.
///
/// The report has the name of the current thread, which the harness names after the test. On any
/// other thread, use [`skip_case`].
#[track_caller]
pub fn skip(reason: impl Display) {
    match thread::current().name() {
        Some("main") | None => skip_case(Location::caller(), reason),
        Some(test) => skip_case(test, reason),
    }
}

/// Reports that the case `name` does not run. The summary of `./run test` has one line for all that
/// share a reason.
pub fn skip_case(name: impl Display, reason: impl Display) {
    let report = format!("{name}: {reason}");
    // A reason may quote several lines of another program.
    let line = report.trim_end().replace('\n', " ") + "\n";

    // The harness would hide the output of `eprintln!`.
    let notice = format!("SKIPPED: {line}");
    io::stderr().write_all(notice.as_bytes()).unwrap();

    if let Some(path) = env::var_os(FILE_VARIABLE) {
        // A single write keeps the line whole while other suites append theirs.
        let mut skips = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        skips.write_all(line.as_bytes()).unwrap();
    }
}
