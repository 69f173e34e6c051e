//! Tests the script `./run` on machines where something is missing. Each test creates a directory
//! with small scripts in place of the compilers, cargo and the package manager. So nothing is
//! installed or built, and the real machine does not matter.

#![cfg(unix)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard};

/// The real programs that `./run` may use, because every POSIX system has them.
const POSIX_TOOLS: [&str; 15] = [
    "awk", "cat", "cp", "date", "dirname", "env", "grep", "mkdir", "nice", "rm", "sed", "sh",
    "sort", "tr", "uniq",
];

const APT_LINE: &str = "apt-get update; apt-get install -y --no-install-recommends";

#[test]
fn a_complete_machine_needs_nothing() {
    let machine = Machine::complete("complete");
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 0, "{}", run.said);
    assert_eq!(machine.journal(), "", "nothing may be installed");
}

#[test]
fn each_missing_tool_is_named_with_its_command_when_nothing_may_be_installed() {
    for (tool, package) in [
        ("cc", "build-essential"),
        ("c++", "build-essential"),
        ("make", "build-essential"),
        ("cmake", "cmake"),
        ("git", "git"),
    ] {
        let machine = Machine::complete(&format!("no-{tool}"));
        machine.remove(tool);
        let run = machine.without_installing().run(&["setup"]);
        assert_eq!(run.code, 5, "without {tool}: {}", run.said);
        assert!(
            run.said.contains(&format!("  {tool}: ")),
            "without {tool}: {}",
            run.said
        );
        assert!(
            run.said.contains(&format!("    {APT_LINE} {package}\n")),
            "without {tool}: {}",
            run.said
        );
        assert_eq!(machine.journal(), "", "without {tool}");
    }
}

