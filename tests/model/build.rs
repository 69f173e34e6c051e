//! Copies the code under test from the library. One copy is unchanged. Each of the other copies
//! contains one deliberate bug, which the tests must find.
//!
//! To add a bug, this program replaces a part of the source text. The build fails if the text to
//! replace does not occur exactly once. Otherwise a later change of the library could silently
//! remove the bug.

use std::{env, fs, path::Path};

/// Only the stress test uses the copy of `sync.rs`. The model checker brings its own locks.
const FILES: [&str; 7] = [
    "apps/reserve.rs",
    "delivery/wait_list.rs",
    "sys/lock/futex.rs",
    "transport/common/due.rs",
    "transport/connection/reader.rs",
    "sys/slot.rs",
    "transport/common/sync.rs",
];

/// Gives the files the locks and atomics of the model.
const IN_A_MODEL: [(&str, &str, &str); 5] = [
    (
        "futex.rs",
        "use parking_lot::{",
        "use crate::sync::{AtomicU32, ",
    ),
    (
        "futex.rs",
        "{AtomicU32, Ordering::SeqCst}",
        "Ordering::SeqCst",
    ),
    ("reserve.rs", "crate::sys::lock::", "crate::sync::"),
    ("slot.rs", "super::lock::", "crate::sync::"),
    (
        "wait_list.rs",
        "crate::sys::{lock::Mutex, slot::Slot}",
        "{super::slot::Slot, crate::sync::Mutex}",
    ),
];

/// The name of each bug, its file, the original text and its replacement. `src/main.rs` says which
/// test must find the bug.
const PLANTED: [(&str, &str, &str, &str); 10] = [
    (
        "leaves_without_a_word",
        "wait_list.rs",
        "if was_first {",
        "if false {",
    ),
    (
        "keeps_its_old_slot",
        "wait_list.rs",
        "waiter.woken = Arc::clone(woken);",
        "let _ = (waiter, woken);",
    ),
    (
        "calls_nobody",
        "reserve.rs",
        "threads.listening == 1 && threads.resting > 0",
        "false",
    ),
    (
        "forgets_the_reserve",
        "reserve.rs",
        "self.call.notify_all();",
        "",
    ),
    (
        "wakes_before_the_sleep",
        "futex.rs",
        "drop(self.gate.lock());",
        "",
    ),
    (
        "sleeps_although_filled",
        "slot.rs",
        "while outcome.is_none() {",
        "loop {",
    ),
    (
        "reads_before_it_sets",
        "due.rs",
        "        self.at.store(at, SeqCst);\n        at < self.check_at.load(SeqCst)",
        "        let check_at = self.check_at.load(SeqCst);\n        self.at.store(at, SeqCst);\n        at < check_at",
    ),
    (
        "plans_without_a_second_read",
        "due.rs",
        "if self.at.load(SeqCst) >= at {",
        "if true {",
    ),
    (
        "vacant_for_ever",
        "reader.rs",
        "(is_awaited || now >= since + VACANT)",
        "(is_awaited && now >= since)",
    ),
    (
        "keeps_the_socket",
        "reader.rs",
        "            _ => Reader::Worker,\n        };",
        "            _ => self.by,\n        };",
    ),
];

fn main() {
    let source = Path::new("../../src");
    let out = env::var("OUT_DIR").expect("cargo sets it");
    let names = PLANTED.iter().map(|(name, ..)| *name);
    for name in std::iter::once("real").chain(names) {
        let folder = Path::new(&out).join(name);
        fs::create_dir_all(&folder).expect("the folder is cargo's");
        for path in FILES {
            let (_, file) = path.rsplit_once('/').expect("it is in a folder");
            println!("cargo::rerun-if-changed={}", source.join(path).display());
            let mut code = fs::read_to_string(source.join(path)).expect("the library is here");
            for (place, there, instead) in IN_A_MODEL {
                if place == file {
                    code = replace_once(&code, there, instead);
                }
            }
            for (bug, place, there, instead) in PLANTED {
                if bug == name && place == file {
                    code = replace_once(&code, there, instead);
                }
            }
            // Comments that start with `//!` are only valid at the beginning of a file, but this
            // code is included in another one.
            let lines = code.lines().filter(|line| !line.starts_with("//!"));
            let code = lines.collect::<Vec<_>>().join("\n");
            fs::write(folder.join(file), code).expect("the folder is cargo's");
        }
    }
}

fn replace_once(code: &str, there: &str, instead: &str) -> String {
    let count = code.matches(there).count();
    assert_eq!(count, 1, "the library has this {count} times: {there}");
    code.replace(there, instead)
}
