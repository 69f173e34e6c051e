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

    pub(crate) use crate::sys::lock::{Condvar, Mutex};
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
    mod reserve {
        include!(concat!(env!("OUT_DIR"), "/real/reserve.rs"));
    }
    mod wait_list {
        include!(concat!(env!("OUT_DIR"), "/real/wait_list.rs"));
    }
    mod slot {
        include!(concat!(env!("OUT_DIR"), "/real/slot.rs"));
    }
    include!("../models.rs");
}

const TIMES: usize = 2_000;

fn main() {
    let models: [(&str, fn()); 8] = [
        (
            "all who wait for one slot are woken",
            real::all_who_wait_for_one_slot_are_woken,
        ),
        (
            "each call in a line gets its room",
            real::each_call_in_a_line_gets_its_room,
        ),
        (
            "no item waits while a thread is in reserve",
            real::no_item_waits_while_a_thread_is_in_reserve,
        ),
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