#[test]
fn a_missing_libclang_is_named_with_its_command() {
    let machine = Machine::complete("no-libclang");
    fs::remove_file(machine.libclang().join("libclang.so")).unwrap();
    let run = machine.without_installing().run(&["setup"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(
        run.said.contains(&format!("    {APT_LINE} libclang-dev\n")),
        "{}",
        run.said
    );
}

#[test]
fn the_cpp_flavour_of_libclang_does_not_count() {
    let machine = Machine::complete("cpp-libclang");
    fs::rename(
        machine.libclang().join("libclang.so"),
        machine.libclang().join("libclang-cpp.so.14"),
    )
    .unwrap();
    assert_eq!(machine.without_installing().run(&["setup"]).code, 5);
}

#[test]
fn an_old_cmake_counts_as_missing() {
    for (version, code) in [("3.21.9", 5), ("2.30.0", 5), ("3.22.0", 0), ("4.0.2", 0)] {
        let machine = Machine::complete(&format!("cmake-{version}"));
        machine.script("cmake", &format!("echo cmake version {version}"));
        let run = machine.without_installing().run(&["setup"]);
        assert_eq!(run.code, code, "cmake {version}: {}", run.said);
    }
}

#[test]
fn a_compiler_without_the_c_library_counts_as_missing() {
    let machine = Machine::complete("no-libc-headers");
    machine.script("cc", "echo ${1##*=}");
    let run = machine.without_installing().run(&["setup"]);
    // `./run` checks for the headers of the C library only on Linux.
    assert_eq!(
        run.code,
        if cfg!(target_os = "linux") { 5 } else { 0 },
        "{}",
        run.said
    );
}

#[test]
fn several_missing_tools_make_one_command_without_repetition() {
    let machine = Machine::complete("several");
    for tool in ["cc", "c++", "make", "git"] {
        machine.remove(tool);
    }
    let run = machine.without_installing().run(&["setup"]);
    assert!(
        run.said
            .contains(&format!("    {APT_LINE} build-essential git\n")),
        "{}",
        run.said
    );
}

#[test]
fn libclang_without_headers_takes_those_of_the_compiler() {
    let machine = Machine::complete("headers");
    fs::remove_dir_all(machine.libclang().join("clang")).unwrap();
    machine.run(&["demo"]);
    let expected = format!(
        "BINDGEN_EXTRA_CLANG_ARGS=-I{}/include",
        machine.root.display()
    );
    assert!(
        machine.journal().contains(&expected),
        "{}",
        machine.journal()
    );
}

#[test]
fn root_installs_what_is_missing_and_goes_on() {
    let machine = Machine::complete("root");
    machine.remove("git");
    let git = machine.root.join("bin/git");
    let chmod = real("chmod");
    machine.script(
        "apt-get",
        &format!(
            "echo apt-get \"$@\" >>\"$JOURNAL\"; : >'{0}'; {1} +x '{0}'",
            git.display(),
            chmod.display()
        ),
    );
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 0, "{}", run.said);
    assert_eq!(
        machine.journal(),
        "apt-get update\napt-get install -y --no-install-recommends git\n"
    );
}

#[test]
fn an_installation_that_changes_nothing_is_not_believed() {
    let machine = Machine::complete("liar");
    machine.remove("git");
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(run.said.contains("Still missing"), "{}", run.said);
}

#[test]
fn without_root_and_sudo_the_command_is_printed_with_sudo() {
    let machine = Machine::complete("user");
    machine.remove("git");
    machine.script("id", "echo 1000");
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(
        run.said.contains(
            "    sudo apt-get update; sudo apt-get install -y --no-install-recommends git\n"
        ),
        "{}",
        run.said
    );
    assert_eq!(machine.journal(), "");
}

#[test]
fn without_cargo_the_rustup_line_is_printed() {
    let machine = Machine::complete("no-cargo");
    machine.remove("cargo");
    let run = machine.run(&["demo"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(run.said.contains("https://sh.rustup.rs"), "{}", run.said);
}

#[test]
fn cargo_is_found_where_rustup_puts_it() {
    let machine = Machine::complete("fresh-rustup");
    let home = machine.root.join("home/.cargo/bin");
    fs::create_dir_all(&home).unwrap();
    fs::rename(machine.root.join("bin/cargo"), home.join("cargo")).unwrap();
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 0, "{}", run.said);
}

#[test]
fn a_cargo_that_is_too_old_is_refused() {
    let machine = Machine::complete("old-cargo");
    machine.script("cargo", "echo 'cargo 1.99.0'");
    let run = machine.run(&["setup"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(run.said.contains("rustup update stable"), "{}", run.said);
}

#[test]
fn the_demo_passes_its_arguments_on_and_prints_nothing_else_on_stdout() {
    let machine = Machine::complete("demo");
    let run = machine.run(&["demo", "--for", "30s", "-o", "json"]);
    assert_eq!(run.code, 7, "the exit code is the program's: {}", run.said);
    assert_eq!(run.stdout, "the program\n");
    let journal = machine.journal();
    let lines: Vec<&str> = journal
        .lines()
        .filter(|line| line.starts_with("cargo"))
        .collect();
    assert_eq!(
        lines,
        [
            "cargo build --locked --features testing,x509-parser/verify --bin nodosum",
            "cargo run --quiet --locked --features testing,x509-parser/verify --bin nodosum \
             -- demo --for 30s -o json",
        ]
    );
}

#[test]
fn setup_says_what_a_plain_cargo_would_not_find() {
    let machine = Machine::complete("variables");
    assert_eq!(machine.run(&["setup"]).stdout, "");

    fs::remove_dir_all(machine.libclang().join("clang")).unwrap();
    let run = machine.run(&["setup"]);
    assert!(
        run.stdout.contains("export BINDGEN_EXTRA_CLANG_ARGS='-I"),
        "{}",
        run.stdout
    );
}

#[test]
fn a_failing_suite_is_named_at_the_end_and_the_others_still_run() {
    let machine = Machine::complete("checks");
    machine.suites(
        "*'--test program'*) echo 'test result: FAILED. 5 passed; 2 failed; 0 ignored'; exit 101 ;;
         *soak::) echo crashed; exit 101 ;;
         *'--test chaos') echo planted; echo 'test result: ok. 4 passed; 0 failed; 0 ignored' ;;",
    );
    let run = machine.without_installing().run(&["test", "--thorough"]);
    assert_eq!(run.code, 1, "{}", run.said);
    assert!(run.said.ends_with("FAILED: program soak\n"), "{}", run.said);
    assert!(
        run.said.contains("crashed") && !run.said.contains("planted"),
        "{}",
        run.said
    );
    assert_eq!(run.stdout, "tests: 9 passed, 3 failed, 0 skipped\n");
}

/// The arms for [`Machine::suites`] of a suite `program` in which these tests fail. Alone, those
/// with `once` in their names pass.
fn failing_tests(names: &[&str]) -> String {
    let count = names.len();
    let list: String = names.iter().map(|name| format!("    {name}\n")).collect();
    format!(
        r#"*'--test program -- '*--exact)
               echo "$*" >>"$JOURNAL"
               case $* in *once*) ;; *) exit 101 ;; esac
               echo 'test result: ok. 1 passed; 0 failed; 0 ignored' ;;
           *'--test program -- '*)
               printf '%s\n' 'running 9 tests' failures: '    the reason' failures: '{list}'
               echo 'test result: FAILED. 5 passed; {count} failed; 0 ignored'
               exit 101 ;;"#
    )
}

