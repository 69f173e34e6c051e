//! Runs the models of `nodosum-model` many times with real threads and locks. The system chooses
//! the order in which the threads run. `./run tsan` runs this program with ThreadSanitizer, which
//! finds data races. The model checker cannot find data races.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "threads of the system, as they come; the models use a part of the code"
)]

use std::{sync::mpsc, thread};

#[path = "../../../../src/sys"]
mod sys {
    pub(crate) mod lock;

    /// Threads never yield here, so that they reach the code that sleeps more often.
    mod yielding {
        pub(crate) fn try_yield_for_lock() -> bool {
            false
        }
    }
}

mod sync {
    pub(crate) use std::sync::atomic::AtomicU32;
    include!(concat!(env!("OUT_DIR"), "/real/sync.rs"));
}

mod real {
    use crate::sync;
    mod due {
        include!(concat!(env!("OUT_DIR"), "/real/due.rs"));
    }
    mod futex {
        include!(concat!(env!("OUT_DIR"), "/real/futex.rs"));
    }
    mod reader {
        include!(concat!(env!("OUT_DIR"), "/real/reader.rs"));
    }
    mod slot {
        include!(concat!(env!("OUT_DIR"), "/real/slot.rs"));
    }
    include!("../models.rs");
}

const TIMES: usize = 2_000;

fn main() {
    let models: [(&str, fn()); 5] = [
        (
            "each thread gets the lock alone",
            real::each_thread_gets_the_lock_alone,
        ),
        (
            "whoever waits for a slot is woken",
            real::whoever_waits_for_a_slot_is_woken,
        ),
        (
            "all callers get their replies",
            real::all_callers_get_their_replies,
        ),
        (
            "a vacant socket is read again",
            real::a_vacant_socket_is_read_again,
        ),
        ("no time is missed", real::no_time_is_missed),
    ];
    for (name, model) in models {
        for _ in 0..TIMES {
            model();
        }
        println!("ok   {name}: {TIMES} times");
    }
}
