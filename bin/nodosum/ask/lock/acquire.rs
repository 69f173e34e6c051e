//! Waits until the node has the lease for this process.

use std::{
    io::{self, IsTerminal as _},
    os::unix::net::UnixStream,
    time::Duration,
};

use super::renewals::Reporting;
use crate::{
    admin::{
        Client, Command,
        protocol::{LockReply, LockRequest},
        unexpected,
    },
    args::Lock,
    print::{Exit, Failure, clean, note},
    values::MAX_TIMEOUT,
};

pub(super) enum Outcome {
    Granted(Grant),
    /// Another node holds the lease, and the user has asked for `--skip-if-held`.
    Skipped,
}

/// A lease that the node holds for this process.
pub(super) struct Grant {
    pub(super) fence: u64,
    pub(super) reporting: Reporting,
    /// The node releases the lease when this connection closes.
    pub(super) connection: UnixStream,
}

pub(super) fn acquire(args: &Lock) -> Result<Outcome, Failure> {
    match wait_for_grant(args) {
        Ok(grant) => Ok(Outcome::Granted(grant)),
        Err(failure) if args.skip_if_held && failure.exit == Exit::LEASE_HELD => {
            Ok(Outcome::Skipped)
        }
        Err(failure) => Err(failure),
    }
}

fn wait_for_grant(args: &Lock) -> Result<Grant, Failure> {
    let command = Command::Lock {
        name: args.name.clone(),
        dialogue: true,
    };
    let mut client = Client::ask(&args.admin, command, &[], Some(timeout(args)))?;

    let (fence, reporting) = loop {
        match client.reply_as()? {
            LockReply::Waiting { reason } => {
                // Scripts and cron jobs would take the note for an error.
                if io::stderr().is_terminal() {
                    note(&clean(&format!("waiting for {}: {reason}", args.name)));
                }
            }
            LockReply::Offer => client.send(&LockRequest::Accept)?,
            LockReply::Granted { fence } => break (fence, Reporting::OnRequest),
            LockReply::Lease { fence, .. } => break (fence, Reporting::Periodic),
            LockReply::Remaining { .. } | LockReply::Stopping | LockReply::Lost { .. } => {
                return Err(unexpected());
            }
        }
    };

    Ok(Grant {
        fence,
        reporting,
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