#[test]
fn up_to_three_tests_that_fail_once_are_reported_as_flaky_with_their_log() {
    let machine = Machine::complete("flaky");
    machine.suites(&failing_tests(&["a::once", "b::once", "c::once"]));

    let run = machine.without_installing().run(&["test"]);

    assert_eq!(run.code, 0, "{}", run.said);
    assert_eq!(
        run.stdout,
        "tests: 5 passed, 0 failed, 0 skipped, 3 flaky\n"
    );
    assert_eq!(machine.journal().lines().count(), 3);
    let (_, report) = run.said.split_once("FLAKY").unwrap();
    let (_, rest) = report.split_once("  program b::once\n").unwrap();
    let log = rest.lines().next().unwrap().trim();

    machine.suites("");
    assert_eq!(machine.without_installing().run(&["test"]).code, 0);
    let log = fs::read_to_string(machine.root.join("checkout").join(log)).unwrap();
    assert!(log.contains("the reason"), "{log}");
}

#[test]
fn a_test_that_always_fails_runs_twice_and_fails_the_run() {
    let machine = Machine::complete("broken");
    machine.suites(&failing_tests(&["a::always", "b::once"]));

    let run = machine.without_installing().run(&["test"]);

    assert_eq!(run.code, 1, "{}", run.said);
    assert_eq!(
        run.stdout,
        "tests: 5 passed, 1 failed, 0 skipped, 1 flaky\n"
    );
    assert!(run.said.ends_with("FAILED: program\n"), "{}", run.said);
    assert_eq!(
        machine.journal(),
        "test --locked --profile dev --test program -- a::always --exact\n\
         test --locked --profile dev --test program -- b::once --exact\n"
    );
}

#[test]
fn a_second_run_that_finds_no_test_is_no_success() {
    let machine = Machine::complete("no-match");
    let arms = failing_tests(&["a::once"]).replace("ok. 1 passed", "ok. 0 passed");
    machine.suites(&arms);

    assert_eq!(machine.without_installing().run(&["test"]).code, 1);
}

#[test]
fn four_failures_a_crash_and_a_hang_get_no_second_run() {
    let four = failing_tests(&["a::once", "b::once", "c::once", "d::once"]);
    // With several test programs in a suite, one can report its failures and the next one not.
    let one = failing_tests(&["a::once"]);
    let ending =
        |lines: &str| one.replace("\n               exit 101 ;;", &format!("\n{lines} ;;"));
    let crash = ending("echo \"  process didn't exit successfully: (signal: 11)\"; exit 101");
    let hang = ending("echo 'running 2 tests'; exit 124");

    for arms in [four, crash, hang] {
        let machine = Machine::complete("no-second-run");
        machine.suites(&arms);
        let run = machine.without_installing().run(&["test"]);
        assert_eq!(run.code, 1, "{arms}: {}", run.said);
        assert_eq!(machine.journal(), "", "{arms}");
    }
}

