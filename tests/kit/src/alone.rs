//! Gives a test a process of its own.
//!
//! The tests of one binary share their threads, file descriptors, heap, CPU time and logger. A test
//! that measures or replaces one of these starts the binary again, and runs there as the only test.

use std::{
    any::type_name_of_val,
    env,
    io::{self, BufRead as _, BufReader, PipeReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

/// Tells the child process which test it was started for.
const TEST_VARIABLE: &str = "NODOSUM_TEST_ALONE";

/// The beginning of libtest's summary. The exit code is not enough: it is also 0 if no test has the
/// given name.
const ONE_PASSED: &str = "test result: ok. 1 passed;";

/// Longer than the timeouts within a test, whose messages say more.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `test` in a child process, with the environment of this one. Panics unless it passes there.
///
/// `test` must be a closure that is written in the `#[test]` function itself. The rest of that
/// function runs in both processes.
#[track_caller]
pub fn alone(test: impl FnOnce()) {
    alone_within(TIMEOUT, test);
}

/// Like [`alone`], for a test that may need more than ten minutes.
#[track_caller]
pub fn alone_within(timeout: Duration, test: impl FnOnce()) {
    let name = test_name(type_name_of_val(&test));
    if env::var(TEST_VARIABLE).as_deref() == Ok(name) {
        test();
        return;
    }

    let deadline = Instant::now() + timeout;
    let (mut child, output) = spawn(name);
    let lines = read_lines(output);
    let mut has_passed = false;
    loop {
        match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) if line.starts_with(ONE_PASSED) => has_passed = true,
            // `./run test` would take these for the beginning and the result of another suite.
            Ok(line) if line == "running 1 test" || line.starts_with("test result: ") => {}
            Ok(line) => println!("{line}"),
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                child.kill().unwrap();
                child.wait().unwrap();
                panic!("{name} did not finish within {timeout:?}");
            }
        }
    }

    let status = child.wait().unwrap();
    assert!(status.success(), "{name} failed in its process: {status}");
    assert!(has_passed, "the process for {name} ran no test");
}

/// Turns the type of a closure, `binary::module::function::{{closure}}`, into libtest's
/// `module::function`.
///
/// The name of the current thread would not always do, because libtest may run a test on the main
/// thread.
fn test_name(closure: &str) -> &str {
    let (_binary, path) = closure.split_once("::").unwrap();
    path.trim_end_matches("::{{closure}}")
}

/// Starts this binary for one test. Its stdout and stderr share a pipe, so that their lines stay in
/// order.
fn spawn(name: &str) -> (Child, PipeReader) {
    let (reader, writer) = io::pipe().unwrap();
    let child = Command::new(env::current_exe().unwrap())
        .args(["--exact", name, "--include-ignored"])
        .args(["--nocapture", "--quiet", "--color=never"])
        .env(TEST_VARIABLE, name)
        .stdin(Stdio::null())
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    (child, reader)
}

/// Reads on another thread, because reading from a pipe has no timeout.
fn read_lines(output: PipeReader) -> Receiver<String> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let _ = sender.send(String::from_utf8_lossy(&line).into_owned());
        }
    });
    lines
}
