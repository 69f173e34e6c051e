//! `nodosum wait` sends its conditions to the node, which answers as soon as they hold.

use std::{thread, time::Duration};

use super::{lock::lineage, wanted_tags};
use crate::{
    admin::{Client, Command, Reply, unexpected},
    args::{Admin, Conditions, Wait},
    print::{Deadline, Exit, Failure},
};

/// The pause between two attempts, for example while no node is running yet, is a tenth of the time
/// waited, within these limits. A node that was started just before opens its socket within
/// milliseconds.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(50);

pub(crate) fn run(args: &Wait) -> Result<Exit, Failure> {
    wanted_tags(&args.conditions.tags)?;
    let deadline = Deadline::after(args.timeout);
    let mut conditions = args.conditions.clone();
    if conditions == Conditions::default() {
        conditions.ready = true;
    }

    loop {
        match attempt(&args.admin, &conditions, deadline) {
            Ok(()) => return Ok(Exit::Done),
            Err(failure) if is_temporary(&failure) && !deadline.is_over() => {
                let remaining = deadline.remaining();
                thread::sleep(pause_after(args.timeout - remaining).min(remaining));
            }
            Err(failure) => return Err(failure),
        }
    }
}

fn pause_after(waited: Duration) -> Duration {
    (waited / 10).clamp(MIN_PAUSE, MAX_PAUSE)
}

fn is_temporary(failure: &Failure) -> bool {
    matches!(failure.exit, Exit::Unreachable | Exit::Unmet)
}

fn attempt(admin: &Admin, conditions: &Conditions, deadline: Deadline) -> Result<(), Failure> {
    let command = Command::Wait {
        conditions: conditions.clone(),
        lineage: lineage().ids,
    };
    let mut client = Client::ask(admin, command, &[], Some(deadline.remaining()))?;
    match client.reply()? {
        Reply::Done => Ok(()),
        _ => Err(unexpected()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_just_started_is_asked_soon_and_a_missing_one_rarely() {
        let pauses = [0, 100, 60_000].map(|waited| pause_after(Duration::from_millis(waited)));
        assert_eq!(pauses.map(|pause| pause.as_millis()), [1, 10, 50]);
    }
}