#[test]
fn thorough_and_repeated_runs_give_no_test_a_second_run() {
    for arguments in [&["test", "--thorough"][..], &["test", "--repeat", "0s"]] {
        let machine = Machine::complete("strict");
        machine.suites(&failing_tests(&["a::once"]));
        let run = machine.without_installing().run(arguments);
        assert_eq!(run.code, 1, "{arguments:?}: {}", run.said);
        assert_eq!(machine.journal(), "", "{arguments:?}");
    }
}

#[test]
fn a_plain_run_names_each_suite_that_only_a_thorough_run_has() {
    let machine = Machine::complete("left-out");
    machine.suites(r#"*) echo "$*" >>"$JOURNAL" ;;"#);
    let suites_of = |arguments: &[&str]| {
        fs::write(machine.root.join("journal"), "").unwrap();
        let run = machine.without_installing().run(arguments);
        let suites: BTreeSet<String> = machine
            .journal()
            .split("--test ")
            .skip(1)
            .map(|rest| rest.split_whitespace().next().unwrap().to_owned())
            .collect();
        (suites, run.said)
    };

    let (all, said) = suites_of(&["test", "--thorough"]);
    assert!(!said.contains("LEFT OUT"), "{said}");

    let (some, said) = suites_of(&["test"]);
    assert!(some.contains("library") && some.contains("program"));
    assert!(some.len() < all.len(), "{all:?}");
    let (_, left_out) = said.split_once("LEFT OUT").unwrap();
    for suite in all.difference(&some) {
        assert!(left_out.contains(suite), "{suite} is not in {left_out}");
    }
}

#[test]
fn the_logs_of_a_failed_run_outlast_the_next_run() {
    let machine = Machine::complete("kept");
    machine.suites("*'--test program -- '*) echo crashed; exit 101 ;;");
    assert_eq!(machine.run(&["test"]).code, 1);
    machine.suites("");
    assert_eq!(machine.run(&["test"]).code, 0);

    let logs = fs::read_dir(machine.root.join("checkout/target/test-logs")).unwrap();
    let paths = logs.map(|entry| entry.unwrap().path());
    let kept: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert_eq!(kept.len(), 1, "{kept:?}");
    let log = fs::read_to_string(kept[0].join("program.log")).unwrap();
    assert!(log.contains("crashed"), "{log}");
}

#[test]
fn a_repeated_run_counts_the_failures_of_each_test_and_keeps_only_their_logs() {
    let machine = Machine::complete("repeat");
    // Each round takes one second of this clock.
    machine.script("date", "grep -c '' \"$ROOT/rounds\" || true");
    fs::write(machine.root.join("rounds"), "").unwrap();
    machine.suites(
        "*'--test program'*) [ $(date) = 1 ] || { echo 'test lock::flaky ... FAILED'; exit 101; } ;;
         *soak::) [ $(date) != 2 ] || exit 101 ;;
         *'--test simulation') exit 101 ;;
         *'--test chaos') echo >>\"$ROOT/rounds\" ;;",
    );

    let run = machine.run(&["test", "--repeat", "3s"]);
    assert_eq!(run.code, 1, "{}", run.said);
    let logs = "target/test-logs/repeat-0";
    for part in [
        format!(
            "program lock::flaky: failed in 2 of 3 rounds\n    {logs}/round-1/program.log\n    {logs}/round-3/program.log\n"
        ),
        format!("soak: failed in 1 of 3 rounds\n    {logs}/round-3/soak.log\n"),
        "rounds: 3 in 3 s, 3 failures\n".to_owned(),
    ] {
        assert!(run.stdout.contains(&part), "{}", run.stdout);
    }

    let logs = machine.root.join("checkout").join(logs);
    assert!(logs.join("round-1/program.log").exists() && !logs.join("round-2").exists());
}

