//! `nodosum wait` sends its conditions to the node, which answers as soon as they hold.

use std::{thread, time::Duration};

use super::{lock::lineage, wanted_tags};
use crate::{
    admin::{Client, Command, Reply, unexpected},
    args::{Admin, Conditions, Wait},
    print::{Deadline, Exit, Failure},
};

/// The pause between two attempts, for example while no node is running yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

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
                thread::sleep(RETRY_INTERVAL.min(deadline.remaining()));
            }
            Err(failure) => return Err(failure),
        }
    }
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
