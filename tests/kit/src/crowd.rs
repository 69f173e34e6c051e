//! Keeps the tests whose subject is real time away from a crowd of other tests.
//!
//! With many more test threads than CPUs, a new process may wait seconds for its first turn. Most tests must cope with
//! that. But nobody can then tell whether a cluster forms within 5 s, or whether an acknowledgement waits for 8 ms. Such a
//! test calls [`avoid`], and keeps its limits. With the usual number of test threads, nothing waits here.

use std::{cell::OnceCell, thread};

use parking_lot::{Condvar, Mutex};

/// How many tests with real nodes may run while one of them avoids the crowd. `.cargo/config.toml` has the same number.
const FEW: usize = 6;

static TESTS: Mutex<Tests> = Mutex::new(Tests {
    running: 0,
    avoiding: 0,
});
static TEST_ENDED: Condvar = Condvar::new();

thread_local! {
    /// The harness gives each test a thread, so the place is free again when the test ends.
    static PLACE: OnceCell<Place> = const { OnceCell::new() };
}

/// Waits until few other tests of this process run, and keeps it so until the calling test ends. Call it first in a test.
pub fn avoid() {
    PLACE.with(|place| {
        place.get_or_init(|| Place::take(Kind::Avoiding));
    });
}

/// Counts the calling test as running. Other threads never wait here, because their test would wait for them.
pub(crate) fn join() {
    if thread::current()
        .name()
        .is_some_and(|name| name.contains("::"))
    {
        PLACE.with(|place| {
            place.get_or_init(|| Place::take(Kind::Ordinary));
        });
    }
}

struct Tests {
    running: usize,
    /// Those of the running tests that avoid the crowd.
    avoiding: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ordinary,
    Avoiding,
}

struct Place(Kind);

impl Place {
    fn take(kind: Kind) -> Self {
        let mut tests = TESTS.lock();
        while tests.running >= FEW && (kind == Kind::Avoiding || tests.avoiding > 0) {
            TEST_ENDED.wait(&mut tests);
        }

        tests.running += 1;
        if kind == Kind::Avoiding {
            tests.avoiding += 1;
        }
        Self(kind)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut tests = TESTS.lock();
        tests.running -= 1;
        if self.0 == Kind::Avoiding {
            tests.avoiding -= 1;
        }
        TEST_ENDED.notify_all();
    }
}