#[test]
fn a_busy_run_has_a_spinning_process_for_each_cpu_and_ends_them() {
    let machine = Machine::complete("busy");
    machine.script("nproc", "echo 3");
    let sleep = real("sleep");
    machine.script(
        "sh",
        &format!(
            "case $2 in 'while :'*) echo $$ >>\"$ROOT/spinners\"; exec {} 60 ;; esac; exec {} \"$@\"",
            sleep.display(),
            real("sh").display()
        ),
    );
    fs::write(machine.root.join("spinners"), "").unwrap();
    machine.suites(&format!(
        "*'--test chaos') for _ in 1 2 3 4 5 6 7 8 9 10; do [ $(grep -c '' \"$ROOT/spinners\") = 3 ] || {} 1; done ;;",
        sleep.display()
    ));

    let run = machine.run(&["test", "--repeat", "0s", "--busy"]);
    assert_eq!(run.code, 0, "{}", run.said);
    assert!(
        run.stdout.ends_with("on busy CPUs, 0 failures\n"),
        "{}",
        run.stdout
    );

    let spinners = fs::read_to_string(machine.root.join("spinners")).unwrap();
    assert_eq!(spinners.lines().count(), 3);
    for pid in spinners.lines() {
        let probe = Command::new(real("sh"))
            .args(["-c", "kill -0 $0", pid])
            .output();
        assert!(!probe.unwrap().status.success(), "{pid} still runs");
    }
}

#[test]
fn the_compiler_of_tests_optimises_only_libraries_and_calls_the_wrapper_of_the_user() {
    let compile = |package: &str, kind: &str| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(".ci/lib/rustc-for-tests");
        let output = Command::new(script)
            .args(["rustc", kind, "-C", "opt-level=2"])
            .env("CARGO_PKG_NAME", package)
            .env("USERS_RUSTC_WRAPPER", "echo")
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    assert_eq!(
        compile("nodosum", "--test"),
        "rustc --test -C opt-level=2 -C opt-level=0\n"
    );
    assert_eq!(
        compile("nodosum", "lib.rs"),
        "rustc lib.rs -C opt-level=2\n"
    );
    assert_eq!(compile("quiche", "--test"), "rustc --test -C opt-level=2\n");
}

#[test]
fn a_build_that_fails_runs_no_suite() {
    let machine = Machine::complete("no-build");
    machine.suites("test*) exit 101 ;;");
    let run = machine.run(&["test"]);
    assert_eq!(run.code, 1, "{}", run.said);
    assert!(run.said.ends_with("FAILED: build\n"), "{}", run.said);
}

#[test]
fn a_test_without_its_tool_is_skipped_with_a_hint_and_fails_a_thorough_run() {
    let machine = Machine::complete("no-tool");
    for tool in ["chromium", "promtool", "nginx"] {
        machine.suites(&format!(
            r#"*'--test program -- '*) echo 'a::b: {tool} is not installed' >>"$KIT_SKIPS_FILE" ;;"#
        ));
        let run = machine
            .without_installing()
            .with("CI", "true")
            .run(&["test"]);
        assert_eq!(run.code, 0, "{}", run.said);
        assert!(
            run.said.contains(&format!("To get {tool}, ")),
            "{}",
            run.said
        );

        let run = machine.without_installing().run(&["test", "--thorough"]);
        assert_eq!(run.code, 1, "{}", run.said);
        let failure = format!("FAILED: ({tool} is not installed)\n");
        assert!(run.said.ends_with(&failure), "{}", run.said);
    }
    assert_eq!(machine.journal(), "");
}

