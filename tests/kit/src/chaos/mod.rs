//! Runs clusters of real processes in separate network namespaces, causes faults, and checks from
//! outside that all is well.
//!
//! - `network` creates the simulated hosts, and `switch` carries and disturbs their datagrams.
//! - `member` is the application on the hosts, and `cluster` starts, stops and watches the
//!   processes.
//! - `books` and `tenures` record what the members report about their traffic and their leases.
//! - `limits` takes resources away from processes, and `strangers` floods them.
//! - `matrix` has a row for each kind of fault, and `nemesis` causes random faults for as long as
//!   the user wants.
//! - `trial` plays a row, `checks` has what several rows require, and `report` prints the results.
//!
//! `./run bench chaos` causes random faults, and `./run bench chaos --matrix` plays each row. A few
//! rows also run in a shorter version with `cargo test --test chaos`.

mod books;
mod checks;
mod cluster;
mod limits;
mod matrix;
pub mod member;
pub mod nemesis;
mod network;
mod packet;
mod report;
mod strangers;
mod switch;
mod tenures;
mod time;
mod trial;

pub use self::{
    cluster::Plan,
    matrix::ROWS,
    network::check_namespaces,
    report::{Entry, Report},
    switch::check_priority,
    time::{INTERRUPTED, time_of_day},
    trial::{Row, Settings, Trial},
};

/// An error says which requirement was not met. The text of a success says what was seen.
pub type Outcome<T = String> = Result<T, String>;
