//! Runs the real program in separate processes. `nodosum run` starts nodes, and tests control them
//! with the command line. Certificates come from the library, and polls use the admin socket,
//! because a process for each would take much of the suite's CPU time.
//!
//! Systems limit the length of a socket's path. So all processes run in the test's directory and
//! use relative paths.

mod checks;
mod client;
mod node;
mod process;
mod running;
mod signals;
mod site;
mod socket;
#[cfg(target_os = "linux")]
mod sshd;

use std::{
    io::{BufRead as _, BufReader},
    process::Child,
    time::{Duration, SystemTime},
};

use serde_json::Value;

#[cfg(target_os = "linux")]
pub use self::sshd::Sshd;
pub use self::{
    checks::{meshed, nothing_alarming, one_connection_per_pair},
    node::Node,
    process::Process,
    running::{Running, lines_of},
    signals::send_signal,
    site::{Program, Site},
    socket::Socket,
};

/// Waits for the first line that `child` prints. Lines that arrive with it are lost.
pub fn first_line(child: &mut Child) -> String {
    let mut line = String::new();
    let output = child.stdout.as_mut().unwrap();
    BufReader::new(output).read_line(&mut line).unwrap();
    line
}

/// Reads the time in a line of the log or in an event.
pub fn time(field: &Value) -> SystemTime {
    let stamp: jiff::Timestamp = field.as_str().unwrap().parse().unwrap();
    stamp.try_into().unwrap()
}

/// Returns the time from `start` to the time in `field`.
pub fn since(start: SystemTime, field: &Value) -> Duration {
    time(field).duration_since(start).unwrap_or_default()
}
