//! What version 0.1.7 has added: one call.

use crate::*;

fn wait_for_members(this: &App, count: usize, timeout: Duration) -> Result<Vec<NodeId>, NotReady> {
    App::wait_for_members(this, count, timeout)
}
