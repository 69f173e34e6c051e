//! `nodosum state hold` publishes an entry for as long as a health check passes.
//!
//! After each check, it tells the node whether the entry stands. The node deletes the entry if it
//! hears nothing for longer than a check can take. So the entry also vanishes if this process is
//! killed or hangs.

use std::time::Duration;

use super::event_loop::{Event, EventLoop, Reading, Settings, Unstarted};
use crate::{
    admin::{Command, protocol::HoldCommand},
    args::script_commands::Hold,
    children::child::{Job, KILL_AFTER, Output, Program},
    node_commands::messages::payload,
    print::{Deadline, Exit, Failure, clean, clean_lines, note},
    values::MAX_TIMEOUT,
};

/// How late this process may be on a busy host before the node deletes its entry.
const TTL_MARGIN: Duration = Duration::from_secs(5);

/// How long the exit waits for a node that hangs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run(args: &Hold) -> Result<Exit, Failure> {
    let ttl = args.interval + args.timeout + KILL_AFTER + TTL_MARGIN;
    if ttl > MAX_TIMEOUT {
        return Err(Failure::usage(
            "--interval and --timeout must add up to less than a day",
        ));
    }
    let value = payload(&args.value)?;
    let events = EventLoop::new(Settings {
        admin: &args.admin,
        request: Command::HoldState {
            key: args.key.clone(),
            ttl_seconds: Some(ttl.as_secs_f64()),
        },
        program: Program {
            words: args.check.clone(),
            timeout: args.timeout,
            output: Output::ErrorsOnly,
            admin: args.admin.path.clone(),
        },
        parallel: 1,
        stop_timeout: Duration::ZERO,
        reading: Reading::Always,
        unstarted: Unstarted::Fails,
        printer: None,
    })?;

    let mut holder = Holder {
        args,
        value,
        events,
        health: Health::Unknown,
        streak: Streak::Passed(0),
        next_check: Deadline::after(Duration::ZERO),
    };
    while let Some(event) = holder.next_event()? {
        match event {
            Event::Connected | Event::Stopping => holder.report(),
            Event::Finished((), _) if holder.events.is_stopping() => {}
            Event::Finished((), outcome) => {
                let result = outcome.result.map(drop);
                holder.record(result.map_err(|error| error.with(&outcome.stderr)));
            }
            Event::Reply(..) | Event::Disconnected | Event::Abandoned | Event::Idle => {}
        }
    }

    // The node may be stopped next, and must have deleted the entry by then.
    if let Some(connection) = holder.events.connection() {
        connection.finish(EXIT_TIMEOUT);
    }
    Ok(Exit::Done)
}

struct Holder<'a> {
    args: &'a Hold,
    value: Vec<u8>,
    events: EventLoop<()>,
    health: Health,
    streak: Streak,
    next_check: Deadline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Unknown,
    Passing,
    Failing,
}

/// How many of the last checks had the same result.
#[derive(Debug, Clone, Copy)]
enum Streak {
    Passed(u32),
    Failed(u32),
}

impl Streak {
    fn after(self, has_passed: bool) -> Self {
        match (self, has_passed) {
            (Self::Passed(count), true) => Self::Passed(count.saturating_add(1)),
            (Self::Failed(count), false) => Self::Failed(count.saturating_add(1)),
            (Self::Failed(_), true) => Self::Passed(1),
            (Self::Passed(_), false) => Self::Failed(1),
        }
    }
}

impl Holder<'_> {
    /// Starts a check if one is due, and waits for what happens next.
    fn next_event(&mut self) -> Result<Option<Event<()>>, Failure> {
        if self.events.has_room() && self.next_check.is_over() {
            if self.args.check.is_empty() {
                self.record(Ok(()));
            } else {
                self.events.start((), Job::default());
            }
        }

        let timeout = self.events.has_room().then(|| self.next_check.remaining());
        self.events.next(timeout)
    }

    fn record(&mut self, check: Result<(), String>) {
        let before = self.health;
        self.streak = self.streak.after(check.is_ok());
        match self.streak {
            Streak::Passed(count) if count >= self.args.rise => self.health = Health::Passing,
            Streak::Failed(count) if count >= self.args.fall => self.health = Health::Failing,
            Streak::Passed(_) | Streak::Failed(_) => {}
        }
        self.next_check = Deadline::after(self.args.interval);
        self.report();

        if self.health != before && !self.args.check.is_empty() {
            let key = clean(&self.args.key);
            match check {
                Ok(()) => note(&format!("{key} is healthy")),
                Err(why) => note(&format!(
                    "warning: {key} is unhealthy: {}",
                    clean_lines(&why)
                )),
            }
        }
    }

    /// Tells the node whether the entry stands.
    fn report(&self) {
        let Some(connection) = self.events.connection() else {
            return;
        };
        if self.health == Health::Passing && !self.events.is_stopping() {
            let payload_bytes = self.value.len() as u64;
            connection.send(&HoldCommand::Set { payload_bytes }, &self.value);
        } else {
            connection.send(&HoldCommand::Delete, &[]);
        }
    }
}