#[test]
fn the_summary_counts_the_tests_and_has_a_line_for_each_reason_of_a_skip() {
    let machine = Machine::complete("skips");
    machine.suites(
        r#"*'--test program -- '*)
               printf '%s\n' 'netns::heals: needs root' 'a::b: no IPv6' 'a::b: no IPv6' >>"$KIT_SKIPS_FILE"
               echo 'test result: ok. 9 passed; 0 failed; 0 ignored; 0 measured' ;;
           *'--doc'*)
               echo 'chaos::crash: needs root' >>"$KIT_SKIPS_FILE"
               echo 'test result: ok. 0 passed; 0 failed; 1 ignored' ;;"#,
    );

    // The second run must not count the skips of the first.
    for arguments in [&["test"][..], &["test", "--thorough"]] {
        let run = machine.without_installing().run(arguments);
        assert_eq!(run.code, 0, "{}", run.said);
        assert_eq!(run.stdout, "tests: 7 passed, 0 failed, 3 skipped\n");
        let (_, reasons) = run.said.split_once("names the tests):\n").unwrap();
        let reasons: Vec<&str> = reasons.lines().map(str::trim).collect();
        assert_eq!(reasons, ["2 needs root", "1 no IPv6"]);
    }
}

#[test]
fn only_a_thorough_run_installs_large_tools_and_none_touches_a_container_engine() {
    let machine = Machine::complete("judges");
    for tool in ["chromium", "promtool"] {
        machine.remove(tool);
    }
    machine.script("docker", "echo docker >>\"$JOURNAL\"");

    // The package `prometheus` is large, so only the file `promtool` is installed from it.
    machine.script("dpkg-deb", "echo dpkg-deb $1 >>\"$JOURNAL\"");
    machine.script("tar", "echo tar \"$@\" >>\"$JOURNAL\"");
    machine.run(&["test"]);
    let journal = machine.journal();
    assert!(!journal.contains("chromium"), "{journal}");
    // This package is small. It is only unpacked, because installing it would start a server.
    let packages = journal
        .lines()
        .filter(|line| line.contains("download") || line.contains("openssh-server"));
    let mut expected = vec!["apt-get download openssh-server"];
    // The script looks there, whatever the `PATH` is.
    if fs::exists("/usr/sbin/sshd").unwrap() {
        expected.clear();
    }
    assert_eq!(Vec::from_iter(packages), expected);

    machine.run(&["test", "--thorough"]);
    let journal = machine.journal();
    assert!(
        !journal.contains("docker") && !journal.contains("--test containers"),
        "{journal}"
    );
    for line in [
        "apt-get install -y --no-install-recommends chromium\n",
        "apt-get download prometheus\n",
        "dpkg-deb --fsys-tarfile\n",
        "tar -x ./usr/bin/promtool\n",
    ] {
        assert!(journal.contains(line), "{line:?} is not in {journal}");
    }
}

#[test]
fn promtool_comes_from_its_own_package_where_there_is_one() {
    let machine = Machine::complete("debian-13");
    machine.remove("promtool");
    machine.script("dpkg-deb", "exit 0");
    let chmod = real("chmod");
    machine.script(
        "tar",
        &format!("mkdir -p usr/bin; : >$2; {} +x $2", chmod.display()),
    );

    let run = machine.run(&["test", "--thorough"]);
    assert!(run.stdout.ends_with(" 0 skipped\n"), "{}", run.said);
    let journal = machine.journal();
    assert!(journal.contains("apt-get download promtool\n"), "{journal}");
    assert!(!journal.contains("prometheus"), "{journal}");
}

#[test]
fn each_linter_of_scripts_can_fail_the_checks() {
    for linter in ["shellcheck", "ruff", "mypy"] {
        let machine = Machine::complete("linters");
        machine.script("cargo", "case $1 in --version) echo cargo 1.100.1 ;; esac");
        machine.script(linter, "exit 1");
        let run = machine.without_installing().run(&["lint"]);
        assert_eq!(run.code, 1, "{}", run.said);
        assert!(run.said.contains("lints of scripts: FAILED"), "{linter}");

        let run = machine.without_installing().run(&["test"]);
        assert_eq!(run.code, 0, "the tests need no linter: {}", run.said);
    }
}

#[test]
fn a_comment_that_is_too_wide_fails_the_lints() {
    let machine = Machine::complete("comments");
    machine.suites("");
    for code in [0, 1] {
        machine.script("python3", &format!("[ \"$2\" != --check ] || exit {code}"));
        let run = machine.without_installing().run(&["lint"]);
        assert_eq!(run.code, code, "{}", run.said);
    }
}

