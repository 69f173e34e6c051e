//! Waits until the node has the lease for this process.

use std::{
    io::{self, IsTerminal as _},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use super::children::lineage;
use crate::{
    admin::{
        Client, Command, client,
        protocol::{LockReply, LockRequest},
        unexpected,
    },
    args::{Admin, Lock},
    print::{Deadline, Exit, Failure, clean, note},
    values::MAX_TIMEOUT,
};

/// How long `--skip-if-held` waits for voters that are starting. Hosts that lose power together
/// boot within this time.
const BOOT_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The time from meeting a voter to its first answer, which needs a handshake.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) enum Outcome {
    Granted(Grant),
    /// Another node holds the lease, and the user has asked for `--skip-if-held`.
    Skipped,
}

/// A lease that the node holds for this process.
pub(super) struct Grant {
    pub(super) fence: u64,
    /// The node releases the lease when this connection closes.
    pub(super) connection: UnixStream,
}

pub(super) fn acquire(args: &Lock) -> Result<Outcome, Failure> {
    // A scheduled job gets no second chance, and a timer catches up just when all hosts boot.
    let is_scheduled = args.skip_if_held && args.timeout.is_none() && !args.no_wait;
    let granted = if is_scheduled {
        try_when_voters_are_up(args)
    } else {
        wait_for_grant(args)
    };

    match granted {
        Ok(grant) => Ok(Outcome::Granted(grant)),
        Err(failure) if args.skip_if_held && failure.exit == Exit::LEASE_HELD => {
            Ok(Outcome::Skipped)
        }
        Err(failure) => Err(failure),
    }
}

fn try_when_voters_are_up(args: &Lock) -> Result<Grant, Failure> {
    let deadline = Deadline::after(BOOT_TIMEOUT);
    let mut settled_at = None;
    loop {
        let failure = match wait_for_grant(args) {
            Err(failure) if failure.exit == Exit::LEASE_UNAVAILABLE => failure,
            outcome => return outcome,
        };

        // A voter may have become ready since the attempt, so there is always another one.
        if settled_at.is_none() || are_voters_starting(&args.admin)? {
            settled_at = Some(Deadline::after(SETTLE_TIMEOUT));
        }
        if deadline.is_over() || settled_at.is_some_and(Deadline::is_over) {
            return Err(failure);
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Returns whether a voter has just started, or the node itself has and is yet to meet one.
fn are_voters_starting(admin: &Admin) -> Result<bool, Failure> {
    let voters = client::leases(admin)?.voters;
    if voters.iter().any(|voter| voter.starting) {
        return Ok(true);
    }

    let members = client::members(admin)?.members;
    let has_met_all = voters
        .iter()
        .all(|voter| members.iter().any(|member| member.node == voter.node));
    Ok(!has_met_all && client::status(admin)?.uptime_seconds.0 < BOOT_TIMEOUT)
}

fn wait_for_grant(args: &Lock) -> Result<Grant, Failure> {
    let command = Command::Lock {
        name: args.name.clone(),
        lineage: lineage().ids,
    };
    let mut client = Client::ask(&args.admin, command, &[], Some(timeout(args)))?;

    let fence = loop {
        match client.reply_as()? {
            LockReply::Waiting { reason } => {
                // Scripts and cron jobs would take the note for an error.
                if io::stderr().is_terminal() {
                    note(&clean(&format!("waiting for {}: {reason}", args.name)));
                }
            }
            LockReply::Offer => client.send(&LockRequest::Accept)?,
            LockReply::Granted { fence } => break fence,
            LockReply::Remaining { .. } | LockReply::Stopping | LockReply::Lost { .. } => {
                return Err(unexpected());
            }
        }
    };

    Ok(Grant {
        fence,
        connection: client.into_stream(),
    })
}

fn timeout(args: &Lock) -> Duration {
    if args.no_wait {
        return Duration::ZERO;
    }
    match args.timeout {
        Some(timeout) => timeout,
        None if args.skip_if_held => Duration::ZERO,
        None => MAX_TIMEOUT,
    }
}
