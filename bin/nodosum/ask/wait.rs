//! `nodosum wait` sends its conditions to the node, which answers as soon as they hold.

use std::{thread, time::Duration};

use super::lock::lineage;
use crate::{
    admin::{Client, Command, Reply, client, unexpected},
    args::{Admin, Conditions, Wait},
    print::{Deadline, Exit, Failure, clean},
};

/// The pause between two attempts, for example while no node is running yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn run(args: &Wait) -> Result<Exit, Failure> {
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
    let Reply::Done {
        voting: has_checked,
        in_contact: has_checked_contact,
        joined: has_checked_join,
    } = client.reply()?
    else {
        return Err(unexpected());
    };

    if conditions.in_contact && !has_checked_contact {
        let failure = Failure::usage("the node is too old to know --in-contact");
        return Err(failure.hint("restart it to run the installed version, or wait for --members"));
    }

    if (conditions.joined || conditions.quorum) && !has_checked_join {
        let failure = Failure::usage("the node is too old to know --joined and --quorum");
        return Err(
            failure.hint("restart it to run the installed version, or wait for --in-contact")
        );
    }

    // A node of an earlier version ignores this condition. But it lists the voters with their
    // problems.
    if conditions.voting
        && !has_checked
        && let Some(leases) = client::leases_if_configured(admin)?
        && let Some(own) = leases.voters.iter().find(|voter| voter.node == leases.node)
        && let Some(problem) = &own.problem
    {
        let message = format!("timed out: not voting: {}", clean(problem));
        return Err(Failure::new(Exit::Unmet, message));
    }
    Ok(())
}
