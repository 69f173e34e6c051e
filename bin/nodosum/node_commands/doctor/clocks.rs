//! Compares the clocks of the nodes.

use std::time::Duration;

use jiff::Timestamp;
use nodosum::NodeId;

use super::finding::{Finding, Level, finding, warn};
use crate::{
    admin::{Client, Command, Reply, protocol::Query},
    args::Admin,
    print::{Failure, duration, plural},
    serve::run::CLOCK,
};

/// The doctor asks the other nodes for their current time, and waits at most this long for the
/// answers. The limit is necessary, because a node that has just crashed never answers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The doctor warns if two clocks differ by more than this time. With such a difference, people
/// cannot easily compare the logs of several nodes.
const CLOCK_WARNING: Duration = Duration::from_secs(1);

/// The doctor reports a failure if two clocks differ by more than this time. With such a
/// difference, a node can consider a valid certificate expired or not yet valid.
const CLOCK_FAILURE: Duration = Duration::from_secs(60);

/// Compares the clock of this machine with the clocks of the other nodes, and reports the largest
/// difference.
pub(super) fn check(admin: &Admin, this_node: &NodeId) -> Result<Finding, Failure> {
    let query = Command::Query(Query {
        name: CLOCK.to_owned(),
        ..Query::default()
    });
    let sent_at = Timestamp::now().as_nanosecond();
    let mut client = Client::ask(admin, query, &[], Some(QUERY_TIMEOUT))?;

    let mut offsets = Vec::new();
    while let Reply::Answer(answer) = client.reply()? {
        let received_at = Timestamp::now().as_nanosecond();
        if answer.node != *this_node
            && let Some(Ok(remote)) = answer.payload.text.map(|text| text.parse())
        {
            offsets.push((answer.node, Offset::estimate(sent_at, received_at, remote)));
        }
    }

    let worst = offsets
        .iter()
        .max_by_key(|(_, offset)| (offset.at_least(), offset.estimate));
    let Some((name, offset)) = worst else {
        let hint = "only nodes of 'nodosum run' answer";
        return Ok(warn("clocks", "no other node reports its time", hint));
    };

    let level = if offset.at_least() > CLOCK_FAILURE {
        Level::Fail
    } else if offset.at_least() > CLOCK_WARNING {
        Level::Warn
    } else {
        Level::Ok
    };
    let message = format!(
        "of {}, {name} has the largest offset: {} (± {})",
        plural(offsets.len(), "other node"),
        duration(offset.estimate),
        duration(offset.error),
    );
    Ok(finding(
        level,
        "clocks",
        message,
        "run chrony or systemd-timesyncd on every host",
    ))
}

/// The absolute difference between the clock of another node and the clock of this machine.
struct Offset {
    estimate: Duration,
    /// The largest possible error of the estimate, which is half the round trip.
    error: Duration,
}

impl Offset {
    /// The other node read `remote` at an unknown moment between `sent_at` and `received_at`. Like
    /// NTP, this function assumes the midpoint. All three are nanoseconds since 1970.
    fn estimate(sent_at: i128, received_at: i128, remote: i128) -> Self {
        let half = (received_at - sent_at).max(0) / 2;
        Self {
            estimate: from_nanos(remote.abs_diff(sent_at + half)),
            error: from_nanos(half.unsigned_abs()),
        }
    }

    fn at_least(&self) -> Duration {
        self.estimate.saturating_sub(self.error)
    }
}

fn from_nanos(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_with_the_middle_of_the_wait() {
        let off = |told| Offset::estimate(100, 200, told).estimate.as_nanos();
        assert_eq!([off(90), off(150), off(230)], [60, 0, 80]);
        assert_eq!(Offset::estimate(100, 200, 150).error.as_nanos(), 50);
    }
}