#[test]
fn kubernetes_uses_the_current_context_only_if_asked_to() {
    let machine = Machine::complete("kubernetes");
    machine.script("kubectl", "echo kubectl >>\"$JOURNAL\"");

    let run = machine.without_installing().run(&["kubernetes"]);
    assert_eq!(run.code, 5, "{}", run.said);
    assert!(
        run.said.contains("not here: kube-apiserver"),
        "{}",
        run.said
    );
    assert_eq!(machine.run(&["kubernetes", "--current"]).code, 2);
    assert_eq!(machine.journal(), "");

    assert_eq!(machine.run(&["kubernetes", "--current-context"]).code, 0);
    assert_eq!(
        machine.journal(),
        "cargo test --quiet --locked --test kubernetes -- --current-context\n"
    );
}

#[test]
fn anything_else_is_a_usage_error() {
    let machine = Machine::complete("usage");
    for arguments in [
        &["nonsense"][..],
        &[],
        &["setup", "extra"],
        &["help", "nonsense"],
        &["nonsense", "--help"],
        &["test", "extra"],
        &["test", "--busy"],
        &["test", "--repeat"],
        &["test", "--repeat", "soon"],
    ] {
        assert_eq!(machine.run(arguments).code, 2, "{arguments:?}");
    }
    let run = machine.run(&["help"]);
    assert_eq!(run.code, 0);
    assert!(
        run.stdout.starts_with("usage: ./run COMMAND"),
        "{}",
        run.stdout
    );
}

#[test]
fn the_help_fits_a_screen_and_each_command_has_its_own() {
    let machine = Machine::complete("help");
    let overview = machine.run(&["help"]).stdout;
    assert!(overview.lines().count() <= 40, "{overview}");
    assert!(overview.lines().all(|line| line.len() <= 80), "{overview}");

    // The script ends with a `case` that has an arm for each command.
    let (_, arms) = include_str!("../../run")
        .rsplit_once("\ncase $command in\n")
        .unwrap();
    let commands: Vec<&str> = arms
        .lines()
        .filter_map(|line| line.strip_prefix("    ")?.strip_suffix(')'))
        .filter(|arm| !arm.contains([' ', '*']))
        .collect();
    assert!(commands.len() > 20, "{commands:?}");

    for command in commands {
        let mut words = overview.split([' ', ',', '\n']);
        assert!(words.any(|word| word == command), "{command}");

        let help = machine.run(&["help", command]).stdout;
        assert!(
            help.starts_with(&format!("usage: ./run {command}")),
            "{command}: {help}"
        );
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        assert_eq!(machine.run(&[command, "--help"]).stdout, help);
    }
    assert_eq!(machine.journal(), "");
}

/// A directory that simulates a machine: `bin` is its PATH, and `home` is its HOME.
struct Machine {
    root: PathBuf,
    /// Makes the tests run one after the other. Otherwise, one test could start a process while
    /// another test writes a script. The new process inherits the open script file for a moment.
    /// The system does not run a script that any process has open for writing.
    _turn: MutexGuard<'static, ()>,
}

static TURN: Mutex<()> = Mutex::new(());

struct Ran {
    code: i32,
    stdout: String,
    said: String,
}

