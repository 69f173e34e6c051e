//! The line that a node logs when a signal asks for its status.

use nodosum::unversioned::json::Status;

use crate::print::counters::counts;

pub(super) fn log(status: &Status) {
    log::info!(
        target: "node",
        node = status.node.as_str(),
        cluster = status.cluster.as_str(),
        uptime:% = status.uptime_seconds,
        ready = status.ready,
        alive = status.members.alive,
        suspect = status.members.suspect,
        dead = status.members.dead,
        left = status.members.left,
        established = status.connections.established,
        handshaking = status.connections.handshaking,
        draining = status.connections.draining,
        down = status.connections.down,
        health_score = status.health_score,
        threads = status.threads,
        open_fds = status.open_fds,
        rss_bytes = status.rss_bytes,
        roster_saves = status.roster_saves,
        roster_failures = status.roster_failures,
        refused = counts(&status.refused).as_str(),
        lost = counts(&status.dropped).as_str(),
        events = counts(&status.events).as_str();
        "status"
    );
}
