//! Checks the licence and the source of each crate that nodosum depends on. Also checks that
//! nodosum does not depend on certain unwanted crates.
//!
//! These tests do not look for known vulnerabilities, because they would have to download a list of
//! vulnerabilities. The command `cargo deny check advisories` does this.

use std::process::Command;

use serde_json::Value;

const LICENCES: [&str; 6] = [
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "MIT",
    "Unicode-3.0",
];

/// The members of the workspace.
const OURS: [&str; 2] = ["nodosum", "nodosum-kit"];

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// nodosum uses threads and blocking calls, so programs that link it must not get an async runtime.
const ASYNC_RUNTIMES: [&str; 6] = [
    "tokio",
    "async-std",
    "smol",
    "async-executor",
    "async-io",
    "mio",
];

/// These crates link OpenSSL, but nodosum already links BoringSSL. Both libraries define functions
/// with the same names. So linking can fail, or a program can call functions of the wrong library.
const OTHER_OPENSSL: [&str; 2] = ["openssl-sys", "native-tls"];

/// Crates that only the command-line program may use, not the library.
const OF_THE_PROGRAM: [&str; 4] = ["clap", "serde", "serde_json", "env_logger"];

pub(crate) fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {arguments:?}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns nodosum and all crates that it needs for any feature, operating system or test.
fn packages() -> Vec<Value> {
    let metadata = cargo(&[
        "metadata",
        "--locked",
        "--all-features",
        "--format-version",
        "1",
    ]);
    let mut metadata: Value = serde_json::from_str(&metadata).unwrap();
    serde_json::from_value(metadata["packages"].take()).unwrap()
}

fn is_ours(package: &Value) -> bool {
    OURS.iter().any(|name| package["name"] == *name)
}

fn is_allowed(licence: &str) -> bool {
    let expression = spdx::Expression::parse_mode(licence, spdx::ParseMode::LAX);
    expression.is_ok_and(|it| {
        it.evaluate(|wanted| {
            let id = wanted.license.id();
            wanted.addition.is_none() && id.is_some_and(|id| LICENCES.contains(&id.name))
        })
    })
}

#[test]
fn every_crate_has_an_allowed_licence_and_comes_from_crates_io() {
    let packages = packages();
    assert!(packages.len() > 100, "only {} crates", packages.len());
    for package in packages {
        let name = &package["name"];
        let licence = package["license"].as_str().unwrap_or_default();
        assert!(is_allowed(licence), "{name} has the licence {licence:?}");
        if !is_ours(&package) {
            assert_eq!(package["source"], CRATES_IO, "{name}");
        }
    }
}

#[test]
fn an_expression_is_allowed_if_one_of_its_choices_is() {
    for good in [
        "MIT",
        "MIT/Apache-2.0",
        "GPL-3.0-only OR ISC",
        "MIT AND Unicode-3.0",
    ] {
        assert!(is_allowed(good), "{good}");
    }
    for bad in [
        "",
        "Zlib",
        "MIT AND GPL-3.0-only",
        "Apache-2.0 WITH LLVM-exception",
        "my own",
    ] {
        assert!(!is_allowed(bad), "{bad}");
    }
}

#[test]
fn no_async_runtime_and_no_second_openssl_come_with_it() {
    for package in packages() {
        let name = package["name"].as_str().unwrap();
        assert!(!ASYNC_RUNTIMES.contains(&name), "{name}");
        assert!(!OTHER_OPENSSL.contains(&name), "{name}");
    }
}

#[test]
fn the_library_alone_brings_no_command_line() {
    let tree = cargo(&[
        "tree",
        "--locked",
        "--no-default-features",
        "-e",
        "normal",
        "--prefix",
        "none",
    ]);
    let names: Vec<&str> = tree
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(names.contains(&"quiche"), "{tree}");
    for name in OF_THE_PROGRAM {
        assert!(!names.contains(&name), "{name}");
    }
}

#[test]
fn no_requirement_takes_any_version() {
    let packages = packages();
    for name in OURS {
        let package = packages.iter().find(|package| package["name"] == name);
        let requirements = package.unwrap()["dependencies"].as_array().unwrap();
        assert!(!requirements.is_empty());

        // Our crates depend on each other by their paths, without a version.
        for requirement in requirements.iter().filter(|it| !is_ours(it)) {
            assert_ne!(requirement["req"], "*", "{}", requirement["name"]);
        }
    }
}

#[test]
fn the_lock_file_of_the_comparison_benchmark_has_what_nodosum_needs() {
    assert_lock_file_has_what_nodosum_needs("benches/peers");
}

#[test]
fn the_lock_file_of_the_raft_example_has_what_nodosum_needs() {
    assert_lock_file_has_what_nodosum_needs("examples/raft");
}

/// The package in `dir` has its own lock file. If that file lacks a crate that nodosum needs,
/// `./run` cannot build it.
fn assert_lock_file_has_what_nodosum_needs(dir: &str) {
    let path = format!("{}/{dir}/Cargo.lock", env!("CARGO_MANIFEST_DIR"));
    let lock = std::fs::read_to_string(path).unwrap();
    let mut locked = lock.split("[[package]]");
    let locked = locked.find(|it| it.contains("\nname = \"nodosum\"\n"));
    let packages = packages();
    let ours = packages.iter().find(|package| package["name"] == "nodosum");
    let needed = ours.unwrap()["dependencies"].as_array().unwrap().iter();
    let needed = needed.filter(|it| it["kind"].is_null() && it["optional"] == false);
    let mut count = 0;
    for name in needed.map(|it| it["name"].as_str().unwrap()) {
        // A crate that the file has in several versions is listed with its version.
        let entries = [format!("\n \"{name}\""), format!("\n \"{name} ")];
        assert!(
            entries.iter().any(|it| locked.unwrap().contains(it)),
            "{name}"
        );
        count += 1;
    }
    assert!(count > 5);
}