impl Machine {
    /// Creates a machine on which all programs are installed. Most of these programs are scripts
    /// that do nothing or only write their arguments to the file `journal`. The user is root.
    fn complete(name: &str) -> Self {
        // A failed test poisons the lock. This test ignores that, because the lock protects no
        // data.
        let turn = TURN.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let root = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join("run_script")
            .join(name);
        if root.exists() {
            fs::remove_dir_all(&root).unwrap();
        }
        let machine = Self { root, _turn: turn };
        for directory in [
            "bin",
            "home",
            "include",
            "llvm/clang/14/include",
            "checkout/.ci/lib",
        ] {
            fs::create_dir_all(machine.root.join(directory)).unwrap();
        }
        fs::write(machine.root.join("include/stddef.h"), "").unwrap();
        fs::write(machine.root.join("llvm/clang/14/include/stddef.h"), "").unwrap();
        fs::write(machine.root.join("llvm/libclang.so"), "").unwrap();

        let source = Path::new(env!("CARGO_MANIFEST_DIR"));
        for file in [
            "run",
            ".ci/lib/help.sh",
            ".ci/lib/install.sh",
            ".ci/lib/quick.sh",
            ".ci/lib/suites.sh",
            "Cargo.toml",
        ] {
            fs::copy(source.join(file), machine.root.join("checkout").join(file)).unwrap();
        }

        for tool in POSIX_TOOLS {
            symlink(real(tool), machine.root.join("bin").join(tool)).unwrap();
        }
        for tool in ["c++", "make", "git", "chromium", "promtool"] {
            machine.script(tool, "exit 0");
        }
        for linter in ["shellcheck", "ruff", "mypy"] {
            machine.script(linter, "exit 0");
        }
        machine.script("cc", "echo \"$ROOT/${1##*=}\"");
        machine.script("cmake", "echo 'cmake version 3.25.1'");
        machine.script(
            "uname",
            &format!(
                "echo {}",
                if cfg!(target_os = "linux") {
                    "Linux"
                } else {
                    "Other"
                }
            ),
        );
        machine.script("id", "echo 0");
        machine.script("apt-get", "echo apt-get \"$@\" >>\"$JOURNAL\"");
        machine.script(
            "cargo",
            "[ \"$1\" != --version ] || { echo 'cargo 1.100.1'; exit 0; }
             echo cargo \"$@\" >>\"$JOURNAL\"
             [ -z \"${BINDGEN_EXTRA_CLANG_ARGS:-}\" ] ||
                 echo BINDGEN_EXTRA_CLANG_ARGS=$BINDGEN_EXTRA_CLANG_ARGS >>\"$JOURNAL\"
             [ \"$1\" != run ] || { echo the program; exit 7; }",
        );
        machine
    }

    fn script(&self, name: &str, body: &str) {
        let path = self.root.join("bin").join(name);
        // A write must not follow the link to a real program.
        if path.is_symlink() {
            self.remove(name);
        }
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Lets cargo succeed silently, except for these arms of a `case` over its arguments.
    fn suites(&self, arms: &str) {
        let body = format!("cd /; case $* in --version) echo cargo 1.100.1 ;; {arms} esac");
        self.script("cargo", &body);
    }

    fn remove(&self, tool: &str) {
        fs::remove_file(self.root.join("bin").join(tool)).unwrap();
    }

    fn libclang(&self) -> PathBuf {
        self.root.join("llvm")
    }

    /// Returns the commands that `./run` gave to cargo and apt-get.
    fn journal(&self) -> String {
        fs::read_to_string(self.root.join("journal")).unwrap_or_default()
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        self.with("UNUSED", "").run(arguments)
    }

    fn without_installing(&self) -> Prepared {
        self.with("NODOSUM_NO_INSTALL", "1")
    }

    fn with(&self, name: &str, value: &str) -> Prepared {
        let mut command = Command::new(real("sh"));
        command
            .arg(self.root.join("checkout/run"))
            .stdin(Stdio::null())
            .env_clear()
            .env("PATH", self.root.join("bin"))
            .env("HOME", self.root.join("home"))
            .env("ROOT", &self.root)
            .env("JOURNAL", self.root.join("journal"))
            .env("LIBCLANG_PATH", self.libclang())
            .env(name, value);
        Prepared { command }
    }
}

struct Prepared {
    command: Command,
}

impl Prepared {
    fn with(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self
    }

    fn run(mut self, arguments: &[&str]) -> Ran {
        let output = self.command.args(arguments).output().unwrap();
        Ran {
            code: output.status.code().unwrap(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            said: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// Returns the path of a program that every POSIX system has.
fn real(tool: &str) -> PathBuf {
    ["/bin", "/usr/bin"]
        .iter()
        .map(|directory| Path::new(directory).join(tool))
        .find(|path| path.exists())
        .unwrap()
}
