//! Shows that `kit::alone` can fail. Otherwise, the other tests here would prove nothing.

use std::{process, time::Duration};

use kit::wait::{TIMEOUT, for_a_while};

#[test]
#[should_panic(expected = "failed in its process")]
fn a_failure_in_the_child_fails_the_test() {
    // A panic would not do: the child expects one too.
    kit::alone(|| process::exit(101));
}

#[test]
#[should_panic(expected = "ran no test")]
fn a_child_that_finds_no_test_fails_the_test() {
    fn not_a_test() {
        kit::alone(|| {});
    }
    not_a_test();
}

#[test]
#[should_panic(expected = "did not finish")]
fn a_child_that_hangs_fails_the_test() {
    kit::alone_within(Duration::from_millis(200), || for_a_while(TIMEOUT));
}
