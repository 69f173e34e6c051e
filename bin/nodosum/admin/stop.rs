//! What SIGTERM and `nodosum leave` both do with the node's clients.

use std::time::Duration;

use nodosum::Node;

use super::{jobs::Jobs, state::HeldKeys};

/// Withdraws the held keys and ends the jobs, while `stop` makes the node leave or shut down.
pub(super) fn with_clients<T>(
    node: &Node,
    held: &HeldKeys,
    jobs: &Jobs,
    timeout: Duration,
    stop: impl FnOnce(Duration, &dyn Fn(bool) -> bool) -> T,
) -> T {
    // Otherwise, the keys go with the node, and a watch with a grace period keeps them for its
    // restart. A job of `lock` is no reason, because it may always run, and has nothing to do with
    // them.
    if node.has_work() {
        held.withdraw(node);
    }
    jobs.end_during(timeout, stop)
}
