//! Competes with the other members for some leases, and prints when this process held them.

use std::{process, thread, time::Duration};

use nodosum::{LeaseError, Node, unversioned::Rng};
use rustix::time::{ClockId, clock_gettime};

use super::{TIMEOUT, print_line};

const LEASES: [&str; 3] = ["report", "backup", "cleanup"];

/// The pause before each check of a lease grows from nothing to this.
const MAX_PAUSE: Duration = Duration::from_millis(10);

pub(super) fn compete(node: &Node) {
    for name in LEASES {
        let node = node.clone();
        thread::spawn(move || take_turns(&node, name));
    }
}

fn take_turns(node: &Node, name: &str) {
    let mut rng = Rng::new(u64::from(process::id()));
    loop {
        let lease = match node.lease(name, TIMEOUT) {
            Ok(lease) => lease,
            Err(LeaseError::Stopped) => return,
            Err(_) => continue,
        };

        // Most turns are short. A few are so long that a fault can come in the middle.
        let last_check = if rng.below(30) == 0 {
            300
        } else {
            rng.below(3)
        };
        for check in 0..=last_check {
            thread::sleep(Duration::from_millis(check).min(MAX_PAUSE));

            // The clock is read first. If the lease is held afterwards, it was also held at that
            // time.
            let now = time_since_boot().as_micros();
            if !lease.is_held() {
                break;
            }
            print_line(format_args!("held {name} {} {now}", lease.fencing_token()));
        }
    }
}

fn time_since_boot() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).expect("the boot is in the past")
}
