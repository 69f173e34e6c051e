//! Checks how the threads of a connection hand work to each other. No thread may miss a wake-up or
//! wait for ever, whatever the order of their steps.
//!
//! The code is the library's own, from the files that `build.rs` lists. The module `sync` replaces
//! its locks and atomics, so that this program decides which thread runs next.
//!
//! A model is a small program with a few threads that use this code (`models.rs`). If a model has
//! few steps, it runs in every possible order of its steps. Larger models have too many orders, so
//! they run in many random orders. Random orders miss some bugs. So the larger models also run in
//! many orders with few switches between threads.
//!
//! Then the program puts known bugs into the code (`build.rs`) and checks that it finds each of
//! them.
//!
//! All threads see memory accesses in the same order here. This is right for the code, because all
//! its atomics are sequentially consistent.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "every variant of the code takes all models and runs some"
)]

use std::panic::{AssertUnwindSafe, catch_unwind};

use shuttle::{
    Config, FailurePersistence, Runner,
    scheduler::{DfsScheduler, PctScheduler, RandomScheduler},
    sync::mpsc,
    thread,
};

mod sync;

macro_rules! code {
    ($($name:ident),*) => { $(
        mod $name {
            use crate::sync;
            mod due { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/due.rs")); }
            mod futex { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/futex.rs")); }
            mod reader { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/reader.rs")); }
            mod slot { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/slot.rs")); }
            mod reserve { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/reserve.rs")); }
            mod wait_list { include!(concat!(env!("OUT_DIR"), "/", stringify!($name), "/wait_list.rs")); }
            include!("models.rs");
        }
    )* };
}

code!(
    real,
    leaves_without_a_word,
    keeps_its_old_slot,
    calls_nobody,
    forgets_the_reserve,
    wakes_before_the_sleep,
    sleeps_although_filled,
    reads_before_it_sets,
    plans_without_a_second_read,
    vacant_for_ever,
    keeps_the_socket
);

/// The number of random orders in which a large model runs. The model also runs in the same number
/// of orders with few switches between threads.
const ORDERS: usize = 30_000;

/// The program fails if a small model has at least this many orders. The small models have far
/// fewer.
const ALL: usize = 2_000_000;

/// In an order with few switches, the scheduler interrupts threads at `SWITCHES - 1` random steps.
/// Only few bugs need more interruptions.
const SWITCHES: usize = 4;

fn in_all_orders(name: &str, model: fn()) {
    let scheduler = DfsScheduler::new(Some(ALL), false);
    let tried = Runner::new(scheduler, Config::new()).run(model);
    assert!(tried < ALL, "{name}: more than {ALL} orders");
    println!("ok   {name}: in all {tried} orders");
}

fn in_many_orders(name: &str, model: fn()) {
    shuttle::check_random(model, ORDERS);
    shuttle::check_pct(model, ORDERS, SWITCHES);
    println!("ok   {name}: in {} orders", 2 * ORDERS);
}

/// Returns whether the model finds the bug.
fn notices(bug: &str, model: fn()) -> bool {
    let check = || {
        let mut config = Config::new();
        config.failure_persistence = FailurePersistence::None;
        let random = RandomScheduler::new(ORDERS);
        Runner::new(random, config.clone()).run(model);
        Runner::new(PctScheduler::new(SWITCHES, ORDERS), config).run(model);
    };
    let is_noticed = catch_unwind(AssertUnwindSafe(check)).is_err();
    let word = if is_noticed { "ok  " } else { "FAIL" };
    println!("{word} planted: {bug}");
    is_noticed
}

fn main() {
    let small: [(&str, fn()); 2] = [
        (
            "whoever waits for a slot is woken",
            real::whoever_waits_for_a_slot_is_woken,
        ),
        ("no time is missed", real::no_time_is_missed),
    ];
    for (name, model) in small {
        in_all_orders(name, model);
    }

    let large: [(&str, fn()); 6] = [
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
            "all callers get their replies",
            real::all_callers_get_their_replies,
        ),
        (
            "a vacant socket is read again",
            real::a_vacant_socket_is_read_again,
        ),
    ];
    for (name, model) in large {
        in_many_orders(name, model);
    }

    println!("what the scheduler reports from here on are bugs that were planted");
    std::panic::set_hook(Box::new(|_| {}));
    let planted: [(&str, fn()); 10] = [
        (
            "leaves_without_a_word",
            leaves_without_a_word::each_call_in_a_line_gets_its_room,
        ),
        (
            "keeps_its_old_slot",
            keeps_its_old_slot::each_call_in_a_line_gets_its_room,
        ),
        (
            "calls_nobody",
            calls_nobody::no_item_waits_while_a_thread_is_in_reserve,
        ),
        (
            "forgets_the_reserve",
            forgets_the_reserve::no_item_waits_while_a_thread_is_in_reserve,
        ),
        (
            "wakes_before_the_sleep",
            wakes_before_the_sleep::each_thread_gets_the_lock_alone,
        ),
        (
            "sleeps_although_filled",
            sleeps_although_filled::whoever_waits_for_a_slot_is_woken,
        ),
        (
            "reads_before_it_sets",
            reads_before_it_sets::no_time_is_missed,
        ),
        (
            "plans_without_a_second_read",
            plans_without_a_second_read::no_time_is_missed,
        ),
        (
            "vacant_for_ever",
            vacant_for_ever::a_vacant_socket_is_read_again,
        ),
        (
            "keeps_the_socket",
            keeps_the_socket::a_vacant_socket_is_read_again,
        ),
    ];
    let missed = planted.iter().filter(|(bug, model)| !notices(bug, *model));
    let missed = missed.count();

    // `./run test` adds this up with the same line of Rust's test harness.
    let passed = small.len() + large.len() + planted.len() - missed;
    let result = if missed == 0 { "ok" } else { "FAILED" };
    println!("test result: {result}. {passed} passed; {missed} failed");
    if missed > 0 {
        std::process::exit(1);
    }
}
